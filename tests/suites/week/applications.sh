# shellcheck shell=bash disable=SC2154,SC2016
# Services and their trials: docs/guides/services.md.

push_shop() { # push_shop VERSION [PYTHON]: a release of the example that first runs this code
    rm -rf shop
    cp -r cluster/example/shop shop
    sed -i "s/^version = .*/version = \"$1\"/" shop/bundle.toml
    [ -n "${2:-}" ] || sed -i 's/^healthy_for = .*/healthy_for = "1s"/' shop/bundle.toml
    sed -i "1a ${2:-pass}" shop/serve.py
    says '' palyra bundle pack shop --key shop-key --out "shop-$1.bundle"
    says '' palyra bundle push "shop-$1.bundle"
}
serves() { await 90 "$2 on $1" says "^$2" on "$1" 'curl -fsS --noproxy "*" 127.0.0.1:8090'; } # serves MACHINE TEXT
boot_of() { on "$1" 'systemctl show --value -p InvocationID systemd-journald'; }
has_rebooted() { local now; now=$(boot_of "$1") && [ -n "$now" ] && [ "$now" != "$2" ]; }

applications() {
    local start first boot unit=palyra-app-shop.web lock=/run/palyra-apps/shop.web
    mkdir -p cluster/example
    cp -r "$source/cluster/example/shop" cluster/example/
    cp old-key shop-key
    for start in 'palyra bundle '{pack,push}; do says '' guide services "$start"; done
    says '4 of 4 succeeded' guide services 'palyra bundle install'
    serves till-1 'shop 1.0, visit 1'
    says '^6[0-9]\{4\}$' on till-1 "stat -c %u /proc/\$(systemctl show --value -p MainPID $unit)"
    lacks . on till-1 "nsenter -m -t \$(systemctl show --value -p MainPID $unit) ls -A /var/lib/palyra-node"

    # The release crashes after ten seconds. By then, its machine has neither a network nor a valid list of keys.
    push_shop 1.1 'import os, threading; threading.Timer(10, os._exit, [1]).start()'
    says '' palyra bundle install shop@1.1 --all --waves 1,100% --name crash --yes --no-wait
    await 60 "the first wave" says . palyra rollout results crash --state running -o name
    first=$(palyra rollout results crash --state running -o csv | grep -om 1 'till-[0-9]')
    serves "$first" 'shop 1.1'
    on "$first" 'echo junk >>/etc/palyra/trusted-keys.toml; ip route save >/run/routes; ip route flush all'
    serves "$first" 'shop 1.0'
    on "$first" 'sed -i "\$d" /etc/palyra/trusted-keys.toml; palyra-agent reload >/dev/null
        ip route restore </run/routes'
    fails 7 '1 failed, 3 pending' palyra rollout get crash --wait
    says 'version 1.0 runs again' palyra rollout results crash
    says '' palyra rollout cancel crash

    # A sale postpones a new version and a reboot, up to the owner's limit.
    push_shop 1.0.1
    on till-1 "systemd-run -q -u sale flock --shared $lock sleep infinity"
    await 30 "the sale" on till-1 "! flock -n $lock true"
    fails 13 '' palyra node invoke till-1 machine.reboot --timeout 3s
    says '' palyra bundle install shop@1.0.1 --node till-1 --name later --yes --no-wait
    await 60 "the wait" says 'shop.web releases' sh -c 'palyra job logs "$(palyra rollout results later -o jsonl |
        grep -om 1 "\"job_id\":\"[^\"]*" | cut -d \" -f 4)"'
    serves till-1 'shop 1.0,'
    on till-1 'systemctl stop sale'
    says '' palyra rollout get later --wait
    on till-1 "sed -i '1i max_postpone = \"1s\"' /var/lib/palyra-node/node.toml
        systemd-run -q -u sale flock --shared $lock sleep infinity"
    says '' palyra bundle rollback shop --node till-1 --yes
    serves till-1 'shop 1.0, visit [3-9]'

    on till-1 "systemctl -q disable --now $unit; systemctl restart palyra-node"
    await_job till-1
    on till-1 "! systemctl -q is-active $unit"
    says '' palyra bundle install shop@1.0 --node till-1 --yes
    serves till-1 'shop 1.0,'

    # A reboot during a trial does not count against the version. As it exits, this one takes its lock.
    push_shop 1.2 'import os, signal; signal.signal(15, lambda *_: (count_visit(), os._exit(0)))'
    says '' palyra bundle install shop@1.2 --node till-3 --name rebooted --yes --no-wait
    serves till-3 'shop 1.2'
    on till-3 'systemctl reboot --no-block' || true
    says '' palyra rollout get rebooted --wait
    says '' palyra bundle rollback shop --node till-3 --yes
    lacks 'timed out' on till-3 "journalctl -u $unit"

    boot=$(boot_of till-2)
    on till-2 'systemctl -q disable palyra-node; systemctl reboot --no-block' || true
    await 120 "the reboot" has_rebooted till-2 "$boot"
    serves till-2 'shop 1.0'
    on till-2 '! systemctl -q is-active palyra-node && systemctl -q enable --now palyra-node'
    await_job till-2
    says '4 of 4 succeeded' guide services 'palyra bundle uninstall'
    lacks palyra-app on till-1 'systemctl list-unit-files; ls /etc/systemd/system/*.wants'
    on till-1 'test -s /var/lib/palyra-apps/shop.web/visits'
    echo "a service ran as its own user and at boot, waited for a sale, and came back by itself from a bad release"
}

# The service starts only if its template names the directories that systemd has given it.
template_paths() {
    mkdir acme-paths
    echo 'paths {{ credentials_directory }} {{ state_directory }} {{ runtime_directory }}' >acme-paths/paths
    install /dev/stdin acme-paths/run <<'END'
#!/bin/sh
grep -Fx "paths $CREDENTIALS_DIRECTORY $STATE_DIRECTORY $RUNTIME_DIRECTORY" "$1" && exec sleep infinity
END
    push acme-paths 1 old-key <<'END'
trial.healthy_for = "2s"
[[service]]
name = "compare"
program = "./run"
args = ["{paths}"]
templates = [{ file = "paths" }]
END
    says '1 of 1 succeeded' palyra bundle install acme-paths@1 --node till-1 --yes
    says '' palyra bundle uninstall acme-paths --node till-1 --yes
    echo "a template named the directories of its service"
}
