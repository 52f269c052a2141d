# shellcheck shell=sh disable=SC2034,SC2154
# The part of the install script that prepares an image, and enrols each copy at its first boot.

choose_image() {
    image=$([ -n "$1" ] && CDPATH='' cd -- "$1" 2>/dev/null && pwd -P) ||
        fail "--image: '$1' is not a directory; nothing was installed" "mount the image's root file system there"
    image=${image%/}
}

# Prints the processor of the image's programs, as `uname -m` would name it.
machine_of_image() {
    for program in "$image/usr/lib/systemd/systemd" "$image/lib/systemd/systemd"; do
        [ -f "$program" ] || continue
        # These two bytes of an ELF file name its processor.
        case $(dd if="$program" bs=1 skip=18 count=2 2>/dev/null | od -b | sed -n '1s/^[0-7]* *//p') in
            '076 000'*) echo x86_64 ;;
            '267 000'*) echo aarch64 ;;
            '050 000'*) echo armv7l ;;
            *) echo "with the processor of $program" ;;
        esac
        return
    done
    fail "${image:-this system} has no systemd, which must enrol each copy; nothing was installed" \
        "name the directory at which the image's root file system is mounted: --image /mnt"
}

check_image() {
    [ "$(id -u)" = 0 ] || fail "--image needs root; nothing was installed" "put sudo before sh in the line"
    bin=${PALYRA_INSTALL_DIR:-/usr/local/bin}
    for other in /var/lib/palyra-node /var/lib/palyra-agent /root/.local/share/palyra/node "$(data_option "$@")"; do
        [ -z "$other" ] || [ -z "$(ls -A "$image$other/identity" 2>/dev/null)" ] ||
            fail "$image$other has an identity, which all copies would share; nothing was installed" \
                "start from a system that was never enrolled"
    done
    case " $* " in *" --proxy"[\ =]*) ;; *)
        [ -z "${https_proxy:-}" ] || say "warning: the copies will use no proxy, unless you add --proxy URL" ;;
    esac
    previous=''
    for word; do
        case $previous=$word in
            *=--data-dir=[!/]* | *=--capabilities=[!/]* | *=--trusted-keys=[!/]* | \
                --data-dir=[!/]* | --capabilities=[!/]* | --trusted-keys=[!/]*)
                fail "$word is not an absolute path in the image; nothing was installed" "write the whole path" ;;
        esac
        previous=${word%%=*}
        [ "$previous" = "$word" ] || previous=''
    done
    # An absolute link in a mounted image leads out of it.
    for directory in "$bin" /etc/palyra /etc/systemd/system/multi-user.target.wants; do
        existing=$image$directory
        while [ ! -e "$existing" ] && [ ! -L "$existing" ]; do existing=$(dirname -- "$existing"); done
        case $(CDPATH='' cd -- "$existing" 2>/dev/null && pwd -P)/ in "$image"/*) ;; *)
            fail "$existing leads out of the image; nothing was installed" \
                "run the line inside the image, with chroot or in a virtual machine" ;;
        esac
    done
}

# Leaves this script, its options and the key in the image, with a unit that runs them until the machine has enrolled.
prepare_first_boot() {
    directory=$image$first_boot units_directory=$image/etc/systemd/system
    mkdir -p "$image/etc/palyra" "$units_directory/multi-user.target.wants"
    rm -rf "$directory"
    (
        umask 077
        mkdir "$directory"
        # The install line has the script in this variable.
        if [ -n "${s:-}" ]; then printf '%s\n' "$s"; else cat "$0"; fi >"$directory/install.sh"
        [ -n "$without_key" ] || printf '%s\n' "$key" >"$directory/key"
        printf '%s\n' "PALYRA_INSTALL_DIR=$(quoted "$bin") exec sh $first_boot/install.sh --first-boot$saved" \
            >"$directory/run"
    )
    # The unit does not wait for the network or the time, because the script retries.
    cat >"$units_directory/$first_boot_unit" <<END
[Unit]
Description=Enrol this machine with Palyra
ConditionPathExists=$first_boot/run
After=network.target
StartLimitIntervalSec=0

[Service]
ExecStart=/bin/sh $first_boot/run
Restart=on-failure
RestartSec=30

[Install]
WantedBy=multi-user.target
END
    ln -sf "/etc/systemd/system/$first_boot_unit" "$units_directory/multi-user.target.wants/"
    [ ! -e "$image/usr/bin/rauc" ] || prepare_trial
    sync
    say "The image is prepared, and has no identity. Each copy enrols at its first boot, so do not boot the original."
}

# A system with RAUC must not mark itself as good during its trial, and must go back if no agent ends that trial.
prepare_trial() {
    upgrade=/var/lib/palyra-runner/.os-upgrade
    mkdir -p "$units_directory/rauc-mark-good.service.d" "$units_directory/sysinit.target.wants"
    cat >"$units_directory/rauc-mark-good.service.d/palyra.conf" <<END
[Unit]
RequiresMountsFor=$upgrade
ConditionPathExists=!$upgrade/trial
END
    cat >"$units_directory/palyra-os-trial.service" <<END
[Unit]
Description=Go back to the other slot unless Palyra confirms this one
DefaultDependencies=no
RequiresMountsFor=$upgrade
ConditionPathExists=$upgrade/trial
Conflicts=shutdown.target
Before=shutdown.target
IgnoreOnIsolate=yes

[Service]
ExecStart=/bin/sh $upgrade/script os_guard
Restart=on-failure

[Install]
WantedBy=sysinit.target
END
    ln -sf /etc/systemd/system/palyra-os-trial.service "$units_directory/sysinit.target.wants/"
}

prepare_image() {
    check_image "$@"
    machine=$(machine_of_image)
    [ -n "$key$without_key" ] ||
        fail "there is no enrolment key on standard input" "check the name of the key file at the start of the line"
    # The image's program may be for another processor, so this machine's checks the options.
    choose_platform "$(uname -s)" "$(uname -m)"
    own_platform=$platform
    fetch_program
    check_options "$@"
    (agent=$candidate && with_key install --check-for-image "$@")
    choose_platform Linux "$machine"
    if [ "$platform" != "$own_platform" ]; then
        rm -f "${partial:-}"
        fetch_program
    fi
    [ -z "$list" ] || install_trusted
    install_program
    prepare_first_boot
}

# Runs on each copy of an image. The program and the trusted keys are there, so it needs no replica of that release.
enrol_at_first_boot() {
    # After a rejection, or at a limit of the cluster, a prompt retry would only bother the operators.
    trap '[ $? != 6 ] || sleep 3600' EXIT
    choose_directories "$@"
    agent=$bin/palyra-agent
    key=''
    if [ ! -e "$data/identity/node.json" ]; then
        key=$(cat "$first_boot/key") || fail "there is no enrolment key yet" "write it to $first_boot/key"
    fi
    # A new slot shares /etc/palyra with the old one, and the owner may have changed the line's choices since.
    if [ -e /etc/palyra/runner.toml ] &&
        { [ ! -e "$first_boot/key" ] || [ -e /var/lib/palyra-runner/.os-upgrade/trial ]; }; then
        has_choices=yes units=${units:-none}
    fi
    warn_of_volatile_data
    start_agent "$@"
    # The agent's files must be on the disk before the means of repeating all this are gone.
    sync
    # The key goes first, because an interruption may leave the rest.
    rm -f "$first_boot/key"
    rm -rf "$first_boot"
    rm -f "/etc/systemd/system/$first_boot_unit" "/etc/systemd/system/multi-user.target.wants/$first_boot_unit"
    sync
    say "This machine is enrolled, and has deleted its enrolment key."
}
