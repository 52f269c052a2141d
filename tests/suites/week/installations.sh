# shellcheck shell=bash disable=SC2154
# The other ways to install an agent, and their conversion.

device_of() { palyra node describe "$1" -o json | field device_id; }

keeps_its_options() { # keeps_its_options MACHINE UNIT
    says connected on "$1" 'palyra-agent restart --label "note=a b" --transfer-rate 2MB/s'
    says "journalctl -u $2" on "$1" 'palyra-agent status'
    on "$1" "systemctl restart $2"
    await_job "$1"
    says "$1" palyra node ls -l 'note=a b'
}

conversion() {
    local device
    lab start plain
    says 'palyra-node runs' lab enrol plain "$(trusted old-key)"
    says '^root$' on plain 'stat -c %U /var/lib/palyra-node'
    device=$(device_of plain)
    keeps_its_options plain palyra-node
    # An agent that cannot start as its new user goes back to root.
    printf '[Service]\nExecStartPre=/usr/bin/test -w /root\n' |
        on plain 'cat >/etc/systemd/system/palyra-node.service.d/own.conf'
    fails 7 'the change was undone' on plain 'palyra-agent manage'
    await_job plain
    on plain 'rm /etc/systemd/system/palyra-node.service.d/own.conf'
    # shellcheck disable=SC2016 # This is the text of the guide.
    says 'as the user palyra-node' on plain "$(written operate 'sudo "$(command -v palyra-agent)" manage')"
    says "$device" device_of plain
    works_as_an_administrator plain palyra-node
    fails 1 'nothing was installed' lab enrol plain --manage till --port 'a=1;id'
    says 'palyra-node runs' lab enrol plain --manage till,dbus --port metrics=9100 --files /srv/exchange
    on plain 'mv /etc/palyra/trusted-keys.toml /root'
    says 'does not let the cluster upgrade' lab enrol plain --manage till,dbus "$(trusted old-key)" --trust-bundles '*'
    says '' palyra node cp old-key.pub plain:/srv/exchange/
    await 60 "the port" says metrics palyra node describe plain
    says running palyra node invoke plain service.status --set unit=dbus
    on plain 'echo "[\"--label\", \"planted=yes\"]" >/var/lib/palyra-node/run/started.json'
    lacks planted on plain 'palyra-agent restart --label a=b; systemctl cat palyra-node'
    script wait root 'sleep 602' | define plain own
    await 60 "a root job" palyra node invoke plain wait --no-wait
    await 60 "its program" on plain 'pgrep -fx "sleep 602"'
    palyra device revoke plain --reason sold --yes >/dev/null 2>&1
    await 60 "the end of the job" on plain '! pgrep -fx "sleep 602"'
    says 'plain .*,revoked' palyra node ls
    fails 1 'N05.*revoked' lab enrol plain
    lacks 'runner\|zz-managed' on plain 'palyra-agent uninstall --data-dir /var/lib/palyra-node
        find /etc/palyra /etc/systemd/system'
    lab stop plain
    echo "a root agent kept its options under systemd and was converted; the line failed on a revoked machine"
}

enrolment_key() { says '' palyra pairing key create "$1" --uses 1 --approve --file "share/$1.key"; }

package() {
    mkdir agents
    cp bin/agents/palyra-agent-linux-* agents/
    : >agents/THIRD-PARTY-NOTICES
    PALYRA_AGENTS=agents says Built "$source/packaging/package-agent" share
    enrolment_key packaged
    lab start packaged
    says 'systemctl enable --now palyra-agent' on packaged 'dpkg -i /share/palyra-agent_*.deb >/dev/null
        sudo -u palyra-agent palyra-agent pair --data-dir /var/lib/palyra-agent --ticket-file - </share/packaged.key'
    # Root must not run what the agent's user has written, even if the agent is stopped.
    says connected on packaged 'palyra-agent restart --data-dir /var/lib/palyra-agent'
    says '^palyra-agent$' on packaged 'ps -o user:20= -C palyra-agent | sort -u | xargs; systemctl stop palyra-agent'
    # Release 0.3 documented this drop-in.
    printf '[Service]\nUser=root\nGroup=root\nCapabilityBoundingSet=~\nProtectSystem=no\n' |
        on packaged 'install -D -m 644 /dev/stdin /etc/systemd/system/palyra-agent.service.d/override.conf
            systemctl daemon-reload; systemctl -q enable --now palyra-agent'
    await_job packaged
    says options.conf on packaged 'palyra-agent install --system --data-dir /var/lib/palyra-agent'
    says 'as the user palyra-agent' on packaged "$(written root 'sudo "')"
    works_as_an_administrator packaged palyra-agent
    keeps_its_options packaged palyra-agent
    script own root 'dpkg -i /share/palyra-agent_*.deb' | on packaged 'cat >>/etc/palyra-agent/capabilities.toml'
    palyra node reload packaged >/dev/null
    says 'Setting up' palyra node invoke packaged own
    says '' on packaged "$(written root 'sudo systemctl disable')"
    says '' on packaged 'dpkg -i /share/palyra-agent_*.deb; systemctl restart palyra-agent'
    fails 3 inactive on packaged 'systemctl is-active palyra-runner.socket'
    says '' on packaged 'palyra-agent manage'
    lacks runner on packaged 'dpkg --purge palyra-agent >/dev/null; ls -R /etc/systemd/system; ls /var/lib'
    palyra device revoke packaged --reason purged --yes >/dev/null 2>&1
    lab stop packaged
    echo "the package's agent with the root drop-in was converted, and a job installed its package again"
}

released_agent() {
    local old device
    old=$("$source/tests/released/programs" --build f36e38c)
    strip -o share/old-agent "$old/palyra-agent"
    enrolment_key old
    lab start old
    says '' on old 'install /share/old-agent /usr/local/bin/palyra-agent
        palyra-agent install --system --data-dir /var/lib/palyra-node --ticket-file /share/old.key --label age=old
        systemctl enable --now palyra-node'
    await_job old
    device=$(device_of old)
    says 'as the user palyra-node' lab enrol old --manage till
    says "$device" device_of old
    says '1 of 1 succeeded' palyra node invoke -l age=old service.restart --set unit=till
    # Later parts act on all machines, and this one trusts no key for bundles.
    says '' palyra device remove old --revoke --reason tested
    echo "one install line converted an agent of release 0.3, with its identity and labels"
}
