#!/usr/bin/env bash
# Tries browser sessions on real processes, in a network namespace of its own: three replicas, a proxy, a worker with Chromium,
# a test site, and unmodified Playwright and Puppeteer. It also runs the commands and scripts of docs/guides/browser.md.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/browser/test.sh [bench]
#
# `bench` instead times a session from the request to its first page, beside a local Chromium.
# PALYRA_SCREENSHOTS names a directory that gets a screenshot of the test site.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
case ${1:-} in "" | bench) ;; *) echo "usage: ./tests/suites/browser/test.sh [bench]" >&2; exit 2 ;; esac
chromium=/usr/lib/chromium/chromium
clients=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/playwright-1.66.1-puppeteer-26.3.0
for program in $chromium node npm pgrep; do
    command -v "$program" >/dev/null || { echo "skipped: browser: there is no $program"; exit 0; }
done
[ "$(node -p 'parseInt(process.versions.node)')" -ge 26 ] || { echo "skipped: browser: it needs Node.js 26"; exit 0; }
# This comes before lib.sh, whose namespace has no route to a registry.
if [ ! -e "$clients/installed" ]; then
    echo "Installing playwright-core and puppeteer-core into $clients" >&2
    npm install --silent --ignore-scripts --no-audit --prefix "$clients" playwright-core@1.66.1 puppeteer-core@26.3.0 ||
        { echo "skipped: browser: npm could not install Playwright and Puppeteer"; exit 0; }
    touch "$clients/installed"
fi
. tests/suites/egress/lib.sh
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
repository=$PWD

set_up() {
    start_proxies 1
    await 60 "the feature level of streams" says '; feature level [5-9]' palyra cluster status
    cp -r "$repository"/tests/suites/browser/* .
    ln -s "$clients/node_modules" .
    palyra ca export >cluster-ca.pem
    # The test adds its own CA to this copy of the system's bundle.
    mkdir -p ssl/certs
    cat /etc/ssl/certs/ca-certificates.crt >ssl/certs/ca-certificates.crt || true
    chmod -R a+rX ssl
    mount --bind ssl /etc/ssl
    palyra egress policy set -f - --yes <<END
schemes = ["https"]
hosts = ["api.test", "unnamed.test"]
ports = [443]
allow_private = ["$server/32"]
END
    set_secret browser
    printf 'slots = 2\negress = true\nrequire = ["pidns", "mountns", "netns"]\n[[tools]]\nbuiltin = "browser"\n' >worker.toml
    require '["proxy-1"]'
    join worker worker run --config worker.toml
    await 60 "the worker" worker_is available
}

is_pending() { [ -n "$(palyra approval ls -o name)" ]; }
approve() { # approve OPTION...: the next request
    await 60 "a request for approval" is_pending
    palyra approval decide "$(palyra approval ls -o name)" --allow --yes "$@" >/dev/null
}
trust_site() { cat ca.pem >>ssl/certs/ca-certificates.crt; }
client() { NODE_EXTRA_CA_CERTS=cluster-ca.pem timeout 300 node clients.mjs "$@"; } # client FUNCTION ARGUMENT...
cdp() { echo "$host:$(port "$1" 0)/v1/browsers/$id/cdp"; }                         # cdp REPLICA
state_is() { says "\"state\": *\"$1\"" palyra browser get "$id" -o json; }
descendants() { local child; for child in $(pgrep -P "$1" || true); do echo "$child"; descendants "$child"; done; }
has_no_lease_files() { [ -z "$(ls -A worker/worker/leases)" ]; }
# block LANGUAGE N: prints that block of the guide, for the test site.
block() {
    awk -v fence="\`\`\`$1" -v n="$2" '/^```/ { inside = ($0 == fence && ++seen == n); next } inside' \
        "$repository/docs/guides/browser.md" | sed 's/example\.com/open.test/'
}

failover() {
    approve &
    id=$(palyra browser open https://api.test/shop.html --size 800x600 -o name)
    wait $!
    CDP_TOKEN=$(palyra token create script --role operator -o name)
    export CDP_TOKEN
    client playwright "$(alive r1)" "wss://$(cdp 1)" "https://$(cdp 2)"
    seen 'api.test /shop.html True'
    grep -qi 'x-echo' seen.json
    if grep -rlD skip canary- seen.json worker proxy-1 r? logs; then die "the secret is in these files"; fi
    echo "Playwright signed in with a header that it never saw, and found its page after the serving replica was killed"
    start_replica 1
    client puppeteer "$(alive r2)" "wss://$(cdp 2)" "wss://$(cdp 3)"
    start_replica 2
    echo "Puppeteer did the same with that page"
}

confinement() {
    client confinement "wss://$(cdp 3)"
    palyra egress log -o jsonl | grep -o '"host": *"[^"]*"' | cut -d '"' -f 4 | sort -u | xargs >refused
    says '^127.0.0.1 ads.test localhost other.test$' cat refused
    state_is ready
    says '"lifecycle": *"\(available\|busy\)"' palyra worker ls -o json
    if palyra run logs "$id" 2>&1 | grep -v ready; then die "these lines are in the run's log"; fi
    echo "unlisted hosts and the debugging port were refused without a quarantine, and Chromium itself asked for no host"
}

refused() { # refused STATUS CURL-OPTION...
    local request=(curl -sS --max-time 30 --cacert cluster-ca.pem -o /dev/null -w '%{http_code}' "${@:2}")
    says "^$1\$" "${request[@]}" "https://$(cdp 3)/json/version"
    says "^$1\$" "${request[@]}" "https://$(cdp 3)" --http1.1 -H 'Connection: Upgrade' -H 'Upgrade: websocket' \
        -H 'Sec-WebSocket-Version: 13' -H "Sec-WebSocket-Key: $(head -c 16 /dev/zero | base64)"
}
access() {
    local api=https://$host:$base token
    refused 401
    refused 403 -H "Authorization: Bearer $(palyra token create reader --role viewer -o name)"
    palyra operator add anna --role operator --out anna.json >/dev/null
    PALYRA_HOME=anna bin/palyra context add anna --credential anna.json >/dev/null
    token=$(PALYRA_HOME=anna bin/palyra --context anna token create annas --role operator -o name)
    refused 403 -H "Authorization: Bearer $token"
    curl -fsS --cacert cluster-ca.pem -c cookies -o /dev/null "$api/v1/auth/sign-in" -d "{\"secret\": \"$(palyra session create -o name)\"}"
    curl -fsS --cacert cluster-ca.pem -b cookies -o /dev/null "$api/v1/whoami"
    refused 401 -b cookies

    client hold "wss://$(cdp 3)" >held &
    await 120 "the client's connection" grep -q connected held
    palyra token revoke script >/dev/null
    wait $!
    refused 401 -H "Authorization: Bearer $CDP_TOKEN"
    state_is ready
    echo "no token, a viewer's, another operator's and a cookie were refused; revoking a token cut its connection"
}

closing() {
    local processes process
    says "$id *ready .*https://api.test/shop.html" palyra browser ls
    palyra browser screenshot "$id" --file shop.png >/dev/null
    [ "$(od -An -tx1 -j12 -N12 shop.png | tr -d ' ')" = 494844520000032000000258 ] # IHDR, 800, 600
    [ -z "${PALYRA_SCREENSHOTS:-}" ] || install -D -m 644 shop.png "$PALYRA_SCREENSHOTS/browser-session.png"
    processes=$(descendants "$(alive worker)")
    says type=renderer ps -ww -o args -p "${processes//$'\n'/,}"
    palyra browser close "$id" >/dev/null
    await 60 "the session's end" state_is closed
    for process in $processes; do [ -z "$(started_at "$process")" ] || die "process $process is left"; done
    has_no_lease_files
    if grep -rlD skip basket-of-pears worker proxy-1 r? logs; then die "the page's data is in these files"; fi
    echo "after the session, none of its $(wc -l <<<"$processes") processes and none of its files remained"
}

# shellcheck source=/dev/null
guide() {
    local n approver
    trust_site
    { await 60 "a request for approval" is_pending && . <(block sh 2); } >/dev/null &
    approver=$!
    . <(block sh 1) >/dev/null
    wait $approver
    for n in 3 4; do . <(block sh $n) >/dev/null; done
    for n in 1 2; do
        block js $n >title.mjs
        says '^Open for all$' timeout 120 node title.mjs
    done
    . <(block sh 5) >/dev/null
    if command -v jq >/dev/null; then
        { await 60 "the token's request for approval" is_pending && . <(block sh 2); } >/dev/null &
        approver=$!
        . <(block sh 6) >replies
        wait $approver
        grep -q '"state": "ready"' replies
        grep -q PNG report.png
    else echo "skipped: browser: the guide's HTTP requests need jq"; fi
    echo "the guide's commands and scripts worked, on a site whose CA is in the system's bundle"
}

endings() {
    id=$(palyra browser open https://other.test -o name)
    palyra browser screenshot "$id" --file loading.png >/dev/null
    client download "wss://$(cdp 1)"
    await 60 "the session's end" state_is closed
    palyra run fetch "$id" --output-dir downloads >/dev/null
    cmp downloads/hello www/hello

    id=$(palyra browser open -o name)
    # The first of these processes is the browser, and the others are its children.
    kill -KILL "$(ps -o pid=,comm= -p "$(descendants "$(alive worker)" | paste -sd ,)" --sort=start_time | awk '$2 == "chromium" && !n++ { print $1 }')"
    await 60 "the session's failure" state_is failed
    says 'N1152.*SIGKILL' palyra browser get "$id"

    approve &
    fails 1 'N1151.*--no-proxy-server' palyra run start --tool browser --params '{"url": "--no-proxy-server"}'
    wait $!

    # On a slow machine, the session expires before it is ready.
    palyra browser open --deadline 6s -o name >/dev/null || true
    await 60 "the session's expiry" says ' expired ' palyra browser ls --all
    await 60 "the cleanup" has_no_lease_files
    await 60 "the worker" worker_is available
    echo "a browser that its client closed kept its download; a crash and a flag as URL failed with their causes; a session expired"
}

bench() {
    trust_site
    palyra egress allow https://open.test --yes >/dev/null
    approve --scope timeboxed --ttl 1h &
    palyra browser close "$(palyra browser open -o name)" >/dev/null
    wait $!
    CDP_TOKEN=$(palyra token create bench --role operator -o name) PALYRA_HOME=operator client bench $chromium
}

build
cd "$run"
set_up >setup.log
if [ "${1:-}" = bench ]; then bench; exit; fi
failover
confinement
access
closing
guide
endings
