# shellcheck shell=bash disable=SC2154
# Runs the emulated machine `box`, and observes it. Its serial port, with its journal, goes to logs/console.

power_on() {
    # Wide registers are slow to emulate, so the processor is an old one. The limit on writes makes an installation
    # last long enough to be interrupted. A killed QEMU loses the guest's page cache, as a power cut would.
    start qemu nice qemu-system-x86_64 -accel tcg -cpu Westmere -m 768 -nodefaults -display none \
        -chardev file,id=console,path=logs/console,append=on -serial chardev:console -device virtio-rng-pci \
        -drive if=none,id=disk,file=disk,format=raw,cache=unsafe,throttling.bps-write=$((40 << 20)) \
        -device nvme,drive=disk,serial=box,bootindex=0 \
        -netdev tap,id=net,ifname=box,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile=
}
cut_power() { stop qemu KILL; }

# Like await, but it leaves the processor to the emulator, and fails as soon as the emulator exits.
await_guest() { # await_guest SECONDS WHAT COMMAND...
    local until=$((SECONDS + $1))
    until "${@:3}" >/dev/null 2>&1; do
        alive qemu >/dev/null || die "the guest stopped before $2: $(tail -n 3 logs/qemu.err logs/console)"
        [ $SECONDS -lt $until ] || die "gave up waiting for $2; the guest's journal is in $run/logs/console"
        sleep 1
    done
}

# `console` prints what the guest has logged since the last `mark_console`.
mark_console() { console_offset=$(stat -c %s logs/console); }
console() { tail -c "+$((${console_offset:-0} + 1))" logs/console | tr -d '\r\0'; }
booted_slots() { console | sed -n 's/.*grub: booting slot \([AB]\).*/\1/p' | paste -sd ' '; }

grub_variables() { debugfs -R 'cat /grubenv' "disk?offset=$((starts[grub] << 20))" 2>/dev/null | grep -v '^#'; }
file_system_id() { blkid --probe --offset $((starts[$1] << 20)) -s UUID -o value disk || true; } # file_system_id SLOT
