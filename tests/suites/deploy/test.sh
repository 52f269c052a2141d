#!/usr/bin/env bash
# Tries the ways to run palyrad: the systemd units and their security scores, configuration by environment and SIGHUP, the Helm
# chart against Kubernetes' schemas, and its pods as containers of the OCI image. packaging/try runs the units under systemd.
#
#   ./tests/suites/deploy/test.sh [units|reload|chart|pods]...     all parts, or some
#
# PALYRA_BIN names the folder of palyrad and palyra.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the folder of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT PALYRA_LOG
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-23440}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-deploy.XXXXXX")
. .ci/toolchain.sh
. cluster/lib.sh
. tests/lib.sh
ln -s "$(realpath "$PALYRA_BIN")" "$run/bin"
scripts=tests/suites/deploy
venv=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/deploy-tools
PATH=$PATH:/usr/sbin

skip() { echo "skipped: deploy, $part: $*"; }

units() {
    local unit told
    says --offline systemd-analyze --help 2>/dev/null || { skip "there is no systemd-analyze 250 or later"; return; }
    # The greatest exposure, in tenths. The node's unit leaves room for the programs that it runs.
    for unit in palyrad@.service:17 palyra-node.service:65 palyra-discord.service:17; do
        sed "s|/usr/bin/palyra-discord|/bin/true|; s|/usr/bin/|$run/bin/|" "packaging/${unit%:*}" >"$run/${unit%:*}"
        # An unknown key is only a warning.
        told=$(systemd-analyze verify --man=no --recursive-errors=no "$run/${unit%:*}" 2>&1) && [[ $told != *palyra* ]] || die "$told"
        systemd-analyze security --offline=true --threshold="${unit#*:}" "$run/${unit%:*}" | tail -n 1
    done
}

logged() { await 60 "'$1' in the log" grep -q -- "$1" "$run/logs/r1.err"; grep -m 1 -- "$1" "$run/logs/r1.err"; }
# Whether the node listener refuses more than four connections at once, and the 64 that are spare for operators.
crowd() (
    for _ in {1..70}; do exec {socket}<>"/dev/tcp/$host/$(node_port 1)"; done
    sleep 0.2
    grep -q 'reached limits.connections_per_source' "$run/logs/r1.err"
)

reload() {
    local config=$run/r1/palyrad.toml
    palyra cluster init --data-dir "$run/r1" --base-port "$base" >/dev/null
    says '^# sessions = 60000' "$run/bin/palyrad" config defaults
    fails 2 'E9101: PALYRAD_LOG_LEVL: .*`level`' env PALYRAD_LOG_LEVL=warn "$run/bin/palyrad" config check --config "$config"
    fails 2 'cannot read .*a.crt' env PALYRAD_HTTP_CERTIFICATE=a.crt PALYRAD_HTTP_KEY=a.key "$run/bin/palyrad" check-config --config "$config"
    PALYRAD_LISTEN_QUIC=off "$run/bin/palyrad" config check --config "$config"
    PALYRAD_LISTEN_QUIC=off start_replica 1
    grep -q quic=off "$run/logs/r1.out"

    sed -i 's/^level = .*/level = "info,palyra_server=debug"/' "$config"
    printf '[limits]\nconnections_per_source = 4\nsessions = 3\n' >>"$config"
    kill -HUP "$(alive r1)"
    logged 'nothing has changed.*limits.sessions'
    ! crowd && ! grep DEBUG "$run/logs/r1.err" || die "a bad file has changed something"

    sed -i 's/^sessions = 3/&0000/' "$config"
    kill -HUP "$(alive r1)"
    logged 'is reloaded changed="limits.connections_per_source, log.level"'
    logged 'need a restart keys="limits.sessions"'
    await 60 "the new limit" crowd
    logged DEBUG
    stop r1
}

chart_tools() {
    helm=$(conda_tool helm kubernetes-helm) || { skip "there is no helm"; return 1; }
    cmp -s $scripts/requirements.txt "$venv/installed" && return 0
    say "Installing kubernetes-validate with pip into $venv"
    python3 -m venv --clear "$venv" && timeout 600 "$venv/bin/pip" install -q -r $scripts/requirements.txt &&
        cp $scripts/requirements.txt "$venv/installed" || { skip "kubernetes-validate cannot be installed"; return 1; }
}
render() { "$helm" template palyra packaging/chart --namespace fleet --kube-version 1.26.0 --set image.repository=palyra "$@"; }

chart() {
    local values
    chart_tools || return 0
    for values in packaging/chart/values.yaml $scripts/values.yaml; do
        "$helm" lint --strict --quiet packaging/chart --set image.repository=palyra -f $values
        render -f $values >"$run/chart.yaml"
        "$venv/bin/kubernetes-validate" --strict -k 1.26 -k 1.37 "$run/chart.yaml" >"$run/told" || die "$(cat "$run/told")"
        echo "$values: $(grep -c passed "$run/told") schema checks passed"
    done
    fails 1 'set image.repository' render --set image.repository=
    fails 1 'must be one of' render --set replicas=2
    fails 1 "managed by the chart" render --set config.listen.base_port=9000
    for values in storage.size=10GB podAnnotations.a=1; do
        fails 1 'schema' render --set $values
    done
    # `helm template` does not print the notes, so a copy of the chart has them in a manifest.
    cp -r packaging/chart "$run/chart"
    echo 'notes: {{ include "palyra/templates/NOTES.txt" . | toJson }}' >"$run/chart/templates/notes.yaml"
    notes() { "$helm" template palyra "$run/chart" --kube-version 1.26.0 --set image.repository=palyra "$@"; }
    lacks warning: notes --set strict=true -f $scripts/values.yaml
    for values in nameOverride persistence storage.storageClass; do
        says "warning: unknown key $values" notes --set $values=x
        fails 1 "unknown key $values" render --set strict=true,$values=x
    done
    for values in 1.10 12345678901234567890; do
        fails 1 'put it in quotes' render -f <(echo "image: {tag: $values}")
    done
    says 'image: "palyra:20261225"' render -f <(echo 'image: {tag: 20261225}')
    fails 1 'put it in quotes' render --set strict=true -f <(echo 'image: {tag: 42}')
    for values in 10000000000 1e10 .5Ti; do
        says "storage: \"$values\"" render --set storage.size=$values
    done
    says '(POD_NAME).Fleet.Example' render --set external.domain=Fleet.Example
    says 'image: "palyra:20261225"' render --set image.tag=20261225
    says 'imagePullSecrets: ..."*name":"regcred"' render --set 'image.pullSecrets={regcred}'
    for values in 1palyra palyra.prod "$(printf 'p%.0s' {1..53})"; do
        fails 1 'release name' "$helm" template "$values" packaging/chart --set image.repository=palyra
    done
    says 'type: OnDelete' render --set updateStrategy=OnDelete
    says 'unhealthyPodEvictionPolicy: AlwaysAllow' render
    says 'publishNotReadyAddresses' grep -A 6 'name: palyra-all' <(render)
    fails 1 '^0$' grep -c UDP <(render --set external.domain=example.org,external.quic=false -s templates/services.yaml)
    fails 1 '^0$' grep -ci 'name: .*public' <(render)
    says 'value: "fleet.example:8443"' render --set public.host=fleet.example,public.port=8443
    says 'port: 443, targetPort: public' render --set public.host=fleet.example
    for values in public.host=fleet.example:443 public.port=0 'public.proxyProtocolFrom={lb.example}'; do
        fails 1 'schema' render --set "$values"
    done
    # Scaling must not change the pod template, or every replica restarts.
    pod_template() { render -s templates/statefulset.yaml "$@" | sed -n '/^  template:/,$p'; }
    diff <(pod_template --set replicas=3) <(pod_template --set replicas=5)
}

pods() {
    [ "$(id -u)" = 0 ] && command -v dpkg >/dev/null || { skip "it needs root on Debian or Ubuntu"; return; }
    chart_tools || return 0
    local tool missing=()
    for tool in busybox umoci runc ip:iproute2; do command -v "${tool%:*}" >/dev/null || missing+=("${tool#*:}"); done
    [ ${#missing[@]} = 0 ] || install_packages --no-install-recommends --no-remove "${missing[@]}" || { skip "no ${missing[*]}"; return; }
    unshare --net ip link add pods type bridge || { skip "there are no network namespaces with bridges"; return; }
    packaging/image "$run/image.tar"
    mkdir "$run/image"
    tar -C "$run/image" -xf "$run/image.tar"
    render --set-json 'config={"raft": {"log_entries": 2000000}, "http": {"trusted_origins": ["https://ops.example"]}}' \
        --set 'public.host=fleet.example,public.proxyProtocolFrom={192.0.2.0/24}' >"$run/pods.yaml"
    render --set maintenance=true >"$run/maintenance.yaml"
    unshare --net "$venv/bin/python" -u $scripts/pods.py "$run"
}

for part in ${*:-units reload chart pods}; do
    case $part in units | reload | chart | pods) say "-- $part"; "$part" ;; *) die "usage: ./tests/suites/deploy/test.sh [units|reload|chart|pods]..." ;; esac
done
