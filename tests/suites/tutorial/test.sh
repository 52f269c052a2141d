#!/usr/bin/env bash
# Follows docs/guides/tutorial.md as it is written, with the Debian package, on machines of ./cluster/lab. Needs root.
#
# Each block runs on the machines that its first line names. They share a working directory, in place of copying files.
# The cluster then gets a proxy and a worker, as docs/guides/egress.md says.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad, palyra and palyra-agent}"
PALYRA_CLUSTER_DIR=$(realpath "$(mktemp -d /var/tmp/palyra-tutorial.XXXXXX)")
export PALYRA_LAB_DIR=$PALYRA_CLUSTER_DIR
. cluster/lib.sh
. tests/lib.sh
. tests/suites/tutorial/tool.sh
machines=(r1 r2 r3 till-1 till-2 laptop)

lab() { cluster/lab "$@"; }
stop_all() { [ $EUID != 0 ] || lab down; }
as_user() { lab shell "$1" su - anna -s /bin/bash -c "cd /share/work && $2" </dev/null; } # as_user MACHINE SCRIPT

# The lab lets a machine reach only the host, but replicas must reach each other.
connect() {
    local name number
    for name in "${machines[@]}"; do
        number=$(cat "$run/machines/$name/number")
        echo "$(cat "$run/subnet").$number $name.example" >>"$run/share/hosts"
        ip link set "pl$(sha256sum <<<"$run" | cut -c1-8)-$number" type bridge_slave isolated off
    done
    for name in "${machines[@]}"; do
        lab shell "$name" sh -ec 'cat /share/hosts >>/etc/hosts; useradd --uid 1500 --create-home --groups sudo anna
            echo "%sudo ALL=(ALL:ALL) NOPASSWD: ALL" >/etc/sudoers.d/sudo'
    done
}

package() {
    mkdir "$run/agents"
    strip -o "$run/agents/palyra-agent-linux-$(uname -m)" "$PALYRA_BIN/palyra-agent"
    : >"$run/agents/THIRD-PARTY-NOTICES"
    PALYRA_AGENTS=$run/agents DPKG_DEB_COMPRESSOR_LEVEL=0 says Built ./cluster/package
    install -d -o 1500 "$run/share/work"
    cp "$(find dist -name 'palyra_*.deb' -newer "$run/agents")" "$run/share/work/$(grep -om 1 'palyra_.*deb' "$guide")"
    echo https://hooks.example/ops >"$run/share/work/hook-url.txt"
    lab shell r1 install /dev/stdin /usr/local/bin/git <"$(command -v git)"
    as_user r1 'git config --global user.name Admin && git config --global user.email admin@example.com
        git config --global init.templateDir ""'
}

# The tutorial asks for one file system for the backups of all replicas.
share_backups() {
    local name
    mkdir "$run/share/backups"
    for name in r1 r2 r3; do
        lab shell $name sh -ec "mount --bind /share/backups /var/backups/palyra; chown palyra: /var/backups/palyra
            systemctl restart palyrad@$name"
    done
}

guide=docs/guides/tutorial.md
for name in "${machines[@]}"; do
    lab start "$name" >"$run/start.log" 2>&1 || {
        [ $? = 77 ] || { cat "$run/start.log"; exit 1; }
        echo "skipped: tutorial: $(grep -m 1 -o 'this host cannot run a lab.*' "$run/start.log")"
        exit
    }
done
connect
package
awk -v to="$run/share/block" '/^```/ { on = /sh/; file = to (n += on) + 10; next } on { print >file }' $guide
for block in "$run"/share/block*; do
    read -r -a names <<<"$(sed -n '1s/^# on //p' "$block")"
    [ ${#names[@]} != 0 ] || die "a block of the tutorial names no machine: $(cat "$block")"
    if grep -q 'backup schedule' "$block"; then share_backups; fi
    for name in "${names[@]}"; do
        # The doctor has warnings here: the receiver does not exist, and the host's disk may be nearly full.
        as_user "$name" "bash -ex /share/${block##*/}" >>"$run/screen" 2>&1 || grep -qx 'palyra doctor' "$block" ||
            { tail -n 30 "$run/screen"; exit 1; }
    done
done
fails 3 'usermod -aG' lab shell r1 runuser -u nobody -- env HOME=/tmp/nobody \
    palyra cluster init --data-dir /var/lib/palyra/other
[ "$(as_user r1 'palyra cluster status -o json' | field voters)" = 3 ]
says '^ok  *backups' cat "$run/screen"
lacks 'does not let the cluster upgrade' cat "$run/screen"
says '^2$' grep -c '^Soup of the day' "$run/screen"
says 'till-2  *succeeded  *systemd' cat "$run/screen"
says '^till-1$' cat "$run/screen"
says '^lost writes  *0 of' cat "$run/screen"
lacks '^warning' cat "$run/screen"
for kind in '.*\.backup' '.*\.log' 'blob-'; do
    await 120 "palyra-$kind in the backups" says "^palyra-$kind" ls "$run/share/backups"
done
fails 3 E3101 as_user laptop 'palyra device revoke till-1 --reason mistake --yes'
echo "the tutorial led from six empty machines to three replicas, continuous backups, SSH, a deployment and a drill"

tool_with_secret

# These are the reasons for the second admin, for the service that owns the automation, and for the shared backups.
as_user laptop 'palyra context add deputy --credential deputy.json --use' >/dev/null 2>&1
says '' as_user laptop 'palyra operator remove admin --reason stolen --yes'
says '^state  *complete' as_user laptop 'palyra deployment wait menu'
says '^status  *active' as_user laptop 'palyra pairing key get shops'
echo "the second admin removed the first, the archive confirmed that, and the automation went on"
