# shellcheck shell=sh
# The standard capabilities and checks. The first argument names a function, and the agent has checked the others.
set -euf
export LC_ALL=C PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export DEBIAN_FRONTEND=noninteractive APT_LISTCHANGES_FRONTEND=none NEEDRESTART_MODE=l
exec </dev/null

fail() { echo "$*" >&2; exit 3; }
has() { command -v "$1" >/dev/null; }
count() { printf '%s' "$1" | grep -c . || true; }
need_systemd() { [ -d /run/systemd/system ] || fail "this machine does not run systemd"; }
uses_apt() {
    if [ -s /var/lib/dpkg/status ]; then return; fi
    has dnf || fail "this machine has neither apt nor dnf"
    return 1
}

# Converts lines of the form `NAME VALUE` to a JSON object. The values of a repeated name are joined.
object() {
    tr -d '"\134' | awk 'NF { name = $1; sub(/^[^ ]* */, "")
            if (name in all) all[name] = all[name] " " $0; else { all[name] = $0; names[++n] = name } }
        END { printf "{"
            for (i = 1; i <= n; i++) printf "%s\"%s\":\"%s\"", (i > 1 ? "," : ""), names[i], all[names[i]]
            printf "}" }'
}

# Services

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
    # With --since, some versions of journalctl apply --lines to the oldest entries, so this function cuts the log.
    journalctl --unit "$unit" --since "-$2" --lines 0 --quiet
    since=-$2
    if [ -n "${PALYRA_LOGS_SINCE:-}" ] &&
        journalctl --unit "$unit" --since "$since" --until "$PALYRA_LOGS_SINCE" --quiet 2>/dev/null | grep -q .; then
        echo "-- earlier lines are left out, because they may have a secret that the machine has deleted --"
        since=$PALYRA_LOGS_SINCE
    fi
    journalctl --unit "$unit" --since "$since" --priority "$4" --output short-iso --no-hostname --quiet |
        awk -v most="$3" '{ line[NR] = $0; size += length($0) + 1
                while (NR - cut > most || size > 200000) { size -= length(line[++cut]) + 1; delete line[cut] } }
            END { if (cut) print "-- " cut " earlier lines are left out --"
                if (!NR) print "-- No entries --"
                for (i = cut + 1; i <= NR; i++) print line[i] }'
}

# Packages

installed() {
    if uses_apt; then
        all=$(dpkg-query --show --showformat '${db:Status-Status} ${Package} ${Version}\n')
    else
        all=$(rpm --query --all --queryformat 'installed %{NAME} %{EVR}\n')
    fi
    echo "$all" | awk '$1 != "not-installed" && $1 != "config-files" { print $2, $3 }' | sort -u
}
packages_list() { all=$(installed); echo "$all" | object; }
packages_version() {
    all=$(installed)
    version=$(echo "$all" | awk -v name="$1" '$1 == name "" { printf "%s%s", (n++ ? " " : ""), $2 }')
    printf '{"name":"%s","version":%s}' "$1" "$([ -n "$version" ] && echo "\"$version\"" || echo null)"
}

# Repeats a command while another program has one of the package manager's locks, for up to ten minutes.
when_unlocked() {
    for _ in $(seq 120); do
        output=$("$@" 2>&1) && return
        case $output in *"Could not get lock"* | *"locked by another"*) sleep 5 ;; *) break ;; esac
    done
    echo "$output" >&2
    return 3
}
# apt gives its lists the server's time, so this file records a refresh. Ubuntu's apt writes it too.
refreshed=/var/lib/apt/periodic/update-success-stamp
refresh() {
    if uses_apt; then
        when_unlocked apt-get -qq -o APT::Update::Error-Mode=any update || return
        install -D -m 0644 /dev/null "$refreshed"
    else
        dnf -q -y --refresh --setopt '*.skip_if_unavailable=false' makecache >&2
    fi
}

# A later update from another source can hide a security update, and includes it.
has_security_update() { # has_security_update PACKAGE INSTALLED-VERSION
    for fixed in $(apt-cache madison "$1" | awk -F'|' '$3 ~ /security.*Packages/ { print $2 }'); do
        if dpkg --compare-versions "$fixed" gt "$2"; then return; fi
    done
    return 1
}

# Prints the name and new version of each package with an update. Uses no network, and leaves out held packages.
pending() { # pending security|all
    if uses_apt; then
        plan=$(apt-get --simulate --with-new-pkgs upgrade)
        echo "$plan" | sed -n 's/^Inst \([^ ]*\) \[\([^]]*\)\] (\([^)]*\)).*/\1 \2 \3/p' |
            while read -r package old new origins; do
                case $1:$origins in
                    all:* | *:*[Ss]ecurity*) ;;
                    *) has_security_update "$package" "$old" || continue ;;
                esac
                echo "$package $new"
            done
    else
        only=${1#all}
        plan=$(dnf -q --cacheonly check-update ${only:+--security}) || [ $? = 100 ]
        # A long name pushes the rest of its row to the next line. A heading has no dot before an architecture.
        echo "$plan" | awk '/^Obsoleting/ { exit } !row && $1 !~ /\./ { next }
            { $0 = row $0; row = NF < 3 ? $0 " " : "" }
            NF == 3 { sub(/\.[^.]*$/, "", $1); print $1, $2 }'
    fi
}
# Like `pending`, for the security updates that apt keeps back because they need a removal or a missing package.
kept_back() {
    uses_apt || return 0
    for package in $(apt-get --simulate --with-new-pkgs upgrade | awk '!/^ / { on = /kept back/; next } on'); do
        if [ -z "$(apt-mark showhold "$package")" ]; then
            apt-cache policy "$package" | awk '/Installed:/ { old = $2 } /Candidate:/ { print old, $2 }' |
                { read -r old new; if has_security_update "$package" "$old"; then echo "$package $new"; fi; }
        fi
    done
}
apt_install() {
    # Without --mark-auto, an updated dependency counts as manually installed, and autoremove keeps it.
    apt-get -q -y -o DPkg::Lock::Timeout=600 -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-confdef \
        -o Dpkg::Options::=--force-confold --no-remove --only-upgrade --mark-auto install "$@" >&2
}
packages_updates() {
    refresh
    security=$(kept_back; pending security)
    updates=$(kept_back; pending all)
    printf '{"security":%s,"all":%s,"packages":%s}' "$(count "$security")" "$(count "$updates")" \
        "$(echo "$updates" | object)"
}
# A package's scripts fail during a shutdown, so a reboot waits for an update.
take_turn() {
    (umask 077 && : >>/run/palyra-update.lock)
    exec 9</run/palyra-update.lock
    flock 9
}
packages_upgrade() { # packages_upgrade security|all
    take_turn
    before=$(installed)
    # A repository that is gone must not hold back the updates of the others.
    code=0
    refresh || code=3
    if uses_apt; then
        # Finish an installation that a power cut has interrupted. If that fails, an update may repair the package.
        when_unlocked dpkg --force-confdef --force-confold --configure --pending || true
        apt-get --simulate check >/dev/null 2>&1 || apt_install --fix-broken
        updates=$(pending "$1")
        # shellcheck disable=SC2046
        apt_install $(echo "$updates" | cut -d ' ' -f 1)
    else
        only=${1#all}
        dnf -y --setopt '*.skip_if_unavailable=true' upgrade ${only:+--security} >&2
    fi
    changed=$({ echo "$before"; echo "$before"; installed; } | sort | uniq -u)
    printf '{"upgraded":%s,"reboot_required":%s,"packages":%s}' "$(count "$changed")" \
        "$([ -n "$(reboot_cause)" ] && echo true || echo false)" "$(echo "$changed" | object)"
    [ $code = 0 ] || fail "the known updates are installed, but a repository was not refreshed; see packages.updates"
}

# Reboots

reboot_cause() {
    # The start of the first process is also right in a container. Linux counts it in hundredths of a second.
    booted=$(awk '$1 == "btime" { print $2 }' /proc/stat)
    ticks=$(sed 's/.*) //' /proc/1/stat 2>/dev/null | cut -d ' ' -f 20)
    {
        [ ! -e /run/reboot-required ] || grep . /run/reboot-required.pkgs || echo /run/reboot-required
        {
            find /boot -maxdepth 1 -name 'vmlinu[xz]-*' -exec stat -c '%Z %n' {} + || true
            rpm --query --queryformat '%{INSTALLTIME} %{NAME}\n' kernel-core glibc systemd dbus linux-firmware || true
        } | awk -v booted=$((booted + ${ticks:-0} / 100 + 1)) -v now="$(date +%s)" '
            # A time in the future comes from a wrong clock, and no reboot would get past it.
            $1 + 0 > booted && $1 + 0 <= now { print $2 }'
    } 2>/dev/null | sort -u | xargs
}
machine_reboot() { # machine_reboot always|required
    take_turn
    if [ "$1" = required ] && [ -z "$(reboot_cause)" ]; then echo '{"rebooted":false}'; else systemctl reboot; fi
}

# Checks. Each gets its two thresholds, and then the names to ignore.

# Reads lines of the form `NUMBER TEXT`, prints the texts that reach a threshold, and exits with the worst state.
judge() {
    sort -k 2 | awk -v warning="$1" -v critical="$2" '{ level = $1 >= critical ? 2 : $1 >= warning }
        level { sub(/^[^ ]* /, ""); printf "%s%s", (worst ? "; " : ""), $0; if (level > worst) worst = level }
        END { if (!NR) print "nothing could be measured"; exit NR ? worst : 3 }'
}
without() { # without PATTERN...: copies the lines `NUMBER NAME` whose names match no pattern
    while read -r number name; do
        # shellcheck disable=SC2254
        for pattern; do case $name in $pattern | $pattern.service) continue 2 ;; esac; done
        printf '%s %s\n' "$number" "$name"
    done
}
judge_list() { # judge_list WARNING CRITICAL TITLE NAMES PATTERN...
    names=$(printf '%s\n' "$4" | awk 'NF { print 1, $1 }' | { shift 4; without "$@"; } | cut -c 3-)
    printf '%s\n' "$(count "$names") $3 ($(count "$names")): $(printf '%s' "$names" | tr '\n' ' ')" | judge "$1" "$2"
}

usage() { # usage DF-OPTION WARNING CRITICAL PATTERN...
    # A network file system can hang. BusyBox has no option to leave those out.
    only=l
    df -l / >/dev/null 2>&1 || only=
    df "-PT$only$1" 2>/dev/null | awk '$6 ~ /^[0-9]+%$/ && ($2 != "overlay" || $7 == "/") &&
        $2 !~ /^(squashfs|iso9660|udf|erofs|cramfs|devtmpfs|efivarfs|fuse\..*)$/ {
        used = $6 + 0; sub(/^[^%]*% +/, ""); print used, $0 }' | { shift 3; without "$@"; }
}
check_disk() {
    {
        usage k "$@" | awk '{ print $0 " is " $1 "% full" }'
        usage i "$@" | awk '{ print $0 " uses " $1 "% of its inodes" }'
    } | judge "$@"
}
check_memory() {
    awk '/^MemTotal/ { total = $2 } /^MemAvailable/ { used = int(100 - 100 * $2 / total)
        print used, used "% of the memory is in use" }' /proc/meminfo | judge "$@"
}
check_units() {
    need_systemd
    found=$(systemctl list-units --all --state=failed,auto-restart --plain --no-legend) || exit 3
    warning=$1 critical=$2
    shift 2
    judge_list "$warning" "$critical" "failed units" "$found" "$@"
}
check_updates() {
    trap 'exit 3' EXIT
    found=$(kept_back; pending security)
    trap - EXIT
    if [ -z "$found" ]; then
        lists=$(find /var/lib/apt/lists /var/cache/dnf /var/cache/libdnf5 -maxdepth 3 \
            \( -name '*_Packages*' -o -name repomd.xml \) 2>/dev/null || true)
        # A failed refresh, and dnf in this check, change the time of other files and directories.
        recent=$(find /var/lib/apt/lists /var/cache/dnf /var/cache/libdnf5 "$refreshed" -maxdepth 3 -mtime -7 \
            \( -name '*Release' -o -path '*/repodata/*' -o -path "$refreshed" \) ! -path '*/partial/*' \
            2>/dev/null || true)
        if [ -z "$lists" ] || [ -z "$recent" ]; then
            fail "the package lists are missing or over a week old; run packages.updates"
        fi
    fi
    warning=$1 critical=$2
    shift 2
    judge_list "$warning" "$critical" "security updates" "$found" "$@"
}
check_reboot() {
    cause=$(reboot_cause)
    echo "$(count "$cause") a reboot is required for $cause" | judge "$@"
}

"$@"
