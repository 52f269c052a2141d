# shellcheck shell=bash disable=SC2154,SC2016
# Containers together with other features: docs/guides/deploy-containers.md.

# add_image DIRECTORY: puts an image with a shell there. The lab has no registry, so it is made of till-1's own files.
add_image() {
    [ -f share/shell.tar ] || on till-1 '
        podman="podman --root /var/tmp/store --runroot /run/store --storage-driver vfs --log-level error"
        programs="/bin/sh /bin/sleep /bin/chown"
        { printf "%s\n" $programs; ldd $programs | grep -o "\s/[^ ]*"; } | sed "s|^\s*/||" | sort -u |
            tar -C / -ch -T - | $podman import -q --change "ENV PATH=/bin" - localhost/shell >/dev/null
        $podman save -q -o /share/shell.tar localhost/shell'
    mkdir "$1"
    cp share/shell.tar "$1/"
}

container_data() {
    local data=/var/lib/palyra-apps/acme-box.till owners
    add_image acme-box
    push acme-box 1 <<'END'
trial.healthy_for = "1s"
[[service]]
name = "till"
image = "shell.tar"
state = "/data"
args = ["sh", "-c", """cd /data; [ -e sales ] || { echo older >sales; : >log; chown 33:44 sales; }; \
    trap exit TERM; sleep infinity & wait"""]
save = { paths = ["."], method = "stop" }
END
    start_saving acme-box box --every 1h
    owners=$(on till-2 "stat -c %u:%g $data/sales $data/log")
    says '^2$' eval 'sort -u <<<"$owners" | wc -l'
    on till-2 "echo newer >$data/sales"
    says requested palyra data restore acme-box till-2 --yes
    await 120 "the restore" says '^older$' on till-2 "cat $data/sales"
    await 120 "the container" on till-2 'systemctl is-active palyra-app-acme-box.till'
    [ "$(on till-2 "stat -c %u:%g $data/sales $data/log")" = "$owners" ]
    await 120 "the end of the restore" has_state acme-box ok
    remove_saver acme-box box
    echo "a container's data came back with both of their owners"
}

push_gate() { # push_gate VERSION
    push_firewall acme-gate "$1" <<END
[[service]]
name = "gate"
image = "shell.tar"
args = ["sh", "-c", "trap exit TERM; sleep 9999$1 & wait"]
END
}

container_firewall() {
    add_image acme-gate
    echo 'flush ruleset' >acme-gate/rules
    push_gate 1
    blocking_rules >acme-gate/rules
    push_gate 2
    says '1 of 1 succeeded' palyra bundle install acme-gate@1 --node till-1 --yes
    start_blocking acme-gate@2 gate
    await 30 "the new container" on till-1 'pgrep -fx "sleep 99992"'
    comes_back
    fails 12 '' palyra rollout get gate --wait
    says 'version 1 runs again' palyra rollout results gate -o json
    on till-1 'pgrep -fx "sleep 99991" >/dev/null; ! pgrep -fx "sleep 99992"'
    uninstall acme-gate
    echo "a firewall that cut the machine off went back together with the container of its bundle"
}
