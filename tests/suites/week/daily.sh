# shellcheck shell=bash
# The daily work, with only what --manage has installed: docs/guides/machine-health.md and operate.md.

disks() {
    # The other file systems are the host's, and may be nearly full.
    on till-1 'sed -i "/^builtin = .disk/ { n; s|.*|every = \"5s\"\nignore = [\"/\", \"/share\", \"/run/host*\"]| }" \
        /etc/palyra/capabilities.d/checks.toml; palyra-agent reload >/dev/null'
    await 120 "the first results" says 'disk  *ok' guide machine-health 'palyra node health till-1'
    lab stop till-4
    on till-1 '! cat /dev/zero >/srv/big 2>/dev/null'
    notified 'node.unhealthy.*till-1.*/srv is 100% full'
    says 'till-1  *disk  *critical  */srv is 100% full' guide machine-health 'palyra node health'
    says 'till-4  *updates  *warning,stale' palyra node health
    says till-1 guide machine-health 'palyra node ls'
    guide machine-health 'palyra node silence ' >/dev/null
    says 'disk  *site=brno .*new disks' guide machine-health 'palyra node silences'
    says 'critical,silenced' palyra node health till-1
    guide machine-health 'palyra node unsilence' >/dev/null
    on till-1 'rm /srv/big'
    notified 'node.healthy.*till-1.*disk is ok again'
    example machine-health receipts | define till-2 receipts
    await 60 "the owner's check" says 'receipts  *ok' palyra node health till-2
    lab start till-4
    await_job till-4
    echo "a full /srv on till-1 was reported while till-4 was off, and so was its end"
}

# straight MACHINE JSON: sends a request to the runner as the agent's user, without the agent.
straight() {
    # shellcheck disable=SC2016
    lab shell "$1" setpriv --reuid "${AS:-palyra-node}" --regid "${AS:-palyra-node}" --clear-groups \
        perl -MIO::Socket::UNIX -e '$s = IO::Socket::UNIX->new("/run/palyra-runner.sock") or print($!), exit;
            print $s "\n$ARGV[0]\n"; shutdown $s, 1; print <$s>' "$2" | tr -d '\0'
}
request() { printf '{"run":{"capability":"%s","input":"{\\"%s\\":\\"%s\\"}"}}' "$@"; } # request CAPABILITY NAME VALUE

services() {
    local value before
    before=$(on till-1 'systemctl show -p MainPID till')
    says '2 of 2 succeeded' guide operate 'palyra node invoke -l site=brno service.restart'
    lacks "^$before\$" on till-1 'systemctl show -p MainPID till'
    says 'Stopped till' guide operate 'palyra node invoke till-1 logs.read'
    says inactive palyra node invoke till-2 service.stop --set unit=till.service
    says 'till-2 .* inactive' guide operate 'palyra node invoke --all service.status'
    says running palyra node invoke till-2 service.start --set unit=till
    for value in dbus --now 'a;b' 'till dbus'; do
        fails 6 'must be one of: till' palyra node invoke till-1 service.restart --set "unit=$value"
        says 'runner_refused.*must be one of: till' straight till-1 "$(request service.restart unit "$value")"
    done
    fails 6 'must not start with -' palyra node invoke till-1 packages.version --set name=--now
    says '"succeeded"' straight till-1 "$(request service.start unit till)"
    says 'has no .user.' straight till-1 "$(request service.status unit till)"
    AS=daemon says 'Permission denied' straight till-1 "$(request service.start unit till)"
    echo "till was restarted and its log read; dbus, --now and a;b were refused by the agent and by the runner"
}

is_updating() { on "$1" 'test -e /run/till-updating'; }
first_updating() { local n; for n in 1 2 3; do is_updating till-$n && echo till-$n && return; done; return 1; }

patches() {
    local n machine leader rollout boot
    says 'till-1  *succeeded  *till  *1.0$' guide operate 'palyra node invoke --all packages.version'
    says 'till-4  *succeeded  *1  *2$' guide operate 'palyra node invoke --all packages.updates'
    says '"rebooted": *false' palyra node invoke till-1 machine.reboot --set when=required
    for n in 1 2 3 4; do on till-$n 'touch /run/till-hold'; done

    # Neither the deadline, a reboot job nor a stop of the agent ends an update.
    fails 13 '' palyra node invoke till-4 packages.upgrade --timeout 8s
    await 120 "the update on till-4" is_updating till-4
    fails 13 '' palyra node invoke till-4 machine.reboot --timeout 3s
    on till-4 'systemctl restart palyra-node; rm /run/till-hold'
    await 120 "the end of the update" says 'ii  *till  *1.10' on till-4 'dpkg -l till'
    await_job till-4

    guide operate 'palyra rollout start packages.upgrade' --yes >upgrade.log 2>&1 &
    rollout=$!
    await 120 "an update in the rollout" first_updating
    machine=$(first_updating) leader=$(palyra cluster status -o json | field leader_id)
    on "$machine" 'systemctl kill --signal KILL palyra-node'
    stop "r$leader" KILL
    await_job "$machine"
    for n in 1 2 3; do on till-$n 'rm /run/till-hold'; done
    wait $rollout || { cat upgrade.log; return 1; }
    # A second run on the machine whose agent was killed would have found nothing to update.
    says '3 returned.*"upgraded":1' cat upgrade.log
    start_replica "$leader"
    says '4 returned.*1.10' palyra node invoke --all packages.version --set name=till
    says '^till$' on till-1 'apt-mark showmanual'
    says '"till-theme": *"1.0"' palyra node invoke till-1 packages.list

    boot=$(on till-3 'cat /proc/sys/kernel/random/boot_id')
    says '4 of 4 succeeded' guide operate 'palyra rollout start machine.reboot' --yes
    lacks "$boot" on till-3 'cat /proc/sys/kernel/random/boot_id'
    await 60 "the checks after the reboots" lacks 'reboot\|updates' palyra node health
    on till-2 'echo "deb [trusted=yes] file:/gone ./" >>/etc/apt/sources.list'
    fails 1 '"till-theme": *"2.0"' palyra node invoke till-2 packages.upgrade --set updates=all
    guide operate 'palyra schedule create patch' >/dev/null 2>&1
    echo "four machines were updated and rebooted in waves, while the agent of $machine and the leader were killed"
}
