# shellcheck shell=bash disable=SC2034
# What cluster/package, packaging/package-agent and packaging/image share. Source it in the repository's root directory.
# The same files always produce byte-identical packages.

export LC_ALL=C TZ=UTC
umask 022

say() { printf '%s\n' "$*" >&2; }
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct 2>/dev/null || true)}"
[ -n "$SOURCE_DATE_EPOCH" ] || die "there is no git commit to take the file timestamps from; run: SOURCE_DATE_EPOCH=\$(date +%s) $0"
export SOURCE_DATE_EPOCH
stamp=$(date -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M.%S 2>/dev/null || date -r "$SOURCE_DATE_EPOCH" +%Y%m%d%H%M.%S)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Writes the archive of a directory that is unpacked into /usr/local, with one date, one owner and one order for all files.
pack_archive() { # pack_archive DIRECTORY FILE
    local how=(--owner=0 --group=0 --numeric-owner)
    if tar --version | grep -q bsdtar; then how=(--uid 0 --gid 0 --numeric-owner); fi
    sed -i.old 's|/usr/bin/|/usr/local/bin/|' "$1"/lib/systemd/system/*.service
    rm "$1"/lib/systemd/system/*.old
    find "$1" -exec touch -h -t "$stamp" {} +
    (cd "$1/.." && find "${1##*/}" | sort | tar "${how[@]}" --format=ustar --no-recursion -cf - -T -) | gzip -9n >"$2"
}

# Writes a Debian package. Standard input has the last fields of its control file.
pack_deb() { # pack_deb ROOT PACKAGE ARCHITECTURE FILE
    local root=$1 documents=$1/usr/share/doc/$2
    sed -i -e '\|^\. packaging/removal.sh$| { r packaging/removal.sh' -e 'd; }' "$root"/DEBIAN/{postinst,prerm,postrm}
    (cd "$root" && find etc -type f | sort | sed 's|^|/|') >"$root/DEBIAN/conffiles"
    # Debian's forms of documents.
    gzip -9n "$documents"/{changelog.md,THIRD-PARTY-NOTICES}
    rm "$documents/LICENSE"
    cat >"$documents/copyright" <<'END'
Copyright: the Palyra authors
License: Apache-2.0, /usr/share/common-licenses/Apache-2.0

Third-party software and its licences: THIRD-PARTY-NOTICES.gz
END
    cat >"$root/DEBIAN/control" <<END
Package: $2
Version: ${version/-/\~}
Architecture: $3
Maintainer: The Palyra authors
Installed-Size: $(find "$root/usr" "$root/etc" -type f -exec wc -c {} + | awk '$2 != "total" { n += $1 } END { print int(n / 1024) + 1 }')
Section: admin
Priority: optional
$(cat)
END
    (cd "$root" && find usr -type f | sort | xargs -d '\n' md5sum) >"$root/DEBIAN/md5sums"
    find "$root" -exec touch -h -t "$stamp" {} +
    # One thread: how many there are shows in the compressed bytes.
    DPKG_DEB_THREADS_MAX=1 dpkg-deb --root-owner-group -Zxz --build "$root" "$4" >/dev/null
}

# Packs the agents of all platforms into one bundle, and signs it with PALYRA_SIGNING_KEY.
pack_agents() { # pack_agents DIRECTORY FILE
    local source=$work/agent-bundle program platform
    mkdir "$source"
    printf 'name = "palyra-agent"\nversion = "%s"\ndescription = "The Palyra agent"\n\n[platforms]\n' "$version" >"$source/bundle.toml"
    for program in "$1"/palyra-agent-{linux,windows}-*; do
        [ -f "$program" ] || continue
        platform=${program##*/palyra-agent-} && platform=${platform%.exe}
        install -D -m 0755 "$program" "$source/$platform/palyra-agent${program##*"$platform"}"
        install -m 0644 "$1/THIRD-PARTY-NOTICES" "$source/$platform/"
        echo "$platform = \"$platform\"" >>"$source/bundle.toml"
    done
    "$PALYRA_BIN/palyra" bundle pack "$source" --key "$PALYRA_SIGNING_KEY" --out "$2" >"$work/log" 2>&1 ||
        die "the agents could not be packed and signed with PALYRA_SIGNING_KEY=$PALYRA_SIGNING_KEY: $(cat "$work/log")"
}

# Adds the agents that a replica offers for download, if packaging/build-agent has built any: as a bundle if there is a key.
add_downloads() { # add_downloads PREFIX
    local from=${PALYRA_AGENTS:-dist/agents} to=$1/share/palyra/agents
    if ! compgen -G "$from/palyra-agent-*" >/dev/null; then
        say "warning: replicas will offer no agents for download, because $from has none; ./packaging/build-agent builds them"
        return
    fi
    mkdir -p "$to"
    if [ -n "${PALYRA_SIGNING_KEY:-}" ]; then
        pack_agents "$from" "$to/palyra-agent.bundle"
    else
        install -m 0755 "$from"/palyra-agent-* "$to/"
        say "warning: there is no bundle for 'palyra node upgrade', because PALYRA_SIGNING_KEY names no SSH key; the install line works without one"
    fi
    install -m 0644 "$from/THIRD-PARTY-NOTICES" "$to/"
}
