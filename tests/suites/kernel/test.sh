#!/usr/bin/env bash
# Boots Debian's kernel in an emulated machine whose control groups are of version 2 alone, as they are on servers of today, starts
# a replica and a worker there by their systemd units, and shows that the limits of a run hold: first for the unit's own user,
# then for root. It takes four minutes of processor time.
#
#   PALYRA_BIN=target/debug ./tests/suites/kernel/test.sh
#
# The machine is made of Debian's packages, unpacked into a folder of its own. It has no network and no disk, and neither root nor
# hardware for virtual machines is needed; qemu-system-x86 is installed when it is missing.
set -euo pipefail

say() { printf '%s\n' "$*"; }
die() { printf 'FAILED: %s\n' "$*"; exit 1; }
skip() { say "skipped: kernel: $*"; exit 0; }

# What the machine is made of; cpio packs it.
packages=(systemd bash coreutils cpio findutils grep libstdc++6 mawk perl-base sed util-linux)
kernel=linux-image-cloud-amd64

outside() {
    cd "$(dirname "$0")/../../.."
    : "${PALYRA_BIN:?names the folder of palyrad and palyra}"
    [ "$(uname -m)" = x86_64 ] || skip "there is no such machine for $(uname -m)"
    command -v apt-get >/dev/null || skip "there are no packages of Debian here"
    command -v qemu-system-x86_64 >/dev/null \
        || (. .ci/toolchain.sh && install_packages --no-install-recommends qemu-system-x86) || skip "there is no qemu-system-x86_64"
    work=$(mktemp -d /var/tmp/palyra-kernel.XXXXXX)
    trap 'kill "${machine:-}" 2>/dev/null || true; rm -rf "$work"' EXIT
    fetch >"$work/log" 2>&1 || { tail -n 3 "$work/log"; skip "Debian's packages cannot be had"; }
    make_root
    boot
}

fetch() {
    local image
    # A list of installed packages that is empty has apt fetch all that these need, without a change to this system.
    local words=(-o Dir::State::status=/dev/null -o Dir::Cache::archives="$work/packages" -o Debug::NoLocking=true
        -o APT::Install-Recommends=false -o APT::Sandbox::User=root)
    mkdir -p "$work/packages/partial"
    image=$(apt-cache depends "$kernel" | awk '$1 == "Depends:" { print $2; exit }')
    apt-get "${words[@]}" --yes --download-only install "${packages[@]}"
    (cd "$work/packages" && apt-get "${words[@]}" download "$image")
}

make_root() {
    local root=$work/root package name
    mkdir -p "$root"/{dev,etc,mnt,proc,root,run,sys,tmp,usr/{bin,lib,lib64,sbin}}
    for name in bin lib lib64 sbin; do ln -s "usr/$name" "$root/$name"; done
    for package in "$work"/packages/*.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar -x -C "$root" --no-same-owner --keep-directory-symlink \
            --exclude='./usr/share/*' --exclude='./lib/modules/*' --exclude='./usr/lib/modules/*'
    done
    mv "$root"/boot/vmlinuz-* "$work/vmlinuz"
    rm -r "$root/boot"
    # What the packages' own scripts would have made.
    ln -s mawk "$root/usr/bin/awk"
    [ -e "$root/usr/bin/sh" ] || ln -s bash "$root/usr/bin/sh"
    for name in palyrad palyra; do strip -o "$root/usr/bin/$name" "$PALYRA_BIN/$name"; done
    cp packaging/*.service "$root/usr/lib/systemd/system/"
    cp tests/suites/kernel/test.sh "$root/kernel"
    printf '%s:x:%s:%s::%s:/bin/sh\n' root 0 0 /root palyra 901 901 /var/lib/palyra \
        palyra-node 902 902 /var/lib/palyra-node nobody 65534 65534 / >"$root/etc/passwd"
    awk -F : '{ print $1 ":x:" $4 ":" }' "$root/etc/passwd" >"$root/etc/group"
    tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
    # The kernel's first root cannot be left for another, as a sandbox does; what is mounted over it can.
    printf '%s\n' '#!/bin/sh' 'mount --bind / /mnt && cd /mnt && mount --move . / && exec chroot . /lib/systemd/systemd' >"$root/init"
    chmod +x "$root/init"
    cat >"$root/etc/systemd/system/trial.service" <<'END'
[Unit]
SuccessAction=poweroff-immediate
FailureAction=poweroff-immediate
[Service]
RuntimeMaxSec=1200
ExecStart=/bin/bash /kernel --inside
StandardOutput=file:/dev/ttyS1
StandardError=inherit
END
    (cd "$root" && find . | ./bin/cpio --create --format=newc --owner=0:0 --quiet) >"$work/initrd"
    rm -r "$root"
}

boot() {
    # The processor has what RocksDB is compiled for, and no more: wide registers are slow to emulate.
    # With a thread for each processor, QEMU 7.2 sometimes leaves the kernel spinning with interrupts disabled.
    local words=(-accel "tcg,thread=single" -cpu Westmere -smp 2 -m 3072 -nodefaults -display none -no-reboot -nic none
        -serial "file:$work/console" -serial "file:$work/told" -kernel "$work/vmlinuz" -initrd "$work/initrd"
        -append "console=ttyS0 quiet panic=-1 cgroup_no_v1=all systemd.unit=trial.service")
    : >"$work/told"
    timeout 1500 qemu-system-x86_64 "${words[@]}" &
    machine=$!
    tail --follow --quiet --lines=+1 --pid=$machine "$work/told" | sed -u 's/\r//'
    wait $machine || die "the emulator ended with code $?"
    if ! grep -q '^== the limits hold' "$work/told"; then
        tail -n 30 "$work/console"
        die "the machine ended before the trial did"
    fi
}

field() { grep -o "\"$1\": *[^,}]*" | head -n 1 | sed 's/^"[^"]*": *//; s/"//g'; } # field NAME: a value of palyra's JSON
is() { [ "$2" = "$3" ] || die "$1: $2, not $3"; }
until_there() { # until_there WHAT COMMAND...
    local what=$1 tries=0
    shift
    until "$@" >/dev/null 2>&1; do
        tries=$((tries + 1))
        [ $tries -lt 300 ] || die "$what did not come"
        sleep 0.2
    done
}

inside() {
    export HOME=/root PALYRA_OUTPUT=json
    trap 'code=$?; [ $code = 0 ] || journalctl --no-pager --quiet --lines 40 --unit "palyrad@*" --unit palyra-node' EXIT
    is "control groups" "$(stat -f -c %T /sys/fs/cgroup)" cgroup2fs
    replica
    worker

    say "== as the user palyra-node, in the group that its unit delegates"
    limits
    mkdir /etc/systemd/system/palyra-node.service.d
    # Release 0.3 documented this drop-in.
    printf '[Service]\nUser=root\nGroup=root\nCapabilityBoundingSet=~\nProtectSystem=no\n' \
        >/etc/systemd/system/palyra-node.service.d/override.conf
    systemctl daemon-reload
    systemctl restart palyra-node
    say "== as root"
    limits
    say "== the limits hold ($((SECONDS)) s in the machine)"
}

replica() {
    say "== a replica"
    install -d -o palyra -g palyra /var/lib/palyra
    palyra cluster init --data-dir /var/lib/palyra/r1 >/dev/null
    systemctl start palyrad@r1
    until_there "the replica" palyra cluster status
}

worker() {
    say "== a worker"
    local home=/var/lib/palyra-node pin grant
    install -d -m 0700 -o palyra-node -g palyra-node $home
    install -D /dev/null /etc/palyra/capabilities.toml
    pin=$(palyra pairing code --name web | field pin)
    HOME=$home setpriv --reuid palyra-node --regid palyra-node --clear-groups \
        palyra node pair --data-dir $home --name web --enrol 127.0.0.1:7442 --pin "$pin" >/dev/null &
    until_there "the machine" palyra pairing approve web --yes
    wait $!
    tool >$home/take
    cat >$home/node.toml <<'END'
[worker]
require = ["landlock", "pidns", "mountns", "netns", "cgroup:memory", "cgroup:pids", "cgroup:cpu"]
[worker.limits]
processes = 20
cpu_percent = 50
[[worker.tools]]
name = "take"
authority = "test"
command = ["/usr/bin/perl", "./take"]
END
    palyra worker run --data-dir $home --digests -o toml | palyra worker policy set -f - --yes >/dev/null
    grant=$(palyra grant create --run new --tool take)
    palyra approval decide "$(field approval_id <<<"$grant")" --allow --scope timeboxed --yes >/dev/null
    systemctl start palyra-node
}

# What takes as much as it gets of what its parameters name.
tool() {
    cat <<'END'
$_ = <STDIN>;
if (/memory/) {
    push @held, "x" x (1 << 20) for 1 .. 800;
    print scalar @held;
} elsif (/processes/) {
    while ($count < 100 && defined($pid = fork)) { $pid ? $count++ : sleep }
    print 1 + $count;
} elsif (/cpu/) {
    fork;
    1 while 1;
} elsif (/addresses/) {
    # mmap of 10 GiB that nothing may touch, mprotect of 64 MiB of them, which are then written to, as Java and Node.js do.
    $at = syscall 9, 0, 10 << 30, 0, 0x4022, -1, 0;
    open $zeros, "<", "/dev/zero";
    $done = $at > 0 && syscall(10, $at, 64 << 20, 3) == 0 && syscall(0, fileno $zeros, $at, 64 << 20);
    print $done + 0;
}
END
}

take() { palyra run start --tool take --params "\"$1\"" || true; }

limits() {
    local run
    run=$(take addresses)
    is "10 GiB of addresses and 64 MiB of memory" "$(field result <<<"$run")" $((64 << 20))
    say "addresses: a tool has 10 GiB of them, and 64 MiB of memory, under a limit of 512 MiB"
    run=$(take memory)
    is "800 MiB of memory" "$(field error_code <<<"$run")" memory_exceeded
    say "memory: a tool that takes 800 MiB is ended: $(field error_message <<<"$run")"
    run=$(take processes)
    is "100 processes" "$(field result <<<"$run")" 20
    say "processes: a tool that makes 100 of them has 20"
    processor
}

# Half a core, by what the kernel counted of 20 periods of its quota. Without a limit it counts none.
processor() {
    local run group periods=0 used=0
    run=$(palyra run start --tool take --params '"cpu"' --no-wait | field id)
    group() { group=$(find /sys/fs/cgroup -type d -name 'palyra-0*' | grep .); }
    until_there "the group of a lease" group
    while [ "$periods" -lt 20 ] && [ "$used" -lt 5000000 ]; do
        sleep 0.1
        read -r periods used < <(awk '{ of[$1] = $2 } END { print of["nr_periods"], of["usage_usec"] }' "$group/cpu.stat")
    done
    [ "$used" -lt $((periods * 75000)) ] || die "two processes had $used µs of the processor in $periods periods of 100 ms"
    say "processor: two processes that take all they get had $used µs in $periods periods of 100 ms, with half a core allowed"
    palyra run cancel "$run" --wait >/dev/null
    until_there "the end of its group" test ! -d "$group"
}

if [ "${1:-}" = --inside ]; then inside; else outside; fi
