# shellcheck shell=sh
# The standard checks. Each gets its two thresholds, and then the names to ignore.
#
# A check is `ok` only about what it has seen. Its `observe_` function prints findings, the worst first, as lines of
# the form `critical|warning|unknown TEXT`. `run_check` turns them into the cause and the exit code.

# A known fault decides the state, and the cause also names what was not seen. An observer that exits early makes the
# check `unknown`, with its last message.
run_check() { # run_check OBSERVER ARGUMENT...
    { exec 2>&1; "$@"; echo complete; } | tr '|' '?' | awk '
        function add(list, text) { return list == "" ? text : list "; " text }
        function shorten(text, most) {
            if (length(text) <= most) return text
            text = substr(text, 1, most - 3)
            sub(/ [^ ]*$/, "", text)
            return text " ..."
        }
        $1 == "critical" { code = 2; faults = add(faults, substr($0, 10)); next }
        $1 == "warning" { if (!code) code = 1; faults = add(faults, substr($0, 9)); next }
        $1 == "unknown" { unseen = add(unseen, substr($0, 9)); next }
        $0 == "complete" { is_complete = 1; next }
        NF { message = $0 }
        END {
            if (!is_complete) unseen = add(unseen, message == "" ? "the check failed without a message" : message)
            # The agent keeps 200 bytes. Up to half of them are reserved for what was not seen.
            if (unseen == "") cause = shorten(faults, 200)
            else cause = add(shorten(faults, length(unseen) < 98 ? 198 - length(unseen) : 100), unseen)
            if (cause != "") print shorten(cause, 200)
            exit code ? code : unseen == "" ? 0 : 3
        }'
}

# Reads lines of the form `NUMBER TEXT`, and prints a finding for each that reaches a threshold.
judge() { # judge WARNING CRITICAL
    sort -k 1,1nr -k 2 | awk -v warning="$1" -v critical="$2" '$1 + 0 >= warning + 0 {
        level = $1 + 0 >= critical + 0 ? "critical" : "warning"
        sub(/^[^ ]*/, level)
        print }'
}
is_ignored() { # is_ignored NAME PATTERN...
    candidate=$1
    shift
    for pattern; do
        # shellcheck disable=SC2254
        case $candidate in $pattern | $pattern.service) return 0 ;; esac
    done
    return 1
}
without() { # without PATTERN...: copies the lines whose first word matches no pattern
    while read -r name rest; do
        is_ignored "$name" "$@" || printf '%s\n' "$name${rest:+ $rest}"
    done
}
judge_list() { # judge_list TITLE LINES WARNING CRITICAL PATTERN...
    names=$(lines "$2" | cut -d ' ' -f 1 | { shift 4; without "$@"; })
    number=$(count "$names")
    printf '%s\n' "$number $1 ($number): $(lines "$names" | joined ' ')" | judge "$3" "$4"
}

check_memory() { run_check observe_memory "$@"; }
observe_memory() {
    used=$(awk '$1 == "MemTotal:" { total = $2 } $1 == "MemAvailable:" { available = $2 }
        END { if (total > 0 && available != "") print int(100 - 100 * available / total) }' /proc/meminfo)
    [ -n "$used" ] || fail "/proc/meminfo does not have MemTotal and MemAvailable"
    echo "$used $used% of the memory is in use" | judge "$1" "$2"
}

check_units() { run_check observe_units "$@"; }
observe_units() {
    need_systemd
    units=$(systemctl list-units --all --full --plain --no-legend 2>&1) ||
        fail "systemctl failed: $(lines "$units" | joined ' ')"
    # In a chroot, systemctl succeeds and lists nothing.
    lines "$units" | grep -q ' loaded ' || fail "systemctl lists no units: $(lines "$units" | joined ' ')"
    judge_list "failed units" "$(lines "$units" | awk '$3 == "failed" || $4 ~ /^auto-restart/')" "$@"
}

check_updates() { run_check observe_updates "$@"; }
observe_updates() {
    find_manager
    if [ "${manager:?}" = apt ]; then (shift 2 && observe_dpkg "$@"); fi
    # Both parts run even if the other fails.
    is_complete=true
    found=$("${manager}_updates" security) || is_complete=false
    unseen=$(unseen_updates) || is_complete=false
    judge_list "security updates" "$found" "$@"
    lines "$unseen" | sed 's/^/unknown /'
    $is_complete || exit 3
}
# A package is half installed during each update, so this looks for a package manager before and after it reads.
observe_dpkg() { # observe_dpkg PATTERN...
    if dpkg_is_at_work; then return; fi
    all=$(installed)
    broken=$(lines "$all" | only_broken)
    # A longer list would push the security updates out of the cause.
    faults=$(lines "$broken" | without "$@" | awk 'NR <= 2 { print $1, "is", $2 }
        END { if (NR > 2) print "and", NR - 2, "more" }' | joined ', ')
    if dpkg_was_interrupted; then
        faults="it was interrupted${faults:+, $faults}"
    elif [ -z "$broken" ] && apt-get --simulate check 2>&1 | grep -q '^E: Unmet dependencies'; then
        faults="a package has unmet dependencies"
    fi
    if [ -n "$faults" ] && ! dpkg_is_at_work; then echo "warning dpkg is broken: $faults"; fi
}

check_reboot() { run_check observe_reboot "$@"; }
observe_reboot() {
    find_reboot_cause
    [ -z "${reboot_cause:-}" ] || printf '%s\n' "1 a reboot is required for $reboot_cause" | judge "$1" "$2"
    [ -z "${reboot_doubt:-}" ] || echo "unknown $reboot_doubt"
}
