#!/usr/bin/env bash
# Runs the commands of the README's week in the lab, as they are written. It needs root.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad, palyra and palyra-agent}"
PALYRA_CLUSTER_DIR=$(mktemp -d /var/tmp/palyra-tour.XXXXXX)
. cluster/lib.sh
. tests/lib.sh
unset PALYRA_LAB_DIR
stop_all() { [ $EUID != 0 ] || "$run/cluster/lab" down; }

tar -cf - --exclude=.run --exclude=.lab cluster | tar -xf - -C "$run"
awk '/^## / { tour = /^## A week/ } tour && /^```/ { on = !on; next } tour && on' README.md |
    sed "s|/tmp/|$run/|g" >"$run/tour"
cd "$run"
timeout 900 bash -e tour >screen 2>&1 </dev/null || {
    [ $? = 77 ] || { tail -n 30 screen; exit 1; }
    echo "skipped: tour: $(grep -m 1 -o 'this host cannot run a lab.*' screen)"
    exit
}
for shown in '2 of 2 succeeded' '^active' 'version 1.0 runs again' '^shop 1.0' 'till-1  *disk  *critical  */srv'; do
    says "$shown" cat screen
done
lacks '^warning' cat screen
echo "a service was restarted, a shell opened, a bad release undid itself, and a full disk was reported"
