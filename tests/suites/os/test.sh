#!/usr/bin/env bash
# Upgrades the operating system of an emulated machine that has GRUB, two root slots, a data partition and RAUC.
#
#   PALYRA_BIN=target/debug tests/suites/os/test.sh [PART...]
#
#   good        a good image is kept, also after another reboot; a bundle works in the new slot
#   refused     the running version changes nothing; an older version and a foreign signature are refused
#   offline     an image without a network falls back, and its rollout pauses
#   unit        an image that does not start a listed unit falls back, unless that unit was stopped before
#   panic       an image whose kernel panics falls back
#   power       the power is cut during the installation, and a repeat succeeds
#   guard       an image whose agent cannot start falls back
#
# The default is all parts. The suite needs root, but no KVM. The machine and its three replicas share a network
# namespace that reaches nothing else. PALYRA_LAB_MIRROR names a Debian mirror, as it does for ./cluster/lab.
set -Eeuo pipefail
umask 022
PATH=$PATH:/usr/sbin:/sbin
suite=$(cd "$(dirname "$0")" && pwd)
PALYRA_BIN=$(realpath "${PALYRA_BIN:?names the directory of palyrad, palyra and palyra-agent}")
export PALYRA_BIN
cd "$suite/../../.."
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_OUTPUT PALYRA_CONTEXT PALYRA_ENDPOINTS
. tests/suites/os/images.sh

all_parts=(good refused offline unit panic power guard)
parts=("$@")
[ $# != 0 ] || parts=("${all_parts[@]}")
for part in "${parts[@]}"; do
    [[ " ${all_parts[*]} " == *" $part "* ]] ||
        { echo "error: there is no part '$part'; choose from: ${all_parts[*]}" >&2; exit 2; }
done

skip() { echo "skipped: os: $*"; exit 0; }

check_host() {
    local pair missing=() output
    [ "$(uname -m)" = x86_64 ] || skip "the guest needs an agent for x86_64, and this host is $(uname -m)"
    [ $EUID = 0 ] || skip "building the images needs root"
    output=$(unshare --mount --net ip tuntap add box mode tap 2>&1) || ! command -v ip >/dev/null ||
        skip "this host does not allow a network namespace with a tap device: $output"
    for pair in qemu-system-x86_64:qemu-system-x86 debootstrap:debootstrap rauc:rauc mksquashfs:squashfs-tools \
        grub-mkimage:grub-common mke2fs:e2fsprogs sfdisk:fdisk ip:iproute2 strip:binutils openssl:openssl jq:jq \
        curl:curl ssh-keygen:openssh-client; do
        command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
    done
    [ -f /usr/lib/grub/i386-pc/boot.img ] || missing+=(grub-pc-bin)
    [ ${#missing[@]} != 0 ] || return 0
    command -v apt-get >/dev/null || skip "install these packages first (Debian's names): ${missing[*]}"
    echo "Installing with apt-get: ${missing[*]}" >&2
    output=$(apt-get update -q 2>&1 &&
        DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "${missing[@]}" 2>&1) ||
        skip "apt-get cannot install ${missing[*]}: $(tail -n 1 <<<"$output")"
}

# The downloads come first. Then the script runs again, in its own network namespace.
if [ -z "${PALYRA_OS_ISOLATED:-}" ]; then
    check_host
    mkdir -p "${base_tree%/*}"
    {
        flock 9
        if [ ! -d "$base_tree" ]; then
            echo "Creating the Debian system in $base_tree. This takes a minute or two, once." >&2
            make_base >"$base_tree.log" 2>&1 ||
                skip "Debian cannot be installed: $(tail -n 1 "$base_tree.log"); see $base_tree.log"
        fi
    } 9>"$base_tree.lock"
    PALYRA_OS_ISOLATED=1 exec unshare --net "$suite/test.sh" "$@"
fi

PALYRA_CLUSTER_DIR=$(realpath "$(mktemp -d /var/tmp/palyra-os.XXXXXX)")
. cluster/lib.sh
. tests/lib.sh
. tests/suites/os/guest.sh
. tests/suites/os/parts.sh
host=10.213.0.1
guest=10.213.0.2
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY

start_cluster() {
    local agent=bin/agents/palyra-agent-linux-x86_64 output
    ip link set lo up
    ip tuntap add box mode tap
    ip address add "$host/24" dev box
    ip link set box up
    build
    # The file may be a hard link to the build's own program, which must keep its symbols.
    strip -o stripped "$agent"
    mv -f stripped "$agent"
    # shellcheck disable=SC2016
    output=$(unshare --mount sh -c 'mount --bind "${1%/*}" "$0/mnt" && chroot "$0" "/mnt/${1##*/}" --version' \
        "$base_tree" "$agent" 2>&1) || skip "the agent does not run on Debian 12: $output"
    birth >/dev/null
    install_line=$(palyra pairing key create boxes --uses 1 --label role=box --approve -o json | jq -er .install)
}

cd "$run"
start_cluster
for part in factory "${parts[@]}"; do
    from=$SECONDS
    "part_$part"
    echo "-- $part: $((SECONDS - from)) s"
done
