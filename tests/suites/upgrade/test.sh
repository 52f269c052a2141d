#!/usr/bin/env bash
# Upgrades a working fleet of the previous release as docs/guides/upgrade.md says: the replicas one by one under load,
# and then the agents from the centre. Its machines are those of ./cluster/lab, so it needs root.
# shellcheck disable=SC2016
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
new=${PALYRA_BIN:?names the directory of palyrad, palyra and palyra-agent} source=$PWD release=f36e38c
old=$(tests/released/programs --build $release)
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_OUTPUT
PALYRA_CLUSTER_DIR=$(realpath "$(mktemp -d /var/tmp/palyra-upgrade.XXXXXX)")
export PALYRA_LAB_DIR=$PALYRA_CLUSTER_DIR
. cluster/lib.sh
. tests/lib.sh
version=$("$new/palyra" --version | cut -d ' ' -f 2)
platform=linux-$(uname -m)

lab() { "$source/cluster/lab" "$@"; }
on() { lab shell "$1" bash -euc "$2"; } # on MACHINE SCRIPT
stop_all() { stop load; [ $EUID != 0 ] || lab down; }
replace() { cp "$new/$1" "bin/$1.new" && mv -f "bin/$1.new" "bin/$1"; }
await_job() { await 120 "a job on $1" palyra node invoke "$1" echo --timeout 5s; }
written() { grep -om 1 "$1[^\`]*" "$source/docs/reference/older-releases.md"; } # written START: a command there

package() { # package CHECKOUT PROGRAM DIRECTORY
    mkdir -p "agents-$3"
    strip -o "agents-$3/palyra-agent-$platform" "$2"
    : >"agents-$3/THIRD-PARTY-NOTICES"
    SOURCE_DATE_EPOCH=1 DPKG_DEB_COMPRESSOR_LEVEL=0 PALYRA_AGENTS=agents-$3 says Built "$1/packaging/package-agent" "share/$3"
}

old_fleet() {
    mkdir checkout
    git -C "$source" archive $release packaging Cargo.toml LICENSE docs/changelog.md | tar -x -C checkout
    package checkout "$old/palyra-agent" old
    says '' palyra pairing key create packaged --uses 1 --approve --file share/packaged.key
    lab start packaged
    on till-1 'cat /etc/palyra/trusted-keys.toml' | on packaged 'install -D -m 644 /dev/stdin /etc/palyra/trusted-keys.toml'
    says '' on packaged 'dpkg -i /share/old/palyra-agent_*.deb
        sudo -u palyra-agent palyra-agent pair --data-dir /var/lib/palyra-agent --ticket-file - </share/packaged.key
        systemctl enable --now palyra-agent'
    await_job packaged
    says '' palyra bundle pack "$source/cluster/example/bundle" --key key --out hello.bundle
    says '' palyra bundle push hello.bundle
    says '3 of 3 succeeded' palyra bundle install hello --all --yes
    says '' palyra schedule create greet --every 10s --node packaged --capability hello.greet

    # One rollout is paused after its first wave, and one waits for a machine that is switched off.
    says '' palyra rollout start hello.greet --all --name paused --waves 1,100% --soak 20s --yes --no-wait
    await 60 "the first wave" says . palyra rollout results paused --state succeeded -o name
    says '' palyra rollout pause paused
    lab stop till-2
    says '' palyra rollout start echo --all --name waiting --until 1h --yes --no-wait
}

replicas() {
    local name
    start load bash -c 'while :; do for node in till-1 packaged; do
        bin/palyra.old node invoke $node hello.greet --timeout 1m >/dev/null && echo ok || echo failed; done; done'
    replace palyra
    replace palyrad
    strip -o "bin/agents/new" "$new/palyra-agent" && mv -f bin/agents/new "bin/agents/palyra-agent-$platform"
    for _ in 1 2 3; do
        await 120 "the next step" says '"step": *"upgrade"' palyra cluster upgrade status -o json
        name=$(palyra cluster upgrade status -o json | field replica)
        stop "$name"
        start_replica "${name#r}"
    done
    await 120 "the end of the upgrade" says '"step": *"done"' palyra cluster upgrade status -o json
    await 60 "feature level 7" says '"feature_level": *7' palyra cluster status -o json
    stop load
    says ok cat logs/load.out
    lacks failed cat logs/load.out logs/load.err

    lab start till-2
    says '3 of 3 succeeded' palyra rollout get waiting --wait
    says '3 of 3 succeeded' palyra rollout resume paused
    echo "three replicas were upgraded during $(wc -l <logs/load.out) jobs, none failed, and both open rollouts finished"
}

agents() {
    local name
    mkdir -p "agent/$platform"
    cp "bin/agents/palyra-agent-$platform" "agent/$platform/palyra-agent"
    printf 'name = "palyra-agent"\nversion = "%s"\ncompress = false\n[platforms]\n%s = "%s"\n' \
        "$version" "$platform" "$platform" >agent/bundle.toml
    says '' palyra bundle pack agent --key key --out agent.bundle
    says '' palyra bundle push agent.bundle
    says '3 of 3 succeeded' palyra node upgrade "$version" --all --soak 1s --yes
    for name in till-1 packaged; do
        lab stop $name
        lab start $name
        await_job $name
        says "$name .* $version " palyra node ls
    done
    says '3 of 3 succeeded' bin/palyra.old node invoke --all hello.greet
    await 60 "a working schedule" says 'greet  *active' palyra schedule ls
    says '3 of 3 current' palyra deployment set hello --bundle hello@1.0.0 --all --yes
    echo "the agents were upgraded from the centre and kept that after a reboot; the old CLI and a deployment work"
}

owners() {
    local name
    says '' lab enrol till-1 --manage till --ssh
    package "$source" "$new/palyra-agent" new
    says '' on packaged "cd /share/new && $(written 'sudo apt-get install')"
    says '' on packaged "$(written 'sudo palyra-agent manage')"
    says '' on packaged "$(written 'sudo palyra-agent restart')"
    for name in till-1 packaged; do
        await 60 "a root job on $name" palyra node invoke $name service.restart --set unit=till
        await 60 "the checks of $name" says 'disk ' palyra node health $name
        says "^$name" palyra ssh root@$name hostname
        says '' palyra node invoke $name hello.greet
        on $name "$(written 'sudo sed') && palyra-agent reload >/dev/null"
    done
    says '' palyra bundle pack "$source/cluster/example/shop" --key key --out shop.bundle
    says '' palyra bundle push shop.bundle
    says '2 of 2 succeeded' palyra bundle install shop --node till-1 --node packaged --yes
    echo "the owner's commands of the guide added root jobs, checks, SSH and services to both kinds of installation"
}

cd "$run"
ssh-keygen -q -t ed25519 -N '' -f key
PALYRA_BIN=$old lab up 2 --trust-key "$(cat key.pub)" --trust-bundles palyra-agent,hello,shop >up.log 2>&1 || {
    [ $? = 77 ] || { cat up.log; exit 1; }
    echo "skipped: upgrade: $(grep -m 1 -o 'this host cannot run a lab.*' up.log)"
    exit
}
# shellcheck source=/dev/null
. ./env
cp bin/palyra bin/palyra.old
old_fleet
replicas
agents
owners
