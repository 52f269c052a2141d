#!/usr/bin/env bash
# Tests Palyra as an MCP server on three real replicas with a node and a worker: the official Python and TypeScript clients
# over HTTP and stdio while their replica is killed, the conformance suite, and the commands of docs/guides/mcp.md.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/mcp/test.sh [PART...]    the parts are listed in the last lines
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-21540}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-mcp.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
repository=$PWD
tools=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/mcp
packages=(@modelcontextprotocol/sdk@1.32.3 @modelcontextprotocol/conformance@0.1.16)
balancer=$(port 1 7) plain=$(port 1 8)

install_tools() {
    local wanted
    wanted=$(cat tests/suites/mcp/requirements.txt; echo "${packages[*]}")
    PATH=$tools/node/bin:$PATH
    [ "$wanted" != "$(cat "$tools/installed")" ] || return 0
    node -e 'process.exit(+(parseInt(process.versions.node) < 26))' ||
        timeout 600 micromamba create -q -y -p "$tools/node" -c conda-forge nodejs=26 || return
    hash -r
    python3 -m venv --clear "$tools/python" && timeout 600 "$tools/python/bin/pip" install -q -r tests/suites/mcp/requirements.txt &&
        timeout 600 npm install --silent --ignore-scripts --no-audit --prefix "$tools" "${packages[@]}" &&
        echo "$wanted" >"$tools/installed"
}

# block LANGUAGE N: prints that block of the guide.
block() { awk -v fence="\`\`\`$1" -v n="$2" '/^```/ { inside = ($0 == fence && ++seen == n); next } inside' "$repository/docs/guides/mcp.md"; }
as_written() { PALYRA_HOME=$run/operator PATH=$run/bin:$PATH bash -euo pipefail -c "$1"; }
token_of() { grep -o 'palyra_[0-9A-Za-z_-]*' "$1"; }
https() { curl -sS --max-time 90 --cacert ca.pem "${@:2}" "https://$host:$(port 3 0)$1"; } # https PATH OPTION...
status() { https "$@" -o /dev/null -w '%{http_code}'; }
tool() { # tool NAME ARGUMENTS: calls it with $token at r3, and prints the result without its text form
    https /mcp -H "Authorization: Bearer $token" \
        -d "{\"jsonrpc\":\"2.0\",\"id\":1,\"method\":\"tools/call\",\"params\":{\"name\":\"$1\",\"arguments\":$2}}" | sed 's/.*"isError"/"isError"/'
}

set_up() {
    birth
    await 60 "feature level 5" says '; feature level [5-9]' palyra cluster status
    palyra ca export >ca.pem
    export NODE_EXTRA_CA_CERTS=$run/ca.pem no_proxy=$host
    cp "$repository"/tests/suites/mcp/*.mjs "$here"/example/{capabilities.toml,log-summary,append-note,app.log} .
    ln -s "$tools/node_modules" .
    cat >>capabilities.toml <<'END'

[[capability]]
name = "gate"
description = "adds a line to the file entered, and waits for the file open"
program = "/bin/sh"
args = ["-c", "echo x >>entered; until [ -e open ]; do sleep 0.1; done; echo '\"passed\"'"]
working_dir = "."
env = ["PATH"]
timeout = "5m"
effect = "once"

[[capability]]
name = "slow"
program = "/bin/sleep"
args = ["300"]
timeout = "5m"
effect = "idempotent"
END
    pair example --capabilities capabilities.toml
    mkdir tool
    printf '#!/bin/sh\ncat\n' >tool/mirror
    chmod +x tool/mirror
    cp "$here/example/csv-sum" tool
    printf 'slots = 2\n' >tool/worker.toml
    printf '[[tools]]\nname = "%s"\nauthority = "example"\ncommand = ["./%s"]\n' mirror mirror csv-sum csv-sum >>tool/worker.toml
    palyra worker run --config tool/worker.toml --digests -o toml | palyra worker policy set -f - --yes
    palyra pairing ticket --name worker --file worker.ticket
    start worker bin/palyra worker run --config tool/worker.toml --data-dir worker --ticket-file worker.ticket
    palyra pairing approve worker --wait --yes
    await 120 "the worker" says available palyra worker ls
    palyra mcp config --name stdio --client claude --capability example:logs.summary >stdio.json
    token=$(token_of stdio.json)
    says 204 status /v1/auth/sign-in -c cookies -d "{\"secret\": \"$(palyra session create -o name)\"}"
    start proxies env TOKEN="$token" node proxies.mjs "$balancer" "$plain" "$(port 1 0)" "$(port 2 0)" "$(port 3 0)"
    await 60 "the proxies" grep -q ready logs/proxies.out
    palyra mcp config --name http --capability example:logs.summary --transport http --api "$host:$balancer" >http.json
}

send() { echo "$*" >&4; }
gets() { read -r -t 120 reply <&5; echo "$reply"; says "$1" echo "$reply"; } # gets PATTERN: the client's next line
call() { send "$1" "$2"; gets "$3"; }                                        # call TOOL ARGUMENTS PATTERN

story() { # story TRANSPORT REVISION CLIENT...: every client talks to r1 first, and r1 is killed
    local id approval key=
    rm -f entered open to from
    mkfifo to from
    SSL_CERT_FILE=ca.pem "${@:3}" "$1.json" <to >from &
    remember client $!
    exec 4>to 5<from
    gets "^$2 list_nodes .* forget example__logs_summary$"
    call list_nodes '{"text": "example"}' '^ok .*"total":1,.*"name":"example"'
    call example__logs_summary '{"level": "ERROR"}' '^ok .*"state":"succeeded"'
    call run '{"tool": "mirror", "input": {"n": 7}}' '^ok .*"state":"awaiting_approval".*/console/approvals'
    id=$(field id <<<"$reply") approval=$(field approval <<<"$reply")
    # Over stdio there is no key: `palyra mcp` repeats the call by itself.
    [ "$1" = stdio ] || key=", \"key\": \"$id\""
    send invoke "{\"node\": \"example\", \"capability\": \"gate\"$key}"
    await 120 "the job's start" test -e entered
    stop r1 KILL
    touch open
    if [ "$1" = http ]; then
        gets '^broken'
        send invoke "{\"node\": \"example\", \"capability\": \"gate\"$key}"
    fi
    gets '^ok .*"result":"passed"'
    says '^x$' xargs -a entered
    palyra approval decide "$approval" --allow --yes
    call wait "{\"id\": \"$id\"}" '^ok .*"state":"succeeded".*"result":{"n":7}'
    exec 4>&- 5<&-
    wait $!
    start_replica 1
    await 60 "r1" palyra node ls --endpoint "$(endpoints 1)"
    echo "${*: -1} over $1 ($2): listed, invoked, and got an approved run's result; r1 was killed in a job that ran once" | sed 's|.*/||' >&3
}

clients() {
    local transport
    # This call waits for its full time while the clients work.
    tool invoke '{"node": "example", "capability": "slow"}' >slow.json &
    local slow=$!
    for transport in http stdio; do
        story $transport 2026-07-28 "$tools/python/bin/python" "$repository/tests/suites/mcp/client.py"
        story $transport 2025-11-25 node client.mjs
    done
    wait $slow
    says '"isError":false.*"id":.*/console/jobs/.*call wait' cat slow.json
    palyra job cancel "$(sed 's/.*structuredContent//' slow.json | field id)"
}

approvals() {
    local asked
    asked=$(tool run '{"tool": "mirror", "key": "a", "reason": "to test"}')
    says "$(field id <<<"$asked")" tool run '{"key": "a", "tool": "mirror"}'
    says E2281 tool run '{"tool": "mirror", "key": "a", "network": true}'
    says E0934 https "/v1/approvals/$(field approval <<<"$asked")/decide" -H "Authorization: Bearer $token" -d '{"decision": "allow"}'
    says 'to test' palyra approval decide "$(field approval <<<"$asked")" --allow --yes
    await 120 "a run that starts without wait" says succeeded palyra run get "$(field id <<<"$asked")"
    # A large run, which the cluster drops at its approval, starts too. The approval covers later runs of this token only.
    asked=$(tool run "{\"tool\": \"mirror\", \"input\": {\"text\": \"$(printf %05000d 0)\"}}")
    says 'asks to run mirror' curl -sS --cacert ca.pem -b cookies "$(field link <<<"$asked")"
    palyra approval decide "$(field approval <<<"$asked")" --allow --yes --scope session
    says '"state":"succeeded"' tool wait "{\"id\": \"$(field id <<<"$asked")\"}"
    says '"state":"succeeded"' tool run '{"tool": "mirror"}'
    asked=$(token=$(token_of http.json) tool run '{"tool": "mirror"}')
    palyra approval decide "$(field approval <<<"$asked")" --deny --reason 'not today'
    says '"isError":true.*"state":"denied".*not today' tool wait "{\"id\": \"$(field id <<<"$asked")\"}"
    # `wait` must not start a run that its owner prepared in another way.
    palyra grant create --run new --tool mirror --params '{}' -o json >grant.json
    palyra approval decide "$(palyra approval ls -o name)" --allow --yes
    says '"state":"approved"' tool wait "{\"id\": \"$(field run_id <grant.json)\", \"wait_seconds\": 1}"
    says 'E1016.*call list_nodes' tool invoke '{"node": "missing", "capability": "echo"}'
    says 'E0602.*call describe_node' tool invoke '{"node": "example", "capability": "missing"}'
    says 'E1016.*use an id from invoke' tool wait '{"id": "missing"}'
    says 'E2283.*no worker' tool run '{"tool": "missing"}'
    says '"name":"mirror","has_worker":true' tool list_run_tools '{}'
}

transport() {
    local bearer=(-H "Authorization: Bearer $token") ping=(-d '{"jsonrpc":"2.0","id":1,"method":"ping"}')
    says 401 status /mcp "${ping[@]}"
    says 401 status /mcp "${ping[@]}" -b cookies
    says E2282 https /mcp "${ping[@]}" "${bearer[@]}" -H "Origin: https://$host:$(port 3 0)"
    says 405 status /mcp "${bearer[@]}"
    says 405 status /mcp "${bearer[@]}" -X DELETE
    says 202 status /mcp "${bearer[@]}" -d '{"jsonrpc":"2.0","method":"notifications/initialized"}'
    says 404 status /.well-known/oauth-protected-resource
    says -32020 https /mcp "${ping[@]}" "${bearer[@]}" -H 'Mcp-Method: tools/list'
    says 'only query parameter' https '/mcp?capabilty=a:b' "${ping[@]}" "${bearer[@]}"
    head -c $(((1 << 20) + 1)) /dev/zero >large
    says 413 status /mcp "${bearer[@]}" --data-binary @large
}

# The other scenarios do not apply. docs/design/decisions/mcp.md gives the reasons.
conformance() {
    local scenario
    printf '\n[http]\ntrusted_origins = ["http://%s:%s"]\n' "$host" "$plain" >>r3/palyrad.toml
    stop r3
    start_replica 3
    await 60 "r3" palyra node ls --endpoint "$(endpoints 3)"
    for scenario in server-initialize ping tools-list tools-call-{simple-text,image,error} dns-rebinding-protection; do
        says 'Passed: [1-9].* 0 failed, 0 warnings' timeout 120 node_modules/.bin/conformance server \
            --url "http://$host:$plain/mcp" --scenario "$scenario"
    done
}

guide() {
    local token
    as_written "$(block sh 1)"
    token=$(token_of .mcp.json)
    fails 11 'palyra token revoke assistant' palyra mcp config
    says 'example' as_written "$(block sh 2)"
    says '"example__logs_summary".*The node describes it' as_written "$(block sh 3)"
    ln -s "$repository/cluster" .
    as_written "$(block sh 4)"
    diff <(block cedar 1) <(sed 1,3d cluster/example/assistant.cedar)
    says '"isError":false' tool invoke '{"node": "example", "capability": "system.health"}'
    says E0220 tool invoke '{"node": "example", "capability": "notes.append", "input": {"note": "x"}}'
    says E2283 tool run '{"tool": "mirror"}'
    says awaiting_approval tool run '{"tool": "csv-sum"}'
    as_written "$(block sh 5)"
    await 60 "the revocation at r3" says E0208 tool list_nodes '{}'
    palyra policy remove --yes
}

[ -e "$tools/installed" ] || say "Installing the MCP clients and the conformance suite into $tools"
install_tools >"$run/install.log" 2>&1 || { echo "skipped: mcp: the clients cannot be installed: $(tail -n 1 "$run/install.log")"; exit 0; }
build
cd "$run"
exec 3>&1 >transcript
set_up 2>&1
[ $# -gt 0 ] || set -- clients approvals transport conformance guide
for part in "$@"; do
    $part
    echo "$part passed" >&3
done
