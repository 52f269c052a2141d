# shellcheck shell=bash disable=SC2154,SC2016
# Deployments with their settings and secrets: docs/guides/deployments.md.

admits() { await 90 "$2 on $1" on "$1" "curl -fsS --noproxy '*' -u 'admin:$2' 127.0.0.1:8090/admin"; }
release() { sed -i "s/shop@[0-9.]*/shop@$1/" cluster/example/shop.toml; }
reset_shop() { # Makes the cluster and the machines forget the versions that `applications` has used.
    local name
    for name in $(palyra bundle ls -o name | sed -n /^shop@/p); do says '' palyra bundle rm "$name"; done
    for name in till-{1,2,3,4}; do
        on "$name" 'rm -rf /var/lib/palyra-{node/bundles,runner}/shop; palyra-agent reload'
    done
}

deployments() {
    local start first boot copy=/var/lib/palyra-runner/shop values=/var/lib/palyra-runner/.secrets/shop
    mkdir -p cluster/example
    cp -r "$source"/cluster/example/shop{,.toml} cluster/example/
    sed -i 's/^healthy_for = .*/healthy_for = "1s"/' cluster/example/shop/bundle.toml
    cp old-key shop-key
    rm -f shop*.bundle
    reset_shop >/dev/null
    for start in 'palyra bundle '{pack,push} 'palyra node label till-'{1,3} "echo 'open" "echo 'sesam"; do
        says '' guide deployments "$start"
    done
    says '4 of 4 current' guide deployments 'palyra apply'
    says 'site=oslo  *2  *0' guide deployments 'palyra deployment describe'
    serves till-1 'shop 1.0, visit [0-9]*. Ahoj'
    serves till-3 'shop 1.0, visit [0-9]*. Hello'
    admits till-1 'open sesame'
    admits till-3 'sesam sesam'
    lacks 'open sesame' on till-3 "cat $values/*"
    lacks 'open sesame' on till-1 'grep -rh sesame /var/lib/palyra-node /etc/systemd || true; journalctl'
    lacks 'open sesame' sh -ec 'palyra journal --last 1000 -o jsonl; palyra export'
    lacks 'open sesame' sh -c 'grep -rah sesame r[123] logs || true'

    # One machine misses two revisions, and another is new.
    lab stop till-4
    says '3 of 4 current, 1 offline' guide deployments 'palyra deployment set'
    push_shop 1.0.1
    says '3 of 4 current' palyra deployment set shop --bundle shop@1.0.1
    lab start till-4
    lab start till-5
    says '' lab enrol till-5 --manage till "$(trusted old-key)" --trust-bundles shop --trust-services \
        --trust-paths /etc/chrony,/root/.ssh --trust-containers --trust-devices '/dev/ttyUSB*'
    says 'paths = ."/etc/chrony", "/root/.ssh". services = true containers = true devices = ."/dev/ttyUSB\*"' \
        on till-5 'paste -s -d " " /etc/palyra/trusted-keys.toml'
    says '' palyra node label till-5 role=till site=brno
    serves till-4 'shop 1.0.1, visit [0-9]*. Hei'
    admits till-5 'open sesame'
    says '5 of 5 current' palyra deployment wait shop
    says '^shop-r1 shop-r3$' sh -c "palyra journal --subject till-4 --action rollout.targets -o jsonl | grep running |
        grep -o 'shop-r[0-9]' | sort | xargs"

    on till-1 "sed -i s/visit/hacked/ $copy/1.0.1_1/serve.py"
    on till-2 'sed -i s/Restart=always/Restart=no/ /etc/systemd/system/palyra-app-shop.web.service'
    await 90 "the repair of a file" on till-1 "! grep -r hacked $copy/1.0.1_*"
    await 90 "the repair of a unit" on till-2 'grep -q Restart=always /etc/systemd/system/palyra-app-shop.web.service'
    # A service that has read an edited file is restarted after the repair.
    on till-1 "sed -i s/Ahoj/Edited/ $copy/*.json; systemctl restart palyra-app-shop.web"
    on till-3 "echo guessed | tee $values/* >/dev/null; systemctl restart palyra-app-shop.web"
    serves till-1 'shop 1.0.1, visit [0-9]*. Ahoj'
    admits till-3 'sesam sesam'

    # A rotation goes in waves, and a machine that moves to another site changes its password.
    echo 'new sesame' | says 'revision 4 of the deployment shop' palyra secret set shop-brno --version 1
    says '5 of 5 current' palyra deployment wait shop
    admits till-2 'new sesame'
    lacks 'open sesame' on till-2 "cat $values/*"
    says '' palyra node label till-5 site=oslo
    admits till-5 'sesam sesam'
    lacks 'new sesame' on till-5 "cat $values/*"
    says '' palyra node label till-5 role=spare site=nowhere
    await 60 "the deletion of the value" on till-5 "! ls $values/* && ! grep -r sesam /run/credentials"
    serves till-5 'shop 1.0.1'
    says '' palyra node label till-5 site=brno
    says 'rotate secrets.*shop-brno' palyra device remove till-5 --revoke --reason lost
    lab stop till-5

    # The release crashes after ten seconds, when its machine has no network.
    cp "$source/cluster/example/shop/bundle.toml" cluster/example/shop/
    push_shop 1.1 'import os, threading; threading.Timer(10, os._exit, [1]).start()'
    release 1.1
    says '' palyra apply -f cluster/example/shop.toml
    await 60 "the first wave" says . palyra rollout results shop-r5 --state running -o name
    first=$(palyra rollout results shop-r5 --state running -o csv | grep -om 1 'till-[0-9]')
    serves "$first" 'shop 1.1'
    on "$first" 'ip route save >/run/routes; ip route flush all'
    serves "$first" 'shop 1.0.1'
    on "$first" 'ip route restore </run/routes'
    fails 7 'version 1.0.1 runs again' palyra apply -f cluster/example/shop.toml --wait
    says '1.0 -> 1.0.1' guide deployments 'palyra deployment history'
    says '4 of 4 current' guide deployments 'palyra deployment rollback'

    boot=$(boot_of till-2)
    on till-2 'systemctl -q disable palyra-node; systemctl reboot --no-block' || true
    await 120 "the reboot" has_rebooted till-2 "$boot"
    admits till-2 'new sesame'
    on till-2 'systemctl -q enable --now palyra-node'
    await_job till-2

    echo 'set = "shop"' >empty.toml
    says '' palyra apply -f empty.toml --prune --yes
    says '4 of 4 succeeded' palyra bundle uninstall shop --all --yes
    on till-1 "! ls $values/*"
    for start in shop-{brno,oslo}; do says '' palyra secret rm "$start" --yes; done
    says '' palyra node label --all site- --yes
    echo "one apply gave each site its setting and password; late machines converged, edits were repaired," \
        "and a bad release stopped at one machine"
}

# Leaves a cluster of one replica, so it must be the last part.
restored() {
    local n place=(--data-dir new --name r1 --listen-host "$(cat subnet).1")
    place+=(--base-port "$(awk '$1 == "base_port" { print $3 }' r1/palyrad.toml)")
    mkdir -p cluster/example
    cp -r "$source/cluster/example/shop" cluster/example/
    cp old-key shop-key
    push_shop 3.0
    for n in $(palyra secret ls -o name); do says '' palyra secret rm "$n" --yes; done
    says '' palyra node label till-1 kind=shop
    echo first | says '' palyra secret set pw --bundle shop --credential password -l kind=shop
    says '1 of 1 current' palyra deployment set again --bundle shop@3.0 -l kind=shop --yes
    says '' palyra vault kek export --out kek.key
    says '' palyra backup save one.backup
    says '' palyra node label till-2 kind=shop
    echo second | says '' palyra secret set pw --version 1
    says '2 of 2 current' palyra deployment wait again

    for n in 3 2 1; do stop r$n; done
    says 'deployments are paused (again)' palyra backup restore one.backup --kek kek.key "${place[@]}"
    mv r1/blobs new/ && rm -r r1 && mv new r1
    start_replica 1
    await 120 "the warning" says 'earlier value of the secret pw' palyra deployment resume again --dry-run
    await_job till-2
    admits till-2 second

    # This is version 2 again, with another value.
    says '' palyra node label till-2 kind=shop
    echo third | says '' palyra secret set pw --version 1
    says '2 of 2 current' palyra deployment resume again --yes
    admits till-1 third
    admits till-2 third

    # The withdrawal of a secret does not start a service that its owner has stopped.
    on till-2 'systemctl -q disable --now palyra-app-shop.web'
    says '' palyra node label till-2 kind-
    await 60 "the deletion of the value" on till-2 '! ls /var/lib/palyra-runner/.secrets/shop/*'
    says '^disabled$' on till-2 'systemctl is-enabled palyra-app-shop.web || true'

    # A version without services takes the secret off the machine.
    push shop 3.1 old-key </dev/null
    says '1 of 1 current' palyra deployment set again --bundle shop@3.1 --yes
    await 60 "the deletion of the value" on till-1 '! ls /var/lib/palyra-runner/.secrets/shop/*'
    echo "after a restore, machines kept their secret until it was set again, and a reused version number reached them"
}
