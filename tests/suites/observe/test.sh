#!/usr/bin/env bash
# Tries doctor, top, log levels, the debug bundle, traces and metrics on a cluster that is upgraded from the released build and
# in the end loses its majority. OpenTelemetry's decoder reads the spans; promtool checks metrics, alerts and dashboard.
#
# PALYRA_BIN names the folder of palyrad and palyra.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the folder of palyrad and palyra}"
for program in curl openssl python3; do
    command -v $program >/dev/null || { echo "skipped: observe: there is no $program on this machine"; exit 0; }
done
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT PALYRA_LOG "${!OTEL_@}"
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-22440}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-observe.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
export no_proxy=$host${no_proxy:+,$no_proxy}
scripts=tests/suites/observe
rules=cluster/monitoring
tools=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/observe-tools
PATH=$PATH:$tools/usr/bin
canary=$(openssl rand -hex 20)

soon() { await 90 "$1 from: ${*:2}" says "$@"; } # soon PATTERN COMMAND...
soon_fails() { await 90 "$2 from: ${*:3}" fails "$@"; } # soon_fails CODE PATTERN COMMAND...
exits() { local code=0; "${@:2}" >"$run/said" 2>&1 || code=$?; [ $code = "$1" ]; } # exits CODE COMMAND...
at() { palyra --endpoint "$(endpoints "$1")" "${@:2}"; } # at REPLICA WORD...
metrics() { curl -fsS --max-time 60 "http://$host:$(port "$1" 5)/metrics"; }
restart() { stop "r$1"; rm -f "$run/logs/r$1.out"; start_replica "$1"; }
api() { # api REPLICA PATH OPTION...
    curl -fsS --max-time 60 --cacert "$run/ca.pem" -H "Authorization: Bearer $token" "${@:3}" "https://$host:$(port "$1" 0)$2"
}

start_collector() {
    [ -e "$tools/venv/installed" ] || say "Installing OpenTelemetry's decoder with pip into $tools/venv"
    cmp -s $scripts/requirements.txt "$tools/venv/installed" || {
        python3 -m venv --clear "$tools/venv" && timeout 300 "$tools/venv/bin/pip" install -q -r $scripts/requirements.txt &&
            cp $scripts/requirements.txt "$tools/venv/installed"
    } >"$run/pip.log" 2>&1 || { echo "skipped: traces: OpenTelemetry's decoder cannot be installed"; return; }
    local pem=$run/collector.pem
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -subj /CN=collector \
        -addext "subjectAltName=IP:$host" -addext basicConstraints=CA:FALSE >"$pem" 2>/dev/null
    start plain "$tools/venv/bin/python" $scripts/collector.py serve "$canary"
    start tls "$tools/venv/bin/python" $scripts/collector.py serve "$canary" "$pem"
    soon . cat "$run/logs/plain.out"
    soon . cat "$run/logs/tls.out"
    export OTEL_EXPORTER_OTLP_{CERTIFICATE,CLIENT_CERTIFICATE,CLIENT_KEY}="$pem" OTEL_BSP_SCHEDULE_DELAY=100 \
        OTEL_EXPORTER_OTLP_HEADERS="x-key=$canary" OTEL_EXPORTER_OTLP_ENDPOINT="http://$host:$(head -n 1 "$run/logs/plain.out")"
    secure=https://$host:$(head -n 1 "$run/logs/tls.out")
}

upgrade() {
    local old
    if old=$(tests/released/programs)/9dfe7bb/palyrad && "$old" version >/dev/null; then
        PALYRA_BIN=$(dirname "$old") build
        birth >"$run/birth.log" 2>&1
        build
        soon '^skipped *disk-latency' palyra doctor --fail-on critical
        soon 'leader r' palyra top -n 1 -d 100ms
        restart 1
        soon 'r2: only its status is checked: it runs an older release' at 1 doctor --fail-on critical
        echo "doctor and top work against released replicas, and say what those cannot report"
    else
        echo "skipped: doctor against released replicas: their programs do not run on this machine"
        build
        birth >"$run/birth.log" 2>&1
    fi
    OTEL_EXPORTER_OTLP_ENDPOINT=${secure:-} OTEL_EXPORTER_OTLP_COMPRESSION=gzip restart 2
    (ulimit -n 1000 && restart 3)
    soon '; feature level [4-9]' palyra cluster status
    soon_fails 14 '^warning *open-files *r3: .* of 1000 files' palyra doctor
    soon '"cpu_percent":[0-9].*InspectReplicas' palyra top -n 1 -d 100ms -o json
}

log_levels() {
    soon_fails 2 'E1014.*"degub" is no level' palyra debug log-level degub
    soon_fails 2 'longer than 7 days' palyra debug log-level debug --for 8d
    soon_fails 8 'no replica "r9"' palyra debug log-level debug --replica r9
    soon '^r2 *info,palyra=debug' at 1 debug log-level palyra=debug --replica r2
    soon admin at 2 whoami
    soon 'DEBUG.*WhoAmI' cat "$run/logs/r2.err"
    exits 1 grep DEBUG "$run"/logs/r[13].err
    soon '^r2 *info  ' palyra debug log-level --reset
    await 90 "a level for a second" palyra debug log-level error --for 1s
    soon 'restored the configured log level' cat "$run/logs/r3.err"
    echo "the log level changed at one replica, then at all, and came back by itself"
}

# A secret that is shown once is lost with its answer, so each try asks for a new one.
mint() { palyra "${@/NAME/n$RANDOM}" -o json >"$run/minted"; }
minted() { await 90 "a $1" mint "${@:2}" && field "$1" <"$run/minted"; } # minted FIELD WORD...
new_bundle() { rm -f "$run/bundle.tgz"; palyra debug bundle "$run/bundle.tgz"; }
new_token() { token=$(palyra token create --name "t$RANDOM" --role admin --issue-credentials --ttl 1h -o name); }

bundle() {
    await 90 "the most talkative level" palyra debug log-level palyra=trace
    await 90 "a token" new_token
    palyra ca export >"$run/ca.pem"
    soon admin api 1 /v1/whoami
    echo "$canary" >"$run/value"
    await 90 "a secret" mint secret set NAME --host api.example --tool t --header 'X-Key: {}' -f "$run/value"
    {
        printf '%s\n' "$canary" "${token#palyra_}" "PRIVATE KEY"
        tail -n 1 "$run/r1/kek.key"
        minted token cluster join-token --name NAME
        minted ticket pairing ticket
    } >"$run/secrets"
    # A token that is pasted into the wrong place does reach the log.
    await 90 "a token in the log" palyra debug log-level "$token=info"
    await 90 "the configured level" palyra debug log-level --reset
    await 90 "a whole bundle" new_bundle
    tar -xzOf "$run/bundle.tgz" >"$run/unpacked"
    grep -q 'DEBUG.*SetSecret' "$run/unpacked"
    grep -qF '[redacted]' "$run/unpacked"
    python3 $scripts/search.py "$run/secrets" "$run/unpacked"
    exits 1 python3 $scripts/search.py "$run/secrets" "$run/logs/r1.err"
    says 600 stat -c %a "$run/bundle.tgz"
    soon_fails 11 'already exists' palyra debug bundle "$run/bundle.tgz"
    echo "the bundle has the logs of the calls that handled secrets, and none of the secrets"
}

# Two of the three replicas forward, whichever leads.
write_everywhere() {
    local n
    for n in 1 2 3; do api $n /v1/pairing/tickets -d '{}' -H "traceparent: 00-$1-${1:0:16}-$2" || return; done
}
tree() { "$tools/venv/bin/python" $scripts/collector.py tree <(cat "$run"/logs/{plain,tls}.out) "$1"; }

traces() {
    local sampled unsampled n
    sampled=$(openssl rand -hex 16) unsampled=$(openssl rand -hex 16)
    await 90 "writes that are not sampled" write_everywhere "$unsampled" 00
    await 90 "sampled writes" write_everywhere "$sampled" 01
    for n in 1 2 3; do soon "MintTicket@r$n > raft.propose@r$n.* > raft.commit" tree "$sampled"; done
    soon 'raft.forward@r. > raft.commit@r' tree "$sampled"
    tree "$sampled" | grep raft.commit
    exits 1 grep "$unsampled" "$run"/logs/{plain,tls}.out
    python3 $scripts/search.py "$run/secrets" "$run"/logs/{plain,tls}.out
    stop plain
    soon_fails 14 'r1: traces are not exported' at 1 doctor
}

scrape() {
    soon_fails 8 'no replica' at 1 debug log-level --replica r9
    soon 'grpc_method="InspectReplicas",grpc_code="NotFound"} [1-9]' metrics 1
    await 90 "another leader" palyra cluster transfer-leader
    soon '^palyra_leader_changes_total [1-9]' metrics 1
    metrics 1 >"$run/metrics"
    grep -q '^palyra_disk_fsync_duration_seconds_count [1-9]' "$run/metrics"
}

without_quorum() {
    stop r2 KILL
    stop r3 KILL
    soon_fails 14 '^critical *quorum' palyra doctor
    exits 14 palyra doctor --fail-on critical
    soon '^r2 *unreachable' palyra top -n 1 -d 100ms
    exits 12 new_bundle
    says r1/metrics.txt tar -tzf "$run/bundle.tgz"
    echo "without a quorum, doctor, top and the bundle show what is left"
}

# The package is only unpacked, because installing it starts a server. Before Debian 13, promtool is part of `prometheus`.
fetch_promtool() (
    mkdir -p "$tools" "$run/deb" && cd "$run/deb" &&
        { timeout 300 apt-get download promtool || timeout 300 apt-get download prometheus; } &&
        dpkg-deb --fsys-tarfile ./*.deb | tar -x -C "$tools" ./usr/bin/promtool && promtool --version
)

with_promtool() {
    command -v promtool >/dev/null || say "Unpacking Debian's promtool into $tools"
    { promtool --version || fetch_promtool || { timeout 300 apt-get update && fetch_promtool; }; } >/dev/null 2>&1 ||
        { echo "skipped: promtool: it is not installed, and apt-get cannot fetch it"; return; }
    promtool check config $rules/prometheus.yml
    promtool test rules $rules/alerts_test.yml
    # The dashboard's queries are parsed as recording rules.
    {
        printf 'groups:\n- name: dashboard\n  rules:\n'
        sed -n 's/\$__rate_interval/5m/g; s/^ *"expr": \(.*\),$/\1/p' $rules/dashboard.json | awk '{ print "  - {record: q" NR ", expr: " $0 "}" }'
    } >"$run/dashboard.yml"
    promtool check rules "$run/dashboard.yml"
    # These two were released with units that promtool advises against.
    grep -v -e palyra_quorum_age_milliseconds -e palyra_disk_sync_microseconds_total "$run/metrics" | promtool check metrics
}

names() {
    local name missing=""
    for name in $(sed -n 's/.*- alert: //p' $rules/alerts.yml); do
        [ -f "docs/alerts/$name.md" ] && grep -q "alertname: $name$" $rules/alerts_test.yml || die "$name lacks its page or its test"
    done
    for name in $(grep -ohE '\b(palyra|process|grpc_server)_[a-z_]+' $rules/{alerts.yml,dashboard.json} docs/reference/metrics.md | sort -u); do
        grep -qE "^(# TYPE )?$name[ {]" "$run/metrics" || missing+=" $name"
    done
    [ -z "$missing" ] || die "/metrics lacks:$missing"
    echo "each alert has a page and a test, and a replica shows every metric that is named"
}

start_collector
upgrade
log_levels
bundle
[ -z "${secure:-}" ] || traces
scrape
without_quorum
with_promtool
names
