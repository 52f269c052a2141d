# shellcheck shell=bash disable=SC2154
# The network of one scenario of tests/suites/networks, and the programs in it. Source this after tests/lib.sh, in namespaces
# of its own. This shell is the router and the operator. Each other host has a network namespace:
#
#   r1 r2 r3   10.0.0.11 to .13   the replicas
#   front      10.0.0.5           the proxy or balancer: proxy.example, fleet.example and enrol.fleet.example
#   machine    192.168.7.2        the agent. The router drops all its traffic, also DNS, except to one TCP port of front

guides=$PWD/docs/guides
front=10.0.0.5 machine=192.168.7.2

# guide PAGE HEADING LANGUAGE: the first such block after the heading that starts with these words.
guide() {
    awk -v heading="^#+ $2" -v start="\`\`\`$3" '
        $0 ~ heading { found = 1 }
        on && /^```/ { exit }
        on
        found && $0 == start { on = 1 }
        END { exit !on }' "$guides/$1.md"
}

add_host() { # add_host NAME ADDRESS BRIDGE
    ip netns add "$1"
    ip link add "$1" master "$3" up type veth peer name eth0 netns "$1"
    printf '%s\n' "link set lo up" "link set eth0 up" "address add $2/24 dev eth0" "route add default via ${2%.*}.1" | ip -n "$1" -batch -
}

lay_network() {
    local n
    mount -t tmpfs none /run
    mount -t tmpfs none /dev/shm
    ip -batch - <<END
link set lo up
link add site up type bridge
link add shop up type bridge
address add 10.0.0.1/24 dev site
address add 192.168.7.1/24 dev shop
END
    echo 1 >/proc/sys/net/ipv4/ip_forward
    printf '%s\n' "127.0.0.1 localhost" "$front proxy.example fleet.example enrol.fleet.example" >hosts
    for n in 1 2 3; do
        add_host r$n 10.0.0.1$n site
        echo "10.0.0.1$n r$n.example" >>hosts
    done
    add_host front $front site
    add_host machine $machine shop
    echo "nameserver 10.0.0.1" >resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    mount --bind hosts /etc/hosts
    mkdir home
    hostname shop
}

# confine PORT NAME...: the machine can reach only this port of front, and resolve only these names of it.
# The set `first` records where its first datagram or connection went.
confine() {
    printf '%s\n' "127.0.0.1 localhost" "$front ${*:2}" >machine.hosts
    nft -f - <<END
table inet firewall {
    set first { type ipv4_addr; size 1; flags dynamic; }
    chain shop {
        type filter hook prerouting priority 0; policy drop; iifname != shop accept
        tcp flags syn add @first { ip daddr }
        meta l4proto udp add @first { ip daddr }
        ip daddr $front tcp dport $1 accept
    }
}
END
    fails 28 '' on_machine curl -sk --max-time 1 https://10.0.0.11:7440/
}

# on_machine [VARIABLE=VALUE...] COMMAND...: runs it on the machine, with an otherwise empty environment.
on_machine() {
    ip netns exec machine sh -c 'mount --bind machine.hosts /etc/hosts && exec "$@"' sh \
        env -i PATH="$run/bin:/usr/bin:/bin" HOME="$run/home" "$@"
}

# Prefixes its arguments with another user id. Squid drops root's rights in a way that fails in a user namespace.
unprivileged=(unshare --map-user=1000 --map-group=1000)

serve() { # serve PORT NAME COMMAND...: starts a server on front, and waits until it listens
    start "$2" ip netns exec front "${@:3}"
    await 120 "$2 to listen" says LISTEN ss -N front -Hltn "sport = $1"
}

start_squid() {
    echo "anna:$(openssl passwd -apr1 secret)" >squid.users
    cat >squid.conf <<END
http_port $front:3128
auth_param basic program /usr/lib/squid/basic_ncsa_auth $run/squid.users
acl staff proxy_auth REQUIRED
acl https port 443
http_access deny !CONNECT
http_access deny !https
http_access allow staff
http_access deny all
visible_hostname proxy.example
access_log stdio:$run/logs/squid.access
cache_log $run/logs/squid.log
pid_filename none
netdb_filename none
pinger_enable off
cache deny all
max_filedescriptors 1024
END
    serve 3128 squid "${unprivileged[@]}" squid -N -f squid.conf
}

# It opens every TLS connection with its own CA, and writes what it saw to the file `flows`.
start_mitmproxy() {
    serve 3128 mitmproxy mitmdump --set confdir=mitmproxy --listen-port 3128 --ssl-insecure --save-stream-file flows
}

start_haproxy() { # start_haproxy HEADING
    guide load-balancers "$1" haproxy >haproxy.cfg
    serve 443 haproxy haproxy -db -n 1000 -f haproxy.cfg
}

# Reads the configuration from standard input.
start_nginx() {
    cat - >nginx.conf
    serve 443 nginx nginx -p "$run" -e stderr -c nginx.conf -g "daemon off; master_process off; user root; pid nginx.lock;"
}

run_replica() { start "r$1" ip netns exec "r$1" bin/palyrad run --config "r$1/palyrad.toml"; }
await_replica() {
    await 120 "replica r$1" ready_or_gone "r$1"
    alive "r$1" >/dev/null || die "replica r$1 did not start: $(tail -n 1 "logs/r$1.err")"
}

# Adds the keys on standard input to their sections of a replica's configuration. r1.example stands for its own name.
configure() { # configure N
    local line section
    while read -r line; do
        case $line in
            \[*) section=$line; grep -qxF "$line" "r$1/palyrad.toml" || echo "$line" >>"r$1/palyrad.toml" ;;
            ?*) sed -i "/^\\$section/a ${line/r1.example/r$1.example}" "r$1/palyrad.toml" ;;
        esac
    done
}

# start_cluster HEADING [LINE...]: three replicas, restarted with the configuration under that heading of the guide, and these lines.
start_cluster() {
    local n where=(--listen-host 0.0.0.0 --base-port 7440)
    palyra cluster init --data-dir r1 "${where[@]}" --advertise-host r1.example --context local
    run_replica 1
    await_replica 1
    for n in 2 3; do
        palyra cluster join-token --name r$n -o json | field token |
            ip netns exec r$n bin/palyrad join --token-file - --data-dir r$n --name r$n "${where[@]}" --advertise-host r$n.example
        run_replica $n
        await_replica $n
    done
    palyra context add local --endpoints r1.example:7441,r2.example:7441,r3.example:7441
    await 120 "three voters" has_voters 3
    for n in 1 2 3; do
        stop r$n KILL
        { guide load-balancers "$1" toml; printf '%s\n' "${@:2}"; } | configure $n
    done
    for n in 1 2 3; do run_replica $n; done
    for n in 1 2 3; do await_replica $n; done
    await 120 "the advertised addresses" all_advertise
}
all_advertise() { [ "$(palyra cluster status -o json | grep -cE '"(public|node)_addr": "[^"]*:443"')" = 3 ]; }
