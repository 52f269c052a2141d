#!/usr/bin/env bash
# Tests palyra-agent.exe under Wine against a real replica, in a network namespace of its own. Wine is not Windows: it
# enforces no ACL between accounts, never restarts a service, and lacks a socket option that QUIC needs.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/windows/test.sh
#
# It takes palyra-agent-windows-x86_64.exe from PALYRA_AGENTS, and builds it if that variable is not set.
set -Eeuo pipefail
[ -z "${PALYRA_AGENTS:-}" ] || PALYRA_AGENTS=$(realpath "$PALYRA_AGENTS")
cd "$(dirname "$0")/../../.."
repository=$PWD
for tool in wine wineserver x86_64-w64-mingw32-gcc nasm; do
    command -v $tool >/dev/null ||
        { echo "skipped: windows: there is no $tool; it needs the packages wine, gcc-mingw-w64-x86-64 and nasm"; exit 0; }
done
if [ -z "${PALYRA_AGENTS:-}" ]; then
    # The build may need the network, so it comes before the namespace.
    export PALYRA_AGENTS=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/windows
    packaging/build-windows-agent dev
fi
. tests/suites/egress/lib.sh
unset PALYRA_NODE_DIR {HTTPS,https,ALL,all}_{PROXY,proxy} DISPLAY WAYLAND_DISPLAY
# Without these overrides, Wine offers to download .NET and a browser engine.
export WINEPREFIX=$run/wine WINEDEBUG=-all WINEDLLOVERRIDES='mscoree,mshtml,winemenubuilder.exe=' AGENT_SECRET=1
c=$WINEPREFIX/drive_c
programs="$c/Program Files/Palyra" data=$c/ProgramData/palyra-node

# The server of this prefix knows all of the test's Windows processes.
end_wine() { wineserver -k || true; wineserver -w; return "$1"; }
trap 'end_wine $? && finish || finish' EXIT

# Wine passes its own standard error on to every process, so a background agent would keep a pipe open.
agent() {
    local code=0
    wine 'C:\Program Files\Palyra\palyra-agent.exe' "$@" 2>"$run/logs/said" || code=$?
    cat "$run/logs/said" >&2
    return $code
}
probe() { wine "$c/probe.exe" "$@"; }
no() { ! "$@"; }
job() { palyra node invoke win "$1" --input '{"word":"hello"}' --wait --timeout 120s; }
agent_pid() { agent status -o json | field pid; }
is_new() { says '"state": "connected"' agent status -o json && [ "$(agent_pid)" != "$1" ]; }
start_tree() {
    palyra node invoke win tree --input '{}' --no-wait >/dev/null
    await 120 "the grandchild" probe alive
}

set_up() {
    umask 022
    wine wineboot --init >logs/wineboot 2>&1
    end_wine 0
    # Keep the server and its service manager alive between commands.
    wineserver -p >>logs/wineboot 2>&1
    wine cmd /c exit >>logs/wineboot 2>&1
    mkdir -p "$programs"
    cp "$PALYRA_AGENTS/palyra-agent-windows-x86_64.exe" "$programs/palyra-agent.exe"
    [ -e "$c/windows/system32/bcryptprimitives.dll" ] ||
        x86_64-w64-mingw32-gcc -shared -o "$c/windows/system32/bcryptprimitives.dll" "$repository/tests/suites/windows/prng.c"
    x86_64-w64-mingw32-gcc -o "$c/probe.exe" "$repository/tests/suites/windows/probe.c"
    printf '@echo batch %%1\r\n' >"$c/say.cmd"
    # The guide's example, as Notepad saves it, and then those of the test.
    { printf '\xef\xbb\xbf'; sed -n '/^..capability/,/^effect/p' "$repository/docs/guides/windows.md"; } | sed 's/$/\r/' >"$c/guide.toml"
    offer() { printf "[[capability]]\nname = '%s'\nprogram = '%s'\nargs = [%s]\neffect = 'once'\n%s\n" "$@"; }
    {
        offer show 'C:\probe' "'show', 'a b', 'c\"&\\'" ""
        offer batch 'C:\say' "'a b'" ""
        offer leave '.\probe.exe' "'leave'" ""
        offer slow 'C:\probe.exe' "'tree'" "timeout = '10s'"
        offer tree 'C:\probe.exe' "'tree'" "timeout = '10m'"
        # Wine gives services another %ProgramData%.
        for verb in restart stop; do
            offer $verb 'C:\Program Files\Palyra\palyra-agent' "'$verb', '--data-dir', 'C:\ProgramData\palyra-node'" ""
        done
    } >"$c/offer.toml"
    offer bad 'C:\say.cmd' "'a&b'" "" >"$c/batch.toml"
    offer bad 'C:\probe.exe' "" "grace = '1s'" >"$c/grace.toml"
}

pairs_and_works() {
    palyra pairing ticket --name win --file "$c/win.ticket" >/dev/null 2>&1
    palyra pairing approve win --wait --yes --timeout 5m >/dev/null 2>&1 &
    says 'running' agent start --ticket-file 'C:\win.ticket' --capabilities 'C:\offer.toml' --capabilities 'C:\guide.toml' --timeout 2m
    wait $!
    await 120 "the session" is_new 0
    says hello job echo
    says '\[a b\]\[c.*"&\\.*hello.* window=0 root=1 secret=0' job show
    says 'batch .*"a b' job batch
    says 'Windows' job version
    says '"total_bytes": *[1-9]' job system.health
    await 60 "the facts" says '"os": *"windows"' palyra node get win -o json
    grep -q 'the agent runs' "$data/logs/agent.log"
    fails 11 N0107 agent run
    says registered agent reload -o json
    echo "it pairs, starts detached, and runs programs and batch files"
}

# Wine stores an ACL as the file's mode, whose last digit stands for Everyone.
refusals() {
    [ "$(stat -c %a "$data" "$data"/identity{,/credential.json} | grep -c '0$')" = 3 ]
    chmod o+rx "$data/identity"
    fails 7 'N1211.*S-1-1-0' agent status
    chmod o-rx "$data/identity"
    chmod o+w "$programs"
    fails 7 N1213 agent install
    chmod o-w "$programs"
    fails 14 'not safe for a batch file' agent check 'C:\batch.toml'
    fails 14 'grace. has no effect' agent check 'C:\grace.toml'
    echo '[worker]' >>"$data/node.toml"
    fails 2 'a worker needs Linux' agent restart
    sed -i '$d' "$data/node.toml"
    echo "its key is private, and it refuses a shared directory, unsafe arguments and a worker"
}

trees() {
    fails 1 'timeout.*process tree.*the grandchild runs' job slow
    await 30 "the end of a timed-out job's grandchild" no probe alive
    says succeeded job leave
    await 30 "the end of a finished job's grandchild" no probe alive
    start_tree
    probe kill "$(agent_pid)"
    await 30 "the end of a killed agent's programs" no probe alive
    fails 7 stopped agent status
    echo "a job's grandchild ends with the job, at its timeout, and when the agent is killed"
}

restarts_from_a_job() {
    local pid
    pid=$(agent_pid)
    fails 1 N0113 job stop
    says restarting job restart
    await 120 "the restart" is_new "$pid"
    says hello job echo
}

rotation() {
    agent start --transport grpc --timeout 2m >/dev/null
    await 120 "the session" is_new 0
    restarts_from_a_job
    truncate -s 9M "$data/logs/agent.log"
    await 120 "the rotation" test -e "$data/logs/agent.log.1" -a -e "$data/logs/agent.log"
    says 'stopped: process' agent stop
    grep -q 'asked to stop' "$data/logs/agent.log"
    echo "it restarts from a job, rotates its log, and stops on request"
}

service() {
    local pid
    for _ in 1 2; do says 'palyra-agent restart' agent install; done
    agent restart --timeout 2m >/dev/null
    says RUNNING wine sc query palyra-agent
    await 120 "the service's session" is_new 0
    restarts_from_a_job
    pid=$(agent_pid)
    probe kill "$pid"
    await 120 "the recovery" is_new "$pid"
    start_tree
    wine sc stop palyra-agent >/dev/null
    await 120 "the service to stop" says STOPPED wine sc query palyra-agent
    fails 7 stopped agent status
    no probe alive
    agent start --timeout 2m >/dev/null
    await 120 "the service's session" is_new 0
    says 'stopped: process' agent stop
    await 120 "the service to stop" says STOPPED wine sc query palyra-agent
    palyra device revoke win --reason test >/dev/null 2>&1
    agent start --timeout 2m >/dev/null 2>&1 || true
    await 120 "the revoked service to stop" says 'SERVICE_EXIT_CODE *: 3' wine sc query palyra-agent
    says removed agent uninstall
    no wine sc query palyra-agent >/dev/null 2>&1
    echo "as a service it starts, recovers from a crash, stops, stays stopped when revoked, and uninstalls"
}

build
cd "$run"
ip link set lo up
palyra cluster init --data-dir r1 --name r1 --listen-host "$host" --base-port "$base" --context local >/dev/null 2>&1
start_replica 1
set_up
pairs_and_works
refusals
trees
rotation
service
