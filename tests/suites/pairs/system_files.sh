# shellcheck shell=bash disable=SC2154,SC2016
# System files together with other features, on till-1: docs/guides/system-files.md.

# The machine with the firewall. A case can have a local value.
walled=till-1

# Prints rules that drop all traffic to the three voters, and to nothing else.
blocking_rules() {
    cat <<END
flush ruleset
table inet filter {
    chain output {
        type filter hook output priority 0; policy accept;
        tcp dport $(port 1 0)-$(port 3 5) drop
        udp dport $(port 1 0)-$(port 3 5) drop
    }
}
END
}
push_firewall() { # push_firewall NAME VERSION: a bundle with NAME/rules, and with the entries on standard input
    on $walled 'systemctl start nftables'
    {
        printf '%s\n' 'trial.healthy_for = "3s"' 'trial.start_within = "10s"'
        cat
        printf '%s\n' '[[file]]' 'path = "/etc/nftables.conf"' 'source = "rules"' 'reload = ["nftables"]'
    } | push "$1" "$2"
}
start_blocking() { # start_blocking BUNDLE@VERSION ROLLOUT
    says '' palyra bundle install "$1" --node $walled --name "$2" --yes --no-wait
    await 60 "the new rules" says 'dport .* drop' on $walled 'nft list ruleset'
}
comes_back() {
    await 120 "the earlier rules" lacks 'dport .* drop' on $walled 'nft list ruleset'
    lacks 'dport .* drop' on $walled 'cat /etc/nftables.conf'
    await_job $walled
}
freeze() { on till-1 "mount --bind $1 $1; mount -o remount,bind,ro $1"; } # freeze DIRECTORY
thaw() { on till-1 "umount $1"; }
uninstall() { says '1 of 1 succeeded' palyra bundle uninstall "$1" --node till-1 --yes; }

# A standby completes a handshake, but serves no machine.
standby() {
    local first
    first=$(own_ports "$(port 4 0)")
    palyra cluster join-token --name r4 --kind standby -o json | field token >r4.token
    says '' bin/palyrad join --token-file r4.token --data-dir r4 --name r4 --listen-host "$host" --base-port "$first"
    start_replica 4
    await 60 "the standby" says standby palyra cluster status
    await 60 "the standby's address on till-1" \
        on till-1 "grep $host:$((first + 1)) /var/lib/palyra-node/identity/node.json"

    mkdir acme-wall
    blocking_rules >acme-wall/rules
    push_firewall acme-wall 1 </dev/null
    start_blocking acme-wall@1 wall
    on till-1 "timeout 5 bash -c ': </dev/tcp/$host/$((first + 1))'"
    comes_back
    fails 12 '' palyra rollout get wall --wait
    says cut_off palyra rollout results wall -o json
    says '' palyra cluster remove-replica r4
    stop r4
    echo "a firewall that left only the standby failed its trial as cut_off, and the machine came back"
}

is_masked() { says 'the password is \[secret\]' "$@" && lacks tulip "$@"; } # is_masked COMMAND...

# The unit till is not the bundle's, and prints one of its files at each start.
masked_logs() {
    local check=/etc/palyra/capabilities.d/failing.toml
    mkdir acme-login
    echo 'the password is {{ secrets.password }}' >acme-login/login
    printf '%s\n' '[Service]' 'ExecStartPre=/bin/cat /etc/till-login' >acme-login/unit
    push acme-login 1 <<'END'
trial.healthy_for = "1s"
[[file]]
path = "/etc/till-login"
source = "login"
template = "words"
secrets = ["password"]
[[file]]
path = "/etc/systemd/system/till.service.d/login.conf"
source = "unit"
reload = ["till"]
END
    says '' palyra node label till-1 login=yes
    echo tulip-4711-meadow | says '' palyra secret set login --bundle acme-login --credential password -l login=yes
    says '1 of 1 current' palyra deployment set login --bundle acme-login@1 -l login=yes --yes
    await 30 "the value in the journal" says 'the password is tulip-4711-meadow' on till-1 'journalctl -u till'
    is_masked palyra logs till --node till-1
    is_masked palyra node invoke till-1 logs.read --set unit=till

    # A check with the name of a listed unit fails with that unit's lines.
    printf '%s\n' '[[check]]' 'name = "till"' 'program = "/usr/bin/false"' 'every = "5s"' |
        on till-1 "cat >$check; palyra-agent reload >/dev/null"
    await 120 "the failure's lines" says 'the password is' palyra node health till-1 --history
    is_masked palyra node health till-1 --history
    on till-1 "rm $check; palyra-agent reload >/dev/null"
    says '' palyra deployment rm login --yes
    uninstall acme-login
    says '' palyra secret rm login --yes
    echo "a system file's secret was masked in a unit's log, in the job logs.read and in the lines of a failure"
}

push_ledger() { # push_ledger VERSION
    push_firewall acme-ledger "$1" <<'END'
trial.restore_data = true
[[service]]
name = "books"
program = "sh"
args = ["-c", "echo $PALYRA_BUNDLE_VERSION >>$STATE_DIRECTORY/starts; exec sleep infinity"]
END
}

# An undo puts the data back before it writes the earlier files.
stuck_data() {
    local apps=/var/lib/private/palyra-apps
    mkdir acme-ledger
    echo 'flush ruleset' >acme-ledger/rules
    push_ledger 1
    blocking_rules >acme-ledger/rules
    push_ledger 2
    says '1 of 1 succeeded' palyra bundle install acme-ledger@1 --node till-1 --yes
    start_blocking acme-ledger@2 ledger
    await 30 "the start of version 2" says '^2$' on till-1 "cat $apps/acme-ledger.books/starts"
    freeze $apps
    comes_back
    fails 12 '' palyra rollout get ledger --wait
    says 'version 1 is back, but fails too.*cut the machine off' palyra rollout results ledger -o json
    says '^2$' on till-1 "cat $apps/acme-ledger.books/starts"
    on till-1 '! systemctl is-active -q palyra-app-acme-ledger.books'

    # Version 1 must not find the data of version 2.
    thaw $apps
    await 120 "version 1" on till-1 'systemctl is-active palyra-app-acme-ledger.books'
    await 30 "the earlier data" says '^1 1$' on till-1 "paste -s -d ' ' $apps/acme-ledger.books/starts"
    uninstall acme-ledger
    echo "the data could not go back in an undo, but the firewall did, and the machine came back"
}

# A read-only directory stands for a disk that has no room for an original.
stuck_original() {
    on till-1 'mkdir /etc/acme; echo original >/etc/acme/motd'
    mkdir acme-motd
    echo changed >acme-motd/motd
    blocking_rules >acme-motd/rules
    printf '%s\n' '[[file]]' 'path = "/etc/acme/motd"' 'source = "motd"' | push_firewall acme-motd 1
    start_blocking acme-motd@1 motd
    freeze /etc/acme
    comes_back
    fails 12 '' palyra rollout get motd --wait
    says '/etc/acme/motd cannot be restored' palyra rollout results motd -o json
    says '^changed$' on till-1 'cat /etc/acme/motd'
    thaw /etc/acme
    await 120 "the original" says '^original$' on till-1 'cat /etc/acme/motd'
    echo "one original could not go back in an undo, but the firewall was reloaded, and the machine came back"
}

# The original cuts the machine off, and another file of the bundle cannot be written again.
underivable_file() {
    local earlier
    earlier=$(on till-1 'cat /etc/nftables.conf')
    blocking_rules | on till-1 'systemctl start nftables; useradd gone; cat >/etc/nftables.conf'
    mkdir acme-open
    echo 'flush ruleset' >acme-open/rules
    printf '%s\n' '[[file]]' 'path = "/etc/owned"' 'source = "rules"' 'owner = "gone"' | push_firewall acme-open 1
    says '1 of 1 succeeded' palyra bundle install acme-open@1 --node till-1 --yes
    on till-1 'userdel gone'
    fails 12 '' palyra bundle uninstall acme-open --node till-1 --yes
    comes_back
    on till-1 'useradd gone; cat >"$(grep -l drop /etc/palyra-originals/*)"' <<<"$earlier"
    await 120 "the uninstall" uninstall acme-open
    echo "an uninstall that would have cut the machine off failed, although one file could not be written again"
}
