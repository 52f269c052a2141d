#!/usr/bin/env bash
# Tests the fault harness against a cluster that it did not start, and the first command of docs/guides/chaos-tests.md.
#
#   ./tests/run chaos
#   ./tests/run chaos-mutant     the part `mutant`, which needs the archive in dist and PALYRA_BIN/planted/palyrad
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
repository=$PWD
unset PALYRA_TOKEN PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT PALYRA_PLANTED
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-21740}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-chaos.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
export PALYRA_BASE_PORT PALYRA_CLUSTER_DIR PALYRA_HOME=$run/operator PATH=$run/bin:/usr/bin:/bin
fault=$(printf %q "$repository/tests/suites/chaos/fault.sh")
harness=(palyra-jepsen run --context local --workload registry)

# Runs the harness, and keeps its output in NAME.out and its results in jepsen/store/NAME.
expect() { # expect CODE NAME OPTION...
    local code=0
    "${harness[@]}" --name "$2" "${@:3}" >"$2.out" 2>&1 || code=$?
    [ $code = "$1" ] || die "exit code $code, and wanted $1: $(cat "$2.out")"
    tail -n 1 "$2.out" >&2
}
is_clean() { lacks 'jepsen-[0-9a-f]*-[1-5]' palyra device ls && lacks 'jepsen-[0-9a-f]*-[1-5]' palyra node ls; }
r1_leads() { [ "$(palyra cluster status -o json | field leader_id)" = 1 ]; }
elect_r1() { r1_leads || palyra cluster transfer-leader --to r1; r1_leads; }

refusals() {
    fails 254 'use --fault NAME=COMMAND' "${harness[@]}" --nemesis kill
    fails 254 'starts no replicas' "${harness[@]}" --replicas 3
    fails 254 'no fault of its own' "${harness[@]}" --fault a=true --heal b=true
    fails 254 'journal rows' "${harness[@]}" --time 10h
    fails 254 'run: palyra-jepsen run --context local' palyra-jepsen run --context local --workload recover
    fails 254 'palyra context ls' palyra-jepsen run --context missing --workload registry
    fails 254 --context palyra-jepsen run --workload registry --max-pause 5s
    fails 254 'see palyra-jepsen list' palyra-jepsen run --workload missing
    fails 254 'not the prefix of a run' palyra-jepsen clean --context local web
    palyra operator add vera --role viewer --out vera.json
    PALYRA_HOME=vera bin/palyra context add local --credential vera.json
    PALYRA_HOME=vera fails 255 'needs the role operator' "${harness[@]}"
}

# The guide's command runs with a stand-in for ssh, for a shorter time, and with limits that suit a busy machine.
guide() {
    local command
    printf '#!/bin/sh\ncase "$*" in *stop*) %s down 1 ;; *) %s up 1 ;; esac\n' "$fault" "$fault" >bin/ssh
    chmod +x bin/ssh
    command=$(sed -n '/^palyra-jepsen run/,/[^\\]$/p; /^```$/q' "$repository/docs/guides/chaos-tests.md" |
        sed 's/staging/local/; s/60s/24s/; s/pause 5s/pause 60s/; s/elections 2/elections 100/')
    start traffic sh -c 'while sleep 1; do palyra node invoke web-1 echo --input {} --wait; done'
    says '^PASS .* faults=1 ' sh -c "$command"
    stop traffic
    grep -q '"bands":\[{[^}]*"name":"fault:stop-r1"' jepsen/store/registry/*/timeline.html
    says 'failures="0" errors="0"' cat jepsen/store/registry/*/junit.xml
    lacks web-1 cat jepsen/store/registry/*/history.jsonl
}

manual() {
    expect 0 manual --time 18s
    says 'inject your faults now' cat manual.out
}

limits() {
    await 60 "r1 as the leader" elect_r1
    expect 1 limits --time 6s --max-pause 1s --max-elections 0 \
        --fault "leader=$fault down 1 2 && sleep 2 && $fault up 1 2"
    says 'VIOLATED limit.pause' cat limits.out
    says '<failure message="the Raft term rose' cat jepsen/store/limits/*/junit.xml
    fails 1 'replay: palyra-jepsen run --context local' palyra-jepsen check jepsen/store/limits/*
}

failed_commands() {
    expect 2 failed --time 6s --fault 'a=exit 3' --heal 'a=printenv PALYRA_CONTEXT >healed' --fault 'b=touch second'
    says 'unknown  faults.commands.*exit status: 3' cat failed.out
    says local cat healed
    [ ! -e second ]
    expect 2 slow --time 6s --fault 'a=exec sleep 600' --command-timeout 1s
    says 'longer than --command-timeout' cat slow.out
}

signals() {
    local signal
    for signal in INT TERM; do
        expect 2 "$signal" --time 6s --fault "a=kill -$signal \$PPID; exec sleep 600" --heal "a=touch $signal.healed"
        [ -e "$signal.healed" ]
        says 'unknown  cluster.converges' cat "$signal.out"
    done
}

failed_cleanup() {
    local command
    expect 2 lost --time 6s --fault "a=$fault down 1 2 3" --heal a=false --heal-after 1s --max-recovery 1s \
        --max-elections 9
    says 'unknown  limit.elections' cat lost.out
    says 'unknown  cleanup.complete.*to end it, run: false.*may remain' cat lost.out
    sh -c "$fault up 1 2"
    await 60 "a leader" palyra node ls
    fails 2 'did not start: replica 3' "${harness[@]}"
    sh -c "$fault up 3"
    command=$(sed -n 's/^palyra-jepsen: .*to remove them, run: //p' lost.out)
    # A similar name does not make a device the run's own.
    palyra node rename web-1 "${command##* }-web"
    says 'removed 5 nodes' sh -c "$command"
    says 'removed 0 nodes' sh -c "$command"
    palyra node rename "${command##* }-web" web-1
}

# With the mutant, a deposed leader reports its old state as fresh. Writes to it hang, so it needs many clients.
mutant() {
    local options=(--time 24s --fault "depose=$fault depose" --heal "depose=$fault up 2 3" --heal-after 20s
        --concurrency 40n --rate 150)
    local version
    version=$(palyrad version | cut -d ' ' -f 2)
    tar -xzf "$repository/dist/palyra_${version}_"*.tar.gz --strip-components=1 --wildcards '*/bin/palyra-jepsen'
    await 60 "r1 as the leader" elect_r1
    expect 0 control "${options[@]}"
    stop r1
    PALYRA_PLANTED=leader-always-fresh start r1 "$PALYRA_BIN/planted/palyrad" run --config r1/palyrad.toml
    await 60 "r1 with the mutant" ready r1
    await 60 "r1 as the leader" elect_r1
    expect 1 mutant "${options[@]}"
    grep 'VIOLATED registry.stale-reads' mutant.out >&2
}

: "${PALYRA_BIN:?names the directory of the programs}"
[ $# != 0 ] || set -- refusals guide manual limits failed_commands signals failed_cleanup
build
[ "$*" = mutant ] || install "$PALYRA_BIN/jepsen" "$run/bin/palyra-jepsen"
cd "$run"
exec >transcript
birth
pair web-1
policy=$(palyra worker policy show -o json | field version)
for part in "$@"; do
    "$part"
    is_clean
    await 120 "a job on the foreign node" palyra node invoke web-1 echo --input '{}' --wait --timeout 5s
    [ "$(palyra worker policy show -o json | field version)" = "$policy" ]
    say "ok: $part"
done
