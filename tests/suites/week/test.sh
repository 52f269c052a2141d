#!/usr/bin/env bash
# Plays an operator's week on the machines of ./cluster/lab, with the commands of the guides as they are written.
#
#   tests/suites/week/test.sh [PART...]     Default: all parts, in the order of `parts` below. It needs root.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
# `signers` and `theft` come last, because two machines then no longer trust the key with which other parts sign.
parts=${*:-disks services patches true_checks package_jobs dnf4_updates dnf5_updates
    inventory scanner unit_logs last_night disruptions
    root_jobs root_off root_bundles applications template_paths deployments pipelines upgrade
    conversion migration damage half_alive failed_rotation single_rollback check_with_secret other_systems full_disk
    containers changes large_image system_files released_service package released_agent logins tools scrapes access
    images cloud_init owner_file released_owner replacement saved_data contractor cuts restored site_lost signers theft}
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_OUTPUT
PALYRA_CLUSTER_DIR=$(realpath "$(mktemp -d /var/tmp/palyra-week.XXXXXX)")
export PALYRA_LAB_DIR=$PALYRA_CLUSTER_DIR
source=$PWD
. cluster/lib.sh
. tests/lib.sh
. tests/suites/week/daily.sh
. tests/suites/week/true_checks.sh
. tests/suites/week/knowledge.sh
. tests/suites/week/root.sh
. tests/suites/week/applications.sh
. tests/suites/week/deployments.sh
. tests/suites/week/health.sh
. tests/suites/week/containers.sh
. tests/suites/week/system_files.sh
. tests/suites/week/installations.sh
. tests/suites/week/life_cycle.sh
. tests/suites/week/saved_data.sh
. tests/suites/week/ports.sh
. tests/suites/week/teams.sh
. tests/suites/week/archive.sh
. tests/suites/week/pipelines.sh
. tests/suites/week/theft.sh

lab() { "$source/cluster/lab" "$@"; }
on() { lab shell "$1" bash -euc "$2"; } # on MACHINE SCRIPT
stop_all() {
    local name
    for name in filler receiver shell request forward prometheus delay tinyproxy s3 issuer vault alerts leak \
        watching; do
        stop $name
    done
    [ $EUID != 0 ] || lab down
    ! mountpoint -q "$run/machines/small" || umount -l "$run/machines/small"
}

# written PAGE START: prints the first line of a guide that starts with this text.
written() { awk -v start="$2" 'index($0, start) == 1 { print; exit }' "$source/docs/guides/$1.md" | grep .; }
guide() { local line; line=$(written "$1" "$2") && eval "$line ${*:3}"; } # guide PAGE START [OPTION...]
# example PAGE TEXT [LANGUAGE]: prints the block of TOML, YAML or this language in a guide that contains this text.
example() {
    awk -v text="$2" -v language="${3:-toml|yaml}" '
        /^```/ { if (on && index(block, text)) printf "%s", block; on = $0 ~ language; block = ""; next }
        { block = block $0 "\n" }' "$source/docs/guides/$1.md" | grep ''
}
define() { on "$1" "cat >/etc/palyra/capabilities.d/$2.toml; palyra-agent reload >/dev/null"; } # define MACHINE FILE
notified() { await 120 "a notification with $1" grep -q "$1" logs/receiver.out; }
await_job() { await 120 "a job on $1" palyra node invoke "$1" echo --timeout 5s; }
trusted() { echo "--trust-key=$(cat "$1.pub")"; }

cd "$run"
for key in old-key new-key plain-key; do ssh-keygen -q -t ed25519 -N '' -f $key; done
lab up 4 --manage till "$(trusted old-key)" --trust-bundles 'palyra-agent,palyra-trusted-keys,acme-*,shop,pos' \
    --trust-root --trust-services --ssh >up.log 2>&1 || {
    [ $? = 77 ] || { cat up.log; exit 1; }
    echo "skipped: week: $(grep -m 1 -o 'this host cannot run a lab.*' up.log)"
    exit
}
# shellcheck source=/dev/null
. ./env
start receiver python3 "$source/tests/suites/week/receiver.py"
await 30 "the receiver" grep -q . logs/receiver.out
palyra notify create ops --url "http://127.0.0.1:$(head -n 1 logs/receiver.out)/" --loopback >/dev/null 2>&1
for part in $parts; do
    from=$SECONDS
    "$part"
    echo "-- $part: $((SECONDS - from)) s"
done
