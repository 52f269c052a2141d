#!/usr/bin/env bash
# Tries the HTTP API on real processes, with tools that are not ours: curl walks the README's story through a killed leader,
# a client generated from /openapi.json lists nodes and invokes one, and schemathesis sends seeded requests to each route.
#
#   ./tests/suites/api/test.sh [story|tools]     both parts, or one
#
# PALYRA_BIN names the folder of palyrad and palyra. PALYRA_API_EXAMPLES (20) and PALYRA_API_SEED (1) are for schemathesis.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the folder of palyrad and palyra}"
parts=${1:-story tools}
case $parts in story | tools | "story tools") ;; *) echo "usage: ./tests/suites/api/test.sh [story|tools]" >&2; exit 2 ;; esac
for program in curl openssl; do
    command -v $program >/dev/null || { echo "skipped: api: there is no $program on this machine"; exit 0; }
done
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-19440}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-api.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
export no_proxy=$host${no_proxy:+,$no_proxy} PYTHONDONTWRITEBYTECODE=1
scripts=$PWD/tests/suites/api
venv=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/api-tools

url() { echo "https://$host:$(port "$1" 0)${2:-}"; } # url REPLICA PATH
https() { curl -sS --max-time 60 --cacert "$run/ca.pem" "${@:3}" "$(url "$1" "$2")"; } # https REPLICA PATH OPTION...
api() { https "$@" -H "Authorization: Bearer $token"; }
status() { "$@" -o /dev/null -w '%{http_code}'; }
follow() { # follow NAME REPLICA OPTION...: the journal as Server-Sent Events, into logs/NAME.out
    start "$1" curl -sSN --cacert "$run/ca.pem" -H "Authorization: Bearer $token" -H 'Accept: text/event-stream' "${@:3}" \
        "$(url "$2" '/v1/journal?follow=true&after=0.0')"
}
cursors() { grep -ho '"cursor":{[^}]*}' "$@"; }
# palyra as a pipeline has it: no home and no context.
bare() { env -i PALYRA_TOKEN="$token" "$run/bin/palyra" "$@"; }

make_token() { # make_token OPTION...
    await 60 "the feature level of tokens" says '; feature level [4-9]' palyra cluster status
    token=$(palyra token create --name ci --ttl 1h "$@" -o name)
    palyra ca export >"$run/ca.pem"
}

pair() { # pair REPLICA: a machine enrols at r1, and is approved at this replica
    local pin pending='/v1/pairing/requests?status=pending_approval' sas
    pin=$(api "$1" /v1/pairing/pins -d '{"device_name": "web-1"}' | field pin)
    start node "$run/bin/palyra" node run --data-dir "$run/node" --name web-1 --pin "$pin" --enrol "$(enrol_endpoints 1)"
    await 60 "the check digits" grep -q 'check digits' "$run/logs/node.out" "$run/logs/node.err"
    sas=$(sed -n 's/.*check digits: *\([0-9 ]*\).*/\1/p' "$run"/logs/node.* | tr -d ' ' | sed -n 1p)
    says '"write"' api "$1" "/v1/pairing/requests/$(api "$1" "$pending" | field id)/approve" -d "{\"sas\": \"$sas\"}"
    await 60 "the node" says web-1 api "$1" '/v1/nodes?status=online'
}

invoke() { # invoke REPLICA KEY
    api "$1" /v1/jobs -H "Idempotency-Key: $2" \
        -d '{"device_id": "web-1", "capability": "echo", "payload": {"n":1}, "timeout_ms": 120000, "wait_ms": 30000}'
}

failover() {
    local key=6f1c2f0e-8a35-4d0b-9a51-0d5a8f9a1c11 dead other seen rows next
    dead=$(api 1 /v1/cluster | field leader_id)
    other=$((dead % 3 + 1))
    follow before "$dead"
    start cli env -i PALYRA_TOKEN="$token" PALYRA_CACERT="$run/ca.pem" PALYRA_ENDPOINTS="$(url "$dead"),$(url $other)" \
        "$run/bin/palyra" journal tail -f
    says '"result":{"n":1}' invoke "$dead" $key
    await 30 "the job in curl's stream" grep -q dispatch.finished "$run/logs/before.out"
    await 30 "the job in palyra's stream" grep -q dispatch.finished "$run/logs/cli.out"
    stop "r$dead" KILL
    await 30 "the end of the stream" gone before
    await 60 "a new leader" says '"duplicate":true' invoke $other $key
    seen=$(sed -n 's/^id: //p' "$run/logs/before.out" | tail -n 1)
    follow after $other -H "Last-Event-ID: $seen"
    await 120 "a second job" says '"result":{"n":1}' invoke $other second
    says '"secret"' api $other /v1/tokens -d '{"name": "last-row"}'
    await 30 "the last row in curl's stream" grep -q last-row "$run/logs/after.out"
    await 30 "the last row in palyra's stream" grep -q last-row "$run/logs/cli.out"
    stop after
    cursors "$run"/logs/{before,after}.out >"$run/followed"
    rows=$(wc -l <"$run/followed")
    api $other /v1/journal | cursors | sed -n "1,${rows}p" | diff - "$run/followed"
    echo "curl invoked, r$dead was killed as leader, the same UUID was not done again, and r$other went on after $seen: $rows rows, each once"
    says '"state":"succeeded"' api $other /v1/jobs -d '{"device_id": "web-1", "capability": "system.health", "wait_ms": 30000}'
    next=$(api $other '/v1/jobs?limit=2' -I | sed -n 's/^link: <\(.*\)>.*/\1/p')
    says '"capability":"system.health".*"next":""' api $other "$next"
    start_replica "$dead"
    await 60 "r$dead" says 200 status api "$dead" /v1/nodes
}

browser() {
    local secret jar=(-b "$run/cookies")
    secret=$(palyra session create -o name)
    says 204 status https 2 /v1/auth/sign-in -c "$run/cookies" -d "{\"secret\": \"$secret\"}"
    says E0215 https 1 /v1/auth/sign-in -d "{\"secret\": \"$secret\"}"
    says '"pin"' https 3 /v1/pairing/pins "${jar[@]}" -d '{}' -H "Origin: $(url 3)"
    says E1005 https 3 /v1/pairing/pins "${jar[@]}" -d '{}' -H 'Origin: https://elsewhere.example'
    says '"last_used_at": *"2' palyra session ls -o json
    palyra session revoke "$(palyra session ls -o name)" >/dev/null
    says E0214 https 3 /v1/nodes "${jar[@]}"
    echo "a sign-in secret opened one session, good at every replica and for no other origin, until it was revoked"
}

certify() { # certify NAME SUBJECT_ALT_NAME: a self-signed certificate for r3's listener, with a copy in NAME.pem
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj "/CN=$1" -addext "subjectAltName=$2" \
        -keyout "$run/r3/api.key" -out "$run/$1.pem" 2>/dev/null
    cp "$run/$1.pem" "$run/r3/api.pem"
}

own_certificate() {
    certify first "IP:$host"
    printf '\n[http]\ncertificate = "api.pem"\nkey = "api.key"\n' >>"$run/r3/palyrad.toml"
    stop r3
    start_replica 3
    token=$(palyra token create --name second -o name)
    says web-1 bare node ls --endpoint "$(endpoints 1)" --cacert "$run/ca.pem"
    fails 3 'not signed by a trusted CA' bare node ls --endpoint "$(url 3)" --cacert "$run/ca.pem"
    palyra context add local --cacert "$run/first.pem" >/dev/null
    palyra context add ci --api "$(url 3)" --cacert "$run/first.pem" >/dev/null
    PALYRA_TOKEN=$token says 'role  *viewer' palyra whoami
    PALYRA_TOKEN=$token says web-1 palyra node ls --endpoint "$(url 3)"
    PALYRA_TOKEN=$token says web-1 palyra node ls --context ci
    certify second DNS:elsewhere.example
    await 30 "the new certificate" fails 3 'not valid for name' bare whoami --endpoint "$(url 3)" --cacert "$run/second.pem"
    echo "palyra trusted the cluster's authority and the listener's own, which was replaced without a restart, and checked its name"
}

story() {
    local n
    birth >"$run/birth.log" 2>&1
    make_token --role operator
    pair 3
    says '^2$' api 1 /v1/nodes -o /dev/null -w '%{http_version}' --etag-save "$run/etag"
    says 304 status api 2 /v1/nodes --http1.1 --etag-compare "$run/etag"
    says 412 status api 1 '/v1/nodes?min_index=99999999'
    echo "curl minted a PIN, approved the machine by its check digits, and saw it online"
    failover
    browser
    for n in 1 2 3; do
        follow "at$n" $n
        await 30 "the stream of r$n" grep -q last-row "$run/logs/at$n.out"
    done
    palyra token revoke ci >/dev/null
    for n in at1 at2 at3 cli; do
        await 30 "the end of the stream $n" gone $n
        says E0208 cat "$run/logs/$n".{out,err}
    done
    echo "the token was revoked: its streams ended at all three replicas, and in palyra"
    own_certificate
    stop_all
    rm -rf "$run"/{r1,r2,r3,node,operator,logs}
}

install_tools() {
    cmp -s "$scripts/requirements.txt" "$venv/installed" && return
    python3 -m venv --clear "$venv" && timeout 600 "$venv/bin/pip" install -q -r "$scripts/requirements.txt" &&
        cp "$scripts/requirements.txt" "$venv/installed"
}

# The cluster has one replica, so that no generated request can take its quorum away and make a 503 the right answer.
tools() {
    [ -e "$venv/installed" ] || say "Installing schemathesis and a client generator with pip into $venv"
    install_tools >"$run/pip.log" 2>&1 ||
        { echo "skipped: generated client and schemathesis: they cannot be installed: $(tail -n 1 "$run/pip.log")"; return; }
    palyra cluster init --data-dir "$run/r1" --name r1 --listen-host "$host" --base-port "$base" >"$run/birth.log" 2>&1
    start_replica 1
    make_token --role admin --issue-credentials
    pair 1
    cd "$run"
    PATH=$venv/bin:$PATH
    https 1 /openapi.json --compressed >openapi.json
    openapi-python-client generate --path openapi.json --meta none --output-path palyra_api \
        --config "$scripts/generator.yml" --fail-on-warning >/dev/null
    PYTHONPATH=. PALYRA_TOKEN=$token python "$scripts/client.py" "$(url 1)" ca.pem
    # Generated requests rotate the root, so the certificate is not verified here. /v1/events never ends.
    PYTHONPATH=$scripts SCHEMATHESIS_HOOKS=hooks timeout 1800 schemathesis run openapi.json --url "$(url 1)" --tls-verify false \
        -H "Authorization: Bearer $token" --exclude-path /v1/events --exclude-path /v1/backups/schedule \
        --phases fuzzing --mode all --request-timeout 60 \
        --checks not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,response_schema_conformance \
        --max-examples "${PALYRA_API_EXAMPLES:-20}" --seed "${PALYRA_API_SEED:-1}" --generation-database none \
        --suppress-health-check all --warnings off --no-shrink --no-color
    # A token that had been lost on the way would have made every answer a documented 401.
    says '"role":"admin"' api 1 /v1/whoami --insecure
}

build
for part in $parts; do "$part"; done
