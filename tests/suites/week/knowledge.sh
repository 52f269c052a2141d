# shellcheck shell=bash disable=SC2154,SC2016
# What the centre knows about machines: docs/guides/inventory.md and logs.md, and the waits of operate.md.

# Enrols new machines of the site `audit`, whose packages no other part has updated.
enrol_audited() {
    local name
    for name; do
        lab start "$name"
        says '' lab enrol "$name" --name "$name" --label site=audit --manage till "$(trusted old-key)" \
            --trust-bundles 'acme-*' --trust-services
        await_job "$name"
    done
}
remove_audited() {
    local name
    for name; do
        says '' palyra device remove "$name" --revoke --reason tested
        lab stop "$name"
        rm -rf "machines/$name"
    done
}
audit() { palyra inventory "$@" -l site=audit; }
switch_off() { # switch_off MACHINE [NODE]
    lab stop "$1"
    await 60 "$1 to be offline" says "^${2:-$1} " palyra node ls --status offline
}
rows_of() { palyra journal --last 1000 --subject "$1" -o jsonl | grep -c node.facts_changed; }

inventory() {
    local before rows
    enrol_audited audit-1 audit-2 audit-3
    await 60 "the lists" says '3 matching, 0 not matching, 0 unknown' audit ls --package till --below 1.10
    says '^audit-1  *libc6  *2' audit ls --package glibc
    says '^0$' eval "audit ls --package e2fsprogs --below $(on audit-1 'dpkg-query -Wf "\${Version}" e2fsprogs') |
        grep -c ^audit || true"
    says 'you may mean --below 1:10' audit ls --package openssh-server --below 10
    says '^till-1  *till' guide inventory 'palyra inventory ls --package till'
    says '' guide inventory 'palyra inventory ls --package till --below 1.10 -l'
    says 'does not reach back' guide inventory 'palyra inventory ls --package till --below 1.10 --at'
    says '^openssh-server  *1:' guide inventory 'palyra inventory describe'
    says 'reaches back only to' guide inventory 'palyra inventory diff'
    says '^till-1 .* 02:00:00:00:00:0' guide inventory 'palyra node ls --columns'
    says '^name,id,status,.*serial,mac' guide inventory 'palyra node ls -o csv'

    # Yesterday's update misses a machine that is off, and another's owner has withdrawn its packages.
    switch_off audit-2
    before=$(date -u +%Y-%m-%dT%H:%M:%S.%3NZ)
    says '1 of 1 succeeded' palyra inventory update --package till --below 1.10 --node audit-1 --yes
    says 'package=till' palyra journal --last 50 --action rollout.started
    on audit-3 'sed -i -z "s/\[\[capability\]\]\nbuiltin = .packages.list.//" /etc/palyra/capabilities.d/standard.toml
        palyra-agent reload >/dev/null'
    await 60 "the unknown machine" says '^audit-3  *till  *unknown .*does not offer' audit ls --package till
    says '1 matching, 1 not matching, 1 unknown' audit ls --package till --below 1.10
    says '^audit-2  *till  *1.0 .*offline  *as last seen' audit ls --package till --below 1.10
    says '3 matching' audit ls --package till --below 1.10 --at "$before"
    says 'removed since then are not counted' audit ls --package till --at "$before"
    says '^till  *all  *upgraded  *1.0  *1.10$' palyra inventory diff audit-1 --since "$before"
    lacks till-theme palyra inventory diff audit-1 --since "$before"
    says '' guide inventory 'palyra inventory update' --dry-run

    # A restart reports nothing new, and a change on the machine is noticed without a job.
    rows=$(rows_of audit-1)
    on audit-1 'systemctl restart palyra-node'
    await_job audit-1
    on audit-1 'dpkg --purge till-theme >/dev/null'
    await 120 "the removal" says '^till-theme  *all  *removed' palyra inventory diff audit-1 --since "$before"
    says "^$((rows + 1))\$" rows_of audit-1

    fails 14 'not known: 1' audit export --out sbom
    says '^2$' sh -c 'ls sbom/*.cdx.json | wc -l'
    remove_audited audit-3
    says '' guide inventory 'palyra inventory export'
    remove_audited audit-1 audit-2
    echo "the machines with an old till before the update were listed, with one of them off, and one was updated"
}

# Needs osv-scanner and the CycloneDX schema, which it installs.
scanner() {
    local osv venv=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/cyclonedx
    osv=$(conda_tool osv-scanner osv-scanner) || { echo "skipped: scanner: osv-scanner is missing"; return; }
    [ -e "$venv/ready" ] || { python3 -m venv "$venv" && touch "$venv/ready" &&
        "$venv/bin/pip" install -q 'cyclonedx-python-lib[json-validation]==11.*'; } ||
        { rm -rf "$venv"; echo "skipped: scanner: the CycloneDX library cannot be installed"; return; }
    await 60 "the lists" says '' guide inventory 'palyra inventory export'
    "$venv/bin/python" "$source/tests/suites/week/advisory.py" sbom osv
    export OSV_SCANNER_LOCAL_DB_CACHE_DIRECTORY=$PWD/osv
    PATH=${osv%/*}:$PATH fails 1 'TEST-1.*glibc' guide inventory osv-scanner --offline
    PATH=${osv%/*}:$PATH lacks TEST-2 eval 'guide inventory osv-scanner --offline || true'
    echo "the export is valid CycloneDX, and osv-scanner found an advisory for the source package glibc in it"
}

# Makes the unit `till` of a machine log whatever is written to /run/talk.
make_talk() { # make_talk MACHINE [SETTING]
    on "$1" 'mkdir -p /run/systemd/system/till.service.d; cd /run/systemd/system/till.service.d; : >/run/talk
        printf "[Service]\nExecStart=\nExecStart=/usr/bin/tail -f /run/talk\n%s\n" "'"${2:-}"'" >talk.conf
        systemctl daemon-reload; systemctl restart till'
}
talk() { on "$1" "printf '$2\n' >>/run/talk"; } # talk MACHINE FORMAT
followed() { await 90 "the line '$1'" grep -q -- "$1" logs/watching.out; }
followed_words() { awk '$3 == "audit-1" && NF == 4 { print $4 }' logs/watching.out | xargs; }

unit_logs() {
    local name replica token since
    says '^[0-9-]* [0-9:]* till-1  ' guide logs 'palyra logs till --node'
    says 'till-3  till .* started' guide logs 'palyra logs till -l'
    enrol_audited audit-1 audit-2
    for name in audit-1 audit-2; do make_talk $name; done
    since=$(date -u +%Y-%m-%dT%H:%M:%S.%3NZ)
    start watching palyra logs till -l site=audit --follow
    talk audit-2 'one caf\351 \033[31mred\033[0m \033]0;title\007'
    followed 'audit-2  one caf� red �]0;title�$'
    talk audit-1 two
    followed 'audit-1  two$'
    talk audit-2 three
    followed three
    says '^one two three$' eval "palyra logs till -l site=audit --since $since -g '^(one|t)' |
        awk '{ print \$4 }' | xargs"
    lacks 'one\|two' palyra logs till -l site=audit --until "$since"
    says 'earlier lines are left out' palyra logs till --node audit-2 -n 1
    fails 7 'shares the log of dbus; the shared logs: till$' palyra logs dbus --node audit-1
    says 'audit-1  *log till' palyra connection ls

    token=$(palyra token create restarts --role operator --allow read,results,jobs=service.restart -o name)
    fails 3 logs.read env PALYRA_TOKEN="$token" palyra logs till --node audit-1
    says '' palyra token revoke restarts --yes
    palyra policy set -f - --yes >/dev/null <<<'permit (principal, action, resource)
        unless { action == Action::"invoke" && resource.name == "audit-2" };'
    fails 12 'audit-2: its log is missing' palyra logs till -l site=audit
    await 60 "the cut" grep -q 'audit-2: its log is missing' logs/watching.err
    says '' palyra policy rm --yes

    # Lines that are written while the stream's replica is dead arrive once.
    replica=$(palyra connection ls --node audit-1 -o json | field replica)
    stop "$replica" KILL
    talk audit-1 'four\nfive'
    followed five
    says '^two four five$' followed_words
    start_replica "${replica#r}"
    await 60 "three voters" has_voters 3

    # So do the last lines before a reboot, which no stream has carried.
    on audit-1 'mkdir -p /var/log/journal; journalctl --flush; systemctl stop palyra-node; echo six >>/run/talk
        until journalctl -u till | grep -q six; do sleep 0.2; done; systemctl reboot' || true
    followed 'audit-1  six$'
    await_job audit-1
    says '' palyra node invoke audit-1 machine.reboot
    make_talk audit-1
    talk audit-1 seven
    followed seven
    says '^two four five six seven$' followed_words
    make_talk audit-1 LogNamespace=shop
    talk audit-1 eight
    await 60 "the line in a namespace" says 'audit-1  eight$' palyra logs till --node audit-1
    says eight palyra node invoke audit-1 logs.read --set unit=till

    on audit-1 'palyra-agent manage --units cron >/dev/null'
    await 90 "the owner's refusal" gone watching
    says 'shares the log of till' cat logs/watching.err
    remove_audited audit-1 audit-2
    echo "two machines' logs were merged and followed, past a dead replica and reboots, until the owner refused"
}

# A log that needs a person's consent does not come with a failure.
failure_without_consent() {
    local file=/etc/palyra/capabilities.d/standard.toml
    on audit-1 "sed -i '/^builtin = .logs.read/a local_mediation = true' $file; palyra-agent reload >/dev/null
        systemctl kill --signal USR1 till"
    await 120 "the unit's failure" says 'units  *check  *critical .*till' palyra node health audit-1 --history
    lacks 'Main process exited' palyra node health audit-1 --history
    on audit-1 "sed -i /^local_mediation/d $file; palyra-agent reload >/dev/null; systemctl restart till"
    await 120 "its recovery" says 'units  *ok' palyra node health audit-1 --all
}

last_night() {
    local viewer
    enrol_audited audit-1
    on audit-1 'sed -i "/^builtin = .units/ { n; s/.*/every = \"5s\"/ }" /etc/palyra/capabilities.d/checks.toml
        palyra-agent reload >/dev/null'
    failure_without_consent
    push_service acme-night 1 'until [ -e broken ]; do sleep 0.2; done
        echo "the database is malformed; password $(cat "$CREDENTIALS_DIRECTORY/password")"; exit 3' \
        $'share_logs = true\nsecrets = ["password"]'
    says '' palyra node label audit-1 app=night
    echo 'open sesame' | says '' palyra secret set night --bundle acme-night --credential password -l app=night
    says '1 working' deploy acme-night 1 audit-1
    # The first exit does not tell why the application stays down.
    on audit-1 'systemctl kill --signal KILL palyra-app-acme-night.d
        touch /var/lib/private/palyra-apps/acme-night.d/broken'
    await 120 "the application's failure" says 'acme-night  *bundle  *failing .*status 3' \
        palyra node health audit-1 --history
    says 'malformed; password \[secret\]' palyra logs acme-night.d --node audit-1
    lacks malformed palyra logs acme-night.d --node audit-1 --grep sesame
    on audit-1 'systemctl kill --signal KILL till'
    await 120 "the unit's second failure" says 'units  *critical .*till' palyra node health audit-1
    switch_off audit-1

    says 'the database is malformed; password \[secret\]' palyra node health audit-1 --history
    says '  till.service: Main process exited, code=killed' palyra node health audit-1 --history --check units
    says 'not online' palyra node health audit-1 --history
    says 'the bundle acme-night is failing: .*status 3' palyra node health audit-1
    viewer=$(palyra token create night-viewer --role viewer -o name)
    says 'acme-night  *bundle  *failing .*status 3' env PALYRA_TOKEN="$viewer" palyra node health audit-1 --history
    lacks malformed env PALYRA_TOKEN="$viewer" palyra node health audit-1 --history -o json
    lacks malformed sh -ec 'cat logs/receiver.out; palyra journal --last 1000 -o jsonl'
    says '' guide logs 'palyra node health'
    says '' palyra deployment rm acme-night --yes
    says '' palyra secret rm night --yes
    remove_audited audit-1
    echo "an application died, its machine was switched off, and the operator read why"
}

set_postponement() {
    on audit-1 "sed -i '1i max_postpone = \"$1\"
        /^max_postpone/d' /var/lib/palyra-node/node.toml"
}
boot_of() { on "$1" 'cat /proc/sys/kernel/random/boot_id'; }
# waits_for PATTERN CAPABILITY [OPTION...]: starts a job, and awaits the progress that names what it waits for.
waits_for() {
    job=$(palyra node invoke audit-1 "${@:2}" --no-wait -o name)
    await 60 "the wait for '$1'" says "$1" palyra job logs "$job"
}
succeeds() { await 120 "the end of the job" says 'state  *succeeded' palyra job describe "$job"; }

disruptions() {
    local job boot pid
    enrol_audited audit-1
    boot=$(boot_of audit-1)
    on audit-1 'touch /run/till-hold; systemd-run --quiet apt-get -y install till'
    await 60 "the update" is_updating audit-1
    set_postponement 3s
    fails 1 'not rebooted, because of apt-get (process [0-9]*), which holds' palyra node invoke audit-1 machine.reboot
    set_postponement 5m
    waits_for 'waiting for apt-get' service.restart --set unit=till
    on audit-1 'rm /run/till-hold'
    succeeds
    says '^ii  *till  *1.10' on audit-1 'dpkg -l till'
    says 'unit=till' palyra journal --last 50 --subject "$job"
    says '' palyra schedule create probe --cron @yearly --node audit-1 --capability service.status --input '{"unit":"till"}'
    says '' palyra schedule run probe
    await 60 "the schedule's job" says 'service.status.*unit=till' palyra journal --last 1 --action dispatch.submitted
    says '' palyra schedule rm probe --yes
    # A restart's four minutes begin after its wait.
    set_postponement 1h
    says '' palyra node reload audit-1
    says 'service.restart .* 1h4m' palyra node describe audit-1
    set_postponement 5m

    push_service acme-sale 1 'exec flock --shared "$PALYRA_LOCK" sh -c "until [ -e paid ]; do sleep 0.2; done" &
        exec sleep infinity'
    says '1 working' deploy acme-sale 1 audit-1
    on audit-1 'palyra-agent manage --units till,palyra-app-acme-sale.d >/dev/null'
    await 60 "the new unit" says running palyra node invoke audit-1 service.status --set unit=palyra-app-acme-sale.d
    pid=$(main_pid audit-1 acme-sale.d)
    waits_for 'acme-sale.d releases its lock' service.restart --set unit=palyra-app-acme-sale.d
    says "^$pid\$" main_pid audit-1 acme-sale.d
    on audit-1 'touch /var/lib/private/palyra-apps/acme-sale.d/paid'
    succeeds
    says '' palyra deployment rm acme-sale --yes

    # An inhibitor postpones a reboot only up to the owner's limit.
    on audit-1 'systemd-run --quiet systemd-inhibit --what=shutdown --who=backup --why=copying sleep infinity'
    await 60 "the inhibitor" says backup on audit-1 'systemd-inhibit --list'
    set_postponement 8s
    says "$boot" boot_of audit-1
    waits_for 'the inhibitor of backup (copying)' machine.reboot
    succeeds
    lacks "$boot" boot_of audit-1
    remove_audited audit-1
    echo "a reboot and restarts waited for apt, a sale and an inhibitor, and a reboot during an update failed"
}
