# shellcheck shell=bash disable=SC2154
# The parts of the suite. Each starts from the slot and the version that the one before it has left.

slot=A running=1 # what the machine is expected to run
version=1        # the highest version that an image has had

other_slot() { if [ "$slot" = A ]; then echo B; else echo A; fi; }
new_bundle() { # new_bundle [FAULT] [SIGNER]: creates the bundle of the next `version`
    version=$((version + 1))
    make_bundle $version "$@"
    mark_console
}

# A good image ends its trial as soon as it works, so a long trial costs nothing.
upgrade() { # upgrade VERSION [TRIAL_SECONDS] [OPTION...]
    palyra node invoke box os.upgrade --file "image=v$1.raucb" --set "trial=${2:-600}" --timeout 20m "${@:3}"
}

is() { [ "$2" = "$3" ] || { say "$1: '$2', and wanted '$3'"; return 1; }; } # is WHAT ACTUAL EXPECTED
facts() { palyra node describe box -o json | jq -r '.facts | "\(.os_slot) \(.os_image)"'; }
has_facts() { is 'the slot and the image' "$(facts)" "$slot $running"; }
await_job() { await_guest 400 'a job on box' palyra node invoke box echo --timeout 10s; }

# The cluster must show the expected system, and GRUB must boot it next.
check_system() {
    local variables
    has_facts
    says '^box ' palyra node ls -l "fact.os_slot=$slot"
    lacks '^box ' palyra node ls -l "fact.os_slot=$(other_slot)"
    says '"detail": *"running"' palyra node invoke box service.status --set unit=till --timeout 2m
    variables=$(grub_variables)
    says "^ORDER=$slot" echo "$variables"
    says "^${slot}_OK=1" echo "$variables"
    says "^${slot}_TRY=0" echo "$variables"
}

check_result() { # check_result CHANGED: checks the file `result`
    is 'the result' "$(jq -r '"\(.slot) \(.version) \(.changed)"' result)" "$slot $running $1"
}

keep_upgrade() {
    upgrade $version >result
    slot=$(other_slot) running=$version
    check_result true
    is 'the booted slots' "$(booted_slots)" "$slot"
    check_system
}

check_fallback() {
    is 'the booted slots' "$(booted_slots)" "$(other_slot) $slot"
    check_system
    says "^$(other_slot)_OK=0" grub_variables
}

part_factory() {
    make_signer maker
    ssh-keygen -q -t ed25519 -N '' -f owner-key
    make_disk
    power_on
    await_job
    await_guest 200 'the end of the first boot' says 'This machine is enrolled' console
    await_guest 200 'the slot to be marked as good' says 'marked slot rootfs.0 as good' console
    await_guest 120 'the facts' has_facts
    says os.upgrade palyra node describe box
    check_system
    echo "factory: the machine has enrolled, and runs version 1 in slot A"
}

# The service logs a system file of its bundle, and counts its starts in its data.
install_application() {
    echo hello | put shop/greeting
    put shop/run 0755 <<'END'
#!/bin/sh
set -e
greeting=$(cat /etc/greeting)
echo >>"$STATE_DIRECTORY/starts"
echo "shop says $greeting at start $(wc -l <"$STATE_DIRECTORY/starts")"
exec sleep infinity
END
    put shop/bundle.toml <<'END'
name = "shop"
version = "1"
trial = { healthy_for = "5s", start_within = "5m" }
service = [{ name = "till", program = "./run" }]
file = [{ path = "/etc/greeting", source = "greeting" }]
END
    says '' palyra bundle pack shop --key owner-key --out shop.bundle
    says '' palyra bundle push shop.bundle
    says '1 of 1 succeeded' palyra bundle install shop@1 --node box --yes --timeout 20m
}

part_good() {
    install_application
    new_bundle
    keep_upgrade
    says 'shop says hello at start 2' console
    echo "good: version $running was kept in slot $slot, with the bundle's service, file and data"

    mark_console
    says '' palyra node invoke box machine.reboot
    is 'the booted slots' "$(booted_slots)" "$slot"
    # Outside a trial, the system marks itself as good again.
    await_guest 200 'the slot to be marked as good' says 'marked slot .* as good' console
    check_system
    echo "good: it runs after another reboot"
}

part_refused() {
    local untouched
    untouched=$(file_system_id "$(other_slot)")
    make_signer stranger
    new_bundle true stranger
    fails 1 'RAUC refuses the image' upgrade $version

    make_bundle $running
    upgrade $running >result
    check_result false

    make_bundle $((running - 1))
    fails 1 "older than $running" upgrade $((running - 1))

    is 'the booted slots' "$(booted_slots)" ''
    is "the other slot's file system" "$(file_system_id "$(other_slot)")" "$untouched"
    check_system
    echo "refused: a foreign signature and an older version failed, and the running version changed nothing"
}

# A rollout pauses only if it has a target left. This one has a mock of the capability, and is offline, so the first
# wave goes to the emulated machine.
add_spare() {
    [ ! -d spare ] || return 0
    printf '%s\n' '[[capability]]' 'name = "os.upgrade"' 'program = "/bin/true"' 'effect = "once"' \
        'input_files = [{ name = "image", max_size = "1GB" }]' >spare.toml
    pair spare --capabilities spare.toml --label role=box >/dev/null 2>&1
    stop spare
    await 60 'spare to be offline' says '^spare ' palyra node ls --status offline
}

remove_network() { rm tree/etc/systemd/network/wired.network; }
part_offline() {
    add_spare
    new_bundle remove_network
    fails 7 paused palyra rollout start os.upgrade -l role=box --name "os-$version" --waves 1,100% \
        --file "image=v$version.raucb" --set trial=90 --timeout 20m --yes
    says os_fell_back palyra rollout results "os-$version"
    says 'no new connection to the cluster' palyra rollout results "os-$version"
    is "the rollout's state" "$(palyra rollout get "os-$version" -o json | field state)" paused
    says '^spare .*pending' palyra rollout results "os-$version" --per-node
    check_fallback
    says '' palyra rollout cancel "os-$version"
    echo "offline: an image without a network fell back, and its rollout paused"
}

falls_back() { # falls_back TRIAL_SECONDS CAUSE
    local job
    job=$(upgrade $version "$1" --no-wait -o name)
    fails 1 "$2" palyra job wait "$job" --timeout 20m
    says os_fell_back palyra job describe "$job"
    check_fallback
}

disable_till() { chroot tree systemctl --quiet disable till.service; }
part_unit() {
    new_bundle disable_till
    falls_back 90 'the unit till is stopped'
    echo "unit: an image that does not start a listed unit fell back"

    mark_console
    says '' palyra node invoke box service.stop --set unit=till
    upgrade $version >result
    slot=$(other_slot) running=$version
    check_result true
    says '' palyra node invoke box service.start --set unit=till
    check_system
    echo "unit: it was kept after the unit had been stopped on purpose"

    # No boot starts the unit in this image, so the next one need not run it either.
    new_bundle disable_till
    upgrade $version >result
    slot=$(other_slot) running=$version
    check_result true
    echo "unit: a unit that was started by hand was not expected"

    new_bundle
    keep_upgrade
}

# The kernel panics when its first process exits.
break_init() { ln -sf /bin/false tree/usr/lib/systemd/systemd; }
part_panic() {
    new_bundle break_init
    falls_back 600 'did not boot'
    says 'Kernel panic' console
    echo "panic: an image whose kernel panics fell back"
}

is_overwritten() { [ "$(file_system_id "$(other_slot)")" != "$1" ]; } # is_overwritten OLD_ID
part_power() {
    local job old
    new_bundle
    old=$(file_system_id "$(other_slot)")
    job=$(upgrade $version 600 --no-wait -o name)
    await_guest 600 'the first write to the other slot' is_overwritten "$old"
    cut_power
    lacks 'Marking target slot .* as bootable' console

    power_on
    fails 1 interrupted palyra job wait "$job" --timeout 20m
    says os_interrupted palyra job describe "$job"
    is 'the booted slots' "$(booted_slots)" "$slot"
    check_system
    echo "power: after a power cut during the installation, the old slot booted and the job failed"

    mark_console
    keep_upgrade
    echo "power: the repeat succeeded"
}

break_agent() { cp tree/usr/bin/false tree/usr/local/bin/palyra-agent; }
part_guard() {
    new_bundle break_agent
    falls_back 30 'no agent has confirmed'
    echo "guard: an image whose agent cannot start fell back"
}
