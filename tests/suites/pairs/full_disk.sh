# shellcheck shell=bash disable=SC2154,SC2016
# A full disk together with other features, on a machine of its own: docs/reference/deployments.md#repairs.

# The filler also takes any space that the machine frees.
fill_disk() {
    start filler bash -c 'while :; do dd if=/dev/zero bs=4k >>"$0" 2>/dev/null; sleep 0.05; done' machines/small/filler
    await 60 "a full disk" on small '! head -c 8192 /dev/zero >>/var/tmp/probe'
}
free_disk() { stop filler; rm machines/small/filler; }

full_disk() {
    # shellcheck disable=SC2034 # Used by the functions of the other files.
    local saver=small walled=small sales keys
    sales=$(sales_of acme-tight)
    truncate -s 200M small.img
    mkfs.ext4 -q -b 4096 small.img
    mkdir machines/small
    mount -o loop small.img machines/small
    start_owned small
    push_choices 5 'units = ["till"]'
    says '1 of 1 current' deploy_choices 5
    deploy_saver acme-tight tight --every 1h

    # The disk fills while a firewall has cut the machine off.
    mkdir acme-fence
    blocking_rules >acme-fence/rules
    push_firewall acme-fence 1 </dev/null
    start_blocking acme-fence@1 fence
    on small "echo newer >$sales"
    fill_disk
    says 'dport .* drop' on small 'nft list ruleset'
    comes_back
    fails 12 '' palyra rollout get fence --wait

    says 'Started' palyra logs till --node small
    says requested palyra data restore acme-tight small --yes
    await 120 "the failure of the restore" has_state acme-tight 'restoring .*\(space\|room\|full\)'
    says '^newer$' on small "cat $sales"
    keys=$(on small 'cat /etc/palyra/trusted-keys.toml')
    push_choices 6 ''
    fails 7 'space\|room\|full' deploy_choices 6
    [ "$(on small 'cat /etc/palyra/trusted-keys.toml')" = "$keys" ]

    free_disk
    says '1 of 1 current' palyra deployment retry choices
    lacks 'units' on small 'cat /etc/palyra/trusted-keys.toml'
    await 180 "the restore" says '^older$' on small "cat $sales"
    await 120 "the end of the restore" has_state acme-tight ok
    remove_saver acme-tight tight
    retire_owned small
    echo "on a full disk, a firewall went back, and a restore and new choices failed whole until there was room"
}
