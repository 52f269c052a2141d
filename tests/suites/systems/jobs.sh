# shellcheck shell=bash disable=SC2154,SC2016
# The daily jobs on the machine `machine`, whose package manager is `kind`: apt, dnf or none.

on() { lab shell "$machine" sh -euc "$1"; } # on SCRIPT
invoke() { palyra node invoke "$machine" "$@"; }
await_job() { await 120 "a job on $machine" invoke echo --timeout 5s; }

check_is() { # check_is CHECK STATE [CAUSE]
    local pattern="^$machine  *$1  *$2 .*${3:-}"
    (await 90 "the check $1 to be $2" says "$pattern" palyra node health "$machine") ||
        says "$pattern" palyra node health "$machine"
}

daily_jobs() {
    install_line
    services
    machine_checks
    if [ "$kind" = none ]; then no_packages; else packages; fi
    deployment
    reboot_machine
    case $kind in
        apt) raspberry_pi ;;
        dnf) amazon_linux; image_based ;;
        none) volatile_data ;;
    esac
}

install_line() {
    local command
    lab enrol "$machine" --manage till --files /srv/exchange "--trust-key=$(cat key.pub)" --trust-bundles vault \
        --trust-services >enrol.log 2>&1 || { cat enrol.log; return 1; }
    lacks warning cat enrol.log
    await_job
    says '^palyra-node:palyra-node$' on 'stat -c %U:%G /var/lib/palyra-node/identity'
    says '^palyra-node:palyra-node 755$' on 'stat -c "%U:%G %a" /srv/exchange'
    fails 7 'palyra-node cannot reach /root' on 'palyra-agent manage --files /root'
    if [ "$kind" = dnf ]; then
        # These machines have RHEL's secure_path.
        fails 1 'command not found' on 'sudo palyra-agent status'
        command=$(grep -m 1 '^sudo .* manage --port' "$source/docs/guides/exporters.md")
        says connected on "$command"
    fi
    # The other file systems are the host's, and may be nearly full.
    on 'sed -i -e "s/^every = .*/every = \"5s\"/" \
        -e "/^builtin = .disk/ a ignore = [\"/\", \"/share\", \"/run/host*\"]" /etc/palyra/capabilities.d/checks.toml'
    says '' on 'palyra-agent reload'
    await_job
    echo "$machine: installed with --manage, under $(on 'systemctl --version' | sed -n '1 s/ (.*//p')"
}

services() {
    local before
    says '"detail": *"running"' invoke service.status --set unit=till
    before=$(on 'systemctl show -p MainPID till')
    says '"detail": *"running"' invoke service.restart --set unit=till
    lacks "^$before\$" on 'systemctl show -p MainPID till'
    await 60 "the log of till" says 'till 1.0 started' invoke logs.read --set unit=till
    says 'Stopped.* [Tt]ill' invoke logs.read --set unit=till
    says "$machine  till 1.0 started" palyra logs till --node "$machine" --grep '^till' --since 1h
    echo "$machine: till was restarted, and its log read"
}

machine_checks() {
    check_is memory ok
    check_is reboot ok
    check_is disk ok
    check_is units ok
    on '! cat /dev/zero >/srv/big 2>/dev/null; systemd-run --quiet --unit broken false'
    check_is disk critical '/srv is 100% full'
    check_is units critical broken.service
    on 'rm /srv/big; systemctl reset-failed broken'
    check_is disk ok
    check_is units ok
    echo "$machine: a full disk and a failed unit were reported, and so was their end"
}

packages() {
    local release=''
    [ "$kind" != dnf ] || release=-1
    says "\"version\": *\"1.0$release\"" invoke packages.version --set name=till
    says '"version": *null' invoke packages.version --set name=absent
    says "\"till-theme\": *\"1.0$release\"" invoke packages.list
    invoke packages.updates >updates.json 2>updates.log
    says '"security": *1\b' cat updates.json
    says '"all": *2\b' cat updates.json
    check_is updates warning till

    says '"upgraded": *1\b' invoke packages.upgrade
    says "\"version\": *\"1.10$release\"" invoke packages.version --set name=till
    says "\"version\": *\"1.0$release\"" invoke packages.version --set name=till-theme
    check_is updates ok
    check_is reboot warning
    await 60 "the inventory" says "^till .* upgraded  *1.0$release  *1.10$release" palyra inventory diff "$machine"
    says "^$machine  *till-theme  *1.0$release" palyra inventory ls --package till-theme --below 1.9
    lacks "^$machine " palyra inventory ls --package till --below 1.9
    says "\"till-theme\": *\"2.0$release\"" invoke packages.upgrade --set updates=all
    echo "$machine: $kind installed the security update, and then the other one"
}

no_packages() {
    local cause='neither apt nor dnf'
    fails 1 "$cause" invoke packages.version --set name=till
    fails 1 "$cause" invoke packages.list
    fails 1 "$cause" invoke packages.updates
    fails 1 "$cause" invoke packages.upgrade
    check_is updates unknown "$cause"
    says "^$machine  *till  *unknown .*neither dpkg nor rpm" palyra inventory ls --package till
    says '"rebooted": *false' invoke machine.reboot --set when=required
    echo "$machine: the package jobs failed, and \`updates\` was unknown, because the machine has $cause"
}

# The service copies its secret to its state directory, where the test reads it.
push_application() {
    mkdir vault
    printf '%s\n' '#!/bin/sh' 'cat "$CREDENTIALS_DIRECTORY/password" >"$STATE_DIRECTORY/seen" || exit' \
        'exec sleep 100000' | install /dev/stdin vault/run
    cat >vault/bundle.toml <<END
name = "vault"
version = "1"
trial.healthy_for = "3s"

[[service]]
name = "reader"
program = "./run"
secrets = ["password"]
END
    says '' palyra bundle pack vault --key key --out vault.bundle
    says '' palyra bundle push vault.bundle
}

has_secret() { says "^secret of $machine\$" on 'cat /var/lib/palyra-apps/vault.reader/seen'; }

deployment() {
    says '' palyra node label "$machine" "system=$machine"
    echo "secret of $machine" |
        says '' palyra secret set "$machine" --bundle vault --credential password -l "system=$machine"
    says '1 of 1 current' palyra deployment set "$machine" --bundle vault@1 -l "system=$machine" --yes
    has_secret
    echo "$machine: a deployment's service received its secret"
}

reboot_machine() {
    local boot when=required
    [ "$kind" != none ] || when=always
    boot=$(on 'cat /proc/sys/kernel/random/boot_id')
    on 'rm /var/lib/palyra-apps/vault.reader/seen'
    says '' invoke machine.reboot --set when=$when
    lacks "$boot" on 'cat /proc/sys/kernel/random/boot_id'
    await 60 "the service after the reboot" has_secret
    says '"detail": *"running"' invoke service.status --set unit=till
    check_is reboot ok
    check_is units ok
    echo "$machine: rebooted, and its services returned"
}

# Each of the following imitates one property of a system that the lab cannot boot.

raspberry_pi() {
    on 'sed -i /security/d /etc/apt/sources.list'
    check_is updates unknown 'no security repository'
    fails 1 'use --set updates=all' invoke packages.upgrade
    says '' invoke packages.upgrade --set updates=all
    echo "$machine: without a security suite, as on Raspberry Pi OS, \`updates\` was unknown"
}

amazon_linux() {
    on 'sed -i "s/^ID=.*/ID=amzn/" /etc/os-release'
    check_is updates unknown 'locked to one release of Amazon Linux'
    on 'mkdir -p /etc/dnf/vars; echo latest >/etc/dnf/vars/releasever'
    says '' invoke packages.updates
    check_is updates ok
    echo "$machine: as Amazon Linux, \`updates\` was unknown until dnf followed the latest release"
}

image_based() {
    on 'touch /run/ostree-booted'
    check_is updates unknown image-based
    fails 1 image-based invoke packages.upgrade
    says '"till"' invoke packages.list
    echo "$machine: as an ostree system, it listed its packages and refused to update them"
}

# With a read-only root, Yocto covers /var/lib with an overlay in memory, or else with a bind mount of a tmpfs.
volatile_data() {
    local system=$machine machine
    for machine in overlay bind; do
        lab start $machine --system "$system"
        on 'mkdir /run/upper /run/work'
        case $machine in
            overlay) on 'mount -t overlay -o lowerdir=/var/lib,upperdir=/run/upper,workdir=/run/work none /var/lib' ;;
            bind) on 'mount --bind /run/upper /var/lib' ;;
        esac
        says 'warning: /var/lib/palyra-node is in memory' lab enrol $machine
        lab stop $machine
    done
    echo "$system: the install line warned of a data directory in memory"
}
