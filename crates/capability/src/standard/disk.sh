# shellcheck shell=sh
# The check `disk`. It lists the mounts from /proc, which touches none of them, and then measures each file system in a
# process of its own, so that one which hangs does not hide the others.

# A file system that takes longer counts as hung. The shortest interval of a check is five seconds.
probe_seconds=4
# The output of `stat -f`: all, free and available blocks, and all and free inodes. It also identifies a probe.
probe_format='palyra-probe %b %f %a %c %d'

# Prints `KIND NAME PATH` for each local file system, with the escapes of /proc/self/mountinfo. NAME is its main mount
# point, and PATH is where this process can reach it. KIND is one of:
#
#   disk       It is writable.
#   fuse       A FUSE file system, whose numbers may mean nothing. It only has to respond.
#   read-only  It is read-only, but should be writable.
#
# A sandbox of systemd hides some mounts and shows others as read-only, so the mounts of process 1 decide.
file_systems() {
    {
        sed 's/^/fstab /' /etc/fstab 2>/dev/null || true
        sed 's/^/init /' /proc/1/mountinfo 2>/dev/null || true
        sed 's/^/own /' /proc/self/mountinfo
    } | awk '
        function has(options, option) { return index("," options ",", "," option ",") > 0 }
        function set_of(words, set,    list, i) { for (i = split(words, list); i; i--) set[list[i]] = 1 }

        # Whether a mount on one of the directories above this mount hides it.
        function is_below_another(m,    above) {
            if (!(parent[m] in point) || parent[m] == m) return 0
            above = point[m]
            while (sub(/\/[^\/]*$/, "", above) && above != "") if ((parent[m], above) in child) return 1
            return is_below_another(parent[m])
        }
        function is_visible(m) { return (point[m] == "/" || !((m, point[m]) in child)) && !is_below_another(m) }
        function is_local(m) {
            if (type[m] in skipped) return 0
            if (type[m] == "overlay") return point[m] == "/" && !has(flags[m], "ro")
            return type[m] !~ /^fuse(\.|$)/ || source[m] !~ /:/
        }
        # A file system is named after the mount of its root, or else after its shortest mount point.
        function is_better(m, other) {
            if (other == "") return 1
            if (length(root[m]) != length(root[other])) return length(root[m]) < length(root[other])
            return length(point[m]) < length(point[other])
        }
        # After an error, the kernel makes the superblock read-only and leaves the mount as it is. ext4 shows its option
        # for errors only if someone has set it.
        function expects_writes(m) {
            # systemd seals the credentials of a unit in this way, and memory has no errors that would.
            if (type[m] == "tmpfs" && point[m] ~ /^\/run\/credentials\//) return 0
            return !has(flags[m], "ro") || (type[m] ~ /^ext[234]$/ && has(super[m], "errors=remount-ro"))
        }
        function consider(m, are_flags_true,    key, is_locked, is_read_only) {
            key = volume[m]
            is_locked = has(super[m], "ro") || has(super[m], "emergency_ro") || has(super[m], "shutdown")
            is_read_only = is_locked || (are_flags_true && has(flags[m], "ro"))
            if (!is_read_only) {
                if (is_better(m, writable[key])) writable[key] = m
            } else if (fstab[point[m]] == "ro") {
                is_intended[key] = 1
            } else if (fstab[point[m]] == "rw") {
                if (is_better(m, remounted[key])) remounted[key] = m
            } else if (is_locked && expects_writes(m)) {
                if (is_better(m, failed[key])) failed[key] = m
            }
            volumes[key] = 1
        }

        BEGIN {
            set_of("autofs binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts devtmpfs efivarfs fusectl", skipped)
            set_of("hugetlbfs mqueue nfsd nsfs proc pstore ramfs rpc_pipefs securityfs selinuxfs sysfs", skipped)
            set_of("tracefs composefs cramfs erofs iso9660 romfs squashfs udf", skipped)
            set_of("afs ceph cifs coda gpfs lustre ncpfs nfs nfs4 smb3 smbfs", skipped)
        }
        $1 == "fstab" {
            if ($2 ~ /^#/ || NF < 4) next
            if ($3 != "/") sub(/\/+$/, "", $3)
            if (has($5, "ro")) fstab[$3] = "ro"
            else if (has($5, "bind") || has($5, "rbind")) next
            else if (!has($5, "noauto") || has($5, "x-systemd.automount")) fstab[$3] = "rw"
            next
        }
        {
            m = $1 $2
            mounts[++total] = m
            view[m] = $1
            parent[m] = $1 $3
            root[m] = $5
            point[m] = $6
            flags[m] = $7
            if ($2 != $3) child[parent[m], point[m]] = 1
            for (i = 8; i < NF && $i != "-"; i++) continue
            type[m] = $(i + 1)
            source[m] = $(i + 2)
            super[m] = $NF
            volume[m] = $4
            if (match($NF, /subvolid=[0-9]+/)) volume[m] = $4 substr($NF, RSTART, RLENGTH)
            if ($6 == "/") root_device[$1] = $4
        }
        END {
            # In a container or chroot of its own, this process has nothing in common with process 1.
            knows_init = ("init" in root_device) && root_device["init"] == root_device["own"]
            # The mounts of process 1 come first.
            for (n = 1; n <= total; n++) {
                m = mounts[n]
                if (!is_visible(m) || !is_local(m)) continue
                if (view[m] == "own") {
                    is_reachable[volume[m], point[m]] = 1
                    if (!(volume[m] in of_init)) consider(m, "init" in root_device)
                } else if (knows_init) {
                    of_init[volume[m]] = 1
                    consider(m, 1)
                }
            }
            for (key in volumes) {
                m = remounted[key]
                if (m == "" && !(key in is_intended)) m = failed[key]
                if (m != "") print "read-only", point[m], point[m]
                m = writable[key]
                if (m == "") continue
                path = ((key, point[m]) in is_reachable ? "" : "/proc/1/root") point[m]
                print (type[m] ~ /^fuse\./ ? "fuse" : "disk"), point[m], path
            }
        }'
}
# Sets `unescaped` to a path of /proc/self/mountinfo as the file system spells it.
unescape() {
    unescaped=$1
    case $1 in *\\*) unescaped=$(printf '%b' "$(printf '%s' "$1" | sed 's/\\/\\0/g')") ;; esac
}

# Prints the process directories of all probes, including those of earlier runs.
running_probes() {
    (set +f && printf '%s\n' /proc/[0-9]*/comm) | xargs grep -lsx -e stat -e df | sed 's|/comm$||'
}
is_probing() { # is_probing PATH
    for process in $earlier_probes; do
        case $(tr '\000' ' ' <"$process/cmdline") in
            *" $probe_format $1 " | *"df -P"[ki]" -- $1 ") return 0 ;;
        esac
    done
    return 1
}
# Measures like `stat -f`, which BusyBox can be built without. It has no numbers for inodes if `df -i` is missing too.
probe_with_df() { # probe_with_df PATH
    blocks=$(df -Pk -- "$1") || return
    inodes=$(df -Pi -- "$1") || inodes=
    lines "$blocks" "$inodes" | awk 'BEGIN { printf "palyra-probe" }
        NR % 2 == 0 {
            for (i = 5; i < NF && $i !~ /^([0-9]+%|-)$/; i++) continue
            if (NR == 2) printf " %s %.0f %s", $(i - 3), $(i - 3) - $(i - 2), $(i - 1)
            else printf " %s %s", $(i - 3), $(i - 1)
        }'
}
probe() { # probe NAME PATH: prints NAME, and then the numbers or the error
    # No signal ends a process that waits for a hung file system, so each run would leave another one behind.
    waited=0
    while is_probing "$2"; do
        [ $waited -lt $probe_seconds ] || return 0
        sleep 1
        waited=$((waited + 1))
    done
    if $has_statfs; then
        result=$(stat -f -c "$probe_format" "$2" 2>&1) || true
    else
        result=$(probe_with_df "$2") || true
    fi
    printf '%s %s\n' "$1" "${result##*: }"
}
# Runs all probes at once, and copies their lines until each has responded or the time is up.
probe_all() { # probe_all FILE-SYSTEMS
    earlier_probes=$(running_probes)
    has_statfs=true
    stat -f -c %b /proc >/dev/null 2>&1 || has_statfs=false
    remaining=$(count "$1")
    {
        # A hung probe must not keep the check's output open. After `{ ... } 2>/dev/null`, it would have a copy.
        exec 2>/dev/null
        lines "$1" | while read -r _ name path; do
            unescape "$path"
            probe "$name" "$unescaped" &
        done
        { sleep $probe_seconds; echo timeout; } &
    } | while [ "$remaining" != 0 ] && read -r line && [ "$line" != timeout ]; do
        printf 'result %s\n' "$line"
        remaining=$((remaining - 1))
    done
}

check_disk() { run_check observe_disk "$@"; }
observe_disk() {
    warning=$1
    critical=$2
    shift 2
    [ -r /proc/self/mountinfo ] || fail "the mounts cannot be listed, because /proc is missing"
    all=$(file_systems)
    watched=$(
        lines "$all" | sort -k 2 | while read -r kind name path; do
            unescape "$name"
            is_ignored "$unescaped" "$@" || printf '%s\n' "$kind $name $path"
        done
    )
    [ -n "$watched" ] || fail "nothing could be measured: every file system is ignored or read-only"
    lines "$watched" | awk '$1 == "read-only" { gsub(/\\040/, " ", $2)
        print "critical " $2 " is read-only, but should be writable" }'
    writable=$(lines "$watched" | sed '/^read-only /d')
    results=$(probe_all "$writable")
    findings=$(lines "$results" "$writable" | interpret_probes)
    lines "$findings" | sed '/^unknown /d' | judge "$warning" "$critical"
    lines "$findings" | sed -n '/^unknown /p'
}
# Reads the results and then the file systems. Prints `PERCENT TEXT` for each measurement, and the `unknown` findings.
interpret_probes() {
    awk -v is_root="$(is_root && echo 1)" '
        # Like df, this rounds up, and does not count the blocks that are reserved for root as free.
        function percent(used, available,    exact) {
            exact = used + available > 0 ? 100 * used / (used + available) : 0
            return exact > int(exact) ? int(exact) + 1 : int(exact)
        }
        $1 == "result" { result[$2] = substr($0, length($1 $2) + 3); next }
        {
            name = $2
            gsub(/\\040/, " ", name)
            if (!($2 in result)) {
                print "unknown " name " does not respond"
                next
            }
            fields = split(result[$2], value)
            is_denied = result[$2] ~ /^Permission denied/
            if (value[1] != "palyra-probe") {
                # A FUSE file system usually admits only the user who has mounted it.
                if ($1 == "fuse" && is_denied) next
                if (is_denied && !is_root) private = private " " name
                else print "unknown " name " cannot be measured" (fields ? ": " result[$2] : "")
            } else if ($1 == "disk" && value[2] > 0) {
                share = percent(value[2] - value[3], value[4])
                print share, name " is " share "% full"
                if (fields < 6) without_inodes = without_inodes " " name
                if (fields < 6 || value[5] + 0 <= 0 || value[6] + 0 > value[5] + 0) next
                share = percent(value[5] - value[6], value[6])
                print share, name " uses " share "% of its inodes"
            }
        }
        END {
            if (private != "") print "unknown cannot be measured without user = \"root\":" private
            if (without_inodes != "") print "unknown neither stat -f nor df -i can count the inodes of" without_inodes
        }'
}
