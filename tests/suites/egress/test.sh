#!/usr/bin/env bash
# Tries egress on real processes, in a network namespace of its own: three replicas, two proxies, a worker, and servers for DNS
# and HTTPS. With `clients` also curl, git, pip, npm, Node, Go, Java and gRPC, as far as they are installed.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/egress/test.sh [clients]
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
case ${1:-} in "" | clients) ;; *) echo "usage: ./tests/suites/egress/test.sh [clients]" >&2; exit 2 ;; esac
. tests/suites/egress/lib.sh

set_up() {
    local node
    start_proxies 2
    palyra egress policy set -f - --yes <<END
schemes = ["https"]
hosts = ["api.test", "open.test", "turn.test"]
ports = [443, 8443]
allow_private = ["$server/32"]
tolerated = ["telemetry.test"]
END
    set_secret shell
    node=$(dirname "$(command -v node || echo /usr/bin/node)")
    cat >worker.toml <<END
slots = 2
egress = true
allow_network = true
require = ["pidns", "mountns", "netns"]
read = ["$(dirname "$(realpath "$node")")"]
[[tools]]
name = "shell"
authority = "test"
command = ["/bin/bash", "-e", "in/script"]
env = { PATH = "$node:/usr/bin:/bin" }
END
    require '["proxy-1", "proxy-2"]'
    says proxy-1,proxy-2 palyra worker policy show
    join worker worker run --config worker.toml
    await 60 "the worker" worker_is available
    grep 'allow_network has no effect' logs/worker.err
}

# begin NAME: runs the script on standard input as a tool, in the background. In it, `gate X` waits until the test does `open X`.
begin() {
    mkdir "$1"
    cp ca.pem "$1"
    { echo 'gate() { until curl -fsS "https://api.test/$1"; do sleep 0.1; done; }'; cat; } >"$1/script"
    palyra grant create --run new --tool shell -o json >"$1/grant"
    palyra approval decide "$(field approval_id <"$1/grant")" --allow --yes >/dev/null
    start "$1" env -C "$1" PALYRA_HOME="$run/operator" "$run/bin/palyra" run start --grant "$(field id <"$1/grant")" --tool shell \
        --input script --input ca.pem --limit "network=${2:-true}" --output-dir out -o json
}

injection() {
    local leader proxy
    begin story <<'END'
gate first; gate second; gate third; gate fourth
curl -fsS -i https://api.test/hello >out/all
curl -fsS --cacert in/ca.pem https://open.test/hello
env >>out/all
find in /palyra /tmp /etc/ssl/certs/ca-certificates.crt -type f -exec cat {} + >>out/all || true
END
    seen /first
    leader=$(palyra cluster status -o json | field leader_id)
    stop "r$leader" KILL && open first && seen /second
    proxy=$(basename "$(grep -l 'serves a lease' logs/proxy-?.err | sed -n 1p)" .err)
    stop "$proxy" KILL && open second && seen /third
    set_secret shell --version 1 >/dev/null && open third && seen /fourth
    palyra device rotate worker --wait >/dev/null
    palyra device rotate "proxy-$((3 - ${proxy#proxy-}))" --wait >/dev/null
    open fourth
    ends story succeeded
    grep -q HTTPS_PROXY=http://127.0.0.1:3128 story/out/all
    seen 'open.test /hello False'
    if grep -rlD skip canary- story worker proxy-? r? logs; then die "the secret is in these files"; fi
    [ "$(palyra journal tail --action secret.used -o jsonl | wc -l)" = 2 ]
    echo "a tool's calls carried its token past the deaths of the leader and of $proxy, a new version and new certificates"
    echo "the token is in no environment, file, response header, data folder or log; the journal has each version's use once"
}

replacement() {
    local n
    for n in 1 2; do stop proxy-$n; done
    begin patient <<<'gate replaced'
    await 60 "the run" says '"running"' palyra run get "$(field run_id <patient/grant)" -o json
    for n in 1 2; do start proxy-$n bin/palyra egress run --listen $host:750$n --upstream-ca ca.pem --data-dir proxy-$n; done
    seen /replaced
    for n in 1 2; do
        require "'proxy-$n'"
        await 60 "a binding to proxy-$n" says "proxy-$n" palyra journal tail --action worker.attested --last 1 -o json
    done
    open replaced
    ends patient succeeded
    echo "a run waited for proxies that restarted, and went on while its worker was bound to each in turn"
}

confinement() {
    begin around <<END
if curl -sk --noproxy '*' https://$server/hello; then exit 1; fi
curl -sS https://telemetry.test/ 2>&1 | grep 403
END
    begin offline false <<<'if curl -sk -x 127.0.0.1:3128 https://open.test/hello; then exit 1; fi'
    ends around succeeded
    ends offline succeeded
    begin tunnel <<<'curl -sk https://open.test/hang'
    seen /hang
    palyra run cancel "$(field run_id <tunnel/grant)" >/dev/null
    seen 'hung up'
    ends tunnel cancelled
    echo "there is no way around the proxy, a tolerated host is only refused, and a tunnel ends with its lease"
}

tolerance() {
    palyra worker policy show -o toml >strict.toml
    sed '/^min_evidence/a tolerate_refusals = true' strict.toml | says 'tolerates refusals' palyra worker policy set -f - --yes
    begin page <<'END'
for url in https://open.test:444/ http://open.test/ https://ad{1..40}.test/; do curl -sS "$url" 2>&1 | grep -e 403 -e E130; done
curl -fsk https://open.test/hello
END
    ends page succeeded
    await 60 "the worker" worker_is available
    [ "$(palyra journal tail --action egress.refused --last 100 -o jsonl | grep -c "$(field run_id <page/grant)")" = 32 ]
    says version palyra worker policy set -f strict.toml --yes
    echo "a tool with tolerate_refusals was refused 42 times and went on; the journal has the first 32"
}

# console PAGE OPTION...: prints a page of the console, from a replica that has not been killed.
console() {
    local n
    n=$(palyra cluster status -o json | field leader_id)
    curl -fsSk --noproxy '*' -b jar -c jar -H 'Sec-Fetch-Site: same-origin' "${@:2}" "https://$host:$(port "$n" 0)/console/$1"
}

quarantine() {
    begin neighbour <<<'gate later'
    seen /later
    begin stray <<<'curl -sk https://other.test/hello || true'
    ends stray failed
    says egress_refused cat logs/stray.out
    worker_is quarantined
    open later
    ends neighbour succeeded
    console sign-in -d "secret=$(palyra session create -o json | field secret)"
    says 'do/allow-egress?url=https%3A%2F%2Fother.test%3A443' console egress
    # The draft is a command line.
    $(palyra egress log --limit 1 -o json | field draft) --yes >/dev/null
    console egress >egress.html
    if grep -q 'url=https%3A%2F%2Fother.test' egress.html; then die "the console still drafts the rule"; fi
    palyra worker reverify worker --reason "the host is ours" --wait >/dev/null
    begin rebound <<<'for name in other turn turn; do curl -fsk https://$name.test/hello; done'
    ends rebound failed
    [ "$(grep -c -e ^other.test -e ^turn.test logs/servers.out)" = 2 ]
    says '"rule": *"address"' palyra egress log --limit 1 -o json
    echo "an unlisted host failed its run and quarantined the worker, whose other run finished; the drafted rule let it through"
    echo "a name whose second answer was loopback was refused the second time"
    palyra egress log 2>&1
}

# fetch NAME URL STATE [NETWORK]: runs http.fetch until it ends in STATE.
fetch() {
    palyra grant create --run new --tool http.fetch -o json >"$1.grant"
    palyra approval decide "$(field approval_id <"$1.grant")" --allow --yes >/dev/null
    start "$1" env PALYRA_HOME="$run/operator" bin/palyra run start --grant "$(field id <"$1.grant")" --tool http.fetch \
        --params "{\"url\":\"$2\"}" --limit "network=${4:-true}" --output-dir "$1" -o json
    ends "$1" "$3"
}

fetching() {
    stop worker
    guide toml 1 >worker.toml
    sed -i '1i require = ["pidns", "mountns", "netns"]' worker.toml
    require '["proxy-1", "proxy-2"]'
    set_secret http.fetch --version 2 >/dev/null
    join fetcher worker run --config worker.toml >>setup.log
    await 60 "the worker" worker_is available
    echo '<h1>Tea</h1><script>no</script><a href=hello>more</a>' >www/index.html
    start guide env PALYRA_HOME="$run/operator" PATH="$run/bin:$PATH" bash -ec "$(guide sh 1)"
    await 60 "the approval" has_approval
    eval "$(guide sh 2)" >/dev/null
    await 180 "the guide's run" gone guide
    [ "$(cat page/body.txt)" = $'# Tea\n\nmore (https://open.test/hello)' ]
    fetch moved https://open.test/to/https://api.test/hello succeeded
    [ "$(cat moved/body)" = hello ]
    says '"seccomp"' cat logs/moved.out
    fetch unlisted https://open.test/to/https://unlisted.test/ failed
    says 'refused the redirect to https://unlisted.test (E1302.*palyra egress allow https://unlisted.test' cat logs/unlisted.out
    fetch imitated https://open.test/imitate succeeded
    says '"status": *403' cat logs/imitated.out
    fetch endless https://open.test/endless succeeded
    says '"truncated": *true' cat logs/endless.out
    [ "$(wc -c <endless/body)" = 524288 ]
    fetch forgot https://open.test/ refused false
    says 'needs the network: add --limit network=true' cat logs/forgot.out
    echo "http.fetch read a page as text, got a secret after a redirect, and was refused at an unlisted host without a quarantine"
}

# guide LANGUAGE N: the Nth such block of the guide to http.fetch, with a host of this test.
guide() {
    awk -v start="\`\`\`$1" -v n="$2" '/^```/ { on = $0 == start && ++seen == n; next } on' "$scripts/../../../docs/guides/fetch.md" |
        sed s/example.com/open.test/g
}

clients() {
    begin clients < <(echo 'exec >out/said'; cat "$scripts/clients")
    ends clients succeeded
    cat clients/out/said
}

build
cd "$run"
set_up >setup.log
injection
replacement
confinement
[ -z "${1:-}" ] || clients
tolerance
quarantine
fetching
