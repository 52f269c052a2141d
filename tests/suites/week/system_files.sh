# shellcheck shell=bash disable=SC2154,SC2016
# Bundles that own system files, and changes that cut a machine off: docs/guides/system-files.md.

# push_base VERSION PATH KEYS: the example with one more file, whose contents are on standard input.
push_base() {
    rm -rf next
    cp -r base next
    cat >next/extra
    printf '%s\n' '[[file]]' "path = \"$2\"" 'source = "extra"' "${@:3}" >>next/bundle.toml
    says '' palyra bundle pack next --key base-key --version "$1" --out "base-$1.bundle"
    says '' palyra bundle push "base-$1.bundle"
}
first_machine() { # first_machine ROLLOUT
    await 60 "the first wave" says . palyra rollout results "$1" --state running -o name >&2
    palyra rollout results "$1" --state running -o csv | grep -om 1 'till-[0-9]'
}
base_rollout() { echo "base-r$(palyra deployment describe base | awk '$1 == "revision" { print $2 }')"; }
# undoes_itself VERSION PATTERN: the release fails on one machine, and the deployment goes back.
undoes_itself() {
    fails 7 "$2" palyra deployment wait base
    says '1 failed, 3 pending' palyra rollout get "$(base_rollout)"
    says '4 of 4 current' palyra deployment rollback base --yes
    # By now the machine of the first wave may have used its 64 reports in a row, and then gets one a minute.
    await 180 "the health after the rollback" says '4 working' palyra deployment describe base
    lacks "$1" palyra node ls -l bundle.base -o json
}
uses_time_server() { await 90 "the time server on $1" says "$2" on "$1" 'chronyc -n sources'; }

system_files() {
    local start name first boot paths='"/etc/chrony", "/root/.ssh", "/etc/ssh", "/etc/nftables.conf", "/etc/systemd"'
    imitate_checkout
    cp -r "$source/cluster/example/base" cluster/example/
    sed -i 's/^healthy_for = .*/healthy_for = "1s"\nstart_within = "5s"/' cluster/example/base/bundle.toml
    cp plain-key base-key
    for name in till-{1,2,3,4}; do
        grant "$name" plain-key base 'root = true' "paths = [$paths, \"/etc/NetworkManager\"]"
        # A stopped unit is not reloaded, and till-4 is about to boot again.
        on "$name" 'systemctl enable --now nftables'
    done
    for start in 'cp -r' "ssh-keygen -q -t ed25519 -N '' -f staff" 'cp staff' 'palyra bundle '{pack,push}; do
        says '' guide system-files "$start"
    done
    lab stop till-4
    says '3 working' guide system-files 'palyra deployment set base --bundle'
    lab start till-4
    uses_time_server till-4 192.0.2.1
    says '' palyra node label till-2 city=oslo
    says '4 working' guide system-files 'palyra deployment set base --set-for'
    uses_time_server till-2 192.0.2.2
    cp staff share/
    for name in till-{1,4}; do
        says "^$name\$" on "$name" 'ssh -q -o StrictHostKeyChecking=no -o BatchMode=yes -i /share/staff 127.0.0.1 hostname'
    done

    on till-1 'echo "server 192.0.2.9" >>/etc/chrony/conf.d/site.conf'
    await 90 "the repair of an edit" on till-1 '! grep 192.0.2.9 /etc/chrony/conf.d/site.conf'
    says '4 working' palyra deployment wait base
    on till-1 'systemctl stop chrony'
    await 90 "the stopped unit" says 'chrony.service is not running' palyra deployment describe base
    says '3 working, 1 stopped' palyra deployment describe base
    echo '# untried' | push_base 1.0.1 /etc/chrony/conf.d/more.conf 'reload = "chrony"'
    says '' palyra deployment pause base
    fails 12 'cannot be tried, because chrony.service is stopped' palyra bundle install base@1.0.1 --node till-1 --yes
    on till-1 'test ! -e /etc/chrony/conf.d/more.conf'
    says '' palyra deployment resume base --yes --no-wait
    on till-1 'systemctl start chrony'
    await 90 "the started unit" says '4 working' palyra deployment describe base

    push_base 1.1 /etc/nftables.conf 'validate = "nft -c -f {file}"' 'reload = ["nftables"]' <<'END'
flush ruleset
table inet filter {
    chain output {
        type filter hook output priority 0; policy accept;
        tcp flags & (syn | ack) == syn drop
    }
}
END
    says '' palyra deployment set base --bundle base@1.1 --no-wait
    undoes_itself '"1.1"' 'version 1.0 runs again, because version 1.1 cut the machine off'

    echo 'PermitRootLogin perhaps' | push_base 1.2 /etc/ssh/sshd_config 'validate = "sshd -t -f %s"' 'reload = "ssh"'
    says '' palyra deployment set base --bundle base@1.2 --no-wait
    undoes_itself '"1.2"' 'sshd refuses it: .*perhaps'
    # This one passes `sshd -t`, and ends the server at its reload.
    printf 'ListenAddress 192.0.2.7\n' | push_base 1.3 /etc/ssh/sshd_config.d/lab.conf 'reload = "ssh"'
    says '' palyra deployment set base --bundle base@1.3 --no-wait
    undoes_itself '"1.3"' 'version 1.0 runs again, because version 1.3 .*ssh.service'
    for name in till-{1,2,3,4}; do says "^$name\$" palyra ssh "root@$name" hostname; done

    printf '[Unit]\nConflicts=palyra-node.service\n' | push_base 1.4 /etc/systemd/system/till.service.d/a.conf 'reload = "till"'
    says '' palyra deployment set base --bundle base@1.4 --no-wait
    first=$(first_machine "$(base_rollout)")
    await 60 "the stop of the agent" on "$first" '! systemctl -q is-active palyra-node'
    boot=$(boot_of "$first")
    on "$first" 'systemctl reboot --no-block' || true
    await 120 "the reboot" has_rebooted "$first" "$boot"
    await 180 "the undo" on "$first" '[ ! -e /etc/systemd/system/till.service.d ] && systemctl -q is-active palyra-node'
    undoes_itself '"1.4"' 'version 1.0 runs again, because version 1.4 was undone by the root runner'
    lacks palyra-undo on "$first" 'ls -R /etc/systemd/system'
    says '' palyra deployment rm base --yes

    firewall_with_a_new_table
    wifi_password
    lost_cluster
    partial_undo
    says '4 of 4 succeeded' guide system-files 'palyra bundle uninstall'
    for name in till-{1,2,3,4}; do
        on "$name" '[ ! -e /root/.ssh/authorized_keys2 ] && [ ! -e /etc/chrony/conf.d/site.conf ]
            [ -z "$(ls /etc/palyra-originals)" ] && dpkg --verify nftables | (! grep /etc)
            systemctl disable --now nftables'
        ungrant "$name"
    done
    echo "all machines got a time server and a key; a firewall, sshd and a stopped agent each undid their change"
}

# No version flushes the rules, as on a machine where another program has some too.
firewall_with_a_new_table() {
    local drops='chain out { type filter hook output priority 0; tcp flags & (syn | ack) == syn drop; }'
    on till-1 'nft add table inet containers'
    printf 'table inet shop {\n}\n' | push_base 1.5 /etc/nftables.conf 'reload = "nftables"'
    says '1 of 1 succeeded' palyra bundle install base@1.5 --node till-1 --yes
    on till-1 'nft list ruleset >/run/rules'
    printf 'table inet %s {\n%s\n}\n' shop "$drops" egress "$drops" |
        push_base 1.6 /etc/nftables.conf 'reload = "nftables"'
    fails 12 'version 1.5 runs again, because version 1.6 cut' palyra bundle install base@1.6 --node till-1 --yes
    on till-1 'diff <(sort /run/rules) <(nft list ruleset | sort)'
    says '1 of 1 succeeded' palyra bundle install base@1.0 --node till-1 --yes
}

# A secret in a file changes without a release, stays in its field, and leaves with the file.
wifi_password() {
    local file=/etc/NetworkManager/system-connections/shop.nmconnection
    printf '[wifi-security]\npsk={{ secrets.wifi }}\n' | push_base 2.0 $file 'template = "keyfile"' 'secrets = ["wifi"]'
    says '' palyra node label till-3 wifi=shop
    echo first | says '' palyra secret set wifi --bundle base --credential wifi -l wifi=shop
    says '1 working' palyra deployment set wifi --bundle base@2.0 -l wifi=shop
    printf 'a "b\n[proxy]' | says '' palyra secret set wifi --version 1
    says '1 working' palyra deployment wait wifi
    says '^600 \[wifi-security\] psk=a\\s"b\\n\[proxy\] 2$' \
        on till-3 "echo \"\$(stat -c %a $file) \$(paste -s -d ' ' $file) \$(wc -l <$file)\""
    says '' palyra secret rm wifi --yes
    await 90 "the withdrawal" on till-3 '[ ! -e /etc/NetworkManager ] && [ -e /etc/chrony/conf.d/site.conf ]'
    says '' palyra deployment rm wifi --yes
}

# The machine loses its network during a trial, for a cause that is not the bundle's.
lost_cluster() {
    echo '# a comment' | push_base 3.0 /etc/chrony/conf.d/more.conf
    sed -i 's/^healthy_for = .*/healthy_for = "5s"/' next/bundle.toml
    says '' palyra bundle pack next --key base-key --version 3.1 --out base-3.1.bundle
    says '' palyra bundle push base-3.1.bundle
    says '' palyra bundle install base@3.1 --node till-1 --name outage --yes --no-wait
    await 60 "the trial" on till-1 'test -e /etc/chrony/conf.d/more.conf'
    on till-1 'ip route save >/run/routes; ip route flush all'
    await 90 "the undo" on till-1 '! test -e /etc/chrony/conf.d/more.conf'
    # The agent keeps dialling after the undo, and would blame the bundle if the network returned before the job's end.
    await 90 "the end of the job" on till-1 'grep -q could_not_check /var/lib/palyra-node/ledger/ledger.log'
    on till-1 'ip route restore </run/routes'
    fails 12 '' palyra rollout get outage --wait
    says 'could not be checked' palyra rollout results outage
}

# An undo writes the files that it can, although the owner of another one is gone.
partial_undo() {
    on till-1 'useradd gone
        printf "[Service]\nType=oneshot\nExecStart=/bin/true\n" >/run/systemd/system/once.service'
    echo '# first' | push_base 4.0 /etc/chrony/conf.d/more.conf 'validate = ["sh", "-c", "sleep 900 &", "{file}"]' \
        '[[file]]' 'path = "/etc/chrony/owned"' 'source = "extra"' 'owner = "gone"'
    says '1 of 1 succeeded' palyra bundle install base@4.0 --node till-1 --yes
    lacks 'sleep 900' on till-1 'ps -o args= -C sleep || true'
    on till-1 'userdel gone'
    echo '# second' | push_base 4.1 /etc/chrony/conf.d/more.conf 'reload = "once"'
    fails 12 'RemainAfterExit' palyra bundle install base@4.1 --node till-1 --yes
    echo 'nonsense' | push_base 4.2 /etc/chrony/conf.d/more.conf 'reload = "chrony"'
    fails 12 'chrony.service' palyra bundle install base@4.2 --node till-1 --yes
    await 60 "the undo" on till-1 'grep first /etc/chrony/conf.d/more.conf && systemctl is-active chrony'
    on till-1 'rm /run/systemd/system/once.service'
    says '1 of 1 succeeded' palyra bundle install base@1.0 --node till-1 --yes
    lacks palyra-undo on till-1 'ls -R /etc/systemd/system'
}
