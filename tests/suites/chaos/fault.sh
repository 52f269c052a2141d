#!/usr/bin/env bash
# The fault and heal commands of test.sh, for the cluster in PALYRA_CLUSTER_DIR: fault.sh FUNCTION ARGUMENT...
set -euo pipefail
cd "$(dirname "$0")/../../.."
. cluster/lib.sh

down() { local n; for n in "$@"; do stop "r$n" KILL; done; }
up() { local n; for n in "$@"; do alive "r$n" || start_replica "$n"; done; }

# Leaves r1 as a leader that has missed an election and the writes after it, without a firewall. r2 and r3 restart
# while r1 is frozen, so they have no connection on which news of the election could wait for r1.
depose() {
    kill -STOP "$(alive r1)"
    down 2 3
    up 2 3
    await 60 "a new leader" palyra --endpoint "$(endpoints 2 3)" node ls
    local before
    before=$(registers)
    await 60 "a write at the new leader" registers_differ "$before"
    down 2 3
    kill -CONT "$(alive r1)"
}
registers() { palyra --endpoint "$(endpoints 2 3)" node ls -o json | grep -o '"jepsen-value": *"[0-9]*"'; }
# Every register has changed, so the clients have had time to receive acknowledgements.
registers_differ() { local now; now=$(registers) && ! grep -qFx -- "$1" <<<"$now"; }

"$@"
