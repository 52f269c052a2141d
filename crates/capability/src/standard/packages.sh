# shellcheck shell=sh
# The capabilities for packages. apt.sh and dnf.sh each have these functions, with `apt_` or `dnf_` before the name:
#
#   refresh               Downloads the package lists, and records the result for each repository.
#   updates security|all  Prints `NAME VERSION` for each package with an update, even if it is held. Uses no network.
#   missing_source        Prints why no repository can announce a security update, or nothing.
#   doubts                Prints a line for each other reason why `updates security` may be incomplete.
#   upgrade security|all  Installs the updates that are not held.
#   upgrade_one NAME      Updates one installed package.

uses_dpkg() { [ -s /var/lib/dpkg/status ] && has dpkg-query; }

# Sets `manager` to apt or dnf.
find_manager() {
    if [ -e /run/ostree-booted ] || { has bootc && grep -qs 'composefs=' /proc/cmdline; }; then
        fail "this system is image-based (ostree or bootc), and is not updated by packages"
    elif uses_dpkg && has apt-get; then
        manager=apt
    elif has dnf; then
        manager=dnf
    else
        fail "this machine has neither apt nor dnf"
    fi
}

# Prints `NAME VERSION STATE` for each package. The state is `installed`, or else dpkg's word for how far it got.
installed() {
    if uses_dpkg; then
        all=$(dpkg-query --show --showformat '${Package} ${Version} ${db:Status-Status} ${db:Status-Eflag}\n') || exit 3
    elif has rpm; then
        all=$(rpm --query --all --queryformat '%{NAME} %{EVR} installed ok\n') || exit 3
    else
        fail "this machine has neither apt nor dnf"
    fi
    [ -n "$all" ] || fail "the package database is empty, or this user cannot read it"
    # dpkg knows no version of a package whose first installation was interrupted.
    lines "$all" | awk -F '[ ]' '$3 != "not-installed" && $3 != "config-files" {
        print $1, ($2 == "" ? "unknown" : $2), ($3 == "installed" && $4 != "ok" ? "reinstall-required" : $3) }' |
        sort -u
}
rows_of() { awk -v name="$1" '$1 == name ""'; } # rows_of NAME: copies the lines whose first word is exactly NAME
only_complete() { awk '$3 == "installed" { print $1, $2 }'; }
only_broken() { awk 'NF && $3 != "installed" { print $1, $3 }'; }

packages_list() {
    all=$(installed)
    lines "$all" | cut -d ' ' -f 1,2 | uniq | object
}
packages_version() { # packages_version NAME
    all=$(installed)
    rows=$(lines "$all" | rows_of "$1")
    version=null
    [ -z "$rows" ] || version=$(json_text "$(lines "$rows" | cut -d ' ' -f 2 | uniq | joined ' ')")
    broken=$(lines "$rows" | only_broken | sed -n '1s/.* //p')
    printf '{"name":"%s","version":%s' "$1" "$version"
    [ -z "$broken" ] || printf ',"broken":"%s"' "$broken"
    printf '}'
}

# Runs a command, copies its output to standard error as it arrives, and also keeps it in `output`.
logged() {
    output=$(
        { if "$@" 2>&1; then printf '\n%s\n' palyra-exit-0; else printf '\n%s\n' palyra-exit-1; fi; } |
            while IFS= read -r line; do
                printf '%s\n' "$line"
                # A daemon that a package has started may keep the pipe open.
                case $line in palyra-exit-?) break ;; ?*) printf '%s\n' "$line" >&2 ;; esac
            done
    )
    [ "${output##*palyra-exit-}" = 0 ]
}
# Whether the command that `logged` ran last has failed because another program has a lock.
was_locked() {
    case $output in
        *"E: Sub-process"*) return 1 ;; # The message about a lock comes from a package's own script.
        *"Could not get lock"* | *"locked by another"* | *"Failed to obtain rpm transaction lock"*) return 0 ;;
        *) return 1 ;;
    esac
}
# Repeats a command while another program has one of the package manager's locks, for up to ten minutes.
when_unlocked() {
    retries=200
    until logged "$@"; do
        if [ $retries = 0 ] || ! was_locked; then return 3; fi
        retries=$((retries - 1))
        sleep 3
    done
}

is_recent() { # is_recent FILE: whether it was changed in the last week. A later time comes from a wrong clock.
    changed_at=$(stat -L -c %Y "$1" 2>/dev/null) || return 1
    age=$(($(date +%s) - changed_at))
    [ $age -lt 604800 ] && [ $age -gt -86400 ]
}
# Replaces a file that the check `updates` reads, also without root.
write_record() { # write_record FILE TEXT
    (umask 022 && mkdir -p "${1%/*}" && printf '%s\n' "$2" >"$1.new" && mv -f "$1.new" "$1")
}

# Prints each reason why the machine may have security updates that are not known.
unseen_updates() {
    missing=$("${manager}_missing_source") || exit 3
    [ -z "$missing" ] || echo "$missing; patch with updates=all"
    "${manager}_doubts"
}

packages_updates() {
    find_manager
    is_refreshed=true
    "${manager}_refresh" || is_refreshed=false
    security=$("${manager}_updates" security)
    updates=$("${manager}_updates" all)
    unseen=$(unseen_updates)
    printf '{"security":%s,"all":%s,"packages":%s' "$(count "$security")" "$(count "$updates")" \
        "$(lines "$updates" | object)"
    [ -z "$unseen" ] || printf ',"warning":%s' "$(json_text "$(lines "$unseen" | joined '; ')")"
    printf '}'
    $is_refreshed || fail "a repository was not refreshed, so there may be more updates"
}

# A package's scripts fail during a shutdown, so a reboot waits for an update.
take_turn() {
    # A system with only BusyBox may lack flock, and has no updates to wait for.
    has flock || return 0
    (umask 077 && : >>/run/palyra-update.lock)
    exec 9</run/palyra-update.lock
    flock 9
}

# needrestart restarts services after an update if the owner has chosen that. A restart of the runner would wait for
# this job, which waits for needrestart, so the agent and the runner are exempt until the job ends. needrestart asks no
# questions without a terminal.
exempt_from_needrestart() {
    [ -e /etc/needrestart/needrestart.conf ] || return 0
    exemption=/etc/needrestart/conf.d/zz-palyra.conf
    trap 'rm -f "$exemption"' EXIT
    # shellcheck disable=SC2016 # This is Perl.
    rule='$nrconf{blacklist_rc} = [@{$nrconf{blacklist_rc} || []}, qr(^palyra-(node|agent|runner))];'
    if ! grep -q '^[^#]*/conf\.d' /etc/needrestart/needrestart.conf || ! write_record "$exemption" "$rule"; then
        export NEEDRESTART_MODE=l
    fi
}

print_upgrade_result() { # print_upgrade_result PACKAGES-BEFORE
    after=$(installed)
    changed=$(lines "$1" "$1" "$after" | only_complete | sort | uniq -c | awk '$1 == 1 { print $2, $3 }')
    broken=$(lines "$after" | only_broken)
    find_reboot_cause
    is_required=false
    [ -z "${reboot_cause:-}" ] || is_required=true
    printf '{"upgraded":%s,"reboot_required":%s,"packages":%s' "$(count "$changed")" $is_required \
        "$(lines "$changed" | object)"
    [ -z "$broken" ] || printf ',"broken":%s' "$(lines "$broken" | object)"
    printf '}'
}

packages_upgrade() { # packages_upgrade security|all [PACKAGE]
    kind=$1
    named=${2:-}
    find_manager
    take_turn
    before=$(installed)
    # apt and dnf read patterns, versions and requests for a removal into a name, so they get only installed names.
    if [ -n "$named" ] && [ -z "$(lines "$before" | rows_of "$named")" ]; then
        print_upgrade_result "$before"
        fail "the package $named is not installed"
    fi
    exempt_from_needrestart
    # A repository that is gone must not hold back the updates of the others.
    is_refreshed=true
    "${manager}_refresh" || is_refreshed=false
    # A subshell keeps `set -e` for the update, and lets this shell print the result after a failure.
    set +e
    (
        set -e
        if [ -n "$named" ]; then "${manager}_upgrade_one" "$named"; else "${manager}_upgrade" "$kind"; fi
    )
    code=$?
    set -e
    print_upgrade_result "$before"
    [ $code = 0 ] || exit 3
    $is_refreshed || fail "the known updates are installed, but a repository was not refreshed; see packages.updates"
    if [ -z "$named" ] && [ "$kind" = security ]; then
        missing=$("${manager}_missing_source")
        [ -z "$missing" ] || fail "$missing; use --set updates=all"
    fi
}
