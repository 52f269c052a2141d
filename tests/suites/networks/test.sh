#!/usr/bin/env bash
# Tries docs/guides/networks.md and docs/guides/load-balancers.md with real proxies and balancers. Each scenario has three replicas
# and a machine behind a firewall that drops the rest; tests/suites/networks/lib.sh has the layout. The scenarios run side by side.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/networks/test.sh [squid mitmproxy haproxy nginx nginx_tls sni]
#
# A scenario whose program is missing is skipped. With PALYRA_INSTALL_TOOLS=1, apt-get installs it; Debian then also starts its service.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
PATH=$PATH:/usr/sbin
stream_module=/usr/lib/nginx/modules/ngx_stream_module.so
# For each scenario: a file that it needs, and the Debian packages for it.
declare -A needs=(
    [squid]="/usr/lib/squid/basic_ncsa_auth squid"
    [mitmproxy]="/usr/bin/mitmdump mitmproxy"
    [haproxy]="/usr/sbin/haproxy haproxy"
    [nginx]="$stream_module nginx libnginx-mod-stream"
    [nginx_tls]="/usr/sbin/nginx nginx"
    [sni]="/usr/sbin/haproxy haproxy"
)
# The machine's certificate expires during the scenarios that recover it.
short_lives=('[certificates]' 'short_lives = true' 'node_validity = "30s"')
proxy=http://anna:secret@proxy.example:3128

node_status() { on_machine palyra node status -o json; }
echoes() { "${@:2}" palyra node invoke shop echo --input "{\"text\":\"canary-$1\"}" --wait --timeout 20s | grep "canary-$1"; }
job() { await 120 "the job '$1'" echoes "$@"; } # job WORD [PREFIX...]
uses() { await 120 "a session over $1" says "\"way\": \"$1\"" node_status; }
create_key() { palyra pairing key create shops --uses 1 --approve --file shops.key; }
create_ticket() { palyra pairing ticket --name shop --file shop.ticket; }

# approving COMMAND...: runs a command that pairs the machine, and approves its request. Keeps the request in the file `request`.
approving() {
    "$@" &
    await 120 "the pairing request" says '"source"' palyra pairing ls --status pending_approval -o json
    palyra pairing ls --status pending_approval -o json >request
    palyra pairing approve "$(field id <request)" --yes
    wait $!
}

# works WAY ADDRESS [VARIABLE=VALUE...]: check-network finds this way to the address, and no better one.
works() {
    on_machine "${@:3}" palyra node check-network --enrol "$2" | tee survey
    [ "$(awk '/ ok / { print $2; exit }' survey)" = "$1" ]
}

# survives WAY: the machine runs jobs over this way, after a restart and after the loss of its replica.
survives() {
    local replica
    job first
    uses "$1"
    on_machine palyra node status
    on_machine palyra node stop
    nft flush set inet firewall first
    on_machine palyra node start
    job restarted
    uses "$1"
    # The agent went straight to the way that worked, and needed no variable for it.
    says "{ $front }" nft list set inet firewall first
    await 120 "a session" says '"state": "connected"' node_status
    replica=$(node_status | field replica_id)
    stop "r$replica" KILL
    job moved
    uses "$1"
    [ "$(node_status | field replica_id)" != "$replica" ]
}

has_expired() { # every certificate of the machine
    [ "$(palyra device describe shop -o json | grep -o '"not_after": "[^"]*' | cut -d '"' -f 4 | sort | tail -n 1)" \< "$(date -u +%FT%T)" ]
}
recovers() { # recovers WAY
    on_machine palyra node stop
    await 60 "the certificate to expire" has_expired
    on_machine palyra node start
    job recovered
    uses "$1"
    says shop palyra journal tail --action identity.device_recovered
}

# operates [VARIABLE=VALUE...]: an operator on the machine sends a job to it.
operates() {
    palyra operator add anna --role operator --public --out anna.json
    on_machine palyra context add prod --credential anna.json
    job anna on_machine "$@"
}

scenario_squid() {
    start_cluster "Use port 443" "${short_lives[@]}"
    start_squid
    confine 3128 proxy.example
    create_key
    fails 14 'no proxy is set' on_machine palyra node check-network --enrol r1.example:443
    fails 14 'only port 443' on_machine HTTPS_PROXY="$proxy" palyra node check-network --enrol r1.example:7442
    local wrong=(on_machine "HTTPS_PROXY=${proxy/secret/hunter2}" palyra node)
    fails 14 'refused the user or password' "${wrong[@]}" check-network --enrol r1.example:443
    if "${wrong[@]}" pair --ticket-file shops.key --enrol r1.example:443 --timeout 1s >refusal 2>&1; then die "a wrong password was accepted"; fi
    grep '407.*refused the user or password' refusal
    if grep -r -e hunter2 -e "$(printf anna:hunter2 | base64)" refusal; then die "the message shows the password"; fi
    works proxy r1.example:443 HTTPS_PROXY="$proxy"
    on_machine sh -ec "$(guide networks Connect sh)"
    survives proxy
    operates HTTPS_PROXY="$proxy"
    recovers proxy
    if grep -r -e secret@ -e hunter2 home/.local/share/palyra/node/logs; then die "the log shows the password"; fi
}

scenario_mitmproxy() {
    start_cluster "Use port 443" "${short_lives[@]}"
    start_mitmproxy
    confine 3128 proxy.example
    works websocket r1.example:443 HTTPS_PROXY=http://proxy.example:3128
    grep 'may inspect TLS' survey
    approving on_machine palyra node start --pin "$(palyra pairing code -o json | field pin)" --enrol r1.example:443 \
        --proxy proxy.example:3128
    on_machine curl -sk -x proxy.example:3128 https://r1.example/in-plain-sight
    survives websocket
    operates HTTPS_PROXY=http://proxy.example:3128
    recovers websocket
    on_machine palyra node stop
    stop mitmproxy
    # The proxy has read an ordinary request, and the start of the inner handshake in the WebSocket's messages.
    grep -c in-plain-sight flows
    grep -c palyra-grpc/1 flows
    if grep -c canary flows; then die "the proxy has read a job"; fi
}

# The commands of the guide, through a balancer that sends the PROXY header.
balanced() {
    local commands
    works tcp fleet.example:443
    palyra operator add anna --role operator --out anna.json
    palyra ca export >ca.pem
    commands=$(guide load-balancers "Behind a load balancer" sh)
    approving on_machine sh -ec "${commands/48219034/$(palyra pairing code -o json | field pin)}"
    says "\"source\": \"$machine" cat request
    says '"openapi"' on_machine curl -sS --cacert ca.pem https://fleet.example/openapi.json
    survives tcp
    await 120 "the operator's command" says shop on_machine palyra --context prod node ls
}

scenario_haproxy() {
    start_cluster "Behind a load balancer"
    start_haproxy HAProxy
    confine 443 fleet.example
    balanced
}

scenario_nginx() {
    start_cluster "Behind a load balancer"
    start_nginx <<<"load_module $stream_module; events {} $(guide load-balancers nginx nginx)"
    confine 443 fleet.example
    # This machine can resolve the replicas' own names, and its connections to them are dropped.
    cp hosts machine.hosts
    balanced
}

scenario_nginx_tls() {
    local kind settings="access_log off; ssl_protocols TLSv1.2 TLSv1.3; "
    start_cluster "Behind a proxy that terminates"
    palyra ca export >palyra-ca.pem
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=fleet.example -keyout tls.key -out tls.crt
    for kind in client_body proxy fastcgi uwsgi scgi; do settings+="${kind}_temp_path nginx-$kind; "; done
    start_nginx <<<"events {} http { $settings $(guide load-balancers "Behind a proxy that terminates" nginx) }"
    confine 443 fleet.example
    works websocket fleet.example:443
    create_ticket
    approving on_machine palyra node start --ticket-file shop.ticket
    survives websocket
    operates
}

scenario_sni() {
    start_cluster "Agents of earlier releases"
    start_haproxy "Agents of earlier releases"
    confine 443 fleet.example enrol.fleet.example
    works tcp enrol.fleet.example:443
    create_ticket
    approving on_machine palyra node start --ticket-file shop.ticket
    survives tcp
}

if [ "${1:-}" = --inside ]; then
    unset PALYRA_{TOKEN,CACERT,CONTEXT,ENDPOINTS,OUTPUT} {https,http,all,no}_proxy {HTTPS,HTTP,ALL,NO}_PROXY
    . cluster/lib.sh
    . tests/lib.sh
    . tests/suites/networks/lib.sh
    cd "$run"
    ln -s ../bin bin
    lay_network
    "scenario_$2"
    exit
fi

skip() { echo "skipped: networks: $*"; }
scenarios=("$@")
[ $# != 0 ] || scenarios=(squid mitmproxy haproxy nginx nginx_tls sni)
for name in "${scenarios[@]}"; do
    [ -n "${needs[$name]:-}" ] || { echo "usage: ./tests/suites/networks/test.sh [${!needs[*]}]" >&2; exit 2; }
done
for program in curl ip nft openssl; do command -v $program >/dev/null || { skip "there is no $program"; exit 0; }; done
# A scenario's shell is process 1 of its namespace, so nothing that it starts outlives it.
namespaces=(unshare --net --mount --uts --pid --kill-child --mount-proc)
[ "$(id -u)" = 0 ] || namespaces+=(--map-root-user)
"${namespaces[@]}" true 2>/dev/null || { skip "this user cannot make namespaces"; exit 0; }

PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-networks.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
build
declare -A running
for name in "${scenarios[@]}"; do
    read -r file packages <<<"${needs[$name]}"
    if [ ! -e "$file" ] && [ "${PALYRA_INSTALL_TOOLS:-}" = 1 ]; then
        # shellcheck source=/dev/null disable=SC2086
        (. .ci/toolchain.sh && install_packages --no-install-recommends $packages) || true
    fi
    [ -e "$file" ] || { skip "$name needs $packages"; continue; }
    mkdir "$run/$name"
    PALYRA_CLUSTER_DIR=$run/$name "${namespaces[@]}" tests/suites/networks/test.sh --inside "$name" >"$run/$name.log" 2>&1 &
    running[$name]=$!
    remember "$name" $!
done
code=0
for name in "${!running[@]}"; do
    if wait "${running[$name]}"; then
        echo "$name: paired, and ran jobs after a restart and after the loss of a replica"
    else
        code=1
        say "$name failed:"
        tail -n 20 "$run/$name.log" >&2
    fi
done
[ $code = 0 ] || die "a scenario failed"
