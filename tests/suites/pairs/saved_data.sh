# shellcheck shell=bash disable=SC2154,SC2016
# Saved data together with other features, on till-2: docs/guides/saved-data.md.

# The machine whose data are saved. A case can have a local value.
saver=till-2

sales_of() { echo "/var/lib/private/palyra-apps/$1.till/sales"; } # sales_of BUNDLE
has_state() { says "^$saver  *$1  *$2" palyra data ls "$1" "${@:3}"; } # has_state BUNDLE STATE [OPTION...]
newest_copy() { palyra data describe "$1" $saver -o json | field "$2"; } # newest_copy BUNDLE FIELD

# deploy_saver BUNDLE DEPLOYMENT OPTION...: deploys a service with data, and saves them with these options.
deploy_saver() {
    mkdir "$1"
    push "$1" 1 <<'END'
trial.healthy_for = "1s"
[[service]]
name = "till"
program = "sh"
args = ["-c", "cd $STATE_DIRECTORY; [ -e sales ] || echo older >sales; exec sleep infinity"]
save = { paths = ["sales"], method = "lock" }
END
    start_saving "$@"
}
start_saving() { # start_saving BUNDLE DEPLOYMENT OPTION...: the same for a bundle that has been pushed.
    says '' palyra node label $saver saves=$saver
    says '1 of 1 current' palyra deployment set "$2" --bundle "$1@1" -l saves=$saver --yes
    says 'saves every' palyra data save "$2" "${@:3}"
    # An agent asks for its schedule at its start, and otherwise only after a pause.
    on $saver 'systemctl restart palyra-node'
    await 120 "the first copy" has_state "$1" ok
}
remove_saver() { # remove_saver BUNDLE DEPLOYMENT
    says '' palyra deployment rm "$2" --yes
    says '1 of 1 succeeded' palyra bundle uninstall "$1" --node $saver --yes
    says removed palyra data rm "$1" $saver --yes
}

has_other_copy() { local now; now=$(newest_copy "$1" digest) && [ "$now" != "$2" ]; } # has_other_copy BUNDLE DIGEST
# misses_nothing INDEX: the store has the log up to this index, and every blob of the state at its end.
misses_nothing() {
    palyra backup restore "$run/store" --log "$run/store" --kek kek.key --dry-run >dry-run.out 2>&1 &&
        lacks '^missing' cat dry-run.out &&
        [ "$(sed -n 's/^state of .*index \([0-9]*\).*/\1/p' dry-run.out)" -ge "$1" ]
}

# A copy that displaces one of the same size changes neither the number of blobs nor their bytes.
archived_copies() {
    local digest size earlier equal=0 until=$((SECONDS + 180))
    deploy_saver acme-stock stock --every 10s --keep 1
    mkdir store
    says 'archived up to index' palyra backup schedule --every 1h --to "$run/store" --log --blobs
    await 60 "the first blobs" says ' \([1-9][0-9]*\) of \1 copied' palyra backup status
    size=$(newest_copy acme-stock size)
    while [ $equal -lt 3 ]; do
        [ $SECONDS -lt $until ] || die "the copies do not keep their size"
        digest=$(newest_copy acme-stock digest) earlier=$size
        await 60 "another copy" has_other_copy acme-stock "$digest"
        size=$(newest_copy acme-stock size)
        if [ "$size" = "$earlier" ]; then equal=$((equal + 1)); else equal=0; fi
    done
    await 60 "the copy in the store" misses_nothing "$(palyra journal --last 1 -o json | field index)"
    says '' palyra backup schedule --off
    remove_saver acme-stock stock
    echo "after three copies of the same size, the store still had all that a restore needs"
}

team_view() {
    says '' palyra team assign north till-2
    says '' palyra operator add kim --role operator --team north --out kim.json
    says '' palyra context add kim --credential kim.json
    says '' palyra context use local
    deploy_saver acme-prices whole-fleet --every 1h
    says whole-fleet palyra data ls -o json
    lacks whole-fleet palyra deployment ls --context kim
    has_state acme-prices ok --context kim
    lacks whole-fleet palyra data ls --context kim
    lacks whole-fleet palyra data ls --context kim -o json
    says 'every 1h' palyra data describe acme-prices till-2 --context kim
    lacks whole-fleet palyra data describe acme-prices till-2 --context kim
    remove_saver acme-prices whole-fleet
    says '' palyra team unassign till-2
    echo "a team saw that its machine's data are saved, but not the name of the fleet's deployment"
}

limited_token() {
    local as_token
    deploy_saver acme-keep keep --every 1h
    as_token=(env "PALYRA_TOKEN=$(palyra token create release --allow read,deploy=acme-keep,devices,label -o name)")
    says '' "${as_token[@]}" palyra deployment pause keep
    fails 3 '' "${as_token[@]}" palyra data save keep --off
    fails 3 '' "${as_token[@]}" palyra deployment rm keep --yes
    fails 3 '' "${as_token[@]}" palyra data download acme-keep till-2 --out stolen.tar.gz
    fails 3 '' "${as_token[@]}" palyra data restore acme-keep till-2 --yes
    fails 3 '' "${as_token[@]}" palyra data rm acme-keep till-2 --yes
    fails 3 'saved data' "${as_token[@]}" palyra node replace till-2 till-1 --reason moved --yes
    has_state acme-keep ok
    lacks 'no longer saved' palyra deployment describe keep
    says '' "${as_token[@]}" palyra node label $saver saves-
    has_state acme-keep 'kept.*no schedule selects it'
    says 'no longer saved' palyra deployment describe keep
    says '' palyra node label $saver saves=$saver
    lacks 'no longer saved' palyra deployment describe keep
    says '' palyra token revoke release
    remove_saver acme-keep keep
    echo "a token that may deploy and replace could not read, restore, move or delete saved data, or end the saving unseen"
}

# Version 2 spoils the data, and fails only after two copies would have been due.
data_on_trial() {
    local digest
    deploy_saver acme-trial trial --every 10s --keep 20
    push acme-trial 2 <<'END'
trial.healthy_for = "60s"
trial.restore_data = true
[[service]]
name = "till"
program = "sh"
args = ["-c", "echo spoilt >$STATE_DIRECTORY/sales; sleep 25; exit 1"]
save = { paths = ["sales"], method = "lock" }
END
    fails 7 'version 1 runs again' palyra deployment set trial --bundle acme-trial@2 --yes
    digest=$(newest_copy acme-trial digest)
    await 120 "another copy" has_other_copy acme-trial "$digest"
    says 'by version 1' palyra data describe acme-trial till-2
    lacks 'by version 2' palyra data describe acme-trial till-2
    says written palyra data download acme-trial till-2 --out trial.tar.gz
    says '^older$' tar -xzOf trial.tar.gz till/sales
    remove_saver acme-trial trial
    echo "the data of a version on trial were never saved, and saving went on after they had gone back"
}

# The application is busy, so the machine has downloaded the copy, and waits.
cancelled_restore() {
    local sales
    sales=$(sales_of acme-busy)
    deploy_saver acme-busy busy --every 1h
    on till-2 "echo newer >$sales; systemd-run -q -u busy flock --shared /run/palyra-apps/acme-busy.till sleep infinity"
    await 30 "the sale" on till-2 '! flock -n /run/palyra-apps/acme-busy.till true'
    says requested palyra data restore acme-busy till-2 --yes
    await 120 "the download" on till-2 'test -s /var/lib/palyra-node/restore/acme-busy'
    says cancelled palyra data restore acme-busy till-2 --cancel --yes
    on till-2 'systemctl stop busy'
    await 120 "the end of the wait" on till-2 'test ! -e /var/lib/palyra-node/restore/acme-busy'
    says '^newer$' on till-2 "cat $sales"
    remove_saver acme-busy busy
    echo "a restore that was cancelled while it waited for the application replaced nothing"
}

# An uninstall keeps the data. The root runner's lock holds the next installation up after it has downloaded the copy.
cancelled_first_restore() {
    local sales lock=/run/palyra-runner-locks/acme-again
    sales=$(sales_of acme-again)
    deploy_saver acme-again again --every 1h
    on till-2 "echo newer >$sales"
    says '' palyra deployment rm again --yes
    says '1 of 1 succeeded' palyra bundle uninstall acme-again --node till-2 --yes
    says requested palyra data restore acme-again till-2 --yes
    on till-2 "systemd-run -q -u holder flock $lock sleep infinity"
    await 30 "the lock" on till-2 "! flock -n $lock true"
    says '' palyra deployment set again --bundle acme-again@1 -l saves=till-2 --yes --no-wait
    await 120 "the download" on till-2 'test -s /var/lib/palyra-node/restore/acme-again'
    says cancelled palyra data restore acme-again till-2 --cancel --yes
    on till-2 'systemctl stop holder'
    says '1 of 1 current' palyra deployment wait again
    says '^newer$' on till-2 "cat $sales"
    remove_saver acme-again again
    echo "a restore that was cancelled during an installation replaced nothing"
}

has_judged_restore() { has_state acme-sales ok || has_state acme-sales 'restoring .*is suspended'; }

# The backup has an open restore, which the lost cluster has cancelled.
held_restore() {
    local number sales
    sales=$(sales_of acme-sales)
    deploy_saver acme-sales sales --every 1h
    on till-2 'systemctl stop palyra-node'
    says requested palyra data restore acme-sales till-2 --yes
    says '' palyra backup save open.backup
    says cancelled palyra data restore acme-sales till-2 --cancel --yes
    on till-2 "echo newer >$sales; systemctl start palyra-node"
    await_job till-2

    for number in 3 2 1; do stop r$number; done
    says '^held' palyra backup restore open.backup --kek kek.key --data-dir new --name r1 --listen-host "$host" \
        --base-port "$base" --hold --use
    # With the copy's bytes, nothing else keeps the machine from restoring it.
    mv r1/blobs new/ && rm -r r1 && mv new r1
    start_replica 1
    await 60 "the held cluster" has_state acme-sales restoring
    says '' palyra cluster open --yes
    await_job till-2
    await 120 "the machine's answer" has_judged_restore
    says '^newer$' on till-2 "cat $sales"
    has_state acme-sales 'restoring .*a restore is suspended.*--cancel'

    # An uninstall keeps the data, so the next installation is no first start.
    says '' palyra deployment rm sales --yes
    says '1 of 1 succeeded' palyra bundle uninstall acme-sales --node till-2 --yes
    fails 12 'a restore is suspended' palyra bundle install acme-sales@1 --node till-2 --yes

    says cancelled palyra data restore acme-sales till-2 --cancel --yes
    says '1 of 1 current' palyra deployment set sales --bundle acme-sales@1 -l site=oslo --yes
    says 'saves every' palyra data save sales --every 1h
    await 120 "the end of the restore" has_state acme-sales ok
    await 120 "the end of the failure" lacks 'is suspended' palyra data ls
    says '^newer$' on till-2 "cat $sales"
    echo "a restored cluster did not repeat a cancelled restore of data, gave the cause, and let an admin end it"
}
