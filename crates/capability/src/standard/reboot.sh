# shellcheck shell=sh
# Whether the machine needs a reboot, and the reboot itself.

# Prints the packages and kernels that have asked for a reboot, or were installed after the boot.
installed_since_boot() {
    # The start of the first process is also right in a container. Linux counts it in hundredths of a second.
    booted=$(awk '$1 == "btime" { print $2 }' /proc/stat)
    ticks=$(sed 's/.*) //' /proc/1/stat 2>/dev/null | cut -d ' ' -f 20)
    {
        [ ! -e /run/reboot-required ] || grep . /run/reboot-required.pkgs || echo /run/reboot-required
        [ ! -e /run/ostree/staged-deployment ] || echo /run/ostree/staged-deployment
        {
            find /boot -maxdepth 1 -name 'vmlinu[xz]-*' -exec stat -c '%Z %n' {} + || true
            rpm --query --queryformat '%{INSTALLTIME} %{NAME}\n' kernel-core glibc systemd dbus linux-firmware || true
        } | awk -v booted=$((booted + ${ticks:-0} / 100 + 1)) -v now="$(date +%s)" '
            # A time in the future comes from a wrong clock, and no reboot would get past it.
            $1 + 0 > booted && $1 + 0 <= now { print $2 }'
    } 2>/dev/null | sort -u
}

# Prints the id of each process that executes a deleted shared library, and `denied` if it may not read one.
# A replaced library counts as deleted, possibly under a temporary name of dpkg or rpm. Some programs unpack a library
# into a temporary directory and delete it at once. They would do so again after a reboot, so they do not count.
processes_with_old_libraries() {
    (set +f && printf '%s\n' /proc/[0-9]*/maps) | xargs grep -F ' (deleted)' /dev/null 2>&1 | awk '
        /Permission denied$|Operation not permitted$/ && !seen["denied"]++ { print "denied" }
        $2 ~ /x/ && /\.so([.;][^\/]*)? \(deleted\)$/ {
            path = $0
            sub(/^[^ ]* [^\/]*/, "", path)
            if (path ~ /^\/(memfd:|SYSV|dev\/|run\/)|\/(tmp|temp|\.?cache)\//) next
            split($1, part, "/")
            if (!seen[part[3]]++) print part[3]
        }'
}
# Reads process ids, and prints the service of each, or else the name of its program.
names_of_processes() {
    while read -r pid; do
        # A container has its own root and mounts. A service has at most one of these: a sandbox, or a chroot.
        # shellcheck disable=SC3013 # dash and BusyBox have -ef.
        [ "/proc/$pid/root" -ef / ] || [ "/proc/$pid/ns/mnt" -ef /proc/1/ns/mnt ] || continue
        read -r name <"/proc/$pid/comm" || continue
        while IFS= read -r group; do
            case $group in
                0::*.service* | *:name=systemd:*.service*)
                    group=${group%.service*}
                    name=${group##*/}
                    ;;
            esac
        done <"/proc/$pid/cgroup" || continue
        # A runner exits with its job.
        case $name in palyra-runner@*) ;; *) printf '%s\n' "$name" ;; esac
    done 2>/dev/null | sort -u
}

# Sets `reboot_cause` to what needs a reboot, and `reboot_doubt` to why that may be incomplete. Either may be empty.
find_reboot_cause() {
    packages=$(installed_since_boot | joined ' ')
    processes=$(processes_with_old_libraries)
    services=$(lines "$processes" | grep -v denied | names_of_processes | joined ' ')
    reboot_cause=$(lines "$packages" "${services:+replaced libraries in $services}" | joined ', and for ')
    reboot_doubt=
    if ! is_root; then
        reboot_doubt='the libraries of other users'\'' processes cannot be seen without user = "root"'
    elif lines "$processes" | grep -q denied; then
        reboot_doubt="the libraries of some processes cannot be seen, even as root"
    fi
}

machine_reboot() { # machine_reboot always|required
    take_turn
    if [ "$1" = required ]; then
        find_reboot_cause
        if [ -z "$reboot_cause" ]; then
            [ -z "$reboot_doubt" ] || fail "$reboot_doubt; use --set when=always"
            echo '{"rebooted":false}'
            return
        fi
    fi
    # The agent has waited for package managers, but one may have started since.
    if dpkg_is_at_work; then fail "the machine was not rebooted, because dpkg has just started"; fi
    reboot_now
}

reboot_now() {
    # The agent has waited for the inhibitors. From systemd 257, logind lets root override one only if polkit allows
    # that, so the second command starts the target that logind would start.
    systemctl reboot --ignore-inhibitors || systemctl start --no-block --job-mode=replace-irreversibly reboot.target
}
