# shellcheck shell=sh disable=SC2016 # apt and dpkg have their own $(FIELD) and ${Field}.
# Updates with apt. packages.sh describes the functions that it calls.

# apt gives a list the server's time, so the list of a quiet repository looks old. Ubuntu's update-success-stamp does
# not help, as apt also writes it when a server is down. This file has `ok|failed LIST TIME` for each repository. A
# line applies only while the list still has that time, so a newer list from any other `apt-get update` overrides it.
apt_record=/var/lib/apt/periodic/palyra-refresh

# Prints `PREFIX ADDRESS SUITE` for each configured repository. The names of its lists start with the prefix.
apt_repositories() {
    targets=$(apt-get indextargets --no-release-info --format '$(FILENAME) $(METAKEY) $(SITE) $(RELEASE)' \
        'Created-By: Packages') || fail "apt cannot read its sources"
    lines "$targets" | awk '{ print substr($1, 1, length($1) - length($2)), $3, $4 }' | sort -u
}
# Prints the file that has the time of a repository's lists. A repository may have no release file.
apt_release_file() { # apt_release_file PREFIX
    for file in "$1InRelease" "$1Release" "$1Packages" "$1Packages.lz4" "$1Packages.gz"; do
        if [ -e "$file" ]; then break; fi
    done
    echo "$file"
}
apt_list_version() { # apt_list_version PREFIX
    echo "$1 $(stat -L -c %Y "$(apt_release_file "$1")" 2>/dev/null || echo 0)"
}

# Prints `FILE ADDRESS SUITE` for each downloaded list of a security repository. It leaves out a list that the owner has
# pinned below the others, such as that of the next release, because apt takes no updates from it.
apt_security_lists() {
    priorities=$(apt-cache policy) || fail "apt cannot read its package lists"
    targets=$(apt-get indextargets --format '$(FILENAME)|$(SITE)|$(RELEASE)|$(DESCRIPTION)|$(LABEL) $(SUITE)' \
        'Created-By: Packages') || fail "apt cannot read its sources"
    lines "$priorities" "$targets" | awk -F '|' '
        /^ *-?[0-9]+ .* Packages$/ {
            sub(/^ */, "")
            priority = $0 + 0
            sub(/^[^ ]* /, "")
            priority_of[$0] = priority
            if (priority > usual) usual = priority > 500 ? 500 : priority
        }
        NF == 5 && tolower(" " $2 " " $3 " " $5 " ") ~ /[^a-z]security[^a-z]/ {
            if (!($4 in priority_of) || priority_of[$4] >= usual) print $1, $2, $3
        }'
}
# Like `apt_repositories`, for the security repositories, including those that have no lists.
apt_security_repositories() {
    repositories=$(apt_repositories) || exit 3
    lists=$(apt_security_lists) || exit 3
    lines "$repositories" | while read -r prefix address suite; do
        case $lists in
            *"$prefix"*) echo "$prefix $address $suite" ;;
            *)
                if ! apt_has_lists "$prefix" && echo " $address $suite " | grep -qi '[^a-z]security[^a-z]'; then
                    echo "$prefix $address $suite"
                fi
                ;;
        esac
    done
}
apt_has_lists() { # apt_has_lists PREFIX
    find -L "${1%/*}" -maxdepth 1 -type f -name '*_Packages*' 2>/dev/null | grep -qF -- "$1"
}

# Prints the record of a refresh that has reported these errors.
apt_refresh_results() { # apt_refresh_results ERRORS
    apt_repositories | while read -r prefix address suite; do
        case $1 in
            *"$address $suite "* | *"$address/dists/$suite/"* | *"$address/$suite"[IRP]*) printf 'failed ' ;;
            *) printf 'ok ' ;;
        esac
        apt_list_version "$prefix"
    done
}
apt_refresh() {
    if when_unlocked apt-get -qq -o APT::Update::Error-Mode=any update; then
        write_record $apt_record "$(apt_refresh_results '')" || true
        return
    fi
    if was_locked; then return 3; fi
    results=$(apt_refresh_results "$(lines "${output:-}" | grep -E '^E: |^W: .*(Failed to fetch|GPG error|signature)')")
    # An error that names no repository may concern all of them.
    lines "$results" | grep -q '^failed' || results=$(lines "$results" | sed 's/^ok/failed/')
    write_record $apt_record "$results"
    return 3
}

apt_missing_source() {
    repositories=$(apt_security_repositories) || exit 3
    [ -n "$repositories" ] || echo "apt has no security repository, so security updates cannot be told from others"
}
apt_doubts() {
    repositories=$(apt_security_repositories) || exit 3
    lines "$repositories" | while read -r prefix address suite; do
        version=$(apt_list_version "$prefix")
        if grep -qsxF -- "failed $version" $apt_record; then
            problem="failed its last refresh"
        elif ! apt_has_lists "$prefix"; then
            problem="has no package lists"
        elif is_recent "$(apt_release_file "$prefix")"; then
            continue
        elif grep -qsxF -- "ok $version" $apt_record && is_recent $apt_record; then
            continue
        else
            problem="has lists that are over a week old"
        fi
        echo "the repository $suite $problem ($address); run packages.updates"
    done
}

# Prints `NAME VERSION` for each package of which a security repository has a newer version. This reads the lists
# themselves, because apt's plan leaves out a package that is held, pinned or kept back, and does not show that a later
# update from another repository includes a security update.
apt_security_fixes() {
    lists=$(apt_security_lists) || exit 3
    native=$(dpkg --print-architecture)
    different=$(
        {
            dpkg-query --show --showformat 'Installed: ${Package} ${Architecture} ${db:Status-Status} ${Version}\n' ||
                echo Unreadable
            for list in $(lines "$lists" | cut -d ' ' -f 1); do
                /usr/lib/apt/apt-helper cat-file "$list" || printf '\n%s\n' Unreadable
                echo
            done
        } | awk -v native="$native" '
            function qualified(name, arch) { return arch == native || arch == "all" ? name : name ":" arch }
            /^Unreadable$/ { exit 3 }
            /^Installed: / && $4 != "not-installed" && $4 != "config-files" { present[qualified($2, $3)] = $5 }
            /^Package: / { package = $2 }
            /^Architecture: / { architecture = $2 }
            /^Version: / { version = $2 }
            /^$/ {
                key = qualified(package, architecture)
                if ((key in present) && present[key] != version "") print key, version, present[key]
                package = ""
            }'
    ) || fail "the lists of a security repository cannot be read; run packages.updates"
    lines "$different" | while read -r package fixed old; do
        if dpkg --compare-versions "$fixed" gt "$old"; then echo "$package $fixed"; fi
    done
}

# Prints `NAME VERSION KIND` for each update that apt would install. The kind is `security` or `other`.
apt_plan() { # apt_plan SECURITY-FIXES
    plan=$(apt-get --simulate --with-new-pkgs upgrade 2>&1) ||
        fail "apt cannot plan an update: $(lines "$plan" | sed -n 's/^E: //p' | joined ' ')"
    lines "$1" "$plan" | awk 'NF == 2 && $2 ~ /^[0-9]/ { is_fixed[$1] = 1 }
        /^Inst [^ ]* \[[^ ]*\] \(/ {
            origins = $0
            sub(/^[^(]*\([^ ]* /, "", origins)
            sub(/\).*/, "", origins)
            print $2, substr($4, 2), (($2 in is_fixed) || origins ~ /[Ss]ecurity/ ? "security" : "other")
        }'
}
of_kind() { awk -v kind="$1" 'NF && (kind == "all" || $3 == kind) { print $1, $2 }'; } # of_kind security|all
apt_updates() { # apt_updates security|all
    fixes=$(apt_security_fixes) || exit 3
    # The fixes are known even if unmet dependencies prevent a plan. The check reports those by itself.
    planned=$(apt_plan "$fixes") || [ "$1" = security ] || exit 3
    { lines "$planned" | of_kind "$1"; lines "$fixes"; } | awk '!seen[$1]++' | sort
}

apt_install() {
    # Without Mark-Auto, an updated dependency counts as manually installed, and autoremove keeps it.
    when_unlocked apt-get -q -y -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-confdef \
        -o Dpkg::Options::=--force-confold -o APT::Get::Mark-Auto=true --no-remove --only-upgrade install "$@"
}
# Finishes an installation that a power cut has interrupted. If that fails, an update may repair the package.
dpkg_resume() { when_unlocked dpkg --force-confdef --force-confold --configure --pending || true; }
apt_upgrade() { # apt_upgrade security|all
    dpkg_resume
    apt-get --simulate check >/dev/null 2>&1 || apt_install --fix-broken
    fixes=$(apt_security_fixes)
    planned=$(apt_plan "$fixes")
    # shellcheck disable=SC2046
    apt_install $(lines "$planned" | of_kind "$1" | cut -d ' ' -f 1)
}
apt_upgrade_one() { # apt_upgrade_one NAME
    all=$(dpkg-query --show --showformat '${Package} ${Architecture} ${db:Status-Want} ${db:Status-Status}\n')
    rows=$(lines "$all" | rows_of "$1" | grep -vE ' (not-installed|config-files)$')
    case $rows in *" hold "*) fail "the package $1 is held; to release it, run apt-mark unhold $1" ;; esac
    dpkg_resume
    # With the architecture at its end, apt cannot take the last character of a name such as g++ for a command.
    # shellcheck disable=SC2046
    apt_install $(lines "$rows" | awk '{ print $1 ":" $2 }')
    fixes=$(apt_security_fixes)
    if lines "$fixes" | sed 's/:[^ ]* / /' | rows_of "$1" | grep -q .; then
        fail "the package $1 is held below its security update by a pin; see apt-cache policy $1"
    fi
}

# Whether a program has one of dpkg's locks. Only inode numbers are compared, because btrfs and overlayfs show another
# device in /proc/locks than in `stat`.
dpkg_is_at_work() {
    for inode in $(stat -c %i /var/lib/dpkg/lock /var/lib/dpkg/lock-frontend 2>/dev/null); do
        if grep -qsE "(POSIX|OFDLCK) .* WRITE .*:$inode " /proc/locks; then return 0; fi
    done
    return 1
}
dpkg_was_interrupted() { find /var/lib/dpkg/updates -name '[0-9]*' 2>/dev/null | grep -q .; }
