# shellcheck shell=bash disable=SC2154,SC2016
# The standard checks and package jobs on a machine with faults: docs/guides/machine-health.md and operate.md.
# Each part breaks a new machine and removes it afterwards. The cluster accepts 64 changes of a machine's checks in a
# row, so a part must stay below that.

# Functions whose names start with `m_` run on the machine.
there() { # there SCRIPT
    # shellcheck disable=SC2046
    on "$patient" "$(declare -f $(compgen -A function m_)); $1"
}
new_patient() { # new_patient NAME [OPTION...]
    patient=$1
    lab start "$@"
    says '' lab enrol "$patient" --name "$patient" --manage till
    there ': >/etc/palyra/capabilities.d/checks.toml; palyra-agent reload >/dev/null'
    await_job "$patient"
}
remove_patient() {
    says '' palyra device remove "$patient" --revoke --reason tested
    lab stop "$patient"
}
job() { palyra node invoke "$patient" "$@"; }

# reports CHECK PATTERN [SETTING...]: runs a standard check as root, and awaits its state and cause. The first result
# of a changed check counts at once. The pattern must differ from the check's previous report.
reports() {
    local settings=("${@:3}")
    [ -n "${AS_AGENT:-}" ] || settings+=('user = "root"')
    printf '%s\n' '[[check]]' "builtin = \"$1\"" 'every = "1h"' 'timeout = "15s"' "description = \"$RANDOM$RANDOM\"" \
        "${settings[@]}" | define "$patient" checks
    (await 20 "$1 to be '$2'" says "^$patient  *$1  *$2" palyra node health "$patient") ||
        { palyra node health "$patient"; return 1; }
}

true_checks() {
    new_patient checked
    true_disk
    true_memory_and_units
    true_reboot
    true_updates
    remove_patient
    echo "each standard check reported its faults, and was unknown about what it could not see"
}

# Disks

m_mount() { mkdir -p "$1" && mount -t tmpfs -o size=100k tmpfs "$1" && head -c "$2"k /dev/zero >"$1/data"; }
# Mounts a FUSE file system that reads each request and never replies. No signal ends a process that waits for it.
m_hang() {
    mkdir -p "$1"
    [ -e /dev/fuse ] || mknod /dev/fuse c 10 229
    cat >/run/hang.py <<'END'
import ctypes, os, struct, sys
device = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other".encode()
assert ctypes.CDLL(None).mount(b"s3fs", sys.argv[1].encode(), b"fuse.s3fs", 0, options) == 0
request_id = os.read(device, 1 << 20)[8:16]
os.write(device, struct.pack("Ii", 80, 0) + request_id + struct.pack("II", 7, 26) + bytes(56))
while True:
    os.read(device, 1 << 20)
END
    systemd-run --quiet --unit hang python3 /run/hang.py "$1"
}
hung_probes() { there 'pgrep -cx stat || true'; }

true_disk() {
    # The host's file systems may be nearly full.
    local host='"/", "/share", "/run/host*"'
    local usual="ignore = [$host]"
    there 'm_mount /var/lib/pg/wal 100; chmod 700 /var/lib/pg'
    AS_AGENT=1 reports disk 'unknown  *cannot be measured without user = "root": /var/lib/pg/wal$' "$usual"
    reports disk 'critical  */var/lib/pg/wal is 100% full$' "$usual"
    there 'for n in 1 2 3 4 5 6; do m_mount "/mnt/camera recordings $n" 88; done'
    reports disk 'critical  */var/lib/pg/wal is 100% full; /mnt/camera recordings 1 is 88% full' "$usual"

    there 'm_hang /mnt/bucket'
    await 20 "the FUSE mount" there 'grep -q /mnt/bucket /proc/mounts'
    reports disk 'critical  */var/lib/pg/wal is 100% full$' "ignore = [$host, \"/mnt/*\"]"
    says '^0$' hung_probes
    reports disk 'critical  */var/lib/pg/wal is 100% full; .*; /mnt/bucket does not respond$' "$usual"
    there 'umount /var/lib/pg/wal /mnt/camera*'
    reports disk 'unknown  */mnt/bucket does not respond$' "$usual"
    says '^1$' hung_probes
    there 'systemctl stop hang; umount -l /mnt/bucket'

    there 'm_mount /mnt/archive 100; mount -o remount,ro /mnt/archive'
    reports disk ok "$usual"
    there 'mount -o remount,ro /srv'
    reports disk 'critical  */srv is read-only, but should be writable$' "$usual"
    # The kernel reacts to an error like this: only the superblock becomes read-only.
    there 'mount -o remount,rw /srv; mount -o remount,bind,rw /mnt/archive'
    reports disk 'critical  */mnt/archive is read-only, but should be writable$' "$usual"
    there 'umount /mnt/archive; mkdir -p /mnt/inodes; mount -t tmpfs -o nr_inodes=4 tmpfs /mnt/inodes
        touch /mnt/inodes/{1,2,3}'
    reports disk 'critical  */mnt/inodes uses 100% of its inodes$' "$usual"

    # The agent's sandbox shows /srv as read-only, and hides /home.
    there 'umount /mnt/inodes; m_mount /home 0; head -c 15M /dev/zero >/srv/big
        printf "[Service]\nReadOnlyPaths=/srv\nProtectHome=yes\n" >/etc/systemd/system/palyra-node.service.d/box.conf
        systemctl daemon-reload; systemctl restart palyra-node'
    await_job "$patient"
    AS_AGENT=1 reports disk 'warning  */srv is 94% full; cannot be measured without .*: /home$' "$usual"
    there 'rm /srv/big /etc/systemd/system/palyra-node.service.d/box.conf; umount /home
        systemctl daemon-reload; systemctl restart palyra-node'
    await_job "$patient"
}

# Memory, units and reboots

m_replace_program() { printf '#!/bin/sh\n%s\n' "$2" | install /dev/stdin "/usr/local/bin/$1"; }

true_memory_and_units() {
    there 'grep -v MemAvailable /proc/meminfo >/run/meminfo; mount --bind /run/meminfo /proc/meminfo'
    reports memory 'unknown .*MemAvailable'
    there 'printf "MemTotal: 1000 kB\nMemAvailable: 10 kB\n" >/run/meminfo'
    reports memory 'critical  *99% of the memory is in use$'
    there 'umount /proc/meminfo; ! systemd-run --quiet --wait --unit doomed false'
    reports units 'critical  *failed units (1): doomed.service$'
    there 'systemctl reset-failed; m_replace_program systemctl "echo Failed to connect to bus >&2; exit 1"'
    reports units 'unknown  *systemctl failed: Failed to connect to bus$'
    there 'm_replace_program systemctl "echo Running in chroot, ignoring request. >&2"'
    reports units 'unknown  *systemctl lists no units'
    there 'rm /usr/local/bin/systemctl'
    reports units ok
}

# m_load UNIT LIBRARY [COMMAND...]: starts a service that maps a new library, and then replaces the library.
m_load() {
    install -D /usr/lib/*/libz.so.1 "$2"
    systemd-run --quiet --unit "$1" --service-type notify --property NotifyAccess=all "${@:3}" \
        env "LD_PRELOAD=$2" sh -c 'systemd-notify --ready; sleep infinity'
    cp "$2" "$2.new"
    mv "$2.new" "$2"
}

true_reboot() {
    local other='user = "nobody"'
    AS_AGENT=1 reports reboot 'unknown .*without user = "root"$' "$other"
    there 'm_load unpacker /tmp/libunpacked.so; mkdir /mnt/root'
    there 'm_load guest /usr/lib/libguest.so.1 -p RootDirectory=/mnt/root -p BindPaths="/usr /lib /lib64 /bin /run"'
    # Release 0.4 wrote this check without a user.
    AS_AGENT=1 reports reboot ok
    says '"rebooted": *false' job machine.reboot --set when=required
    there 'm_load web /usr/lib/libweb.so.1.2 -p ProtectSystem=strict'
    reports reboot 'warning  *a reboot is required for replaced libraries in web$'
    there 'touch /run/reboot-required'
    AS_AGENT=1 reports reboot 'warning  *a reboot is required for /run/reboot-required; .*without user = "root"$' \
        "$other"
    there 'rm /run/reboot-required'
    says '"rebooted": *true' job machine.reboot --set when=required
    reports reboot ok
}

# Updates

m_deb() { # m_deb SUITE NAME VERSION [POSTINST]: adds a package to the repository in /var/lib/repository/SUITE
    local tree directory=/var/lib/repository/$1
    tree=$(mktemp -d)
    mkdir -p "$tree/DEBIAN" "$directory"
    printf '%s\n' "Package: $2" "Version: $3" 'Architecture: all' 'Maintainer: none' 'Description: test' \
        >"$tree/DEBIAN/control"
    printf '#!/bin/sh\n%s\n' "${4:-}" | install /dev/stdin "$tree/DEBIAN/postinst"
    chmod 755 "$tree"
    dpkg-deb -Znone --build "$tree" "$directory/$2_$3.deb" >/dev/null
}
m_publish() { # m_publish SUITE [TIME]
    local file lists=dists/$1/main/binary-all
    cd "/var/lib/repository/$1" || return
    mkdir -p "$lists"
    for file in *.deb; do
        printf '%s\n' "$(dpkg-deb --field "$file")" "Filename: $file" "Size: $(wc -c <"$file")" \
            "SHA256: $(sha256sum <"$file" | cut -c 1-64)" ''
    done >"$lists/Packages"
    file=$lists/Packages
    printf '%s\n' "Suite: $1" "Date: $(date -Ru -d "${2:-now}")" 'Architectures: all' 'Components: main' 'SHA256:' \
        " $(sha256sum <"$file" | cut -c 1-64) $(wc -c <"$file") main/binary-all/Packages" >"dists/$1/Release"
    touch -d "${2:-now}" "dists/$1/Release"
}
m_serve() { # m_serve SUITE ADDRESS
    systemd-run --quiet --collect --unit "$1" python3 -m http.server -b "$2" -d "/var/lib/repository/$1" 80
}
m_use() { # m_use SUITE ADDRESS
    echo "deb [trusted=yes arch=all] http://$2 $1 main" >>/etc/apt/sources.list
}
# Replaces the machine's sources with `shop` and `shop-security`, which has not changed for 40 days. They
# have different addresses, because apt gives up on a host after one refused connection.
use_own_repositories() {
    there 'm_deb shop font 1; m_publish shop; m_deb shop-security lib 1; m_publish shop-security "40 days ago"
        dpkg -i /var/lib/repository/*/*.deb >/dev/null; echo "Acquire::Retries 0;" >/etc/apt/apt.conf.d/retries
        : >/etc/apt/sources.list; m_use shop 127.0.0.1; m_use shop-security 127.0.0.2
        m_serve shop 127.0.0.1; m_serve shop-security 127.0.0.2'
    await 20 "the repositories" there 'curl -fsS 127.0.0.1 && curl -fsS 127.0.0.2'
}
m_lock() { # m_lock FILE: takes a lock as apt does, until the unit `locker` stops
    systemd-run --quiet --collect --unit locker --service-type notify --property NotifyAccess=all python3 -c \
        'import fcntl, os, sys; file = open(sys.argv[1], "a"); fcntl.lockf(file, fcntl.LOCK_EX)
os.system("systemd-notify --ready; sleep infinity")' "$1"
}

true_updates() {
    use_own_repositories
    reports updates 'unknown  *the repository shop-security has no package lists'
    says '"security": *0' job packages.updates
    reports updates ok

    # Another repository is fresh, and so is the stamp that Ubuntu's apt writes even after an error.
    there 'touch -d "8 days ago" /var/lib/apt/periodic/*; touch /var/lib/apt/periodic/update-success-stamp'
    reports updates 'unknown  *the repository shop-security has lists that are over a week old (http://127.0.0.2)'
    there 'systemctl stop shop'
    fails 1 'a repository was not refreshed' job packages.updates
    reports updates ok
    there 'm_serve shop 127.0.0.1; m_deb shop-security lib 2; m_publish shop-security; apt-mark hold lib >/dev/null'
    await 20 "the repository" there 'curl -fsS 127.0.0.1'
    says '"security": *1' job packages.updates
    reports updates 'warning  *security updates (1): lib$'
    there 'systemctl stop shop-security'
    fails 1 'shop-security failed its last refresh' job packages.updates
    reports updates 'critical  *security updates (1): lib; the repository shop-security failed its last' 'critical = 1'
    reports updates 'unknown  *the repository shop-security failed its last refresh' 'ignore = ["lib"]'

    there 'sed -i /security/d /etc/apt/sources.list'
    reports updates 'unknown  *apt has no security repository.*updates=all$'
    fails 1 'no security repository.*use --set updates=all' job packages.upgrade
    says '"upgraded": *0' job packages.upgrade --set updates=all

    there 'm_deb shop font 2; dpkg --unpack /var/lib/repository/shop/font_2.deb >/dev/null'
    reports updates 'warning  *dpkg is broken: font is unpacked; apt has no security'
    says '"broken": *"unpacked"' job packages.version --set name=font
    there 'm_lock /var/lib/dpkg/lock-frontend'
    reports updates 'unknown  *apt has no security'
    there 'systemctl stop locker; dpkg --configure -a >/dev/null; touch /var/lib/dpkg/updates/0000'
    reports updates 'warning  *dpkg is broken: it was interrupted'

    there 'touch /run/ostree-booted'
    reports updates 'unknown  *this system is image-based'
    fails 1 'not updated by packages' job packages.upgrade
    there 'rm /run/ostree-booted /usr/bin/apt-get'
    reports updates 'unknown  *this machine has neither apt nor dnf$'
}

# Jobs

has_version() { says "\"version\": *\"$2\"" job packages.version --set "name=$1"; } # has_version PACKAGE VERSION

package_jobs() {
    new_patient updated
    use_own_repositories
    one_package
    waiting_upgrade
    failed_upgrade
    raw_log
    remove_patient
    echo "one package was updated by name, an update waited for apt's locks, and a failed one had its result"
}

one_package() {
    local name
    there 'for name in g g++ fo.t; do m_deb shop $name 1; done; dpkg -i /var/lib/repository/shop/*.deb >/dev/null
        for name in g g++ fo.t font absent; do m_deb shop $name 2; done; m_publish shop
        m_deb shop-security lib 2; m_publish shop-security; apt-mark auto g++ >/dev/null; apt-mark hold lib >/dev/null'
    for name in absent absent+ font- font+ f.nt fon; do
        fails 1 "the package $name is not installed" job packages.upgrade --set "package=$name"
    done
    for name in 'f*' font=2 font/shop 'font lib' font:all; do
        fails 6 'must match' job packages.upgrade --set "package=$name"
    done
    says '"upgraded": *1' job packages.upgrade --set package=g++
    says '"upgraded": *0' job packages.upgrade --set package=g++
    says '"upgraded": *1' job packages.upgrade --set package=fo.t
    says '^g++$' there 'apt-mark showauto'
    fails 1 'the package lib is held' job packages.upgrade --set package=lib
    there 'apt-mark unhold lib >/dev/null
        printf "Package: lib\nPin: version 1\nPin-Priority: 1001\n" >/etc/apt/preferences.d/lib'
    fails 1 'the package lib is held below its security update' job packages.upgrade --set package=lib
    says '"security": *1' job packages.updates
    says '^fo.t=2 font=1 g=1 g++=2 lib=1 $' there 'dpkg-query -W -f "\${Package}=\${Version} " fo.t font g g++ lib'
    says '"version": *null' job packages.version --set name=absent
    there 'rm /etc/apt/preferences.d/lib'
}

waiting_upgrade() {
    local upgrade
    # apt calls needrestart in this way. The hook records what needrestart would be told.
    there 'mkdir -p /etc/needrestart/conf.d; echo "do /etc/needrestart/conf.d" >/etc/needrestart/needrestart.conf
        echo "DPkg::Post-Invoke { \"(echo mode=\$NEEDRESTART_MODE; cat /etc/needrestart/conf.d/*) >/run/hook\"; };" \
            >/etc/apt/apt.conf.d/hook
        m_lock /var/cache/apt/archives/lock'
    job packages.upgrade >waiting.log 2>&1 &
    upgrade=$!
    await 30 "the upgrade to wait" there 'pgrep -xf "sleep 3"'
    there 'systemctl stop locker'
    wait $upgrade || { cat waiting.log; return 1; }
    has_version lib 2
    says '^mode=$' there 'cat /run/hook'
    says 'blacklist_rc.*runner' there 'cat /run/hook'
    lacks . there 'ls /etc/needrestart/conf.d; rm /etc/apt/apt.conf.d/hook'
}

failed_upgrade() {
    there 'm_deb shop g 3 "exit 1"; m_publish shop "1 second"'
    fails 1 '"font": *"2"' job packages.upgrade --set updates=all
    says '"broken": *"half-configured"' job packages.version --set name=g
    reports updates 'warning  *dpkg is broken: g is half-configured$'
    there 'm_deb shop g 4; m_publish shop "2 seconds"'
    says '"g": *"4"' job packages.upgrade --set package=g
    reports updates ok
}

raw_log() {
    there 'mkdir /etc/systemd/system/till.service.d
        printf "latin1 caf\xe9 failed\nprogress 10%%\rprogress 100%%\n\e[31mdown\e[0m\n" >/run/text
        printf "[Service]\nExecStart=\nExecStart=sh -c \"cat /run/text; sleep infinity\"\n" \
            >/etc/systemd/system/till.service.d/noisy.conf
        systemctl daemon-reload; systemctl restart till'
    await 20 "the line in red" says ': down$' job logs.read --set unit=till
    says 'latin1 caf� failed' job logs.read --set unit=till
    says 'progress 10%.*progress 100%' job logs.read --set unit=till
}

# dnf

m_rpm() { # m_rpm NAME VERSION [HEADER]
    printf '%s\n' "Name: $1" "Version: $2" 'Release: 1' 'BuildArch: noarch' 'License: none' 'Summary: test' "${3:-}" \
        %description %files >/tmp/test.spec
    rpmbuild --quiet -bb --define '_topdir /tmp/rpmbuild' --define '_rpmdir /var/lib/lab/rpm' /tmp/test.spec
}
m_publish_rpms() { # m_publish_rpms [ADVISORIES]
    rm -r /var/lib/lab/rpm/repodata
    createrepo_c --quiet /var/lib/lab/rpm
    [ $# = 0 ] || modifyrepo_c "$1" /var/lib/lab/rpm/repodata
}

dnf4_updates() { dnf_updates dnf4; }
dnf5_updates() { dnf_updates dnf5; }
dnf_updates() { # dnf_updates SYSTEM
    local name advisories=/var/lib/lab/rpm/updateinfo.xml
    new_patient "rpm-$1" --system "$1"
    if [ "$1" = dnf5 ]; then there 'dnf -q versionlock add till'; else there 'echo exclude=till >>/etc/dnf/dnf.conf'; fi
    reports updates 'warning  *security updates (1): till$'
    fails 1 'the package till is held' job packages.upgrade --set package=till
    for name in till-theme.noarch till-theme-1.0 system-release; do
        fails 1 "the package $name is not installed" job packages.upgrade --set "package=$name"
    done
    there 'rm -f /etc/dnf/versionlock.toml; sed -i /^exclude/d /etc/dnf/dnf.conf'
    says '"upgraded": *1' eval "$(written operate 'palyra node invoke till-1 packages.upgrade' |
        sed "s/till-1/$patient/")"
    says '"upgraded": *0' job packages.upgrade --set package=till-theme
    has_version till 1.0-1

    # One security update has a missing dependency.
    there "m_rpm till-theme 3.0 'Requires: missing'; sed -i 's/enhancement/security/; s/2\.0/3.0/g' $advisories
        m_publish_rpms $advisories"
    says '"till": *"1.10-1"' job packages.upgrade
    reports updates 'warning  *security updates (1): till-theme$'
    fails 1 'cannot install the newest version' job packages.upgrade --set package=till-theme
    there "rm /var/lib/lab/rpm/noarch/till-theme-3*; m_publish_rpms $advisories"
    says '"security": *0' job packages.updates
    reports updates ok

    there 'find /var/cache/*dnf* -exec touch -d "8 days ago" {} +'
    reports updates 'unknown  *the repository lab has lists that are over a week old'
    there 'mv /var/lib/lab/rpm /var/lib/lab/gone'
    fails 1 'a repository was not refreshed' job packages.updates
    reports updates 'unknown  *the repository lab failed its last refresh'
    there 'mv /var/lib/lab/gone /var/lib/lab/rpm; m_publish_rpms'
    fails 1 'updateinfo.*use --set updates=all' job packages.upgrade
    reports updates 'unknown  *no dnf repository of the system has advisories'
    there "m_publish_rpms $advisories"
    [ "$1" != dnf4 ] || locked_release
    remove_patient
    echo "$1 counted a held update, installed around a broken one, and named a repository that it could not use"
}

# Imitates Amazon Linux and its plugin for dnf.
locked_release() {
    there 'rm /etc/os-release; echo ID=\"amzn\" >/etc/os-release
        m_replace_program dnf "[ \$1 = check-release-update ] || exec /usr/bin/dnf \"\$@\"
            printf \"  Version 2023.6.20250123:\n  Version 2023.7.20250331:\n\" >&2; exit 100"'
    fails 1 'Amazon Linux 2023.7.20250331 is available' job packages.upgrade --set updates=all
    reports updates 'unknown  *Amazon Linux 2023.7.20250331 is available.*/etc/dnf/vars/releasever$'
    there 'mkdir -p /etc/dnf/vars; echo latest >/etc/dnf/vars/releasever'
    reports updates ok
}
