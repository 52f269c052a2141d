# shellcheck shell=sh
# Updates with dnf 4 and dnf5. packages.sh describes the functions that it calls.

# The results of the last refresh: `failed REPOSITORY` for each failure, and `release VERSION|none` on Amazon Linux.
dnf_record=/var/lib/dnf/palyra-refresh

is_dnf5() { case $(readlink -f "$(command -v dnf)") in *dnf5) return 0 ;; *) return 1 ;; esac; }
# A repository without metadata must not hide the updates of the others. `dnf_doubts` names it.
dnf_offline() { dnf -q --cacheonly --setopt '*.skip_if_unavailable=true' "$@"; }

dnf_repositories() {
    table=$(dnf_offline repolist) || fail "dnf cannot list its repositories"
    lines "$table" | awk 'is_row { sub(/^[*!]/, ""); print $1 } /^repo id/ { is_row = 1 }'
}
# Prints the newest file of a repository's metadata. A refresh that finds no change touches one of these files. A failed
# refresh, and dnf in the check, change the times of other files in the cache.
dnf_newest_file() { # dnf_newest_file REPOSITORY
    cache=/var/cache/dnf
    if is_dnf5; then cache=/var/cache/libdnf5; fi
    find $cache/ -mindepth 3 -maxdepth 3 -path "$cache/$1-????????????????/repodata/*" \
        -exec stat -c '%Y %n' {} + 2>/dev/null | sort -n | sed -n '$s/^[^ ]* //p'
}

# Amazon Linux takes updates only from the installed release, unless the owner has chosen `latest`.
is_release_locked() {
    grep -qsE '^ID="?amzn"?$' /etc/os-release && ! grep -qsx latest /etc/dnf/vars/releasever
}
# Prints the newest release if that is not the installed one, and otherwise `none`.
newer_release() {
    code=0
    notice=$(dnf check-release-update 2>&1) || code=$?
    release=$(lines "$notice" | sed -n 's/^ *Version \([0-9][0-9.]*\):.*/\1/p' | sed -n '$p')
    [ -n "$release" ] || [ $code = 0 ] || return 1
    echo "${release:-none}"
}
# Prints why a locked release may lack updates, or nothing.
locked_release() {
    is_release_locked || return 0
    release=$(sed -n 's/^release //p' $dnf_record 2>/dev/null) || true
    remedy="write latest to /etc/dnf/vars/releasever"
    if [ -n "$release" ] && [ "$release" != none ]; then
        echo "Amazon Linux $release is available, but dnf is locked to an older release; $remedy"
    elif [ -z "$release" ] || ! is_recent $dnf_record; then
        echo "dnf is locked to one release of Amazon Linux, which may be old; run packages.updates, or $remedy"
    fi
}

dnf_makecache() { dnf -q -y --refresh --setopt '*.skip_if_unavailable=false' "$@" makecache >&2; }
dnf_refresh() {
    is_complete=true
    results=
    if ! dnf_makecache; then
        is_complete=false
        # dnf stops at the first repository that fails.
        results=$(for id in $(dnf_repositories); do dnf_makecache --repo "$id" 2>/dev/null || echo "failed $id"; done)
    fi
    if is_release_locked && release=$(newer_release); then results=$(lines "$results" "release $release"); fi
    write_record $dnf_record "$results" || true
    $is_complete
}

dnf_missing_source() {
    repositories=$(dnf_repositories) || exit 3
    for id in $repositories; do
        # EPEL has advisories, but only for its own packages.
        case $id in epel*) continue ;; esac
        file=$(dnf_newest_file "$id")
        # A repository without metadata may have advisories.
        if [ -z "$file" ] || grep -q 'type="updateinfo"' "${file%/*}/repomd.xml"; then return; fi
    done
    echo "no dnf repository of the system has advisories (updateinfo), so security updates cannot be told from others"
}
dnf_doubts() {
    locked_release
    repositories=$(dnf_repositories) || exit 3
    for id in $repositories; do
        file=$(dnf_newest_file "$id")
        if [ -z "$file" ]; then
            problem="has no package lists"
        elif ! grep -q 'type="updateinfo"' "${file%/*}/repomd.xml"; then
            continue
        elif grep -qsxF -- "failed $id" $dnf_record && [ -z "$(find "$file" -newer $dnf_record)" ]; then
            problem="failed its last refresh"
        elif is_recent "$file"; then
            continue
        else
            problem="has lists that are over a week old"
        fi
        echo "the repository $id $problem; run packages.updates"
    done
}

# Prints `NAME VERSION ARCHITECTURE` for each update.
dnf_check_update() { # dnf_check_update OPTION...
    plan=$(dnf_offline check-update "$@") || [ $? = 100 ] || fail "dnf cannot list the updates"
    # A long name pushes the rest of its row to the next line. A heading has no dot before an architecture.
    lines "$plan" | awk '/^Obsoleting/ { exit } !row && $1 !~ /\./ { next }
        { $0 = row $0; row = NF < 3 ? $0 " " : "" }
        NF == 3 && match($1, /\.[^.]*$/) { print substr($1, 1, RSTART - 1), $2, substr($1, RSTART + 1) }'
}
# Like `dnf_check_update`, including the packages that are excluded or have a version lock.
dnf_check_held_too() {
    if is_dnf5; then
        dnf_check_update --setopt 'disable_excludes=*' "$@"
    else
        dnf_check_update --disableexcludes all --disableplugin 'versionlock*' "$@"
    fi
}
dnf_updates() { # dnf_updates security|all
    only=${1#all}
    rows=$(dnf_check_held_too ${only:+--security}) || exit 3
    lines "$rows" | cut -d ' ' -f 1,2
}

# With best=True, as on RHEL, one update that cannot be installed would prevent all others.
dnf_install() { when_unlocked dnf -y --setopt '*.skip_if_unavailable=true' upgrade --nobest "$@"; }
dnf_upgrade() { # dnf_upgrade security|all
    only=${1#all}
    dnf_install ${only:+--security}
    locked=$(locked_release)
    [ -z "$locked" ] || fail "$locked"
}
dnf_upgrade_one() { # dnf_upgrade_one NAME
    rows=$(dnf_check_update)
    # A full name with version and architecture cannot match another package, or something that one provides.
    wanted=$(lines "$rows" | rows_of "$1" | awk '{ print $1 "-" $2 "." $3 }')
    if [ -n "$wanted" ]; then
        # shellcheck disable=SC2086
        dnf_install --setopt obsoletes=false $wanted
        rows=$(dnf_check_update)
        [ -z "$(lines "$rows" | rows_of "$1")" ] || fail "dnf cannot install the newest version of $1"
    fi
    rows=$(dnf_check_held_too)
    [ -z "$(lines "$rows" | rows_of "$1")" ] || fail "the package $1 is held by a version lock or by dnf's excludes"
}
