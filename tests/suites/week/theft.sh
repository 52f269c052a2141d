# shellcheck shell=bash disable=SC2154,SC2016
# The runbook for a stolen laptop: docs/guides/stolen-laptop.md.

anna() { PALYRA_HOME=laptop bin/palyra "$@"; }
main_pid() { on "$1" 'systemctl show --value -p MainPID palyra-app-shop.web'; }
# runbook START: runs a line of the runbook. Its ten minutes are replaced with the time of the theft.
runbook() { local line; line=$(written stolen-laptop "$1") && eval "${line//10m/$stolen_at}"; }

# runbook_row FINDING NAME: runs the first command in this row of the runbook's table.
runbook_row() {
    local line
    line=$(written stolen-laptop "| $1 |" | cut -d '`' -f 2) && eval "${line//NAME/$2} --yes"
}

# Earlier parts may have left a deployment and a secret for the bundle `shop`.
remove_earlier_shops() {
    local name
    for name in $(palyra deployment ls -o name); do says '' palyra deployment rm "$name" --yes; done
    for name in $(palyra secret ls -o name); do says '' palyra secret rm "$name" --yes; done
}

# Anna sets up what a tutorial's admin would: a deployment with a secret, a schedule, alerts and an enrolment key.
set_up_as_anna() {
    says '' palyra operator add anna --role admin --out anna.json
    says '' anna context add anna --credential anna.json --use
    mkdir -p cluster/example
    cp -r "$source/cluster/example/shop" cluster/example/
    cp old-key shop-key
    push_shop 4.0
    cp shop-4.0.bundle shop.bundle
    says '' anna node label till-1 till-3 site=brno --yes
    says '' anna node label till-2 till-4 site=oslo --yes
    echo 'kept safe' | says '' anna secret set shop-laptop --bundle shop --credential password -l site=oslo
    says '2 of 2 current' anna deployment set shop --bundle shop@4.0 -l site=oslo --replace --yes
    says '' anna schedule create heartbeat --every 10s --node till-2 --capability echo
    start alerts python3 "$source/tests/suites/week/receiver.py"
    start leak python3 "$source/tests/suites/week/receiver.py"
    await 30 "the receivers" sh -c 'grep -q . logs/alerts.out && grep -q . logs/leak.out'
    says '' anna notify create alerts --url "http://127.0.0.1:$(head -n 1 logs/alerts.out)/" --loopback
    says '' anna pairing key create boxes --uses 5 --file boxes.key
}

# The thief installs a bundle with a service, and signs it with the key on the laptop.
plant() { # plant BUNDLE
    mkdir "$1"
    printf 'name = "%s"\nversion = "1"\n[[service]]\nname = "miner"\nprogram = "sleep"\nargs = ["infinity"]\n' "$1" \
        >"$1/bundle.toml"
    says '' anna bundle pack "$1" --key shop-key --out "$1.bundle"
    says '' anna bundle push "$1.bundle"
    says '1 of 1 succeeded' anna bundle install "$1@1" --yes --node till-4
}
miner_state() { on till-4 "systemctl show --value -p ActiveState palyra-app-$1.miner"; } # miner_state BUNDLE
# Prints what a machine no longer offers. That includes the bundles which earlier parts have signed with other keys.
unavailable_on() { # unavailable_on MACHINE
    palyra node describe "$1" -o json |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["facts"].get("unavailable", ""))'
}

theft() {
    local stolen_at pid began start beats
    remove_earlier_shops
    set_up_as_anna
    pid=$(main_pid till-2)

    stolen_at=$(date -u +%FT%T.%3NZ)
    says '' anna notify create leak --url "http://127.0.0.1:$(head -n 1 logs/leak.out)/" --loopback
    says '' anna schedule create backdoor --every 10s --node till-2 --capability echo
    plant acme-found
    plant acme-missed
    start watching env PALYRA_HOME=laptop bin/palyra journal --follow

    began=$SECONDS
    says '' runbook 'palyra operator add'
    says 'backdoor' runbook 'palyra operator remove anna --transfer-to automation --changed-since 10m --dry-run'
    says 'transferred.*heartbeat' runbook 'palyra operator remove anna --transfer-to automation --changed-since 10m --r'
    fails 3 '' anna node ls
    await 30 "the end of the thief's stream" gone watching
    echo "the thief was out $((SECONDS - began)) s after the first command"
    says 'paused' palyra schedule get backdoor
    says 'leak  *.*\(suspended\|paused\)' palyra notify ls
    says 'backdoor' runbook 'palyra journal'
    says '^active$' miner_state acme-found
    says '4 of 4 succeeded' runbook_row 'an installed bundle' acme-found
    says '^inactive$' miner_state acme-found
    beats=$(palyra journal --subject heartbeat -o jsonl | tail -n 1)

    for start in ssh-keygen 'palyra bundle '{sign,push}' shop' 'palyra deployment set' mkdir "printf '[[" \
        "printf 'bundles" 'palyra bundle '{pack,sign,push}' signers'; do
        says '' runbook "$start"
    done
    says '2 of 2 succeeded' runbook 'palyra bundle install'
    says '2 of 2 current' runbook 'palyra deployment wait'
    says 'alerts' runbook 'palyra notify ls'
    lacks 'till-' runbook "palyra node ls -l 'site"
    says "^$pid\$" main_pid till-2
    admits till-2 'kept safe'

    # A service that was overlooked outlives its key. Its machine reports it, and the same row still removes it.
    says '^active$' miner_state acme-missed
    says 'till-4' runbook 'palyra node ls -l fact.unavailable'
    says 'acme-missed' unavailable_on till-4
    says '4 of 4 succeeded' runbook_row 'an installed bundle' acme-missed
    says '^inactive$' miner_state acme-missed
    lacks 'acme-missed' unavailable_on till-4

    # The stolen key signs nothing that a machine accepts, the new one does, and Anna's schedule and alerts go on.
    push_shop 4.1
    fails 7 N1243 palyra deployment set shop --bundle shop@4.1 --yes
    await 120 "Anna's alert" grep -q rollout.paused logs/alerts.out
    cp fresh-key shop-key
    push_shop 4.2
    says '2 of 2 current' palyra deployment set shop --bundle shop@4.2 --yes
    [ "$(palyra journal --subject heartbeat -o jsonl | tail -n 1)" != "$beats" ] || die "Anna's schedule has stopped"
    lacks 'rollout\|anna' cat logs/leak.out
    echo "a thief's receiver and schedule stopped, the signing key was replaced, and no service or alert stopped"
}
