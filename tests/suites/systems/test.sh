#!/usr/bin/env bash
# Plays the daily jobs on each system of ./cluster/lab, one machine at a time. It needs root.
#
#   tests/suites/systems/test.sh [SYSTEM...]    Default: all systems, and `ansible`, which tests the inventory
#
# A system whose glibc is too old for the agent in PALYRA_BIN gets the static agent from PALYRA_AGENTS (default:
# dist/agents), which ./packaging/build-agent builds.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad, palyra and palyra-agent}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_OUTPUT
source=$PWD
chosen=${*:-$(cluster/lab systems | grep -vx default) ansible}
for name in $chosen; do
    [ "$name" = ansible ] || cluster/lab systems | grep -xF -- "$name" >/dev/null ||
        { echo "error: there is no system '$name'; see ./cluster/lab systems" >&2; exit 2; }
done
agent=palyra-agent-linux-$(uname -m)
static_agent=$(realpath -m "${PALYRA_AGENTS:-dist/agents}/$agent")
PALYRA_CLUSTER_DIR=$(realpath "$(mktemp -d /var/tmp/palyra-systems.XXXXXX)")
export PALYRA_LAB_DIR=$PALYRA_CLUSTER_DIR
. cluster/lib.sh
. cluster/lab-systems
. tests/lib.sh
. tests/suites/systems/jobs.sh
. tests/suites/systems/ansible.sh

lab() { "$source/cluster/lab" "$@"; }
stop_all() {
    stop agent
    [ $EUID != 0 ] || lab down
}

# Runs a command of the lab. Sets `refusal` if this host or its mirror cannot provide what the command needs.
try_lab() {
    local code=0
    refusal=''
    lab "$@" >lab.log 2>&1 || code=$?
    case $code in
        0) ;;
        77) refusal=$(sed -n 's/.*this host cannot run a lab: //p' lab.log) ;;
        *) cat lab.log; return 1 ;;
    esac
}

# Lets the replicas offer the first agent that runs on the machine. Sets `refusal` if none does.
offer_agent() {
    local program
    for program in built-agent "$static_agent"; do
        [ -f "$program" ] || continue
        install "$program" share/agent
        if on '/share/agent --version' >agent.log 2>&1; then
            mv -f share/agent "bin/agents/$agent"
            [ "$program" = built-agent ] || echo "$machine: the agent is $program"
            return
        fi
    done
    grep -q GLIBC_ agent.log || { cat agent.log; return 1; }
    refusal="its glibc is too old for this agent; ./packaging/build-agent builds a static one"
}

play() { # play SYSTEM
    machine=$1 kind=${kinds[$1]}
    try_lab start "$machine" --system "$1"
    [ -n "$refusal" ] || offer_agent
    if [ -n "$refusal" ]; then
        echo "skipped: systems: $1: $refusal"
    else
        daily_jobs
    fi
    [ ! -d "machines/$machine" ] || lab stop "$machine"
}

cd "$run"
try_lab up 0
[ -z "$refusal" ] || { echo "skipped: systems: this host cannot run a lab: $refusal"; exit; }
# shellcheck source=/dev/null
. ./env
cp "bin/agents/$agent" built-agent
ssh-keygen -q -t ed25519 -N '' -f key
push_application
for name in $chosen; do
    from=$SECONDS
    if [ "$name" = ansible ]; then ansible_inventory; else play "$name"; fi
    echo "-- $name: $((SECONDS - from)) s"
done
