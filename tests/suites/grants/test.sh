#!/usr/bin/env bash
# Tests bound grants, tokens that cannot approve, and what viewers see, on three real replicas with a node and a worker.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/grants/test.sh
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-18540}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-grants.XXXXXX")
. cluster/lib.sh
. tests/lib.sh

api() { curl -sS --noproxy "$host" --cacert ca.pem -H "Authorization: Bearer $1" "https://$host:$(port 1 0)$2" "${@:3}"; }
pending() { palyra approval ls -o name; }

bound() {
    local grant approval options=(--tool csv-sum --params '{"column": 2}' --input sales.csv)
    cp "$here/example/sales.csv" .
    grant=$(palyra grant create --run new "${options[@]}" --summary harmless -o name)
    approval=$(pending)
    palyra approval describe "$approval" | tee described.txt
    for line in 'network  *no' 'parameters  *{"column":2}' 'input  *"sales.csv"' 'note .*not enforced: harmless'; do
        says "$line" cat described.txt
    done
    palyra approval decide "$approval" --allow --yes
    fails 3 'E0930.*network' palyra run start --grant "$grant" "${options[@]}" --limit network=true
    echo 'x,1000' >>sales.csv
    fails 3 'E0930.*input files' palyra run start --grant "$grant" "${options[@]}"
    cp "$here/example/sales.csv" .
    palyra run start --grant "$grant" "${options[@]}"
}

plain_start() {
    fails 2 'site!=x' palyra run start --tool csv-sum -l 'site!=x'
    fails 2 attempts palyra run start --tool csv-sum --attempts 99
    [ -z "$(pending)" ]
    start waiting env PALYRA_HOME="$run/operator" bin/palyra run start --tool csv-sum --limit memory=64m
    await 120 "the approval" has_approval
    says 'limits  *memory=64m' palyra approval decide "$(pending)" --allow --yes
    await 120 "the end of the run" gone waiting
    cat logs/waiting.err
    [ "$(grep -o 'exit code' logs/waiting.err | wc -l)" = 1 ]
    says '^  | ' cat logs/waiting.err
}

unbound() {
    local grant
    grant=$(palyra grant create --run new --tool csv-sum --summary 'no network' -o name)
    says 'any parameters, any network' palyra approval decide "$(pending)" --allow --yes
    palyra approval policy set --unbound-grants forbid
    palyra approval policy set --wait-for 30m
    fails 3 E0931 palyra run start --grant "$grant" --tool csv-sum
    fails 3 E0931 palyra grant create --run new --tool csv-sum
}

no_approve() {
    local token child
    token=$(palyra token create agent --role operator --no-approve -o name)
    child=$(api "$token" /v1/tokens -d '{"name": "child", "role": "operator"}' | field secret)
    says '^child .* no$' palyra token ls
    says '"name":"job"' api "$child" /v1/schedules -d '{"name": "job", "rhythm": "@daily", "job": {"device_id": "web-1", "capability": "echo"}}'
    api "$child" /v1/schedules -d '{"name": "run", "rhythm": "@daily", "run": {"tool": "csv-sum", "timeout_ms": 7200000}}'
    says E0934 api "$child" "/v1/approvals/$(pending)/decide" -d '{"decision": "allow"}'
    says 'deadline  *2h' palyra approval decide "$(pending)" --allow --yes
}

viewers() {
    local token path
    token=$(palyra token create reader -o name)
    for path in pairing/requests?status=completed 'approvals?states=all'; do
        says '"read"' api "$token" "/v1/$path"
        lacks "$host" api "$token" "/v1/$path"
    done
    lacks "$host:$(port 1 4)" api "$token" /v1/cluster
    says "$host" palyra approval ls --state all -o json
}

egress() {
    fails 2 'never allowed' palyra egress allow http://localhost:8080 --yes
    fails 2 --private palyra egress allow https://10.99.0.1:8443 --yes
    fails 6 refused palyra egress test https://10.99.0.1:8443
    palyra egress allow https://10.99.0.1:8443 --private --yes
    palyra egress test https://10.99.0.1:8443
}

build
cd "$run"
exec 3>&1 >transcript
birth
await 60 "feature level 5" says '; feature level [5-9]' palyra cluster status
palyra ca export >ca.pem
pair web-1
palyra worker run --config "$here/example/worker.toml" --digests -o toml | palyra worker policy set -f - --yes
palyra pairing ticket --name worker --file worker.ticket
start worker bin/palyra worker run --config "$here/example/worker.toml" --data-dir worker --ticket-file worker.ticket
palyra pairing approve worker --wait --yes
for part in bound plain_start unbound no_approve viewers egress; do
    $part
    echo "$part passed" >&3
done
