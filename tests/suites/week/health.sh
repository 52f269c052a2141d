# shellcheck shell=bash disable=SC2154,SC2016
# Whether a deployed application works, and the way back: docs/guides/applications.md and services.md.

sells() { await 90 "the till on $1" on "$1" 'curl -fsS 127.0.0.1:8070'; says "$2" on "$1" 'curl -s -X POST 127.0.0.1:8070'; }
describes() { await 120 "'$2' for $1" says "$2" palyra deployment describe "$1" "${@:3}"; } # describes NAME PATTERN [OPTION...]
main_pid() { on "$1" "systemctl show --value -p MainPID palyra-app-$2"; } # main_pid MACHINE BUNDLE.SERVICE
metrics() { curl -fsS "http://127.0.0.1:$(($(awk '$1 == "base_port" { print $3 }' "r$1/palyrad.toml") + 5))/metrics"; }
all_metrics() { metrics 1; metrics 2; metrics 3; }
undeploy() { # undeploy NAME MACHINE
    says '' palyra deployment rm "$1" --yes
    says '1 of 1 succeeded' palyra bundle uninstall "$1" --node "$2" --yes
}

# push_pos VERSION RESTORE_DATA: a release that migrates the database, uses a receipt's number, and then fails.
push_pos() {
    rm -rf pos
    cp -r cluster/example/pos pos
    sed -i "s/^version = .*/version = \"$1\"/; s/^restore_data = .*/restore_data = $2/" pos/bundle.toml
    sed -i '/CREATE TABLE/a "ALTER TABLE sales RENAME receipt TO number",' pos/api.py
    sed -i '/^DATABASE =/a redis(b"INCR receipt"); print("no printer for", PASSWORD.decode()); sys.exit(5)' pos/api.py
    says '' palyra bundle pack pos --key pos-key --out "pos-$1.bundle"
    says '' palyra bundle push "pos-$1.bundle"
}
schema_in() { # schema_in DIRECTORY
    on till-1 "python3 -c 'import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute(\"PRAGMA user_version\"))' \
        /var/lib/private/palyra-apps/$1/sales.db"
}
# log_results TOKEN: the results of the jobs and the rollout of logs.read, as that token or else the operator sees them.
log_results() {
    local id
    for id in $(palyra job ls --node till-1 --search logs.read -o name); do
        env ${1:+PALYRA_TOKEN="$1"} palyra job describe "$id" -o json
    done
    env ${1:+PALYRA_TOKEN="$1"} palyra rollout results pos-logs -o json
}

migration() {
    local start viewer
    echo "http://127.0.0.1:$(head -n 1 logs/receiver.out)/" >hook-url.txt
    says '' guide notifications 'palyra notify create apps' --loopback
    mkdir -p cluster/example
    cp -r "$source/cluster/example/pos" cluster/example/
    sed -i 's/^healthy_for = .*/healthy_for = "1s"/; s/^start_within = .*/start_within = "15s"/' \
        cluster/example/pos/bundle.toml
    cp old-key pos-key
    for start in 'palyra bundle '{pack,push} 'palyra node label' "echo 'open"; do says '' guide applications "$start"; done
    says '1 working' guide applications 'palyra deployment set'
    sells till-1 'pos 1.0, receipt 1, 1 sales'
    says NOAUTH on till-1 'redis-cli -p 6380 ping'
    says '^0$' on till-1 'systemctl show --value -p NRestarts palyra-app-pos.api'
    lacks sesame on till-1 'sudo -u palyra-node grep -rs sesame /run/credentials /var/lib/palyra-* /etc/systemd || true'

    says '' palyra node invoke till-1 logs.read --set unit=palyra-app-pos.api
    fails 12 'must be one of' palyra node invoke -l app=pos logs.read --set unit=palyra-app-pos.redis

    push_pos 1.1 true
    says '' palyra deployment set pos --bundle pos@1.1 --no-wait
    await 60 "the migration" says 2 schema_in pos.api
    on till-1 'ip route save >/run/routes; ip route flush all'
    sells till-1 'pos 1.0, receipt 2, 2 sales'
    says 2 schema_in pos.api.failed
    on till-1 'ip route restore </run/routes'
    fails 7 'version 1.0 runs again.*exited with status 5' palyra deployment wait pos
    describes pos 'no printer for \[secret\]' --node till-1
    says 'no printer for \[secret\]' palyra node invoke till-1 logs.read --set unit=palyra-app-pos.api
    says '' palyra rollout start logs.read --name pos-logs -l app=pos --set unit=palyra-app-pos.api --yes
    viewer=$(palyra token create pos-viewer --role viewer -o name)
    lacks printer env PALYRA_TOKEN="$viewer" sh -ec 'palyra deployment describe pos --node till-1 -o json
        palyra rollout results pos-r2 -o json'
    says 'operators and admins only' log_results "$viewer"
    lacks printer log_results "$viewer"
    says printer log_results ''
    says '1 working' palyra deployment rollback pos

    on till-1 'systemctl stop palyra-app-pos.api'
    describes pos '1 stopped'
    says 'warning.*stopped' palyra deployment wait pos

    # Without the copy of the data, the old version refuses the database.
    push_pos 1.2 false
    fails 7 'version 1.0 is back, but fails too' palyra deployment set pos --bundle pos@1.2
    fails 12 'database has schema 2' palyra deployment rollback pos
    fails 12 'till-1.*exited with status 1' palyra deployment wait pos
    says '1 failing' palyra deployment describe pos
    says '"failing": *1' palyra deployment ls -o json
    says 'pos.*failing' on till-1 'palyra-agent bundles'
    await 60 "the status" says 'failing.*pos' palyra cluster status
    says 'failing.*pos' sh -c 'palyra doctor || true'
    await 60 "the metric" says 'failing.* 1$' all_metrics
    notified 'exited with status 1'
    lacks 'printer\|has schema' sh -ec 'cat logs/receiver.out; palyra journal --last 1000 -o jsonl'

    # Redis must not start without its password.
    says '' palyra secret rm pos-redis --yes
    describes pos 'redis lacks a secret' --node till-1
    on till-1 '! redis-cli -p 6380 ping 2>/dev/null && ! grep -rs sesame /run/credentials /var/lib/palyra-runner'
    undeploy pos till-1
    says '' palyra notify rm apps --yes
    says '^pos.api pos.redis$' on till-1 'ls -A /var/lib/private/palyra-apps | grep pos | xargs'
    echo "a till sold again with its old data after a failed migration, without a network; without the copy, every" \
        "view said that it was failing"
}

# push_service NAME VERSION SCRIPT [TOML]: a bundle with the service `d`. TOML continues its entry.
push_service() {
    mkdir -p "$1"
    printf '#!/bin/sh\ncd "$HOME"\n%s\n' "$3" | install /dev/stdin "$1/run"
    printf 'trial.start_within = "%s"\ntrial.healthy_for = "%s"\n%s\n[[service]]\nname = "d"\nprogram = "./run"\n%s\n' \
        "${start_within:-6s}" "${healthy_for:-3s}" "${trial:-}" "${4:-}" | push "$1" "$2" old-key
}
deploy() { palyra deployment set "$1" --bundle "$1@$2" -l "fact.hostname=$3" --yes; } # deploy NAME VERSION MACHINE
runs_forever='exec sleep infinity'

damage() {
    local pid
    push_service acme-da 1 "$runs_forever"
    says '1 working' deploy acme-da 1 till-2
    says '' palyra deployment pause acme-da
    on till-2 'chmod 700 /var/lib/palyra-runner/acme-da/1_1; systemctl -q restart palyra-app-acme-da.d || true'
    describes acme-da 'acme-da/1_1.* no longer has the mode 755' --node till-2
    describes acme-da '1 failing'
    says '1 working' palyra deployment resume acme-da --yes

    says '' palyra deployment pause acme-da
    on till-2 'rm -r /var/lib/palyra-{node/bundles,runner}/acme-da; systemctl -q restart palyra-app-acme-da.d || true'
    describes acme-da '0 of 1 current'
    says '1 working' palyra deployment resume acme-da --yes

    # The services run the root runner's copy, so the loss of the agent's does not stop them.
    pid=$(main_pid till-2 acme-da.d)
    says '' palyra deployment pause acme-da
    on till-2 'rm -r /var/lib/palyra-node/bundles/acme-da'
    describes acme-da '0 of 1 current'
    says '1 working' palyra deployment resume acme-da --yes
    says "^$pid\$" main_pid till-2 acme-da.d

    push_service acme-da 2 'echo private; sleep 600 & exit 0'
    fails 7 'was not healthy within 6s.*must stay in the foreground' deploy acme-da 2 till-2
    lacks private palyra deployment describe acme-da --node till-2
    # Without a check, a service may exit while it waits for another.
    start_within=2m push_service acme-da 3 "echo >>starts; [ \$(wc -l <starts) -gt 2 ] || exec sleep 2; $runs_forever"
    says '1 working' deploy acme-da 3 till-2
    says 'will go back from 3.*data' palyra deployment rollback acme-da --dry-run
    undeploy acme-da till-2
    echo "deleted files and a changed mode were reported and repaired, and a slow start passed its trial"
}

# Services that look alive, on a machine without D-Bus.
half_alive() {
    local trial='trial.restore_data = true' healthy_for=8s
    on till-3 'systemctl -q mask --runtime --now dbus.socket dbus.service'
    push_service acme-ha 1 "sleep 6; [ ! -e migrated ] || exit 3; $runs_forever"
    says '1 working' deploy acme-ha 1 till-3
    push_service acme-ha 2 'touch migrated; (trap "" TERM; exec sleep 12) & sleep 2; exit 243'
    fails 7 'version 1 runs again.*exited with status 243' deploy acme-ha 2 till-3
    on till-3 'systemctl -q unmask --runtime dbus.socket dbus.service; systemctl start dbus'
    trial='' push_service acme-ha 3 'touch migrated; exit 1'
    fails 7 'version 1 is back, but fails too: the service d exited with status 3' deploy acme-ha 3 till-3
    undeploy acme-ha till-3

    # The second service waits for a port that the first no longer opens.
    local api=$'ready_port = 8071\n[[service]]\nname = "api"\nprogram = "sleep"\nargs = ["1d"]\nafter = ["d"]'
    trial='' healthy_for=1s
    push_service acme-hb 1 "[ -e migrated ] || exec python3 -m http.server 8071; $runs_forever" "$api"
    says '1 working' deploy acme-hb 1 till-3
    push_service acme-hb 2 'touch migrated; exit 1' "$api"
    fails 7 'fails too: the service api has not started in time' deploy acme-hb 2 till-3
    undeploy acme-hb till-3
    echo "a service with a surviving child, a late crash and a port that never opened were failing"
}

failed_rotation() {
    local login='read -r value <"$CREDENTIALS_DIRECTORY/password"; echo "login with $value"'
    local trial='trial.restore_data = true' entry=$'secrets = ["password"]\nshare_logs = true'
    push_service acme-ro 1 "$login; [ ! -e new ] || { rm kept; exit 4; }; $runs_forever" "$entry"
    push_service acme-ro 2 "$login; [ \${value#*y} = 1 ] || exit 1; $runs_forever" "$entry"
    says '' palyra node label till-2 rotation=yes
    echo canary1 | says '' palyra secret set ro --bundle acme-ro --credential password -l rotation=yes
    says '1 working' deploy acme-ro 1 till-2
    says '1 working' deploy acme-ro 2 till-2
    echo canary2 | says '' palyra secret set ro --version 1
    fails 7 'login with \[secret\]' palyra deployment wait acme-ro
    says 'login with \[secret\]' palyra node invoke till-2 logs.read --set unit=palyra-app-acme-ro.d
    lacks canary palyra node invoke till-2 logs.read --set unit=palyra-app-acme-ro.d

    # The trial of a rollback has a copy of the data too.
    on till-2 'cd /var/lib/palyra-apps/acme-ro.d; touch new kept'
    fails 7 'version 2 runs again' deploy acme-ro 1 till-2
    on till-2 'test -e /var/lib/palyra-apps/acme-ro.d/kept'

    # The value is withdrawn although the agent has lost its store.
    says '' palyra deployment rm acme-ro --yes
    on till-2 'rm -r /var/lib/palyra-node/bundles/acme-ro; systemctl restart palyra-node'
    says '' palyra secret rm ro --yes
    await 90 "the deletion of the value" on till-2 '! grep -rs canary /var/lib/palyra-runner /run/credentials'
    says '1 of 1 succeeded' palyra bundle uninstall acme-ro --node till-2 --yes
    echo "the value of a failed rotation stayed out of the log, and a withdrawal needed no store of the agent"
}

# Rollbacks without a deployment, which no leader would repeat.
single_rollback() {
    local healthy_for=12s start_within=20s
    push_service acme-sr 1 "$runs_forever"
    push_service acme-sr 2 "$runs_forever"
    says '' palyra bundle install acme-sr@1 --node till-2 --yes
    says '' palyra bundle install acme-sr@2 --node till-2 --yes

    on till-2 'systemctl stop palyra-runner.socket'
    fails 12 'keeps trying to go back to version 1' palyra bundle rollback acme-sr --node till-2 --yes
    await 60 "the report" says 'cannot go back to version 1' palyra node describe till-2
    on till-2 'systemctl restart palyra-node; systemctl start palyra-runner.socket'
    await 90 "the rollback" on till-2 'systemctl cat palyra-app-acme-sr.d | grep -q acme-sr/1_'
    await 60 "the end of the report" lacks 'cannot go back' palyra node describe till-2

    # The job's time ends before the service has run for `healthy_for`. Unlike a rollout, it accepts no late result.
    says '' palyra bundle install acme-sr@2 --node till-2 --yes
    says '"version": *"1"' palyra node invoke till-2 bundle.rollback --set name=acme-sr --timeout 10s
    says '1 of 1 succeeded' palyra bundle uninstall acme-sr --node till-2 --yes
    echo "a rollback that had failed was finished without a command, and one with a short timeout succeeded"
}

check_with_secret() {
    local check=$'secrets = ["password"]\n[[check]]\nname = "login"\nprogram = "./login"\nuser = "root"\nevery = "5s"'
    mkdir -p acme-cs
    printf '#!/bin/sh\necho "refused: $(cat /var/lib/palyra-runner/.secrets/acme-cs/*)"; exit 2\n' |
        install /dev/stdin acme-cs/login
    trial='trial.check = "login"' push_service acme-cs 1 "$runs_forever" "$check"
    says '' palyra node label till-3 check=login
    echo canary | says '' palyra secret set cs --bundle acme-cs --credential password -l check=login
    fails 7 'the check login: refused: \[secret\]' deploy acme-cs 1 till-3
    says '' palyra deployment rm acme-cs --yes
    says '' palyra secret rm cs --yes
    echo "a secret that a check printed was masked in its cause"
}

other_systems() {
    local drop_in=/run/systemd/system/palyra-app-acme-os.d.service.d store=/var/lib/palyra-runner
    push_service acme-os 1 "$runs_forever" 'secrets = ["password"]'
    says '' palyra node label till-3 os=other
    echo canary | says '' palyra secret set os --bundle acme-os --credential password -l os=other

    on till-3 "mkdir -p $store; mount --bind -o noexec $store $store"
    fails 7 'mounted with noexec' deploy acme-os 1 till-3
    on till-3 "umount $store"

    printf '#!/bin/sh\n[ "$1" != --version ] || exec echo systemd 245\nexec /usr/bin/systemctl "$@"\n' |
        on till-3 'install /dev/stdin /usr/local/bin/systemctl'
    fails 7 'need systemd 247, and the machine has 245' palyra deployment retry acme-os
    on till-3 "rm /usr/local/bin/systemctl; ! grep -r canary $store"

    on till-3 "mkdir -p $drop_in; printf '[Service]\nLoadCredential=\n' >$drop_in/none.conf"
    fails 7 'without its secrets' palyra deployment retry acme-os
    on till-3 "rm -r $drop_in"

    # Only the runner sees this machine as one that enforces SELinux.
    drop_in=/run/systemd/system/palyra-runner@.service.d
    on till-3 "mkdir -p $drop_in /run/fs/selinux; echo 1 >/run/fs/selinux/enforce; ln -s /bin/false /usr/local/bin/chcon
        printf '[Service]\nBindPaths=/run/fs:/sys/fs\n' >$drop_in/selinux.conf; systemctl daemon-reload"
    fails 7 'SELinux is enforcing' palyra deployment retry acme-os
    on till-3 "rm -r $drop_in /usr/local/bin/chcon; systemctl daemon-reload"

    says '1 working' palyra deployment retry acme-os
    undeploy acme-os till-3
    says '' palyra secret rm os --yes
    echo "noexec, an old systemd, lost credentials and SELinux were each named as the cause"
}

# Keeps the disk of the machine `small` full, whatever is deleted, also after a reboot.
fill_disk() {
    start filler bash -c 'while :; do dd if=/dev/zero bs=4k >>"$0" 2>/dev/null; sleep 0.05; done' machines/small/filler
    await 60 "a full disk" on small '! head -c 8192 /dev/zero >>/var/tmp/probe'
}
free_disk() { stop filler; rm machines/small/filler; }

full_disk() {
    local pid unit=palyra-app-acme-fe.d secret='secrets = ["password"]'
    local fills='cat /dev/zero >>cache; exit 1'
    truncate -s 300M small.img
    mkfs.ext4 -q -b 4096 small.img
    mkdir machines/small
    mount -o loop small.img machines/small
    lab start small
    says '' lab enrol small --manage "$unit" "$(trusted old-key)" --trust-bundles 'acme-*' --trust-services
    says '' palyra node label small disk=small
    echo canary | says '' palyra secret set fe --bundle acme-fe --credential password -l disk=small
    push_service acme-fe 1 "$runs_forever" "$secret"
    says '1 working' deploy acme-fe 1 small

    # The trial must last until the disk is full, which takes a while on a busy host.
    healthy_for=2m push_service acme-fe 2 "$fills" "$secret"
    fails 7 'version 1 runs again' deploy acme-fe 2 small
    on small 'rm /var/lib/palyra-apps/acme-fe.d/cache'

    # With the copy of the data, the old version also finds room to write.
    push_service acme-fe 3 "head -c 1M /dev/zero >>log || exit 9; $runs_forever" "$secret"
    says '1 working' deploy acme-fe 3 small
    healthy_for=2m trial='trial.restore_data = true' push_service acme-fe 4 "$fills" "$secret"
    fails 7 'version 3 runs again' deploy acme-fe 4 small
    # The failed version's data fill the disk, and give way to the next installation.
    fails 7 'version 3 runs again' palyra deployment retry acme-fe
    on small 'cd /var/lib/private/palyra-apps; mv acme-fe.d.failed/cache acme-fe.d/'
    on small 'truncate -s -40M /var/lib/palyra-apps/acme-fe.d/cache'
    pid=$(main_pid small acme-fe.d)
    fails 7 'cannot be copied.*nothing was stopped' palyra deployment retry acme-fe
    says "^$pid\$" main_pid small acme-fe.d

    fill_disk
    says '1 working' palyra deployment rollback acme-fe --to 1 --yes
    says '' palyra node invoke small service.restart --set unit=$unit
    says rebooted palyra node invoke small machine.reboot
    describes acme-fe '1 working'

    # The withdrawal fails while the root runner is away, and then needs no command.
    on small 'systemctl stop palyra-runner.socket'
    says '' palyra secret rm fe --yes
    await 60 "the report" says 'cannot delete a withdrawn secret' palyra node describe small
    on small 'systemctl start palyra-runner.socket'
    await 90 "the deletion of the value" on small '! grep -rs canary /var/lib/palyra-runner /run/credentials'
    await 60 "the end of the report" lacks 'withdrawn' palyra node describe small
    on small "systemctl -q is-active $unit"
    undeploy acme-fe small
    lacks palyra-app on small 'ls -R /etc/systemd/system'
    free_disk
    says '' palyra device remove small --revoke --reason tested
    lab stop small
    echo "on a full disk, a trial was undone, and a rollback, a restart, a reboot, a withdrawal and a removal succeeded"
}

released_service() {
    local old pid index
    old=$("$source/tests/released/programs" --build ddfb04c)
    strip -o share/agent-0.4 "$old/palyra-agent"
    enrolment_key older
    lab start older
    on till-1 'cat /etc/palyra/trusted-keys.toml' | on older 'install -D -m 644 /dev/stdin /etc/palyra/trusted-keys.toml'
    says '' on older 'install /share/agent-0.4 /usr/local/bin/palyra-agent
        palyra-agent install --system --data-dir /var/lib/palyra-node --ticket-file /share/older.key
        systemctl enable --now palyra-node'
    await_job older
    says '' on older 'palyra-agent manage --data-dir /var/lib/palyra-node'
    await_job older
    says '' palyra node label older age=0.4
    echo canary | says '' palyra secret set older --bundle acme-up --credential password -l age=0.4
    push_service acme-up 1 "$runs_forever" 'secrets = ["password"]'
    says '1 not known' deploy acme-up 1 older
    describes acme-up 'older than 0.5' --node older
    pid=$(main_pid older acme-up.d)

    mkdir -p palyra-agent
    cp bin/agents/palyra-agent-linux-* palyra-agent/palyra-agent
    push palyra-agent 0.5.0 old-key </dev/null
    says '1 of 1 succeeded' palyra node upgrade 0.5.0 --node older --soak 1s --yes
    describes acme-up '1 working'
    says '1 working' palyra deployment set acme-up --max-in-flight 7
    says "^$pid\$" main_pid older acme-up.d

    # Neither watching the service nor a restart of the agent changes a fact.
    index=$(palyra journal --subject older --action node.facts_changed -o jsonl | wc -l)
    on older 'systemctl restart palyra-node'
    await 60 "the look at the service" says 'is working' \
        on older 'journalctl _SYSTEMD_INVOCATION_ID=$(systemctl show --value -p InvocationID palyra-node)'
    await_job older
    says '1 working' palyra deployment set acme-up --max-in-flight 8
    says "^$index\$" sh -c 'palyra journal --subject older --action node.facts_changed -o jsonl | wc -l'

    # The old agent reads what the new one has stored.
    says '1 of 1 succeeded' palyra node upgrade 0.4.0 --rollback --node older --soak 1s --yes
    describes acme-up '1 not known'
    says "^$pid\$" main_pid older acme-up.d
    undeploy acme-up older
    says '' palyra secret rm older --yes
    says '' palyra device remove older --revoke --reason tested
    lab stop older
    echo "an agent of release 0.4 was not known, and its upgrade and its way back restarted no service"
}
