#!/usr/bin/env bash
# Tests the delivery of notifications on three real replicas. A receiver that verifies with the Python package standardwebhooks
# must get every event through twenty leader changes and an outage. The package also verifies a simulated outage of an hour.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/notify/test.sh
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-23340}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-notify.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
sources=$PWD/tests/suites/notify
tools=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/notify
token=T0ken-in-the-path
declare -A ports=([main]=$(port 1 7) [steady]=$(port 1 8) [odd]=$(port 1 9))
export no_proxy=$host

install_tools() {
    ! cmp -s "$sources/requirements.txt" "$tools/installed" || return 0
    python3 -m venv --clear "$tools" && timeout 600 "$tools/bin/pip" install -q -r "$sources/requirements.txt" &&
        cp "$sources/requirements.txt" "$tools/installed"
}

receiver() { "$tools/bin/python" "$sources/receiver.py" "$@"; }
serve() {
    rm -f "logs/$1.out"
    start "$1" "$tools/bin/python" "$sources/receiver.py" serve "$1" "${ports[$1]}"
    await 60 "the receiver $1" grep -q ready "logs/$1.out"
}
create() { # create NAME SERVER BEHAVIOUR OPTION...
    palyra notify create "$1" --url "http://$host:${ports[$2]}/$token/$3" --loopback --secret-file "$2.secret" "${@:4}" 2>&1
}
leader() { palyra cluster status -o json | field leader_id; }
fail_job() { { palyra node invoke n1 fails -o json || true; } | field id >>jobs.txt; }
has_jobs() { await 90 "every job at $1" receiver check "$1" jobs.txt; }
attempts() { for n in 1 2 3; do curl -s "http://$host:$(port "$n" 5)/metrics"; done | grep '^palyra_notification_attempts'; }

set_up() {
    local name
    birth
    await 60 "feature level 5" says '; feature level [5-9]' palyra cluster status
    printf '[[capability]]\nname = "fails"\nprogram = "/bin/false"\neffect = "once"\n' >capabilities.toml
    pair n1 --capabilities capabilities.toml
    for name in main steady odd; do
        echo "whsec_$(head -c 32 /dev/urandom | base64)" >"$name.secret"
        serve $name
    done
}

# Receivers that redirect, are gone, limit the rate, reject a message, or never finish their response.
responses() {
    local name
    fails 2 'add --loopback' palyra notify create near --url "http://$host:${ports[odd]}/$token"
    fails 2 'add --allow-private 10.1.2.3' palyra notify create far --url "http://10.1.2.3/$token" --dry-run
    palyra notify create far --url "http://10.1.2.3/$token" --allow-private 10.1.0.0/16 --dry-run 2>&1
    palyra notify create replica --url "http://$host:$(port 1 5)/$token" --loopback 2>&1
    fails 14 'a listener of the cluster' palyra notify test replica
    for name in moved gone busy rejecting picky endless; do create $name odd $name --on job.failed; done
    fails 14 'not followed: this is /\*\*\*/moved' palyra notify test moved
    palyra notify test endless
    fail_job
    await 60 "410 to be reported" says 'gone for good' palyra notify get gone
    await 60 "429 to be reported" says 'limits the rate' palyra notify get busy
    await 60 "400 to be reported" says 'returned 400' palyra notify get rejecting
    await 60 "the rejected message to be replaced" says 'replaced"} 1' attempts
    await 60 "a notice to be rejected too" grep -q '"rejecting".*_rejected' odd.log
    says '"unsent": *"\?1' palyra notify get rejecting -o json
    [ "$(grep -c '"behaviour": "\(gone\|busy\|followed\)"' odd.log)" = 2 ]
    for name in replica moved gone busy rejecting picky endless; do palyra notify rm $name 2>&1; done
    rm jobs.txt
}

# Kills the leader while it waits for the response to a message that the receiver has stored.
kill_sender() {
    local old
    old=$(leader)
    touch main.hold
    await 60 "a message" test -e main.held
    stop "r$old" KILL
    rm main.hold
    start_replica "$old"
    rm main.held
}

failovers() {
    local round name
    for name in main steady; do create $name $name hook --on job.failed,cluster.alive --alive-every 1s; done
    palyra notify test main
    for round in $(seq 20); do
        fail_job
        case $round in
            3 | 17) kill_sender ;;
            *) await 60 "another leader" palyra cluster transfer-leader ;;
        esac
        case $round in
            6) stop main KILL ;;
            12)
                await 60 "the outage to be reported" says '^main .*failing' palyra notify ls
                has_jobs steady
                # The receiver knows only the new secret. The steady one keeps its old secret through a rotation.
                palyra notify rotate main -o json | field secret >main.secret
                palyra notify rotate steady 2>&1
                serve main
                ;;
        esac
    done
    has_jobs main
    has_jobs steady
    says '^main .*active' palyra notify ls
    says 'duplicates: [1-9]' receiver check main jobs.txt
    receiver check main jobs.txt >&3
    palyra journal ls --limit 1000 -o json >logs/journal.json
    grep -q receiver.recovered logs/journal.json
    fails 1 '' grep -r "$token" logs/r?.* logs/journal.json transcript
}

simulated_hour() {
    [ -x "$PALYRA_BIN/jepsen-sim" ] || { echo "skipped: notify, the simulated hour: jepsen-sim is not built"; return; }
    await 600 "the simulator" gone simulator
    says '^ok' tail -n 1 logs/simulator.out
    receiver replay <logs/simulator.out
}

install_tools >"$run/install.log" 2>&1 || { echo "skipped: notify: standardwebhooks cannot be installed: $(tail -n 1 "$run/install.log")"; exit 0; }
build
[ ! -x "$PALYRA_BIN/jepsen-sim" ] || start simulator nice "$PALYRA_BIN/jepsen-sim" --workload notify --seed 20 --trace
cd "$run"
exec 3>&1 >transcript
set_up 2>&1
responses
echo "responses passed" >&3
failovers
echo "failovers passed" >&3
for name in n1 r1 r2 r3; do stop $name KILL; done
simulated_hour >&3
