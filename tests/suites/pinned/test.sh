#!/usr/bin/env bash
# Takes a working fleet of release 0.4.0 to this release with a pinned feature level, back again, and then forward for
# good, as docs/guides/upgrade.md says. The fleet has a running deployment, open rollouts and a team, and nobody logs in
# to a machine to change it. Its machines are those of ./cluster/lab, so it needs root.
# shellcheck disable=SC2016
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
new=${PALYRA_BIN:?names the directory of palyrad, palyra and palyra-agent} source=$PWD release=ddfb04c
old=$(tests/released/programs --build $release)
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_OUTPUT
PALYRA_CLUSTER_DIR=$(realpath "$(mktemp -d /var/tmp/palyra-pinned.XXXXXX)")
export PALYRA_LAB_DIR=$PALYRA_CLUSTER_DIR
. cluster/lib.sh
. tests/lib.sh
version=$("$new/palyra" --version | cut -d ' ' -f 2)
platform=linux-$(uname -m)

lab() { "$source/cluster/lab" "$@"; }
stop_all() { stop load; [ $EUID != 0 ] || lab down; }
replace() { cp "$1/$2" "bin/$2.new" && mv -f "bin/$2.new" "bin/$2"; } # replace DIRECTORY PROGRAM
await_job() { await 120 "a job on $1" palyra node invoke "$1" echo --timeout 5s; }
page() { lab shell "$1" curl -sf 127.0.0.1:8090; }
service_process() { lab shell "$1" systemctl show --value -p MainPID palyra-app-shop.web; }
at_level() { await 60 "feature level $1" says "; feature level $1" palyra cluster status; }

push_agent() { # push_agent DIRECTORY VERSION
    mkdir -p "agent/$platform"
    strip -o "agent/$platform/palyra-agent" "$1/palyra-agent"
    printf 'name = "palyra-agent"\nversion = "%s"\ncompress = false\n[platforms]\n%s = "%s"\n' \
        "$2" "$platform" "$platform" >agent/bundle.toml
    says '' palyra bundle pack agent --key key --out "agent-$2.bundle"
    says '' palyra bundle push "agent-$2.bundle"
}

old_fleet() {
    git -C "$source" archive $release:cluster/example shop | tar -x
    says '' palyra bundle pack shop --key key --out shop.bundle
    says '' palyra bundle push shop.bundle
    says '' palyra node label --all role=till --yes
    echo 'open sesame' | says '' palyra secret set shop --bundle shop --credential password -l role=till
    says '3 of 3 current' palyra deployment set shop --bundle shop@1.0 -l role=till --set greeting=first --yes
    push_agent "$old" 0.4.0

    says '' palyra team assign north till-1
    says '' palyra operator add kim --role operator --team north --out kim.json
    says '' palyra context add kim --credential kim.json
    says '' palyra context use local

    # One rollout is paused after its first wave, and one waits for a machine that is switched off.
    says '' palyra rollout start system.identity --node till-1 --node till-2 --name paused --waves 1,100% --soak 20s \
        --yes --no-wait
    await 60 "the first wave" says . palyra rollout results paused --state succeeded -o name
    says '' palyra rollout pause paused
    lab stop till-3
    says '' palyra rollout start echo --all --name waiting --until 1h --yes --no-wait
}

# Restarts the replicas one by one with the palyrad of this directory, while the old CLI runs jobs.
restart_replicas() { # restart_replicas DIRECTORY
    local number
    start load bash -c 'while :; do
        bin/palyra.old node invoke till-1 echo --timeout 1m >/dev/null && echo ok || echo failed; done'
    replace "$1" palyrad
    for number in 1 2 3; do
        stop r$number
        start_replica $number
        await 120 "r$number to catch up" says 'same hash on 3 replicas' palyra cluster status
    done
    stop load
    says ok cat logs/load.out
    lacks failed cat logs/load.out logs/load.err
}

# The deployment takes a change, the rollouts are still open, and the team sees only its own machine.
fleet_works() { # fleet_works GREETING
    says '2 of 3 current' palyra deployment set shop --set "greeting=$1" --yes
    says "$1" page till-1
    says "$1" page till-2
    says '^state  *paused' palyra rollout get paused
    says '^state  *running' palyra rollout get waiting
    says '^till-1 ' palyra --context kim node ls
    lacks till-2 palyra --context kim node ls
    fails 8 '' palyra --context kim node invoke till-2 echo
}

upgrade_agents() {
    local before
    before=$(service_process till-1)
    says '2 of 2 succeeded' palyra node upgrade "$@" --node till-1 --node till-2 --soak 1s --yes
    [ "$(service_process till-1)" = "$before" ] || die "changing the agent restarted the application"
}

try_release() {
    replace "$new" palyra
    PALYRAD_UPGRADE_PIN_FEATURE_LEVEL=6 restart_replicas "$new"
    says 'pinned on r1, r2, r3' palyra cluster status
    at_level 6
    push_agent "$new" "$version"
    upgrade_agents "$version"
    fleet_works second
    echo "with a pinned level, the new replicas and agents kept the deployment, both open rollouts and the team"
}

go_back() {
    upgrade_agents 0.4.0 --rollback
    PALYRAD_UPGRADE_PIN_FEATURE_LEVEL=6 restart_replicas "$old"
    replace "$old" palyra
    says '^versions  *0.4.0; feature level 6' palyra cluster status
    fleet_works third
    echo "the agents and replicas went back to 0.4.0, and all of that still worked"
}

keep_release() {
    replace "$new" palyra
    restart_replicas "$new"
    at_level 7
    upgrade_agents "$version"
    fleet_works fourth

    lab start till-3
    await_job till-3
    says '3 of 3 succeeded' palyra rollout get waiting --wait
    says '2 of 2 succeeded' palyra rollout resume paused
    await 120 "the machine that was away" says fourth page till-3
    says '1 of 1 succeeded' palyra node upgrade "$version" --node till-3 --soak 1s --yes
    await 120 "the health of all machines" says '^health  *3 working' palyra deployment describe shop
    says '' palyra journal verify
    echo "without the pin, the level rose; the machine that was away got the last revision, and both rollouts finished"
}

cd "$run"
ssh-keygen -q -t ed25519 -N '' -f key
PALYRA_BIN=$old lab up 3 --manage till --trust-key "$(cat key.pub)" --trust-bundles palyra-agent,shop \
    --trust-services >up.log 2>&1 || {
    [ $? = 77 ] || { cat up.log; exit 1; }
    echo "skipped: pinned: $(grep -m 1 -o 'this host cannot run a lab.*' up.log)"
    exit
}
# shellcheck source=/dev/null
. ./env
cp bin/palyra bin/palyra.old
old_fleet
try_release
go_back
keep_release
