# shellcheck shell=bash disable=SC2154,SC2016
# SSH, Ansible and Prometheus: docs/guides/ssh.md and exporters.md. These parts change the network, so they run last.

has_clients() { hash ansible-playbook jq rsync tinyproxy tmux prometheus 2>/dev/null; }
# Prometheus is only unpacked, because installing it starts a server.
install_clients() ( # install_clients DIRECTORY
    # shellcheck source=/dev/null
    cd "$source" && . .ci/toolchain.sh &&
        install_packages --no-install-recommends ansible-core jq rsync tinyproxy-bin tmux &&
        cd "$run" && mkdir -p "$1" && says '' apt-get download prometheus &&
        dpkg-deb --fsys-tarfile prometheus_*.deb | tar -x -C "$1" ./usr/bin/prometheus
)

# till-1 uses QUIC, till-2 a WebSocket, till-3 can reach only an HTTP proxy, and till-4 has a round trip of 1.5 s.
prepare_ports() {
    local tools=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/week net far
    [ -z "${loopback:-}" ] || return 0
    PATH=$PATH:/usr/sbin:$tools/usr/bin
    has_clients || [ "${PALYRA_INSTALL_TOOLS:-}" != 1 ] || install_clients "$tools"
    has_clients || { echo "skipped: week: $part and later parts need PALYRA_INSTALL_TOOLS=1"; exit; }
    net=$(cat subnet)
    loopback=127.${net#10.}.1 far=$net.$(cat machines/till-4/number)
    unset SSH_AUTH_SOCK {https,http,all,no}_proxy {HTTPS,HTTP,ALL,NO}_PROXY
    sed -i '/Include/d' .ssh/config

    says '' on till-2 'palyra-agent restart --transport websocket'
    printf '%s\n' "Listen $net.1" 'Port 13128' >tinyproxy.conf
    start tinyproxy tinyproxy -d -c tinyproxy.conf
    says '' on till-3 "ip rule add prohibit; ip rule add ipproto 6 dport 13128 lookup main
        palyra-agent restart --proxy http://$net.1:13128"

    start delay python3 "$source/tests/suites/week/delay.py" 0.75 near$$ far$$
    await 30 "the slow link" ip link set far$$ netns "$(pgrep -P "$(alive till-4.nspawn)" -x systemd)" up
    ip link set near$$ up
    ip route add "$far" dev near$$ src "$net.1"
    says '' on till-4 "ip route add $net.1 dev far$$ src $far; palyra-agent restart"
    await_job till-4
    start shell env SHELL=/bin/sh tmux -D -f /dev/null -S tmux.socket
    await 30 "tmux" test -S tmux.socket
}

terminal() { tmux -S "$run/tmux.socket" "$@"; }
shows() { await 90 "'$1' on the terminal" says "$1" terminal capture-pane -p -J; }
enter() { terminal send-keys "$1" Enter; }
responds() { local word=$RANDOM; enter "echo $word-\$HOSTNAME"; shows "^$word-$1"; } # responds MACHINE
open_shell() { # open_shell MACHINE
    terminal kill-session 2>/dev/null || true
    terminal new-session -d -x 80 -y 24 "$(written ssh 'palyra ssh ' | sed "s/till-1/$1/"); echo \"exit \$?\"; cat"
    shows "root@$1:"
}
all_closed() { await 90 "the end of all connections" lacks . palyra connection ls -o name; }
reasons() { palyra journal --action stream.closed --last "$1" -o jsonl | jq -r .detail.reason | sort -u | xargs; }
ended_as() { all_closed; says "^$1\$" reasons "${2:-1}"; } # ended_as REASON [COUNT]

# Runs a guide's listener on this lab's own loopback address, so that suites can run together.
localise() { sed "s/127\.0\.0\.1/$loopback/"; }
listen() { # listen PAGE START
    start forward sh -c "exec $(written "$@" | localise)"
    await 60 "the local port" says "pid=$(alive forward)," ss -Hltnp
}

logins() {
    local n
    prepare_ports
    says '^active' guide ssh 'palyra ssh root@till-1 systemctl'
    for n in 1 2 3; do
        lacks . on till-$n 'ss -Hltn not src 127.0.0.1'
        fails 42 "^till-$n" palyra ssh root@till-$n 'hostname; exit 42'
    done
    open_shell till-4
    enter 'stty size; while [ "$(stty size)" = "24 80" ]; do sleep 0.1; done; stty size; exit 3'
    shows '^24 80'
    terminal resize-window -x 132 -y 43
    shows '^43 132'
    shows '^exit 3'
    ended_as closed 5
    echo "ssh returned exit codes over QUIC, a WebSocket and a proxy; a terminal was resized at 1.5 s round trip"
}

tools() {
    prepare_ports
    local -x HOME=$run LC_ALL=C.UTF-8
    guide ssh 'palyra ssh-config'
    says '' guide ssh scp
    on till-1 'cat /etc/os-release' | cmp - os-release
    mkdir -p prices/new
    head -c 3M /dev/urandom >'prices/new/a b'
    guide ssh rsync
    on till-1 'cat "/srv/prices/new/a b"' | cmp - 'prices/new/a b'

    says '' guide ssh 'palyra node label'
    says '' palyra node rename till-3 '{{ 6*7 }}'
    says '' palyra node label -l site=brno 'note={{ 7*8 }}' --yes
    says 'is listed as' guide ssh 'palyra node ls -o ansible'
    says '' palyra node rename '{{ 6*7 }}' till-3
    cp "$source/tests/suites/week/playbook.yml" .
    says 'till-1 .*changed=2' guide ssh ansible-playbook </dev/null
    says 'Welcome to till-3' on till-3 'cat /etc/motd'
    lacks Welcome on till-2 'cat /etc/motd'
    says '"{{ 6\*7 }} {{ 7\*8 }}"' ansible -i fleet.yml site_brno -m debug \
        -a 'msg="{{ palyra_name }} {{ palyra_labels.note }}"' </dev/null
    # Ansible's module `synchronize` gives these options to rsync in this way.
    says '' rsync -a --rsh "ssh $(jq -r .palyra.vars.ansible_ssh_common_args.__ansible_unsafe fleet.yml)" \
        playbook.yml root@till-1.palyra:/tmp/
    find .ansible/cp -type s -exec ssh -q -S {} -O exit none.palyra \;

    example ssh '"web"' | define till-1 ports
    # After the many changes of the earlier parts, the cluster may take only one report a minute from this machine.
    await 180 "the cluster to list the port" says 'registered.*yes' on till-1 'palyra-agent reload'
    on till-1 'systemd-run -q python3 -m http.server -b 127.0.0.1 -d /srv 8080'
    await 60 "the web server" on till-1 'curl -f 127.0.0.1:8080'
    listen ssh 'palyra node connect'
    says prices/ curl -fsS "http://$loopback:8080/"
    ended_as closed 5
    stop forward
    echo "scp, rsync, a playbook on site_brno and a web page worked; templates in a name and a label stayed text"
}

holds() { says '"value"' curl -fsS "http://$loopback:9090/api/v1/query" --data-urlencode "query=$1"; } # holds PROMQL
log_index() { palyra cluster status -o json | jq -e '[.. | .last_log_index? // empty | tonumber] | max'; }

scrapes() {
    local n rows index
    prepare_ports
    for n in 1 2 3 4; do says connected on till-$n "$(written exporters 'sudo ')"; done
    says '' guide ssh 'palyra node label'
    await 60 "the port of till-4" says metrics palyra node describe till-4
    listen exporters 'palyra node proxy'
    says 'nodename="till-1"' sh -c "$(written exporters curl | localise)"
    { echo 'global: {scrape_interval: 10s}'; example exporters scrape_configs | localise; } >prometheus.yml
    start prometheus prometheus --config.file prometheus.yml --storage.tsdb.path samples \
        --web.listen-address "$loopback:9090"
    await 120 "a scrape of each machine" holds 'sum(up) == 4'
    holds 'node_uname_info{instance="till-3", nodename="till-3", site="brno"}'
    rows=$(palyra journal --action stream. -o jsonl)
    # The cluster's other work, such as a health check, may write an entry, so one quiet period is enough.
    for n in 1 2 3 4 5; do
        [ $n != 5 ] || die "the log grew during each of four periods of scraping"
        index=$(log_index)
        await 120 "three more scrapes" holds "count(sum_over_time(up[1h]) - sum_over_time(up[1h] @ $(date +%s.%3N))
            >= 3) == 4"
        [ "$(log_index)" != "$index" ] || break
    done
    palyra journal --action stream. -o jsonl | diff - <(echo "$rows")
    stop prometheus
    all_closed
    stop forward
    echo "Prometheus discovered four machines; three more scrapes of each added no stream row and no log entry"
}

access() {
    prepare_ports
    says '' palyra operator add ann --role admin --out ann.json
    PALYRA_HOME=ann says '' bin/palyra context add ann --credential ann.json --use
    says '' guide ssh 'palyra approval policy set'
    fails 255 E3002 palyra ssh root@till-1 true
    start request sh -c "exec $(written ssh 'palyra connection request')"
    await 60 "the request" has_approval
    PALYRA_HOME=ann says '' bin/palyra approval decide "$(palyra approval ls -o name)" --allow
    await 60 "the end of the request" gone request
    fails 255 E3002 palyra ssh root@till-2 true
    open_shell till-1
    says 'till-1  *ssh' guide ssh 'palyra connection ls'
    says '' palyra connection close "$(palyra connection ls -o name)"
    shows 'exit 255'
    says cut guide ssh 'palyra journal'
    says '' palyra approval policy set --connections off
    echo "a second person allowed a shell on till-1 and no other machine; the shell was listed and closed"
}

shell_replica() { palyra connection ls -o json | field replica | tr -d r; }
session_replica() { palyra node describe spare -o json | field session_replica; }

cuts() {
    local own session killed took
    prepare_ports
    lab start spare
    says '' lab enrol spare --manage till
    fails 255 'port' palyra ssh root@spare true
    says connected on spare "$(grep -o 'sudo [^`]* restart --ssh' "$source/docs/guides/ssh.md")"
    open_shell spare
    says '' palyra device rotate spare --wait
    says '' palyra operator renew
    responds spare
    own=$(shell_replica)
    stop "r$((own % 3 + 1))" KILL
    await_job spare
    responds spare
    start_replica $((own % 3 + 1))

    session=$(session_replica) killed=$(date +%s%3N)
    stop "r$own" KILL
    says '^spare' palyra ssh root@spare hostname
    took=$(($(date +%s%3N) - killed))
    shows 'connect again'
    shows 'exit 255'
    start_replica "$own"
    ended_as 'closed replica_lost' 2

    open_shell spare
    says '' palyra device revoke spare --reason stolen --yes
    enter 'touch /root/late'
    shows 'exit 255'
    on spare 'test ! -e /root/late'
    ended_as revoked
    lab stop spare
    echo "a shell outlived two renewals and another replica, and took no input after a revocation;" \
        "ssh worked $took ms after the shell's replica r$own was killed, with the node's session on r$session"
}
