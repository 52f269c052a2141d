# shellcheck shell=sh
# Upgrades the operating system through RAUC. `os_upgrade` is the job's program. The root runner calls the other
# functions for the agent, and palyra-os-trial.service calls `os_guard`. Both slots see the files in `os_dir`:
#
#   trial       JOB BOOT_ID SLOT SECONDS: written before the installation, with the boot and the slot that began it
#   installed   the other slot is complete
#   cause       why the machine is going back
#   result      JOB OUTCOME, and the cause in a second line: how the last upgrade has ended
#   if-OUTCOME  each possible result, written in advance, so that an upgrade can end on a full disk
os_dir=/var/lib/palyra-runner/.os-upgrade
# The guard leaves the agent this many seconds to start, and to go back by itself with a better cause.
os_guard_margin=120

os_lock() { exec 8<$os_dir && flock 8; }
os_store() { # os_store FILE LINE...
    os_file=$os_dir/$1
    shift
    (umask 022 && printf '%s\n' "$@" >"$os_file.new") && sync && mv "$os_file.new" "$os_file" && sync
}
os_end() { # os_end OUTCOME [CAUSE]
    os_store result "$trial_job $1" "${2:-}" || mv "$os_dir/if-$1" $os_dir/result
    rm -f $os_dir/trial $os_dir/if-*
    sync
}

# Prints a variable of RAUC's shell format. The text is never evaluated, because an image's author has written some.
rauc_value() { printf '%s\n' "$1" | sed -n "s/^$2=//p" | head -n 1 | tr -d "'"; } # rauc_value TEXT NAME

# Sets `booted`, `booted_status` and `booted_version`. RAUC knows no version of a slot that it has not written.
read_booted() {
    slots=$(rauc status --detailed --output-format=shell) || return
    number=$(printf '%s\n' "$slots" | sed -n "s/^RAUC_SLOT_STATE_\([0-9]*\)='*booted'*\$/\1/p")
    booted=$(rauc_value "$slots" "RAUC_SLOT_BOOTNAME_$number")
    booted_status=$(rauc_value "$slots" "RAUC_SLOT_BOOT_STATUS_$number")
    booted_version=$(rauc_value "$slots" "RAUC_SLOT_STATUS_BUNDLE_VERSION_$number")
    [ -n "$booted_version" ] || booted_version=$(sed -n 's/^IMAGE_VERSION=//p' /etc/os-release | tr -d "\"'")
    [ -n "$booted" ]
}

# Sets `trial_job`, `trial_boot`, `trial_slot` and `trial_seconds`. Fails if no upgrade is open.
read_trial() { [ -e $os_dir/trial ] && read -r trial_job trial_boot trial_slot trial_seconds <$os_dir/trial; }
boot_id() { cat /proc/sys/kernel/random/boot_id; }
has_rebooted() { read_trial && [ "$trial_boot" != "$(boot_id)" ]; }

# Makes the running slot the one that boots next, and keeps the bootloader from falling back to the other.
stay_in_slot() {
    rauc status mark-active booted >&2 || return
    rauc status mark-bad other >&2 || true
}

# Ends the upgrade if the machine has come up in its old slot. The caller has the lock, and has read the slots.
end_if_back() {
    has_rebooted && [ "$booted" = "$trial_slot" ] || return 0
    stay_in_slot || return
    if [ -e $os_dir/cause ]; then
        os_end fell_back "$(cat $os_dir/cause)"
    elif [ -e $os_dir/installed ]; then
        os_end fell_back "the new system did not boot, or restarted before the end of its trial"
    else
        os_end interrupted
    fi
}

# With a tilde, 2.0-rc1 sorts before 2.0.
sortable() { printf '%s\n' "$@" | sed 's/-\([A-Za-z]\)/~\1/'; }
is_older() { [ "$1" != "$2" ] && [ "$(sortable "$1" "$2" | sort -V | head -n 1)" = "$(sortable "$1")" ]; }

# Installs the image. The agent has the machine rebooted afterwards, when nothing postpones that.
os_upgrade() { # os_upgrade TRIAL_SECONDS
    image=$PALYRA_INPUT_DIR/image.raucb
    has rauc || fail "rauc is not installed"
    take_turn
    os_lock
    read_booted || fail "RAUC does not know the booted slot; on the machine, see: rauc status"
    end_if_back
    ! read_trial || fail "the upgrade of the job $trial_job has not ended"
    mv "$PALYRA_INPUT_DIR/image" "$image"
    manifest=$(rauc info --output-format=shell "$image") || fail "RAUC refuses the image; nothing was changed"
    version=$(rauc_value "$manifest" RAUC_MF_VERSION)
    [ -n "$version" ] || fail "the image has no version; add one to [update] in its manifest"
    if [ "$version" = "$booted_version" ]; then
        printf '{"rebooted":false,"changed":false,"slot":%s,"version":%s}\n' \
            "$(json_text "$booted")" "$(json_text "$version")"
        return
    fi
    # Otherwise the cluster could bring back any image that was ever signed, with its vulnerabilities.
    [ -n "$booted_version" ] ||
        fail "the running system has no version; on the machine, add IMAGE_VERSION=VERSION to /etc/os-release"
    ! is_older "$version" "$booted_version" ||
        fail "the image has version $version, which is older than $booted_version; sign it with a higher version"
    [ "$booted_status" = good ] || fail "the running slot $booted is not marked as good, so there would be no way" \
        "back; the system must run 'rauc status mark-good' at each boot"
    rm -f $os_dir/installed $os_dir/cause
    for outcome in kept fell_back interrupted not_installed; do
        os_store "if-$outcome" "$PALYRA_DISPATCH_ID $outcome" "the disk was too full to record the cause"
    done
    os_store trial "$PALYRA_DISPATCH_ID $(boot_id) $booted $1"
    read_trial
    if ! rauc install "$image" >&2; then
        stay_in_slot || true
        os_end not_installed
        fail "RAUC could not install version $version; the machine stays in the slot $booted"
    fi
    os_store installed
    echo '{"rebooted":false}'
}

# Prints the slot, its version, and the job and phase of the open or else the last upgrade.
os_status() {
    read_booted || fail "RAUC does not know the booted slot; on the machine, see: rauc status"
    if has_rebooted; then
        os_lock
        end_if_back
    fi
    trial_job='' trial_seconds=0 phase=none cause=''
    if ! read_trial; then
        [ ! -e $os_dir/result ] || { read -r trial_job phase && read -r cause; } <$os_dir/result
    elif [ -e $os_dir/cause ]; then
        phase=going_back cause=$(cat $os_dir/cause)
    elif has_rebooted; then
        phase=on_trial
    elif [ -e $os_dir/installed ]; then
        phase=installed
    else
        phase=installing
    fi
    printf '{"slot":%s,"version":%s,"job":"%s","phase":"%s","cause":%s,"trial_seconds":%s}\n' \
        "$(json_text "$booted")" "$(json_text "$booted_version")" "$trial_job" "$phase" "$(json_text "$cause")" \
        "$trial_seconds"
}

os_reboot() {
    os_lock
    if ! read_trial || [ ! -e $os_dir/installed ] || has_rebooted; then
        fail "no installed system waits for a reboot"
    fi
    reboot_now
}

os_keep() {
    os_lock
    if ! read_booted || ! has_rebooted || [ "$booted" = "$trial_slot" ]; then
        fail "no system is on trial"
    fi
    [ ! -e $os_dir/cause ] || fail "the machine is going back"
    rauc status mark-good booted >&2
    os_end kept
}

# Gives the new system up: at once if it has not been booted, and otherwise with a reboot.
os_go_back() { # os_go_back CAUSE
    os_lock
    read_trial || return 0
    if ! has_rebooted; then
        stay_in_slot
        os_end not_installed
        return
    fi
    # If RAUC or the disk fails in the new system, the slot is still not marked as good, so the bootloader goes back.
    if read_booted; then
        [ "$booted" != "$trial_slot" ] || { end_if_back; return; }
        [ -e $os_dir/cause ] || os_store cause "$1" || true
        rauc status mark-bad booted >&2 || true
    else
        [ -e $os_dir/cause ] || os_store cause "RAUC does not work in the new system" || true
    fi
    reboot_now
}

# Runs from the start of each boot with an open upgrade, for a system in which the agent does not work.
os_guard() {
    has_rebooted || return 0
    guarded_job=$trial_job
    sleep $((trial_seconds + os_guard_margin))
    read_trial && [ "$trial_job" = "$guarded_job" ] || return 0
    os_go_back "no agent has confirmed the new system within $((trial_seconds + os_guard_margin)) s"
}
