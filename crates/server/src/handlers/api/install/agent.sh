#!/bin/sh
# Installs palyra-agent, pairs this machine and starts the agent. `palyra pairing key create` prints the line that
# downloads this script, checks its SHA-256 and runs it. The script holds the SHA-256 of each program.
# shellcheck disable=SC2034,SC2154 # The replica joins the three parts of the script, which share their variables.
#
# Only the last line runs anything, so a truncated script does nothing.

# Prints the size and SHA-256 of a platform's program, if the replica has it.
download_of() {
    case $1 in
        # DOWNLOADS
        *) ;;
    esac
}

say() { printf '%s\n' "$*" >&2 || true; }
has() { command -v "$1" >/dev/null 2>&1; }
# Quotes a word for a shell.
quoted() {
    case $1 in
        '' | *[!A-Za-z0-9/._-]*) printf "'%s'" "$(printf '%s' "$1" | sed "s/'/'\\\\''/g")" ;;
        *) printf '%s' "$1" ;;
    esac
}
fail() {
    say "error: $1"
    say "  next: $2"
    exit 1
}

digest() {
    if has sha256sum; then sha256sum <"$1"; else openssl dgst -sha256 -r <"$1"; fi | cut -c1-64
}

# The replica's certificate is not checked, because this machine does not know its CA. The digest is checked instead.
fetch() {
    if has curl; then
        curl -fsSgk --connect-timeout 30 --speed-limit 100 --speed-time 60 "$1"
    else
        # Some builds of BusyBox crash on the option for a timeout.
        wget -q -O- -t1 --no-check-certificate "$1"
    fi
}

choose_platform() { # choose_platform SYSTEM MACHINE
    case $1/$2 in
        Linux/x86_64 | Linux/amd64) platform=linux-x86_64 ;;
        Linux/aarch64* | Linux/arm64) platform=linux-aarch64 ;;
        Linux/armv7* | Linux/armv8*) platform=linux-armv7 ;;
        *) fail "this script cannot install on $1 $2" \
            "install palyra-agent by hand, then: palyra-agent start --ticket-file FILE" ;;
    esac
    download=$(download_of "$platform")
    [ -n "$download" ] || fail "the replica has no agent for $platform; nothing was installed" \
        "add palyra-agent-$platform to http.agents on each replica, then: palyra pairing key get NAME --install"
    size=${download% *} sum=${download#* }
}

# Prints the value of the last --data-dir.
data_option() {
    named='' previous=''
    for word; do
        [ "$previous" != --data-dir ] || named=$word
        case $word in --data-dir=*) named=${word#*=} ;; esac
        previous=$word
    done
    printf '%s' "$named"
}

choose_directories() {
    usual=${XDG_DATA_HOME:-${HOME:-}/.local/share}/palyra/node
    if [ "$(id -u)" = 0 ]; then
        bin=/usr/local/bin data=/var/lib/palyra-node
        # A machine that was paired by hand, or for a package, must not become a second node.
        for other in "$usual" /var/lib/palyra-agent "$data"; do
            [ ! -e "$other/identity/node.json" ] || data=$other
        done
    else
        bin=${HOME:?}/.local/bin data=$usual
    fi
    bin=${PALYRA_INSTALL_DIR:-$bin}
    named=$(data_option "$@")
    data=${named:-${PALYRA_NODE_DIR:-$data}}
    [ "$data" = "$usual" ] || export PALYRA_NODE_DIR="$data"
    # A new slot of an A/B system has no unit yet, but shares the directory with the slot in which --manage has run.
    if [ "$mode" = first-boot ] && [ -e /etc/palyra/runner.toml ]; then return; fi
    # This script made the unit, and --manage has given the directory to the agent's user.
    if [ "$(id -u)" = 0 ] && [ -e /etc/palyra/runner.toml ] &&
        grep -qsF "ExecStart=\"$bin/palyra-agent\"" /etc/systemd/system/palyra-node.service; then return; fi
    # The packages run the agent as a user of its own, who could not read the files that root would write.
    [ ! -d "$data" ] || [ -n "$(find "$data/." -prune -user "$(id -u)")" ] || {
        [ -e "$data/identity/node.json" ] || fail "$data belongs to another user; nothing was installed" \
            "as that user: palyra-agent pair --data-dir $(quoted "$data") --ticket-file FILE"
        [ -z "$units" ] || fail "a package has installed the agent in $data; nothing was changed" \
            "upgrade the package, then: sudo palyra-agent manage --units $(quoted "$units")$offers"
        say "This machine is already paired, in $data, which belongs to another user. Nothing was changed."
        exit 0
    }
}

# Prints the type and the options of the file system that has a directory, or would have it.
file_system_of() {
    existing=$1
    while [ ! -d "$existing" ]; do existing=$(dirname -- "$existing"); done
    existing=$(CDPATH='' cd -- "$existing" && pwd -P)
    longest='' found=''
    while read -r _ point type options _; do
        # The kernel writes a space as \040. Of two mounts on one directory, the later hides the earlier.
        case $point in *\\*) point=$(printf '%s' "$point" | sed 's/\\040/ /g') ;; esac
        case $existing/ in "${point%/}"/*) ;; *) continue ;; esac
        [ ${#point} -ge ${#longest} ] || continue
        longest=$point
        found="$type $options"
    done </proc/self/mounts
    printf '%s\n' "$found"
}

# A system with a read-only root, such as Yocto's, often keeps /var/lib in memory.
warn_of_volatile_data() {
    mounted=$(file_system_of "$data" 2>/dev/null) || return 0
    case $mounted in overlay\ *,upperdir=*)
        upper=${mounted#*,upperdir=}
        upper=${upper%%,*}
        # In a container, that directory is the host's.
        [ ! -d "$upper" ] || mounted=$(file_system_of "$upper" 2>/dev/null) || return 0 ;;
    esac
    case $mounted in tmpfs\ * | ramfs\ * | rootfs\ *)
        say "warning: $data is in memory (${mounted%% *}), so this machine loses its identity when it reboots"
        say "  next: mount a disk there, or add --data-dir with a directory on a disk" ;;
    esac
}

# Copies standard input to a file, up to a size.
save_at_most() { # save_at_most BYTES FILE
    if head -c 1 </dev/null >/dev/null 2>&1; then
        head -c "$1" >"$2"
        return
    fi
    # Yocto's BusyBox has no `head -c`. dd counts a short read from a pipe as a whole block, so it is repeated.
    : >"$2"
    saved=0
    while [ "$saved" -lt "$1" ]; do
        block=4096
        [ $(($1 - saved)) -ge $block ] || block=1
        dd bs=$block count=$((($1 - saved) / block)) >>"$2" 2>/dev/null || return 0
        before=$saved
        saved=$(wc -c <"$2")
        [ "$saved" -gt "$before" ] || return 0
    done
}

# Tries each replica. Retries only incomplete downloads, because a replica refuses downloads while it is busy.
download() {
    for pause in 0 5 15 30 60 120; do
        [ "$pause" = 0 ] || { say "trying again in $pause s"; sleep "$pause"; }
        for address in $PALYRA_FROM; do
            say "downloading https://$address/v1/agents/palyra-agent-$platform"
            fetch "https://$address/v1/agents/palyra-agent-$platform" | save_at_most "$size" "$partial"
            [ "$(digest "$partial")" != "$sum" ] || return 0
            [ "$(wc -c <"$partial")" -lt "$size" ] || altered=$address
        done
        [ -z "${altered:-}" ] || fail "the program from $altered has the wrong SHA-256; nothing was installed" \
            "if the cluster was upgraded, get the current line: palyra pairing key get NAME --install"
    done
    fail "no replica sent the whole program; nothing was installed" \
        "check the network, the proxy and the free space in $image$bin, then run this line again"
}

# Downloads the platform's program, unless it is installed. Sets `candidate` to the file that has it.
fetch_program() {
    agent=$image$bin/palyra-agent
    candidate=$agent
    if [ -x "$agent" ] && [ "$(digest "$agent")" = "$sum" ]; then return; fi
    # The file is on the target's file system, so that renaming it is atomic.
    { mkdir -p "$image$bin" && partial=$(mktemp "$image$bin/.palyra-agent.XXXXXX"); } ||
        fail "cannot write to $image$bin" "set PALYRA_INSTALL_DIR to another directory"
    trap 'rm -f "$partial"' EXIT
    trap 'exit 1' HUP INT TERM
    download
    chmod 755 "$partial"
    candidate=$partial
}

# Lets the downloaded program check its options, before anything is changed. It prints its help only if they are valid.
check_options() {
    "$candidate" --version >/dev/null || fail "the program does not run here; nothing was installed" \
        "if $image$bin is mounted with noexec, set PALYRA_INSTALL_DIR to another directory"
    # A replica may offer the program of an earlier release, which cannot check the options of `manage`.
    if [ -n "$owner" ] || "$candidate" manage --help 2>/dev/null | grep -q -e --dry-run; then
        [ -z "$units" ] || complaint=$(manage "$candidate" --dry-run 2>&1) || {
            code=$?
            say "$complaint"
            exit $code
        }
    fi
    "$candidate" install "$@" --help >/dev/null || {
        say "Nothing was installed. To list the options, add --help."
        exit 2
    }
}

install_program() {
    [ "$candidate" != "$agent" ] || return 0
    [ ! -e "$agent" ] || replaced=yes
    sync "$candidate" 2>/dev/null || sync
    mv -f "$candidate" "$agent"
    say "installed $agent"
}

manage() { # manage PROGRAM OPTION...
    program=$1
    shift
    [ -z "${has_choices:-}" ] || { "$program" manage "$@"; return; }
    [ -z "$owner" ] || set -- "$@" --owner "$owner"
    [ -z "$audience" ] || set -- "$@" --audience "$audience"
    # shellcheck disable=SC2086 # add_offer has checked that these words have no spaces.
    "$program" manage "$@" --units "$units" $offers $usual_ssh
}

# With --manage, an upgrade of the agent also replaces the root runner, so a pattern such as '*' does not allow it.
warn_of_pattern() {
    own=palyra-agent
    case ,$bundles, in *,$own,*) return ;; esac
    for pattern in $(printf '%s' "$bundles" | tr , ' '); do
        # shellcheck disable=SC2254 # The value is a pattern.
        case $own in $pattern)
            say "warning: with --manage, '$pattern' does not let the cluster upgrade the agent"
            say "  next: add palyra-agent by name to --trust-bundles, and to /etc/palyra/trusted-keys.toml here"
            return ;;
        esac
    done
}

# Writes the list as root, so that the agent's user cannot change it. It never replaces the owner's own list.
install_trusted() {
    keys=$image/etc/palyra/trusted-keys.toml
    # The owner's signed files decide from the time that the list has choices.
    [ -z "$owner" ] || ! grep -qs '^\[machine\]' "$keys" || return 0
    if [ -e "$keys" ]; then
        [ "$(cat "$keys")" = "$list" ] || fail "$keys has other entries; nothing was installed" \
            "add the key to that file, and run this line without --trust-key"
        return
    fi
    sudo=''
    [ "$(id -u)" = 0 ] || sudo=sudo
    # shellcheck disable=SC2016 # The inner shell expands its argument.
    printf '%s\n' "$list" |
        $sudo sh -c 'umask 022 && mkdir -p "${0%/*}" && cat >"$0.new" && sync && mv "$0.new" "$0"' "$keys" ||
        fail "cannot write $keys as root; nothing was installed" "run this line as root, or as a user who may use sudo"
    say "installed $keys"
    replaced=yes
    [ -n "$sudo" ] || [ "$mode" = image ] || [ -d /run/systemd/system ] ||
        say "warning: an agent that runs as root accepts $keys only on a read-only mount"
}

# Runs the agent with the key on its standard input. printf is built into the shell, so no process shows the key.
with_key() {
    if [ -n "$key" ]; then printf '%s\n' "$key" | "$agent" "$@" --ticket-file -; else "$agent" "$@"; fi
}

# The cluster refuses a revoked machine only when it connects. A cluster that is away is no reason to fail.
await_session() {
    for _ in $(seq 30); do
        ! "$agent" status --data-dir "$data" -o json 2>/dev/null | grep -q '"state": *"connected"' || return 0
        if systemctl is-failed --quiet "$unit"; then
            journalctl --unit "$unit" --lines 20 --output cat | grep -A 1 '^error' | tail -n 2 >&2
            fail "the service $unit has stopped" "journalctl -u $unit"
        fi
        sleep 1
    done
    "$agent" status --data-dir "$data" >/dev/null 2>&1 || fail "the service $unit keeps exiting" "journalctl -u $unit"
    say "warning: the agent has not connected yet, and keeps trying"
}

check_manageable() {
    [ -d /run/systemd/system ] || fail "--manage needs systemd, which does not run here; nothing was installed" \
        "leave --manage out: the agent and its jobs then run as the user who pastes the line"
    [ "$(id -u)" = 0 ] || fail "--manage needs root; nothing was installed" "put sudo before sh in the line"
}

# The agent saves the proxy variables itself, because a service does not inherit them.
start_agent() {
    if [ "$(id -u)" = 0 ] && [ -d /run/systemd/system ]; then
        # A restart of the agent cuts `palyra ssh`, through which this script may run.
        trap '' HUP PIPE
        with_key install --system "$@" >/dev/null
        systemctl daemon-reload
        unit=palyra-node
        [ -e /etc/systemd/system/$unit.service ] || unit=palyra-agent
        systemctl enable $unit
        # This ends an agent that was started by hand, so that systemd can take over.
        systemctl is-active --quiet $unit || "$agent" stop --data-dir "$data" >/dev/null
        [ "$replaced" = no ] || systemctl try-restart $unit
        [ -z "$units" ] || manage "$agent" --data-dir "$data" >&2
        systemctl start $unit
        await_session
        say "The service $unit runs. To check it: $(quoted "$agent") status --data-dir $(quoted "$data")"
        return
    fi
    if [ "$replaced" = yes ]; then with_key restart "$@"; else with_key start "$@"; fi
    say "To start the agent at boot: $(quoted "$agent") install --data-dir $(quoted "$data")"
    case :$PATH: in
        *:"$bin":*) ;;
        *) say "To find palyra-agent by its name: export PATH=$(quoted "$bin"):\$PATH" ;;
    esac
}

install_now() {
    [ -z "$units" ] || check_manageable
    choose_platform "$(uname -s)" "$(uname -m)"
    choose_directories "$@"
    [ -n "$key" ] || [ -e "$data/identity/node.json" ] ||
        fail "there is no enrolment key on standard input" "check the name of the key file at the start of the line"
    # A machine that gets its owner later keeps the ports that it has.
    if [ -e /etc/palyra/runner.toml ] || grep -qs -e ' --ssh' /etc/systemd/system/palyra-node.service; then
        usual_ssh=''
    fi
    warn_of_volatile_data
    fetch_program
    check_options "$@"
    [ -z "$list" ] || install_trusted
    install_program
    start_agent "$@"
}
