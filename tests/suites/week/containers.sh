# shellcheck shell=bash disable=SC2154,SC2016
# Services that are containers, and downloads of changes: docs/guides/deploy-containers.md and bundles.md.

# grant MACHINE KEY BUNDLE LINE...: the owner adds an entry to the list of trusted keys. `ungrant` takes it out again.
grant() {
    printf '%s\n' '[[key]] # added' "public_key = \"$(cat "$2.pub")\"" "bundles = [\"$3\"]" "${@:4}" |
        on "$1" 'cat >>/etc/palyra/trusted-keys.toml; palyra-agent reload >/dev/null'
}
ungrant() { on "$1" 'sed -i "/# added/,\$d" /etc/palyra/trusted-keys.toml; palyra-agent reload >/dev/null'; }

# The guides name the lab and its directory as a checkout has them.
imitate_checkout() {
    mkdir -p cluster/example
    ln -sfn "$run" cluster/.lab
    printf '#!/bin/sh\nexec "%s/cluster/lab" "$@"\n' "$source" | install /dev/stdin cluster/lab
}
takes_orders() { await 120 "'$2' on $1" says "^$2" on "$1" 'curl -fsS 127.0.0.1:8080'; } # takes_orders MACHINE TEXT
unpacked_images() { on "$1" 'ls /var/lib/palyra-runner/.containers | wc -l'; }
push_orders() { # push_orders VERSION
    says '' palyra bundle pack share/orders --key orders-key --version "$1" --out "orders-$1.bundle"
    says '' palyra bundle push "orders-$1.bundle"
}

containers() {
    local start boot web=palyra-app-orders.web
    imitate_checkout
    cp -r "$source"/cluster/example/orders{,.toml} cluster/example/
    sed -i 's/^healthy_for = .*/healthy_for = "2s"/; s/^start_within = .*/start_within = "20s"/' \
        cluster/example/orders/bundle.toml
    cp plain-key orders-key
    for start in 'cp -r' './cluster/lab shell' 'palyra bundle '{pack,push} 'palyra node label till-'{1,2} "echo 'open"; do
        says '' guide deploy-containers "$start"
    done
    grant till-1 plain-key orders 'services = true'
    fails 12 'has containers.*containers = true' palyra bundle install orders --node till-1 --yes
    grant till-1 plain-key orders 'containers = true' 'devices = ["/dev/printer*"]'
    grant till-2 plain-key orders 'containers = true'
    says '2 working' guide deploy-containers 'palyra apply'
    takes_orders till-2 'Oslo has 0 orders'
    says 'Brno has 1 orders' on till-1 'curl -fsS -X POST 127.0.0.1:8080'
    says NOAUTH on till-1 'redis-cli ping'
    # nginx starts as the container's root and switches users. Neither is a user of the machine.
    says '^2$' on till-1 'ps -o uid= -C nginx | sort -u | awk "\$1 > 1879048191" | wc -l'
    lacks sesame on till-1 'sudo -u palyra-node grep -rs sesame /run /var/lib/palyra-* /etc/systemd || true; ps axww'
    says 'POST / HTTP' palyra node invoke till-1 logs.read --set unit=$web

    cp share/orders/app/app.py app.py
    sed -i 's/^# The first process/add_orders(100); print("no printer for", PASSWORD.decode()); sys.exit(5)\n&/' \
        share/orders/app/app.py
    says '' on till-1 /share/orders/make-images
    push_orders 1.1
    fails 7 'version 1.0 runs again.*exited with status 5' palyra deployment set orders --bundle orders@1.1
    says 'no printer for \[secret\]' palyra rollout results orders-r2 -o json
    says '2 working' palyra deployment rollback orders --yes
    takes_orders till-1 'Brno has 1 orders'
    takes_orders till-2 'Oslo has 0 orders'
    says '^3$' unpacked_images till-1
    says '^3$' unpacked_images till-2

    # Podman's monitor is killed, and then a Podman that is still starting the container.
    on till-1 "kill -KILL \$(systemctl show --value -p MainPID $web)
        timeout 30 sh -c 'until pid=\$(pgrep -xn podman); do :; done; kill -KILL \$pid'"
    takes_orders till-1 'Brno has 1 orders'
    on till-1 'rm -rf /var/lib/palyra-runner/.containers'
    await 120 "the repair of the images" says '^3$' unpacked_images till-1
    await 120 "the repair" says '2 working' palyra deployment wait orders
    takes_orders till-1 'Brno has 1 orders'

    boot=$(boot_of till-1)
    on till-1 'rm /var/lib/palyra-runner/.containers/orders.web.*/root/usr/sbin/nginx
        systemctl -q disable palyra-node; ip route save >/root/routes; ip route flush all
        systemctl reboot --no-block' || true
    await 120 "the reboot" has_rebooted till-1 "$boot"
    takes_orders till-1 'Brno has 1 orders'
    on till-1 'ip route restore </root/routes; systemctl -q enable --now palyra-node'
    await_job till-1

    # The printer is plugged in later, and a sale postpones the restart for it.
    says '' palyra deployment rm orders --yes
    sed 's|^# The first process|os.path.exists("/dev/printer0") and print(open("/dev/printer0", "rb").read(3))\n&|
        s/import socket/&\nimport builtins; print = lambda *text: builtins.print(*text, flush=True)/' \
        app.py >share/orders/app/app.py
    sed -i 's|^cpus = .*|&\ndevices = ["/dev/printer0"]|' share/orders/bundle.toml
    says '' on till-1 /share/orders/make-images
    push_orders 1.2
    says 'download: about 0\.[0-9] MB of' palyra bundle install orders@1.2 --node till-1 --dry-run
    fails 12 'uses the device /dev/printer0' palyra bundle install orders@1.2 --node till-2 --yes
    says '1 of 1 succeeded' palyra bundle install orders@1.2 --node till-1 --yes
    on till-1 'systemd-run -q -u sale flock --shared /run/palyra-apps/orders.app sleep infinity'
    await 30 "the sale" on till-1 '! flock -n /run/palyra-apps/orders.app true'
    on till-1 'mknod -m 600 /dev/printer0 c 1 5'
    await 30 "the wait for the sale" on till-1 'pgrep -f "^flock /run/palyra-apps/orders.app systemctl"'
    on till-1 'systemctl stop sale'
    await 60 "the printer" says 'x00' on till-1 'journalctl -u palyra-app-orders.app'

    says '2 of 2 succeeded' palyra bundle uninstall orders -l app=orders --yes
    lacks 'nginx\|redis\|conmon\|app.py\|container' on till-1 'ps axww -o comm,args | grep -v "bash -euc"'
    lacks 'palyra-container\|\.containers' on till-1 'cat /proc/[0-9]*/mountinfo 2>/dev/null || true'
    says '^0$' unpacked_images till-1
    on till-1 'test -d /var/lib/palyra-apps/orders.cache/appendonlydir'
    says '' palyra secret rm orders-cache --yes
    ungrant till-1
    ungrant till-2
    echo "three containers had their site's setting and secret, and came back from a crash, a kill and lost images"
}

# push_image VERSION: a release whose image has the directory share/tree as its only layer.
push_image() {
    on till-1 'podman="podman --root /share/store --runroot /run/store --storage-driver vfs --log-level error"
        tar -C /share/tree -c . | $podman import -q - big >/dev/null
        rm -f /share/big/big.tar; $podman save -q -o /share/big/big.tar big; $podman rmi -a >/dev/null'
    /usr/bin/time -o pack-kib -f %M palyra bundle pack share/big --key plain-key --version "$1" --out big.bundle \
        >pack.log 2>&1
    says '' palyra bundle push big.bundle
}
traffic() { on till-1 'cat /proc/net/dev' | awk '/:/ && $1 != "lo:" { sum += $2 + $10 } END { printf "%.0f\n", sum }'; }
install_image() { # install_image VERSION: prints the bytes on the machine's interface
    local before
    before=$(traffic)
    says '1 of 1 succeeded' palyra bundle install "big@$1" --node till-1 --yes || return
    echo $(($(traffic) - before))
}
rsync_bytes() {
    rsync -az --no-whole-file --delete --stats share/tree/ synced/ | tr -d , |
        awk '/^Total bytes (sent|received)/ { sum += $4 } END { print sum }'
}
# send_image VERSION PERCENT WHOLE DESCRIPTION
send_image() {
    local bytes
    push_image "$1"
    palyra bundle install "big@$1" --node till-1 --dry-run 2>&1 | grep -o 'download: .*'
    bytes=$(install_image "$1")
    echo "$4: $bytes bytes, or $((bytes * 10000 / $3)) of 10,000; rsync -z: $(rsync_bytes) bytes"
    [ $((bytes * 100)) -le $(($2 * $3)) ]
}
prepare_image() {
    [ -x /usr/bin/time ] || { . "$source/.ci/toolchain.sh" && install_packages time; }
    rm -rf share/tree share/big synced
    mkdir -p share/tree share/big
    printf '%s\n' 'name = "big"' 'version = "0"' '[[service]]' 'name = "idle"' 'image = "big.tar"' \
        "args = [\"/bin/sh\", \"-c\", \"trap exit TERM; sleep infinity & wait\"]" \
        '[trial]' 'healthy_for = "1s"' >share/big/bundle.toml
    on till-1 'cd /; tar -c --exclude=usr/{local,share/{locale,doc,man}} bin lib* usr | tar -C /share/tree -x'
    grant till-1 plain-key big 'containers = true'
}
remove_image() {
    says '1 of 1 succeeded' palyra bundle uninstall big --node till-1 --yes
    ungrant till-1
    rm -rf share/tree share/big share/store synced big.bundle
}

changes() {
    local whole
    prepare_image
    push_image 1
    whole=$(install_image 1)
    [ "$whole" -gt 50000000 ]
    echo "an image of $(wc -c <share/big/big.tar) bytes in $(find share/tree -type f | wc -l) files:" \
        "$whole bytes; rsync -z: $(rsync_bytes) bytes"
    sed -i '100i # one more line' share/tree/usr/lib/python3.*/argparse.py
    send_image 2 2 "$whole" "one line"
    sed -i '100i # another line' share/tree/usr/lib/python3.*/argparse.py
    find share/tree -exec touch -h {} +
    send_image 3 10 "$whole" "one line, and new times"
    remove_image
}

# Prints the highest peak of memory, in KiB, of each program that takes part in an installation.
watch_memory() {
    on till-1 'while [ ! -e /share/installed ]; do
        for pid in $(pgrep -x "palyra-agent|podman|exe"); do
            awk "/^Name/ { name = \$2 } /^VmHWM/ { print name, \$2 }" /proc/$pid/status 2>/dev/null || true
        done
        sleep 0.2
    done' | sort -k 2 -n | awk '{ peak[$1] = $2 } END { for (name in peak) print name, peak[name] }'
}
large_image() {
    local version watcher
    prepare_image
    head -c $((1024 - $(du -sm share/tree | cut -f 1) + 32))M /dev/urandom >share/tree/data
    for version in 11 12; do
        echo $version >>share/tree/data
        push_image $version
        rm -f share/installed
        watch_memory >peaks &
        watcher=$!
        install_image $version >/dev/null
        touch share/installed
        wait $watcher
        echo "pack $(cat pack-kib)" >>peaks
        echo "peak KiB for an image of $(wc -c <share/big/big.tar) bytes: $(paste -s -d , peaks)"
        awk '$2 > 128 * 1024 { exit 1 }' peaks
    done
    remove_image
}
