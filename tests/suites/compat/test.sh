#!/usr/bin/env bash
# Runs the steps of steps.sh, reads the help pages, the OpenAPI document and the metrics, and compares all of them with
# the transcripts of earlier releases. See tests/released/README.md.
#
#   ./tests/run compat                            prints each difference that differences.txt does not list
#   tests/suites/compat/test.sh --record NAME     writes the transcript of a release, with its programs or PALYRA_BIN
# shellcheck disable=SC2218 # cluster/lib.sh defines palyra, and the self-test replaces it.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
releases=(6d513a2 f36e38c ddfb04c 0.5.0)
record=
if [ "${1:-}" = --record ]; then
    record=$2
    PALYRA_BIN=${PALYRA_BIN:-$(tests/released/programs --build "$record")}
fi
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-20540}")
PALYRA_CLUSTER_DIR=$(realpath "$(mktemp -d "${TMPDIR:-/tmp}/palyra-compat.XXXXXX")")
suite=$PWD/tests/suites/compat
. cluster/lib.sh
. tests/lib.sh
. tests/suites/compat/steps.sh

# Appends a step's name, status, standard output and standard error to the log, each followed by a NUL.
log=steps.log
save() { printf '%s\0' "$1" "$2" "$(<out)" "$(<err)" >>"$log"; }
last() { field "$1" <out; } # last FIELD: its first value in the previous step's output
cli() {
    local code=0
    PALYRA_OUTPUT=json palyra "$@" >out 2>err </dev/null || code=$?
    save "palyra $*" $code
}
request() { # request NAME PATH CURL-OPTION...
    save "$1" "$(curl -sS --max-time 120 --cacert ca.pem -H "Authorization: Bearer $token" -o out \
        -w '%{http_code} %{content_type}' "${@:3}" "https://$host:$(port 1 0)$2" 2>err)"
}
http() { local path; for path in "${@:2}"; do request "$1 $path" "$path" -X "$1"; done; } # http METHOD PATH...
post() { request "POST $1 $2" "$1" -H 'Content-Type: application/json' -d "$2"; }         # post PATH BODY
has_one_level() { palyra cluster status -o json | grep -o '"feature_level": [0-9]*' | uniq -d | grep .; }
transcript() { python3 -B "$suite/transcript.py" "$@"; }

ln -s "$(realpath "$PALYRA_BIN")" "$run/bin"
cd "$run"
palyra cluster init --data-dir "$run/r1" --listen-host "$host" --base-port "$(port 1 0)" --context local >setup.log
start_replica 1
await 60 "the cluster to reach the replica's feature level" has_one_level
token=$(palyra token create http --role admin -o name)
palyra ca export >ca.pem

for release in "${releases[@]}"; do
    "steps_$release"
    [ "$release" != "$record" ] || break
done
http GET /openapi.json
curl -fsS --max-time 120 "http://$host:$(port 1 5)/metrics" >metrics.txt
transcript collect "$log" --metrics metrics.txt --programs bin >current.json

if [ -n "$record" ]; then
    mkdir -p "$suite/../../released/$record"
    xz -9e <current.json >"$suite/../../released/$record/transcript.json.xz"
    exit
fi
for release in "${releases[@]}"; do test -f "$suite/../../released/$release/transcript.json.xz"; done
transcript compare current.json || exit

# Self-test: a wrapper changes an exit code and renames a field.
palyra() {
    PALYRA_HOME=operator bin/palyra "$@" | sed 's/"role":/"rank":/' || return 1
}
log=changed.log
stateless_steps
transcript collect "$log" >changed.json
for difference in 'node describe missing: status: 8 -> 1$' 'whoami: .*role: "admin" -> missing$'; do
    fails 1 "$difference" transcript compare current.json changed.json
done
{ cat "$suite/differences.txt"; echo 'f36e38c palyra whoami: status: 0 -> 1'; } >stale.txt
fails 1 '^stale: f36e38c palyra whoami' transcript compare current.json --differences stale.txt
echo "self-test: a changed exit code, a renamed field and a stale entry each fail the comparison"
