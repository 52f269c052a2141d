# shellcheck shell=bash disable=SC2154
# What the tests of tools behind an egress proxy share. Sourcing it starts the script again in a network namespace of its own,
# with the same arguments, or reports it as skipped. The script then calls `build`, changes to $run, and calls `start_proxies`.

: "${PALYRA_BIN:?names the folder of palyrad and palyra}"
PATH=$PATH:/usr/sbin
suite=$(basename "$(dirname "$0")")
skip() { echo "skipped: $suite: $*"; exit 0; }
if [ "${PALYRA_TEST_NAMESPACE:-}" != $$ ]; then
    for program in /usr/bin/curl /usr/bin/python3 ip openssl; do command -v $program >/dev/null || skip "there is no $program"; done
    namespaces=(unshare --net --mount)
    [ "$(id -u)" = 0 ] || namespaces+=(--map-root-user)
    "${namespaces[@]}" true 2>/dev/null || skip "this user cannot make namespaces"
    PALYRA_TEST_NAMESPACE=$$ exec "${namespaces[@]}" "tests/suites/$suite/test.sh" "$@"
fi
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-$suite.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
scripts=$PWD/tests/suites/egress
server=10.77.0.1

# DNS for every name, and HTTPS for the folder www under the names in the certificate.
start_servers() {
    ip link set lo up
    ip address add $server/32 dev lo
    echo "nameserver 127.0.0.1" >resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    local new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1)
    "${new[@]}" -subj /CN=authority -keyout ca.key -out ca.pem
    "${new[@]}" -subj /CN=server -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:api.test,DNS:open.test,DNS:turn.test,DNS:other.test
    mkdir -p www/{repo.git/info,simple/hello,npm,go/example.test/hello/@v}
    echo hello >www/hello
    printf '%040d\trefs/heads/hello\n' 1 >www/repo.git/info/refs
    touch www/simple/hello/hello-1.0.tar.gz
    echo '{"name":"hello","dist-tags":{"latest":"1.0.0"},"versions":{"1.0.0":{"name":"hello","version":"1.0.0"}}}' >www/npm/hello
    (cd www/go/*/*/@v && echo v1.0.0 >list && echo '{"Version":"v1.0.0"}' >v1.0.0.info && echo 'module example.test/hello' >v1.0.0.mod)
    start servers /usr/bin/python3 "$scripts/servers.py" $server
    seen ready
}
seen() { await 60 "'$1' at the server" grep -q "$1" logs/servers.out; }

join() { # join NAME COMMAND...: pairs a machine
    palyra pairing ticket --name "$1" --file "$1.ticket"
    start "$1" bin/palyra "${@:2}" --data-dir "$1" --ticket-file "$1.ticket"
    palyra pairing approve "$1" --wait --yes
}

# start_proxies COUNT: the servers, three replicas, and trusted proxies named proxy-1 and so on.
start_proxies() {
    local n
    start_servers
    birth
    await 60 "the feature level of egress" says '; feature level [4-9]' palyra cluster status
    for n in $(seq "$1"); do
        join "proxy-$n" egress run --listen "$host:750$n" --upstream-ca ca.pem
        await 60 "the proxy's hint" grep -q 'palyra egress trust' "logs/proxy-$n.err"
        palyra egress trust "proxy-$n" --build "$(sha256sum <bin/palyra | cut -c -64)"
    done
    for n in $(seq "$1"); do await 60 "proxy-$n" says '"attested"' palyra egress get "proxy-$n" -o json; done
}

set_secret() { # set_secret TOOL OPTION...: a new token, which api.test asks for
    echo "canary-$RANDOM$RANDOM" >token
    palyra secret set api --host api.test --header 'Authorization: Bearer {}' --tool "$@" <token
}

require() { # require PROXIES: sets the worker policy for worker.toml
    palyra worker run --config worker.toml --digests -o toml | sed "s/^required_egress.*/required_egress = $1/" |
        says version palyra worker policy set -f - --yes
}
worker_is() { says "\"lifecycle\": *\"$1\"" palyra worker ls -o json; }
open() { touch "www/$1"; }
ends() { await 180 "the run $1" gone "$1"; says "\"state\": *\"$2\"" cat "logs/$1".{out,err}; } # ends NAME STATE
