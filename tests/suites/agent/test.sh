#!/usr/bin/env bash
# Tests palyra-agent against a real replica, in a network namespace of its own: its commands and hints, its size and memory,
# an empty root directory, other processors under QEMU, and its packages.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/agent/test.sh
#
# PALYRA_AGENTS names the directory with the programs of ./packaging/build-agent (default: dist/agents). Tests of a program that
# is missing are skipped. The commands are then tested with the palyra-agent in PALYRA_BIN.
set -Eeuo pipefail
PALYRA_AGENTS=$(realpath -m "${PALYRA_AGENTS:-$(dirname "$0")/../../../dist/agents}")
export PALYRA_AGENTS
cd "$(dirname "$0")/../../.."
repository=$PWD
. tests/suites/egress/lib.sh
unset PALYRA_NODE_DIR {HTTPS,https,ALL,all}_{PROXY,proxy}

most_bytes=12000000 most_resident_kib=$((15 * 1024))
static=$PALYRA_AGENTS/palyra-agent-linux
native=$static-$(uname -m)

skipped() { echo "skipped: agent: $*"; }
ticket() { palyra pairing ticket --name "$1" --file "$2" >/dev/null 2>&1; }
approve() { palyra pairing approve "$1" --wait --yes >/dev/null 2>&1; }
has_job() { # has_job NODE CAPABILITY PATTERN
    says "$3" palyra node invoke "$1" "$2" --input '{"word":"hello"}' --wait --timeout 120s
}

# Pairs a node whose agent is COMMAND, and runs jobs on it. It runs in the directory NAME, and offers PROGRAM --version.
pairs_and_works() { # pairs_and_works NAME PROGRAM COMMAND...
    mkdir -p "$1"
    printf '[[capability]]\nname = "version"\nprogram = "%s"\nargs = ["--version"]\neffect = "idempotent"\n' "$2" >"$1/offer.toml"
    ticket "$1" "$1/ticket"
    start "$1" env -i -C "$1" "${@:3}" run --data-dir data --ticket-file ticket --capabilities offer.toml
    approve "$1"
    await 120 "$1 to connect" says "$1" palyra node ls --status online
    has_job "$1" echo hello
    has_job "$1" version 'palyra[a-z-]* [0-9]*\.[0-9]'
    says '"state": "connected"' env -i -C "$1" "${@:3}" status --data-dir data -o json
    # The product of two 32-bit numbers would wrap around.
    has_job "$1" system.health "\"total_bytes\": *$(($(stat -f -c '%b * %S' .)))\\b"
}

# A machine with palyra-agent has no `palyra`, so every text must name the commands that it has.
help_and_hints() { # help_and_hints PROGRAM
    local verb verbs example words
    verbs=$("$1" --help | sed -n '/^Commands:/,/^$/s/^  \([a-z-]\{1,\}\).*/\1/p' | grep -vx help)
    for verb in "" $verbs "mediation ls"; do
        read -ra words <<<"$verb"
        "$1" "${words[@]}" --help
    done >help
    if grep -E "palyra node ($(paste -sd '|' <<<"$verbs"))|^  palyra " help; then die "this help needs palyra"; fi
    [ "$(grep -c '^  palyra-agent ' help)" -gt 15 ]
    while read -r example; do
        example=${example//\$(cat /(}
        read -ra words <<<"${example%%[#\\|<>]*}"
        "$1" "${words[@]:1}" --help >/dev/null
    done < <(grep '^  palyra-agent ' help)
    mkdir unpaired
    fails 75 "palyra-agent pair --data-dir unpaired" "$1" run --data-dir unpaired
    for verb in worker egress; do fails 2 "N1190.*" "$1" "$verb" run; done
    echo "help and hints name palyra-agent, and it refuses the roles that it lacks"
}

# The agent starts itself again in the background, from a job, from a start script and as a reaper.
restarts() { # restarts PROGRAM
    local program
    program=$(realpath "$1")
    cat >capabilities.toml <<END
[[capability]]
name = "restart"
program = "$program"
args = ["restart", "--data-dir", "$run/own", "-l", "again=yes"]
effect = "once"
END
    ticket own own.ticket
    approve own &
    says 'palyra-agent status --data-dir own' "$1" start --data-dir own --ticket-file own.ticket --capabilities capabilities.toml
    wait $!
    follow "$1"
    has_job own restart restarting
    await 60 "the restart" says own palyra node ls -l again=yes --status online
    has_job own echo hello
    # Either program takes over from the other.
    for program in "$run/bin/palyra node" "$program"; do
        # shellcheck disable=SC2086
        $program restart --data-dir own >/dev/null
        follow "$1"
        [ "$(readlink "/proc/$(alive own)/exe")" = "${program% node}" ]
    done
    "$1" stop --data-dir own >/dev/null
    if [ ! -d /run/systemd/system ]; then
        "$1" install --data-dir own >/dev/null
        sh own/run/start-with-machine >/dev/null
        follow "$1"
        has_job own echo hello
    fi
    stop own
    says reaped "$1" --reaper 1000 echo reaped
    echo '["--config", "/worker.toml"]' >own/run/started.json
    fails 2 'N1190.*last ran as a worker' "$1" start --data-dir own
    echo "it starts in the background, restarts from a job, and takes turns with palyra in one data directory"
}
follow() { remember own "$("$1" status --data-dir own -o json | field pid)"; }

empty_root() {
    local resident
    mkdir empty
    cp "$native" empty/agent
    pairs_and_works empty /agent "$(command -v chroot)" . /agent
    [ "$(cd empty && echo *)" = "agent data offer.toml ticket" ]
    resident=$(awk '$1 == "VmRSS:" { print $2 }' "/proc/$(alive empty)/status")
    [ "$resident" -le $most_resident_kib ] || die "the idle agent has $resident KiB resident; its budget is $most_resident_kib"
    stop empty
    fails 1 'mount /proc.*palyra-agent run --data-dir /data' chroot empty /agent start --data-dir /data
    echo "it pairs and works in an empty root directory, with $resident KiB resident after its jobs"
}

# `qemu64` has no instruction after SSE3, and the Cortex-A9 none for division or cryptography.
emulator() {
    case $1 in
        x86_64) echo qemu-x86_64 -cpu qemu64 ;;
        aarch64) echo qemu-aarch64 -cpu cortex-a53 ;;
        armv7) echo qemu-arm -cpu cortex-a9 ;;
    esac
}

emulated() { # emulated TARGET
    local bytes qemu
    bytes=$(wc -c <"$static-$1")
    [ "$bytes" -le $most_bytes ] || die "the $1 agent has $bytes bytes; its budget is $most_bytes"
    read -ra qemu <<<"$(emulator "$1")"
    qemu[0]=$(command -v "${qemu[0]}") || { skipped "$1 under QEMU: qemu-user is not installed"; return; }
    pairs_and_works "on-${1/_/-}" "$run/bin/palyra" "${qemu[@]}" "$static-$1"
    stop "on-${1/_/-}"
    echo "the $1 agent has $bytes bytes, and pairs and works under $(emulator "$1")"
}

# Checks the files below PREFIX, and that the command line of the unit is valid.
is_installed() { # is_installed TARGET PREFIX
    local qemu=() words unit=$2/lib/systemd/system/palyra-agent.service
    cmp "$static-$1" "$2/bin/palyra-agent"
    zgrep -q '^of musl$' "$2"/share/doc/palyra-agent/THIRD-PARTY-NOTICES*
    grep -q '^ExecReload=.*palyra-agent reload' "$unit"
    read -ra words < <(sed -n 's|^ExecStart=/usr/\(local/\)\{0,1\}bin/palyra-agent ||p' "$unit")
    [ "$1" = "$(uname -m)" ] || read -ra qemu <<<"$(emulator "$1")"
    [ ${#qemu[@]} = 0 ] || command -v "${qemu[0]}" >/dev/null || return 0
    says 'Usage: palyra-agent.* run' "${qemu[@]}" "$2/bin/palyra-agent" "${words[@]}" --help
}

packages() {
    local names target debian rpm
    "$repository/packaging/package-agent" dist 2>&1 | sed -n 's/^Skipped/skipped: agent:/p; /^error/p'
    (cd dist && sha256sum --quiet -c ./*.sha256)
    for names in x86_64:amd64:x86_64 aarch64:arm64:aarch64 armv7:armhf:armv7hl; do
        IFS=: read -r target debian rpm <<<"$names"
        [ -f "$static-$target" ] || continue
        mkdir -p "$debian"/{tar,deb,rpm}
        tar -C "$debian/tar" --strip-components=1 -xzf dist/*_"$debian".tar.gz
        is_installed "$target" "$debian/tar"
        if command -v dpkg-deb >/dev/null; then
            dpkg-deb -x dist/*_"$debian".deb "$debian/deb"
            is_installed "$target" "$debian/deb/usr"
        fi
        if command -v rpmbuild >/dev/null; then
            rpm --root "$run/$debian/rpm" --dbpath /db --ignorearch --nodeps --noscripts -i dist/*."$rpm".rpm 2>rpm.err ||
                die "$(cat rpm.err)"
            is_installed "$target" "$debian/rpm/usr"
        fi
    done
    echo "the packages match their checksums, and the program in each runs"
}

# Runs the package's scripts in a throwaway overlay of this machine's root directory.
debian_package() {
    local deb
    deb=$(compgen -G "dist/*_$(dpkg --print-architecture 2>/dev/null).deb") || return 0
    mkdir overlay
    if ! { grep -q 4294967295 /proc/self/uid_map && mount -t tmpfs none overlay && mkdir overlay/{upper,work,root} &&
        mount -t overlay -o lowerdir=/,upperdir=overlay/upper,workdir=overlay/work none overlay/root; } 2>/dev/null; then
        umount overlay 2>/dev/null || true
        skipped "installing the .deb: it needs root and overlayfs"
        return
    fi
    cp "$deb" overlay/root/agent.deb
    ticket packaged overlay/root/ticket
    # This command then waits for the node to connect, which this one never does.
    start approver env PALYRA_HOME="$run/operator" bin/palyra pairing approve packaged --wait --yes
    # shellcheck disable=SC2016
    chroot overlay/root sh -ec 'rm -rf /run/systemd
        dpkg -i /agent.deb | sed -n "s/^  sudo -u palyra-agent \(.* pair .*\) <FILE/\1/p" >/pair
        runuser -u palyra-agent -- $(cat /pair) </ticket
        test "$(stat -c "%U %a" /var/lib/palyra-agent)" = "palyra-agent 700"
        dpkg -r palyra-agent | grep Keeping
        test -e /var/lib/palyra-agent/PALYRA-NODE; test ! -e /usr/bin/palyra-agent
        dpkg -P palyra-agent
        test ! -e /var/lib/palyra-agent; test ! -e /etc/palyra-agent' >dpkg.log 2>&1 || { umount -l overlay; die "$(cat dpkg.log)"; }
    umount -l overlay
    stop approver
    echo "the .deb installs, its printed command pairs, removal keeps the key, and purge deletes it"
}

build
cd "$run"
ip link set lo up
palyra cluster init --data-dir r1 --name r1 --listen-host "$host" --base-port "$base" --context local >/dev/null 2>&1
start_replica 1

program=$native
[ -f "$program" ] || program=$PALYRA_BIN/palyra-agent
if [ -f "$program" ]; then
    install "$program" bin/palyra-agent
    help_and_hints bin/palyra-agent
    restarts bin/palyra-agent
else
    skipped "its commands: $PALYRA_BIN has no palyra-agent"
fi
compgen -G "$static-*" >/dev/null || { skipped "static programs: $PALYRA_AGENTS has none; ./packaging/build-agent builds them"; exit; }
if [ -f "$native" ]; then empty_root; else skipped "empty root and memory: there is no $native"; fi
for target in x86_64 aarch64 armv7; do
    if [ -f "$static-$target" ]; then emulated $target; else skipped "$target: there is no $static-$target"; fi
done
packages
debian_package
