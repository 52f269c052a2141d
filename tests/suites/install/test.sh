#!/usr/bin/env bash
# Pastes the install line of docs/guides/install-agent.md: with curl, wget and BusyBox, through a proxy, twice, and with an
# altered script and program. It runs in namespaces of its own, in which the system's directories are empty.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/install/test.sh
# shellcheck disable=SC2154,SC2016,SC2001
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad, palyra and palyra-agent}"
PATH=$PATH:/usr/sbin
skip() { echo "skipped: install: $*"; exit 0; }
if [ $$ != 1 ]; then
    # shellcheck source=/dev/null
    [ "${PALYRA_INSTALL_TOOLS:-}" != 1 ] || hash busybox wget 2>/dev/null ||
        (. .ci/toolchain.sh && install_packages busybox wget) || true
    for program in curl /usr/bin/python3 ip openssl; do command -v $program >/dev/null || skip "there is no $program"; done
    namespaces=(unshare --net --mount --pid --fork --mount-proc --kill-child)
    [ "$(id -u)" = 0 ] || namespaces+=(--map-root-user)
    "${namespaces[@]}" true 2>/dev/null || skip "this user cannot make namespaces"
    exec "${namespaces[@]}" tests/suites/install/test.sh
fi
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT {https,http,all}_proxy {HTTPS,HTTP,ALL}_PROXY
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-install.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
guide=$PWD/docs/guides/install-agent.md servers=$PWD/tests/suites/install/servers.py
program=palyra-agent-linux-$(uname -m)

# paste MACHINE LINE [VARIABLE=VALUE...]: runs the line as a user whose home is the directory MACHINE.
paste() {
    mkdir -p "$1"
    unshare --map-user=1000 --map-group=1000 env -i HOME="$run/$1" PATH=/usr/bin:/bin "${@:3}" sh -c "$2"
}
paste_as_root() { env -i PATH="$run/systemd:/usr/bin:/bin" sh -c "$1"; }
agent() { paste "$1" "\$HOME/.local/bin/palyra-agent ${*:2}"; }
works() { await 60 "a job on $1" palyra node invoke "$1" echo --timeout 5s; }
from() { sed "s/PALYRA_FROM=\"[^\"]*\"/PALYRA_FROM=\"$1\"/" <<<"$line"; } # the line, with other addresses
is_empty() { [ -z "$(find "$1" -type f)" ]; }
status_of() { curl -sk --path-as-is -o /dev/null -w '%{http_code}' "https://$host:$base$1"; }

the_guide() {
    local create pid
    create=$(grep -m 1 '^palyra pairing key create' "$guide")
    eval "$create" >created
    line=$(sed -n 's/^install  *//p' created)
    says 'no agent for .*linux-armv7' cat created
    [ ${#line} -lt 1000 ]
    # The guide's example has the form of the real line.
    [[ $(grep -m 1 '^echo palyra-ticket' "$guide") == "echo "*" | sh -c '"*"' install"* && $line == "echo "*" | sh -c '"*"' install" ]]
    paste till "$line --name till --label role=till --link metered"
    works till
    says online palyra node ls -l role=till,site=brno
    says 'nothing has changed' agent till reload
    pid=$(agent till status -o json | field pid)
    says 'already runs' paste till "$line"
    [ "$(agent till status -o json | field pid)" = "$pid" ]
    [ "$(palyra pairing key get shops -o json | field used)" = 1 ]
    # The whole output serves as the key's file, and the line without the secret reads it.
    cp created shops.key
    says 'already runs' paste till "$(palyra pairing key get shops --install)"
    palyra pairing key create stored --uses 1 --file filed.key -o json >filed
    says '"install": *"cat filed.key | sh' cat filed
    fails 1 '' grep palyra-ticket filed
}

# The line comes from a file with CRLF, and the home directory has a space and a quote in its name.
pasted_hints() {
    local home="jo's shop" hint
    paste "$home" "$line --name jo --link metered"$'\r' 2>hints
    hint=$(sed -n 's/^To start the agent at boot: //p' hints)
    says installed paste "$home" "$hint"
    hint=$(sed -n 's/^To find palyra-agent by its name: //p' hints)
    says stopped paste "$home" "$hint; palyra-agent stop"
    says "start --ticket-file 'a b.key'" palyra pairing key create spaced --uses 1 --file 'a b.key'
}

denied_reload() {
    echo 'permit (principal, action == Action::"run", resource);' >policy.cedar
    palyra policy set -f policy.cedar --yes
    fails 3 E0220 palyra node reload till
    palyra node reload till 2>denial || true
    fails 1 '' grep 'earlier release' denial
    palyra policy remove --yes
}

altered_downloads() {
    local size
    mkdir -p www/v1/agents
    curl -fsSk "https://$host:$base/v1/install.sh" >script
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=other -keyout www/server.pem -out www/server.pem 2>/dev/null
    start servers env -C www /usr/bin/python3 "$servers"
    await 60 "the servers" grep -q ready logs/servers.out
    sed '2i touch $HOME/ran' script >www/v1/install.sh
    fails 1 'nothing ran.*pairing key get shops --install' paste victim "$(from $host:8443)"
    is_empty victim
    cp script www/v1/install.sh
    printf '#!/bin/sh\ntouch $HOME/ran\nexit\n' >"www/v1/agents/$program"
    truncate -r "bin/agents/$program" "www/v1/agents/$program"
    fails 1 'wrong SHA-256; nothing was installed' paste victim "$(from $host:8443)"
    is_empty victim
    fails 1 '' grep -q 'palyra-ticket' logs/servers.err
    size=$(wc -c <script)
    for cut in $(seq 1 211 "$size") $(seq $((size - 24)) $((size - 2))); do
        head -c "$cut" script >part
        paste victim "echo key | sh part" PALYRA_FROM="$host:$base" 2>/dev/null || true
        is_empty victim
    done
    # A dead address and an altered program do not matter while one replica is good.
    paste victim "$(from "$host:1 $host:8443 $host:$(port 2 0)") --name victim"
    works victim
    [ ! -e victim/ran ]
    agent victim stop
}

other_platforms() {
    mkdir arm
    printf '#!/bin/sh\n[ $1 = -s ] && echo Linux || echo $MACHINE\n' >arm/uname
    chmod +x arm/uname
    fails 1 'add palyra-agent-linux-armv7' paste pi "$line" PATH="$run/arm:/usr/bin:/bin" MACHINE=armv7l
    fails 1 'cannot install on Linux mips' paste pi "$line" PATH="$run/arm:/usr/bin:/bin" MACHINE=mips
    is_empty pi
    echo secret >bin/agents/notes
    for path in notes palyra-agent-linux-armv7 ../palyrad ..%2fpalyrad "$program%2f..%2f..%2fpalyrad"; do
        [ "$(status_of "/v1/agents/$path")" = 404 ]
    done
}

# The image is for another processor, and its program is a text that cannot run here.
mounted_image() {
    local options="--image '$run/the image' --name 'pi-{serial}' --manage till" current
    mkdir -p 'the image'/usr/{lib/systemd,local} outside
    fails 1 'has no systemd' paste_as_root "$line $options"
    { head -c 18 /bin/sh; printf '\267\0'; } >'the image/usr/lib/systemd/systemd'
    ln -s "$run/outside" 'the image/usr/local/bin'
    fails 1 'leads out of the image' paste_as_root "$line $options"
    rm 'the image/usr/local/bin'
    echo 'for a Raspberry Pi' >bin/agents/palyra-agent-linux-aarch64
    current="cat shops.key | $(palyra pairing key get shops --install | cut -d '|' -f 2-)"
    fails 2 "unexpected argument '--lable'" paste_as_root "$current $options --lable a=b"
    fails 2 'the placeholders are' paste_as_root "$current --image 'the image' --name 'pi-{serail}'"
    fails 2 N1181 paste_as_root "$current $options --link metered --transport quic"
    fails 2 'needs an enrolment key' paste_as_root "${current/cat shops.key/echo palyra-ticket.AgAA} $options"
    fails 1 'not an absolute path' paste_as_root "$current $options --capabilities own.toml"
    is_empty 'the image/usr/local'
    says 'has no identity' paste_as_root "$current $options"
    cmp bin/agents/palyra-agent-linux-aarch64 'the image/usr/local/bin/palyra-agent'
    says '^600$' stat -c %a 'the image/etc/palyra-first-boot/key'
    says "first-boot --name 'pi-{serial}' '--manage=till'" cat 'the image/etc/palyra-first-boot/run'
    says 'has no identity' paste_as_root "$current $options --without-key"
    fails 1 '' grep -rq palyra-ticket 'the image'
    rm bin/agents/palyra-agent-linux-aarch64
}

other_tools() {
    local tool
    if command -v busybox >/dev/null; then
        mkdir busybox
        busybox --install -s busybox
        ln -s "$(command -v openssl)" busybox/
        paste alpine "$line --name alpine --proxy none" PATH="$run/busybox" HTTPS_PROXY=http://$host:1
        works alpine
        agent alpine stop
    else
        echo "skipped: install with BusyBox: it is not installed"
    fi
    command -v wget >/dev/null || { echo "skipped: install with wget: it is not installed"; return; }
    mkdir few
    for tool in sh wget openssl cat chmod cut dd find grep head id mkdir mktemp mv rm sed sync uname wc; do ln -s "$(command -v $tool)" few/; done
    paste office "$(from "fleet.test:$base") --name office" PATH="$run/few" HTTPS_PROXY=http://$host:3128
    agent office restart
    says "$host:3128" cat office/.local/share/palyra/node/run/proxy.json
    works office
    agent office stop
}

# A stand-in records the calls of systemctl, and runs the unit's command.
as_root_with_systemd() {
    [ -d /etc/systemd ] || { echo "skipped: install as a service: there is no /etc/systemd"; return; }
    for directory in /run /usr/local/bin /var/lib /etc/systemd; do mount -t tmpfs none $directory; done
    mkdir -p /run/systemd/system systemd
    install /dev/stdin systemd/systemctl <<END
#!/bin/sh
echo "\$*" >>$run/calls
case \$1 in
    is-*) exit 1 ;;
    start) sh -c "\$(sed -n 's/^ExecStart=//p' /etc/systemd/system/palyra-node.service)" >$run/logs/service.log 2>&1 & ;;
esac
END
    paste_as_root "$(from "fleet.test:$base") --name service --proxy http://$host:3128"
    says 'daemon-reload enable palyra-node .* start palyra-node' xargs -a calls
    works service
    says connected env -i HOME="$run/root" /usr/local/bin/palyra-agent status
    says 'nothing has changed' sh -c "$(sed -n 's/^ExecReload=//p' /etc/systemd/system/palyra-node.service)"
}

# The package's bundle replaces the plain programs, and the line creates the list of trusted keys.
from_the_bundle() {
    local key current
    command -v ssh-keygen >/dev/null || { echo "skipped: install from a bundle: there is no ssh-keygen"; return; }
    ssh-keygen -q -t ed25519 -N '' -C "jo's key" -f signer
    key=$(cat signer.pub)
    mkdir built
    { cat "bin/agents/$program"; echo bundled; } >"built/$program"
    touch built/THIRD-PARTY-NOTICES
    env -C "${guide%/docs/*}" SOURCE_DATE_EPOCH=1 PALYRA_BIN="$run/bin" PALYRA_AGENTS="$run/built" PALYRA_SIGNING_KEY="$run/signer" \
        bash -ec '. packaging/lib.sh; add_downloads "$1"' - "$run/packaged"
    cp packaged/share/palyra/agents/palyra-agent.bundle bin/agents/
    fails 1 'nothing ran' paste signed "$line"
    current=$(palyra pairing key get shops --install)
    fails 1 'needs one SSH public key' paste signed "$current --trust-key 'ssh-ed25519 AAAA\"x'"
    fails 1 'incomplete' paste signed "$current --trust-bundles hello"
    is_empty signed
    # The system's /etc stays as it is.
    mkdir etc
    cp -R /etc/{passwd,group,hosts,alternatives} etc/ 2>/dev/null || true
    mount --bind etc /etc
    paste_as_root "export PALYRA_INSTALL_DIR=$run/signed; $current --data-dir $run/signed/node --name signed --trust-key \"$key\""
    cmp "built/$program" signed/palyra-agent
    palyra bundle verify bin/agents/palyra-agent.bundle --trusted-keys /etc/palyra/trusted-keys.toml
    says '^0 644$' stat -c '%u %a' /etc/palyra/trusted-keys.toml
    says agent.upgrade signed/palyra-agent status --data-dir signed/node
    fails 1 'has other entries' paste signed "$current --trust-key=\"$key\" --trust-bundles 'acme-*'"
    signed/palyra-agent stop --data-dir signed/node
    umount /etc
    rm bin/agents/palyra-agent.bundle
}

# After an upgrade, the old line runs nothing, and the current line replaces the program and restarts the agent.
upgrade() {
    local pid
    pid=$(agent till status -o json | field pid)
    { cat "bin/agents/$program"; echo newer; } >newer
    mv newer "bin/agents/$program"
    fails 1 'nothing ran' paste till "$line"
    paste till "$(palyra pairing key get shops --install)"
    cmp "bin/agents/$program" till/.local/bin/palyra-agent
    [ "$(agent till status -o json | field pid)" != "$pid" ]
    works till
    rm "bin/agents/$program"
    says 'no agent for linux-x86_64, linux-aarch64, linux-armv7; copy' palyra pairing key create none --uses 1
}

build
cd "$run"
ip link set lo up
birth
await 60 "the feature level of enrolment keys" says '; feature level [5-9]' palyra cluster status
for step in the_guide pasted_hints denied_reload altered_downloads other_platforms mounted_image other_tools from_the_bundle \
    as_root_with_systemd upgrade; do
    say "== $step"
    $step
done
echo "ok: install"
