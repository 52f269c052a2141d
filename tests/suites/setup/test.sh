#!/usr/bin/env bash
# Sets up and upgrades workers and proxies with the commands of docs/guides/workers.md and egress.md, answering their questions
# on terminals. Then tries ./cluster/up --workers on the same cluster. It runs in a network namespace of its own.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/setup/test.sh
# shellcheck disable=SC2016,SC2154
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
command -v script >/dev/null || { echo "skipped: setup: there is no 'script' on this machine (Debian: bsdutils)"; exit 0; }
export PALYRA_BASE_PORT=17440
. tests/suites/egress/lib.sh
repository=$PWD
export PALYRA_CLUSTER_DIR PALYRA_HOME=$run/operator PATH=$run/bin:$PATH

# guide PAGE START: the first command of that guide that starts so, for our test server.
guide() { grep -m 1 "^ *$2" "$repository/docs/guides/$1.md" | sed 's|example\.com|api.test|g'; }
# block PAGE N: the Nth block of shell commands of that guide.
block() { awk -v n="$2" '/^```/ { inside = /sh$/ && ++count == n; next } inside' "$repository/docs/guides/$1.md"; }

# terminal NAME COMMAND: types the command into a new terminal.
terminal() {
    stop "$1"
    rm -f "$1.keys" "logs/$1.out" && mkfifo "$1.keys"
    start "$1" env SHELL=/bin/sh sh -c 'exec script -qefc "$0" /dev/null <>"$1"' "trap : INT; $2; echo \"exit \$?.\"" "$1.keys"
}
# machine NAME COMMAND: the same on a machine with its own data directory and its own copy of palyra.
machine() {
    mkdir -p "$1-bin"
    [ -e "$1-bin/palyra" ] || ln bin/palyra "$1-bin/"
    terminal "$1" "export PATH=$run/$1-bin:\$PATH PALYRA_NODE_DIR=$run/$1 PALYRA_HOME=/nowhere; $2"
}
shows() { # shows TERMINAL PATTERN...
    local pattern
    for pattern in "${@:2}"; do
        await 180 "'$pattern' on $1" grep -aqs -e "$pattern" -e '^exit [0-9]*\.' "logs/$1.out"
        grep -aq -- "$pattern" "logs/$1.out" || { say "no '$pattern' on $1:"; cat "logs/$1.out" >&2; return 1; }
    done
}
answer() { shows "$1" '\[y/N\]' && printf '%b' "$2" >"$1.keys"; } # answer TERMINAL KEYS
exits() { shows "$1" "exit $2\\."; }
interrupt() { printf '\003' >"$1.keys"; }
printed() { shows "$1" '^waiting for' && tr -d '\r' <"logs/$1.out" | sed -n 's/^  \(palyra [a-z]* join\)/\1/p'; }
digits() { grep -ao 'check digits  *[0-9 ]*[0-9]' "logs/$1.out" | tr -dc 0-9; }
digest() { sha256sum <"$1" | cut -c -64; }
rebuild() { cp "$1" "$1.new" && echo >>"$1.new" && mv -f "$1.new" "$1"; }
policy() { palyra worker policy show -o toml; }
is() { says "\"lifecycle\": *\"$2\"" palyra worker describe "$1" -o json; }
never_quarantined() { lacks quarantined palyra journal tail --action worker.quarantined --subject "$1" -o jsonl; }
# approved COMMAND: runs a command that waits for an approval, and gives it.
approved() {
    terminal run "$1"
    await 60 "the approval" has_approval
    eval "$(guide egress 'palyra approval decide')" >/dev/null
    exits run 0
}

refusals() {
    local token
    fails 2 'no terminal' palyra worker add web-1
    fails 2 'web-1 --from old --no-wait --keep --yes' palyra worker upgrade web-1 --keep --no-wait --from old
    fails 2 'p --ticket-file t --allow https://api.test --yes' palyra egress add p --allow https://api.test --ticket-file t
    fails 2 'no terminal' palyra worker join --data-dir nobody
    fails 2 'no ticket' palyra worker join --data-dir nobody --yes
    fails 2 'never allowed' palyra egress add proxy-1 --allow http://127.0.0.1:8080 --yes
    fails 2 'cannot name a proxy' palyra egress add 'my proxy' --yes
    palyra ca export >cluster-ca.pem
    token=$(palyra token create helpdesk --role operator -o name)
    fails 3 'only an admin' env PALYRA_TOKEN="$token" PALYRA_CACERT=cluster-ca.pem palyra worker add web-1 --yes
    lacks '"open"' palyra pairing ls -o json
    echo "without a terminal, the admin role or a usable option, no ticket is created"
}

first_secret() {
    local own
    own=$(digest bin/palyra)
    terminal admin "$(guide egress 'palyra egress add')"
    machine proxy-1 "$(printed admin) --advertise $host --upstream-ca ca.pem"
    answer proxy-1 'y\n'
    answer admin 'y\n'
    shows admin "$own" 'the same program as your palyra' 'api.test' 'status  *attested'

    terminal admin "$(guide workers 'palyra worker add')"
    machine web-1 "$(printed admin)"
    answer web-1 'n\n'
    exits web-1 2
    lacks web-1 palyra pairing ls --status pending_approval
    machine web-1 "$(printed admin)"
    answer web-1 'y\n'
    answer admin 'n\n'
    exits admin 2
    terminal admin "$(guide workers 'palyra worker add')"
    answer admin '\003'
    exits admin 130
    fails 8 'no worker policy' policy
    lacks web-1 palyra device ls
    echo "no and Ctrl-C trust nothing"

    terminal admin "$(guide workers 'palyra worker add')"
    answer admin 'y\n'
    shows admin 'http.fetch (authority palyra): process sandbox, no port, refused requests are tolerated' \
        'only through proxy-1' "+ builds: $own" 'web-1 is available'
    [ -n "$(digits admin)" ]
    [ "$(digits admin)" = "$(digits web-1)" ]
    shows web-1 'with --service'

    palyra egress allow https://api.test --private=$server/32 --yes >/dev/null
    echo my-token >token
    eval "$(guide egress 'echo my-token')" >/dev/null
    approved "palyra run start --tool http.fetch --params '{\"url\":\"https://api.test/hello\"}' --limit network=true"
    shows run '"status": *200'
    echo "two commands on each side and a secret: the starter's http.fetch signs in"
}

other_workers() {
    local before
    cp checkout/cluster/example/{worker.toml,csv-sum} .
    before=$(policy | tail -n +2)
    # The pairing is rejected while the question is open, so the approval fails after the policy was set.
    terminal admin "palyra worker add web-2"
    machine web-2 "$(printed admin) --config worker.toml --yes"
    shows admin '\[y/N\]'
    palyra pairing reject web-2 --reason test >/dev/null
    answer admin 'y\n'
    shows admin '^error'
    exits web-2 6
    [ "$(policy | tail -n +2)" = "$before" ]

    terminal admin "palyra worker add web-2"
    machine web-2 "$(printed admin) --config worker.toml --yes"
    shows admin '\[y/N\]'
    policy | sed 's/^max_workers.*/max_workers = 77/' | palyra worker policy set -f - --yes >/dev/null 2>&1
    answer admin 'y\n'
    shows admin 'web-2 is available'
    says 'max_workers = 77' policy
    says csv-sum policy
    says http.fetch policy
    await 60 "the first worker" is web-1 available
    echo "a second worker with other tools keeps the first one's, and another admin's change; a failed approval changes nothing"

    pair web-3 --label site=brno >/dev/null 2>&1
    mv web-3.pid node-3.pid
    terminal admin "palyra worker add web-3"
    machine web-3 "$(printed admin)"
    answer web-3 'y\n'
    shows admin 'web-3 is available'
    gone node-3
    says brno palyra node describe web-3
    echo "a running node becomes a worker and keeps its labels"
}

with_a_pin() {
    local join="palyra worker join --name web-4 --enrol 127.0.0.1:$((PALYRA_BASE_PORT + 2)) --yes --pin"
    machine namesake "$join $(palyra pairing code -o json | field pin | tr -d ' ')"
    shows namesake 'check digits'
    terminal admin "palyra worker add web-4"
    shows admin 'already waits' 'palyra pairing approve' '^waiting for'
    interrupt admin
    exits admin 130
    palyra pairing reject web-4 --reason test >/dev/null
    exits namesake 6

    machine web-4 "$join $(palyra pairing code --name web-4 -o json | field pin | tr -d ' ')"
    shows web-4 'check digits'
    says 'web-4 is available' palyra worker add web-4 --yes
    interrupt web-4
    exits web-4 0
    echo "add takes a PIN that was made for the name, and points to a machine that only claims the name"
}

upgrades() {
    local old new
    old=$(digest bin/palyra)
    rebuild web-1-bin/palyra
    new=$(digest web-1-bin/palyra)
    terminal admin "$(guide upgrade 'palyra worker upgrade')"
    answer admin 'y\n'
    shows admin "$new" 'NOT the same program' 'Restart web-1 now'
    is web-1 draining
    interrupt admin
    exits admin 130
    terminal admin "$(guide upgrade 'palyra worker upgrade') --yes"
    shows admin 'Restart web-1 now'
    interrupt web-1
    exits web-1 0
    machine web-1 "palyra worker run"
    shows admin 'web-1 is available'
    never_quarantined web-1
    says "$old" policy
    echo "an upgrade causes no quarantine, continues after Ctrl-C, and keeps the digest that other workers use"

    old=$(palyra worker describe web-2 -o json | field artifact)
    interrupt web-2
    exits web-2 0
    echo '# changed' >>csv-sum
    machine web-2 "palyra worker run --config worker.toml"
    shows web-2 'palyra worker upgrade'
    says 'palyra worker upgrade web-2' palyra worker describe web-2
    says 'web-2 is available' palyra worker upgrade web-2 --yes
    lacks "$old" policy
    cp worker.toml worker.good
    echo '[[tools]' >>worker.toml
    fails 7 'not known: [^ ]*worker.toml:[0-9]' palyra worker upgrade web-2 --yes
    mv worker.good worker.toml
    palyra egress measure >proxy.txt
    fails 7 'proxy.txt is not the whole output' palyra worker upgrade web-2 --from proxy.txt --yes
    palyra worker drain web-2 --reason disk >/dev/null
    says 'palyra worker release' palyra worker upgrade web-2 --yes
    palyra worker quarantine web-2 --reason odd --yes >/dev/null
    fails 7 'quarantine (operator) stays' palyra worker upgrade web-2 --yes
    echo "one command repairs a worker that restarted first, and lifts no other quarantine"

    rebuild proxy-1-bin/palyra
    terminal admin "$(guide upgrade 'palyra egress upgrade')"
    answer admin 'y\n'
    shows admin 'Restart proxy-1 now'
    interrupt proxy-1
    exits proxy-1 0
    machine proxy-1 "palyra egress run --advertise $host --upstream-ca ca.pem"
    shows admin "may run  *$new.\$"
    echo "an upgraded proxy may run only the new build"

    for name in web-1 web-2 web-3 proxy-1; do interrupt $name; exits $name 0; done
    palyra egress remove proxy-1 --yes >/dev/null
    palyra device revoke web-1 --reason retired >/dev/null
    fails 2 'add --yes' palyra worker prune
    says "build $new" palyra worker prune --yes
    lacks "$new" policy
}

trial_cluster() {
    local first
    export SSL_CERT_FILE=$run/ca.pem
    cd checkout
    bash -ec "$(block workers 1 && block workers 2)" >"$run/up.out" 2>&1 || { cat "$run/up.out"; return 1; }
    grep -q '"sum"' "$run/up.out"
    says '"sum"' bash -ec "$(sed -n '/^What to type next/,/^$/s/^  //p' "$run/up.out")"
    first=$(alive worker)
    ./cluster/up --workers >/dev/null 2>&1
    [ "$(alive worker)" = "$first" ]
    cd "$run"
    eval "$(guide egress 'palyra egress allow')" >/dev/null
    approved "$(guide egress 'palyra run start --tool api-call')"
    shows run '"status": *200'

    echo '# changed' >>checkout/cluster/example/csv-sum
    checkout/cluster/up >/dev/null 2>&1
    is example-worker available
    [ "$(alive worker)" != "$first" ]
    printf '[[tools]]\nname = "x"\nauthority = "me"\ncommand = ["./missing"]\n' >tools.toml
    checkout/cluster/up 2>&1 | tail -n 1 | grep -q 'The worker is not available'
    rm tools.toml
    checkout/cluster/down >/dev/null
    gone worker
    gone proxy
    mkdir rebuilt
    cp bin/palyra bin/palyrad rebuilt
    echo rebuilt >>rebuilt/palyra
    PALYRA_BIN=$run/rebuilt checkout/cluster/up >/dev/null 2>&1
    is example-worker available
    never_quarantined example-worker
    says "$(digest rebuilt/palyra)" palyra worker describe example-worker
    echo "./cluster/up --workers runs the guides' examples, and the worker returns after a change of tools and a rebuild"

    cd checkout
    bash -ec "$(block workers 3 | sed "s|/tmp/|$run/|g"); echo \$! >$run/w1.process" >/dev/null 2>&1
    remember w1 "$(cat "$run/w1.process")"
    await 60 "the worker of the separate steps" is w1 available
}

mkdir "$run/checkout"
tar -cf - --exclude=.run cluster .ci wasm/guests | tar -xf - -C "$run/checkout"
ln -s "$run" "$run/checkout/cluster/.run"
cd "$run"
start_servers 2>/dev/null
checkout/cluster/up >/dev/null 2>&1
await 60 "feature level 5" says '; feature level [5-9]' palyra cluster status
refusals
first_secret
other_workers
with_a_pin
upgrades
trial_cluster
