#!/usr/bin/env bash
# Runs docs/guides/mcp-servers.md on real processes, in a network namespace of its own: three replicas, and a node with the reference
# file server and Playwright MCP, which drives the system's Chromium on a page on loopback.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/mcpnode/test.sh
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
guide=$PWD/docs/guides/mcp-servers.md
for program in /usr/bin/chromium node npm pgrep; do
    command -v "$program" >/dev/null || { echo "skipped: mcpnode: there is no $program"; exit 0; }
done
[ "$(node -p 'parseInt(process.versions.node)')" -ge 26 ] || { echo "skipped: mcpnode: it needs Node.js 26"; exit 0; }
# The guide pins the versions.
mapfile -t packages < <(sed -n 's|^npm install --prefix /opt/mcp ||p' "$guide")
servers=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/mcp-filesystem-${packages[0]##*@}-playwright-${packages[1]##*@}
# This comes before lib.sh, whose namespace has no route to a registry.
if [ ! -e "$servers/installed" ]; then
    echo "Installing ${packages[*]} into $servers" >&2
    npm install --silent --ignore-scripts --no-audit --prefix "$servers" "${packages[@]}" ||
        { echo "skipped: mcpnode: npm could not install the servers"; exit 0; }
    touch "$servers/installed"
fi
. tests/suites/egress/lib.sh
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
site=http://$host:8080/

# block LANGUAGE N: prints that block of the guide, with the paths of this test. Chromium has no sandbox for root.
block() {
    awk -v fence="\`\`\`$1" -v n="$2" '/^```/ { inside = ($0 == fence && ++seen == n); next } inside' "$guide" |
        sed -E "s|/opt/mcp|$servers|; s|/srv/docs|$run/docs|; s|/etc/palyra|$run|; s|https://example.com/|$site|
            s/\"--headless\"/&, \"--no-sandbox\"/; s/node (restart|status)/& --data-dir web-1/"
}
# shellcheck source=/dev/null
follow() { . <(block sh "$1"); }
call() { palyra node invoke web-1 "$@" --timeout 3m; } # call CAPABILITY OPTION...
agent() { cut -d : -f 2 <(grep -m 1 '"pid"' web-1/run/agent.pid) | tr -dc 0-9; }
descendants() { local child; for child in $(pgrep -P "$1" || true); do echo "$child"; descendants "$child"; done; }
are_gone() { local process; for process in "$@"; do [ -z "$(started_at "$process")" ] || return 1; done; }
restart() { # restart PARAMETER: follows the guide, and waits until the cluster has a schema with that parameter
    follow 2 >check.log 2>&1 || { remember web-1 "$(agent)"; cat check.log >&2; return 1; }
    remember web-1 "$(agent)"
    await 120 "the tools' schemas" says "\"$1\"" palyra node describe web-1 -o json
}

files() {
    block toml 1 >capabilities.toml
    restart path
    says 'files: not offered: .*write_file' cat check.log
    follow 3 >files.log
    says '\[FILE\] index.html' cat files.log
    says 'files.read_text_file (once' cat files.log
    says '"structured"' call files.read_text_file --input "{\"path\": \"$run/docs/index.html\"}"
    fails 1 'tool_failed.*Access denied' call files.read_text_file --input "{\"path\": \"$run/capabilities.toml\"}"
    fails 6 invalid_input call files.read_text_file --input '[]'
    if call files.write_file --input "{\"path\": \"$run/docs/new\", \"content\": \"\"}" 2>/dev/null; then die "write_file is offered"; fi
    sed 's/read_text_file/read_txt_file/' capabilities.toml >misspelt.toml
    fails 14 'did you mean "read_text_file"' palyra node check misspelt.toml
    echo "the file server offered only the selected tools, and the check named a misspelt one"
}

browser() {
    local button
    block toml 2 >>capabilities.toml
    restart url
    follow 5 >snapshot.json
    button=$(grep -o 'Ring[^[]*\[ref=[a-z0-9]*' snapshot.json | tail -n 1 | cut -d = -f 2)
    call web.browser_click --input "{\"target\": \"$button\"}" >/dev/null
    says Ding call web.browser_snapshot
    says 'image/png' call web.browser_take_screenshot
    echo "Playwright MCP opened a page, clicked its button, and returned a snapshot and a screenshot"
}

supervision() {
    local processes
    kill -KILL "$(pgrep -P "$(pgrep -P "$(agent)" -f mcp-server-filesystem)")"
    await 60 "the failure in the status" says 'signal 9' palyra node status --data-dir web-1
    says index.html call files.list_directory --input "{\"path\": \"$run/docs\"}"
    follow 6 >status.log
    says '"failures": *1' cat status.log
    says 'files: running' cat status.log
    mapfile -t processes < <(descendants "$(agent)")
    says type=renderer ps -ww -o args -p "${processes[*]}"
    stop web-1 KILL
    await 60 "the end of the servers' processes" are_gone "${processes[@]}"
    echo "a killed server was restarted, and none of the servers' ${#processes[@]} processes outlived the killed agent"
}

failing() {
    local n
    printf '[[mcp]]\nname = "broken"\ncommand = "/bin/false"\ntools = ["*"]\n' >broken.toml
    palyra node start --data-dir web-1 --capabilities broken.toml >>setup.log 2>&1
    remember web-1 "$(agent)"
    await 60 "three failures" says 'failures: [3-9]' palyra node status --data-dir web-1
    # A new session reads the facts at once, which saves a minute.
    for n in 1 2 3; do stop "r$n"; done >>setup.log 2>&1
    for n in 1 2 3; do start_replica "$n"; done >>setup.log 2>&1
    await 120 "the fact" says 'fact.mcp_failing=broken' palyra node describe web-1
    says web-1 palyra node ls -l fact.mcp_failing
    await 60 "the warning" says 'E1532: 1 node is .*web-1' palyra cluster status
    fails 14 'warning .*failing MCP server' palyra doctor
    palyra node cordon web-1 >>setup.log 2>&1
    await 60 "no warning" says '"nodes_mcp_failing": *0' palyra cluster status -o json
    echo "a server that keeps failing shows in the node's facts, the cluster status and doctor"
}

build
cd "$run"
mkdir docs home
export HOME=$run/home
echo '<title>Door</title><button onclick="this.after(this.value)" value="Ding">Ring</button>' >docs/index.html
{
    ip link set lo up
    start site /usr/bin/python3 -m http.server --bind "$host" --directory docs 8080
    birth
    await 60 "feature level 5" says '; feature level [5-9]' palyra cluster status
    pair web-1
} >setup.log
files
browser
supervision
failing
