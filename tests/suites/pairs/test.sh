#!/usr/bin/env bash
# Tries features in pairs, where each works alone and the two together can lose a machine, its data or a secret. The
# machines are those of ./cluster/lab, so it needs root.
#
#   tests/suites/pairs/test.sh [CASE...]     Default: all cases, in the order of `cases` below.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad, palyra and palyra-agent}"
# `held_restore` comes last, because it leaves only one replica.
cases=${*:-standby masked_logs stuck_data stuck_original underivable_file container_data container_firewall
    owner_choices withdrawal_while_away full_disk archived_copies team_view limited_token data_on_trial
    cancelled_restore cancelled_first_restore held_restore}
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_OUTPUT
PALYRA_CLUSTER_DIR=$(realpath "$(mktemp -d /var/tmp/palyra-pairs.XXXXXX)")
export PALYRA_LAB_DIR=$PALYRA_CLUSTER_DIR
source=$PWD
. cluster/lib.sh
. tests/lib.sh
. tests/suites/pairs/system_files.sh
. tests/suites/pairs/saved_data.sh
. tests/suites/pairs/owner.sh
. tests/suites/pairs/containers.sh
. tests/suites/pairs/full_disk.sh

lab() { "$source/cluster/lab" "$@"; }
on() { lab shell "$1" bash -euc "$2"; } # on MACHINE SCRIPT
stop_all() {
    stop r4
    stop filler
    [ $EUID != 0 ] || lab down
    ! mountpoint -q "$run/machines/small" || umount -l "$run/machines/small"
}
await_job() { await 120 "a job on $1" palyra node invoke "$1" echo --timeout 5s; }

push() { # push NAME VERSION: packs the directory NAME, with the entries on standard input
    { printf 'name = "%s"\nversion = "%s"\n' "$1" "$2"; cat; } >"$1/bundle.toml"
    says '' palyra bundle pack "$1" --key key --out "$1-$2.bundle"
    says '' palyra bundle push "$1-$2.bundle"
}

cd "$run"
ssh-keygen -q -t ed25519 -N '' -f key
lab up 2 --manage till --trust-key "$(cat key.pub)" --trust-bundles 'acme-*' --trust-root --trust-services \
    --trust-containers >up.log 2>&1 || {
    [ $? = 77 ] || { cat up.log; exit 1; }
    echo "skipped: pairs: $(grep -m 1 -o 'this host cannot run a lab.*' up.log)"
    exit
}
# shellcheck source=/dev/null
. ./env
host=$(cat subnet).1
base=$(awk '$1 == "base_port" { print $3 }' r1/palyrad.toml)
says '' palyra vault kek export --out kek.key
for name in $cases; do
    from=$SECONDS
    "$name"
    echo "-- $name: $((SECONDS - from)) s"
done
