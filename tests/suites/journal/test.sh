#!/usr/bin/env bash
# Tests the journal on real processes: retention, verification across trimmed ranges, filters, denied calls, and the
# archive script of the manual.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/journal/test.sh
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-18440}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-journal.XXXXXX")
manual=$PWD/docs/guides/journal.md
. cluster/lib.sh
. tests/lib.sh

rows() { palyra journal "$@" --last 100000 -o jsonl 2>/dev/null | wc -l; }
metrics() { curl -fsS --noproxy "$host" "http://$host:$(port 1 5)/metrics"; }
api() { curl -sS --noproxy "$host" --cacert r1/tls/root.pem -H "Authorization: Bearer $token" "https://$host:$base$1" "${@:2}"; }
archive() { eval "$(sed -n '/^## Archive/,$s/^    //p' "$manual")"; }
has_denial() { [ "$(rows --action access.denied --subject "$1")" -gt 0 ]; }

build
cd "$run"
{
    birth
    await 60 "feature level 5" says '; feature level [5-9]' palyra cluster status
    pair web-1
    palyra operator add vera --role viewer --out vera.json
    palyra context add vera --credential vera.json
    palyra context use local
} >setup.log

fails 2 'removed permanently' palyra journal retention set --routine-rows 1000
fails 2 'must be from 1d' palyra journal retention set --max-age 1h --yes
fails 3 E0206 palyra journal retention set --max-age 800d --context vera --endpoint "$(endpoints 1)"
palyra journal retention set --routine-rows 1000 --yes
palyra journal retention set --routine-rows 1000 >/dev/null
[ "$(rows --action journal.retention_set)" = 1 ]

says 'dispatch.finished.*device=web-1' palyra journal --subject web-1 --action dispatch.,pairing.
says '"device_name":"web-1"' palyra journal --from 0 --subject web-1 --action dispatch.,approval. -o jsonl
says 'no known action' palyra journal --action nodes.

token=palyra_unknown
says E0208 api /v1/nodes
await 60 "the row of the viewer's denied call" has_denial vera
await 60 "the row of the unknown token" has_denial anonymous
says 'palyra_denied_calls_total{reason="role"} 1' metrics
palyra journal --action access.denied

# A job writes three rows. The audit row in the middle ends up between two trimmed ranges.
for n in $(seq 420); do
    palyra node invoke web-1 echo >/dev/null 2>&1
    if [ "$n" = 20 ]; then token=$(palyra token create --name between -o name); fi
    if [ $((n % 140)) = 0 ] && command -v jq >/dev/null; then archive; fi
done
[ "$(rows --action dispatch.)" -le 1000 ]
[ "$(rows --audit --search between)" = 1 ]
says 'were trimmed' palyra journal --from 0
says 'cluster.genesis' palyra journal --from 0
says 'gap_first":{' api /v1/journal
says 'journal .*audit: .* oldest .*routine: .* oldest' palyra cluster status
says 'palyra_journal_oldest_row_age_seconds{class="audit"}' metrics
if command -v jq >/dev/null; then
    jq -se 'length > 1260 and ([.[1:][].prev_hash] == [.[:-1][].hash])' journal.jsonl >/dev/null
else
    echo "skipped: the archive script needs jq"
fi

echo 'forbid (principal, action, resource);' >none.cedar
palyra policy set -f none.cedar --yes >/dev/null
fails 3 E0220 palyra node invoke web-1 echo
palyra operator remove vera --reason left >/dev/null
fails 3 E0 palyra node ls --context vera
await 60 "the row of the policy's denial" says E0220 palyra journal --action access.denied --subject admin
await 60 "the row of the removed operator" says 'FleetService/ListNodes' palyra journal --action access.denied --subject vera

palyra journal retention
palyra journal verify
palyra vault kek export --out kek.key >/dev/null
palyra backup save trimmed.backup >/dev/null
palyra backup verify trimmed.backup --kek kek.key >/dev/null
stop r2
says 'intact.*audit head' bin/palyrad journal-verify --data-dir r2
echo "the journal tests passed"
