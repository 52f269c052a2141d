# shellcheck shell=sh
# The capabilities for systemd units and their logs.

show() { systemctl show --value --property "$1" -- "$2"; }
state() {
    printf '%s %s\n' unit "$(show Id "$1")" state "$(show ActiveState "$1")" detail "$(show SubState "$1")" \
        enabled "$(show UnitFileState "$1")"
}
service_status() {
    need_systemd
    loaded=$(show LoadState "$1")
    [ "$loaded" != not-found ] || fail "this machine has no unit $1"
    { state "$1"; echo "since $(show StateChangeTimestamp "$1")"; echo "restarts $(show NRestarts "$1")"; } | object
}
change() { # change VERB UNIT
    code=0
    [ "$(show NeedDaemonReload "$2")" != yes ] || systemctl daemon-reload
    # A unit that has reached its limit of starts refuses further ones.
    systemctl reset-failed -- "$2" 2>/dev/null || true
    systemctl "$1" -- "$2" || code=$?
    if [ "$1" != stop ] && [ $code = 0 ]; then
        # A simple service counts as started even if it exits at once.
        restarts=$(show NRestarts "$2")
        sleep 1
        result=$(show Result "$2") # A target has none.
        if [ "${result:-success}" != success ] || [ "$(show NRestarts "$2")" != "$restarts" ]; then
            echo "$2 failed right after its start; see logs.read" >&2
            code=1
        elif [ "$(show ActiveState "$2")" = inactive ] && [ "$(show Type "$2")" != oneshot ]; then
            echo "$2 exited at once, or a condition of its unit is not met; see logs.read" >&2
            code=1
        fi
    fi
    state "$2" | object
    exit $code
}
service_start() { change start "$1"; }
service_stop() { change stop "$1"; }
service_restart() { change restart "$1"; }

logs_read() { # logs_read UNIT SINCE LINES PRIORITY
    # The journal does not know a unit by its aliases.
    unit=$(show Id "$1") || unit=$1
    namespace=$(show LogNamespace "$1") || namespace=
    # With --since, some versions of journalctl apply --lines to the oldest entries, so this function cuts the log.
    journalctl --unit "$unit" --since "-$2" --lines 0 --quiet
    since=-$2
    if [ -n "${PALYRA_LOGS_SINCE:-}" ] &&
        journalctl --unit "$unit" --since "$since" --until "$PALYRA_LOGS_SINCE" --quiet 2>/dev/null | grep -q .; then
        echo "-- earlier lines are left out, because they may have a secret that the machine has deleted --"
        since=$PALYRA_LOGS_SINCE
    fi
    # Without --all, journalctl replaces a line that has a carriage return or is not UTF-8 with "blob data".
    journalctl --unit "$unit" ${namespace:+"--namespace=+$namespace"} --since "$since" --priority "$4" \
        --output short-iso --no-hostname --quiet --all | tr -d '\000' | newest_lines "$3"
}

# Copies the newest lines without their colours, up to 200 kB. The result must also fit into 512 KiB of JSON, in which a
# control character takes six bytes, and a byte that the agent replaces because it is not UTF-8 takes three.
newest_lines() { # newest_lines COUNT
    awk -v most="$1" '
        function json_size(text,    bytes) {
            bytes = length(text) + 2
            bytes += 5 * gsub(/[\001-\037]/, "", text)
            bytes += gsub(/["\\]/, "", text)
            return bytes + 2 * gsub(/[^ -~]/, "", text)
        }
        {
            gsub(/\033\[[0-9;?]*[A-Za-z]/, "")
            line[NR] = length($0) > 50000 ? substr($0, 1, 50000) " ..." : $0
            size += length(line[NR]) + 1
            encoded += json_size(line[NR])
            while (NR - cut > most || size > 200000 || encoded > 500000) {
                cut++
                size -= length(line[cut]) + 1
                encoded -= json_size(line[cut])
                delete line[cut]
            }
        }
        END {
            if (cut) print "-- " cut " earlier lines are left out --"
            if (!NR) print "-- No entries --"
            for (i = cut + 1; i <= NR; i++) print line[i]
        }'
}
