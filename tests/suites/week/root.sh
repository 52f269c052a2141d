# shellcheck shell=bash
# Privileged jobs, bundles and upgrades: docs/guides/root.md.

script() { # script NAME USER COMMANDS: prints a capability
    printf "[[capability]]\nname = '%s'\nuser = '%s'\nprogram = '/bin/sh'\nargs = ['-ec', '%s']\n" "$@"
    printf "effect = 'once'\ntimeout = '2m'\n"
}

# The same checks apply after each way of installing.
works_as_an_administrator() { # works_as_an_administrator MACHINE UNIT
    script admin root "touch /etc/till.conf /home/a /tmp/a; mount -t tmpfs job /mnt; systemctl restart $2; echo done" |
        define "$1" admin
    says '^"\?done' palyra node invoke "$1" admin
    says '^644 644 644 job$' on "$1" '{ stat -c %a /etc/till.conf /home/a /tmp/a; findmnt -no SOURCE /mnt; } | xargs'
    says "^$2\$" on "$1" "stat -c %U /proc/\$(systemctl show --value -p MainPID $2)"
}

root_jobs() {
    local job second
    example root user.add | on till-1 'cat >/etc/palyra/capabilities.d/kiosk.toml'
    guide root 'palyra node reload' >/dev/null
    guide root 'palyra node invoke' >/dev/null
    on till-1 'test -d /home/kiosk; usermod -aG adm kiosk'
    works_as_an_administrator till-1 palyra-node
    # shellcheck disable=SC2016
    { script who kiosk 'echo $(id -Gn) $HOME'; script wait root 'echo waiting >&2; sleep 601'; } | define till-1 own
    says 'kiosk adm /home/kiosk' palyra node invoke till-1 who

    job=$(palyra node invoke till-1 wait --no-wait -o name)
    await 60 "the job's log" says waiting palyra job logs "$job"
    on till-1 'systemctl restart palyra-node'
    await_job till-1
    # The first job keeps the only slot.
    second=$(palyra node invoke till-1 wait --no-wait -o name)
    await_job till-1
    says cancelled palyra job cancel "$second" --wait
    lacks waiting palyra job logs "$second"
    says cancelled palyra job cancel "$job" --wait
    lacks 'sleep 601' on till-1 'ps -eo args'

    on till-1 'chown palyra-node /etc/palyra/capabilities.d/own.toml'
    fails 6 'users other than root can change' palyra node invoke till-1 who
    on till-1 'rm /etc/palyra/capabilities.d/own.toml; install -o palyra-node /usr/bin/id /usr/local/bin/mine'
    script mine root id | sed 's|/bin/sh|/usr/local/bin/mine|' | define till-1 own
    fails 6 'users other than root can change /usr/local/bin/mine' palyra node invoke till-1 mine
    await 60 "the fault at the centre" says 'mine: users other' palyra node describe till-1
    script mine root '/usr/local/bin/mine -u >/dev/stderr' | define till-1 own
    fails 6 "the agent's user can change" palyra node invoke till-1 mine
    fails 7 'does not run as root' on till-1 'palyra-agent run --data-dir /var/lib/palyra-node'

    # The agent starts with a full disk, and `once` jobs restart a service and make room.
    script clean root 'rm /srv/big' | define till-1 own
    on till-1 'systemctl stop palyra-node; cp -a /var/lib/palyra-node /srv/node
        mount --bind /srv/node /var/lib/palyra-node; ! cat /dev/zero >/srv/big 2>/dev/null; systemctl start palyra-node'
    await_job till-1
    on till-1 '! cat /dev/zero >>/srv/big 2>/dev/null'
    says '' palyra node invoke till-1 service.restart --set unit=till
    says '' palyra node invoke till-1 clean
    on till-1 'systemctl stop palyra-node; umount /var/lib/palyra-node; cp -aT /srv/node /var/lib/palyra-node
        systemctl start palyra-node'
    await_job till-1
    echo "root jobs saw the real machine and outlived the agent; files that the agent could change were refused"
}

reboot_machine() { # reboot_machine MACHINE
    local boot
    boot=$(boot_of "$1")
    on "$1" 'systemctl reboot --no-block' || true
    await 120 "the reboot" has_rebooted "$1" "$boot"
    await_job "$1"
}
has_root() { says '' palyra node invoke "$1" service.restart --set unit=till; }
has_no_root() { fails 6 'cannot reach the root runner' palyra node invoke "$1" service.restart --set unit=till; }

root_off() {
    local machine
    # till-4 gets the unit files of release 0.4.0.
    on till-4 'cd /etc/systemd/system; systemctl -q disable --now palyra-runner.socket
        sed -i "/^.Install/d; /^WantedBy=/d" palyra-runner.socket
        sed -i "/^After=/i Wants=palyra-runner.socket" palyra-node.service.d/zz-managed.conf
        systemctl daemon-reload; systemctl restart palyra-node'
    await_job till-4
    lacks Wants= on till-3 'cat /etc/systemd/system/palyra-node.service.d/zz-managed.conf'
    for machine in till-3 till-4; do
        has_root $machine
        says '' on $machine "$(written root 'sudo sed')"
        says '' on $machine "$(written root 'sudo systemctl disable')"
        has_no_root $machine
        on $machine 'systemctl restart palyra-node'
        await_job $machine
        has_no_root $machine
        reboot_machine $machine
        has_no_root $machine
        says '' on $machine "$(written root 'sudo "')"
        await_job $machine
        has_root $machine
        reboot_machine $machine
        has_root $machine
    done
    echo "root stayed off across a restart and a reboot, also with the units of 0.4.0, and manage turned it on again"
}

push() { # push NAME VERSION KEY: packs the directory NAME, with the entries on standard input
    mkdir -p "$1"
    { printf 'name = "%s"\nversion = "%s"\ncompress = false\n' "$1" "$2"; cat; } >"$1/bundle.toml"
    says '' palyra bundle pack "$1" --key "$3" --out "$1-$2.bundle"
    says '' palyra bundle push "$1-$2.bundle"
}
push_tool() { # push_tool VERSION KEY
    mkdir -p acme-tool
    # shellcheck disable=SC2016
    printf '#!/bin/sh\necho "version %s as $(id -un)"\n' "$1" | install /dev/stdin acme-tool/run
    printf '%s\nprogram = "./run"\nuser = "root"\n' $'[[capability]]\nname = "tool"\neffect = "once"' \
        $'[[check]]\nname = "tool"\nevery = "1m"' | push acme-tool "$@"
}

root_bundles() {
    push_tool 1 old-key
    push_tool 2 old-key
    push_tool 3 plain-key
    says '' palyra bundle install acme-tool@1 --node till-2 --yes
    says '' palyra bundle install acme-tool@2 --node till-2 --yes
    on till-2 'echo "echo changed" | tee -a /var/lib/palyra-node/bundles/acme-tool/2_*/run >/dev/null'
    lacks changed palyra node invoke till-2 tool
    says '' palyra bundle rollback acme-tool --node till-2 --yes
    says 'version 1 as root' palyra node invoke till-2 tool
    await 60 "the bundle's check" says 'tool  *ok' palyra node health till-2
    printf '[[key]]\npublic_key = "%s"\nbundles = ["*"]\n' "$(cat plain-key.pub)" |
        on till-2 'cat >>/etc/palyra/trusted-keys.toml'
    fails 12 N1323 palyra bundle install acme-tool@3 --node till-2 --yes
    script tool nosuch id | push acme-tool 4 old-key
    fails 12 'no user "nosuch"' palyra bundle install acme-tool@4 --node till-2 --yes
    # The agent has not read the list again, so only the runner can refuse.
    on till-2 'sed -i "/^root/d" /etc/palyra/trusted-keys.toml'
    fails 6 'runner_refused.*N1323' palyra node invoke till-2 tool
    says '' palyra bundle uninstall acme-tool --node till-2 --yes
    says '^state.json$' on till-2 'ls /var/lib/palyra-runner/acme-tool | xargs'
    echo "a bundle ran as root from the runner's own copy, and only while its key had root = true"
}

upgrade() {
    local version
    # shellcheck disable=SC2016
    { script runner root 'echo $PALYRA_RUNNER_VERSION $RELEASE'; echo 'env = ["RELEASE"]'; } | define till-3 runner
    # Each release runs the installed build. The first cannot be the runner.
    for version in 9.1.0:runner 9.0.0:none; do
        # shellcheck disable=SC2016
        printf '#!/bin/sh\n[ "$2" != %s ] && RELEASE=$0 exec /usr/local/bin/palyra-agent "$@"\n' "${version#*:}" |
            install -D /dev/stdin palyra-agent/palyra-agent
        push palyra-agent "${version%:*}" old-key </dev/null
    done
    fails 12 'runs again.*not work as the runner' palyra node upgrade 9.1.0 --node till-3 --soak 1s --yes
    says '1 of 1 succeeded' palyra node upgrade 9.0.0 --node till-3 --soak 1s --yes
    says '9.0.0 /var/lib/palyra-runner/' palyra node invoke till-3 runner
    # A runner that was installed after the upgrade has only the installed version.
    on till-3 'rm -r /var/lib/palyra-runner/palyra-agent; systemctl restart palyra-node'
    await 120 "the runner's upgrade" says 9.0.0 palyra node invoke till-3 runner
    version=$(palyra --version | cut -d ' ' -f 2)
    says '1 of 1 succeeded' palyra node upgrade "$version" --node till-3 --soak 1s --rollback --yes
    lacks 9.0.0 palyra node invoke till-3 runner
    echo "an upgrade of the agent also upgraded the runner, and both went back"
}

signers() {
    local start
    mkdir keys
    printf '[[key]]\npublic_key = "%s"\nbundles = ["palyra-trusted-keys", "acme-*"]\n' "$(cat new-key.pub)" \
        >keys/trusted-keys.toml
    cp -r keys palyra-trusted-keys
    push palyra-trusted-keys 0.1 new-key </dev/null
    fails 12 N1243 palyra bundle install palyra-trusted-keys@0.1 --node till-1 --yes
    push palyra-trusted-keys 0.2 old-key </dev/null
    fails 12 'refuses its own bundle' palyra bundle install palyra-trusted-keys@0.2 --node till-1 --yes
    for start in printf 'palyra bundle '{pack,sign,push}; do says '' guide root "$start"; done
    says '2 of 2 succeeded' guide root 'palyra bundle install' --yes
    push acme-data 1 old-key </dev/null
    push acme-data 2 new-key </dev/null
    fails 12 N1243 palyra bundle install acme-data@1 --node till-1 --yes
    says '' palyra bundle install acme-data@2 --node till-1 --yes
    push palyra-trusted-keys 2 new-key </dev/null
    says '' palyra bundle install palyra-trusted-keys@2 --node till-1 --yes
    fails 12 'withdrawn key' palyra bundle rollback palyra-trusted-keys --node till-1 --yes
    echo "the signer was replaced from the centre, only with both signatures, and the list could not go back"
}
