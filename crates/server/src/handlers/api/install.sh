#!/bin/sh
# Installs palyra-agent, pairs this machine and starts the agent. `palyra pairing key create` prints the line that
# downloads this script, checks its SHA-256 and runs it. The script holds the SHA-256 of each program.
#
#   standard input      the enrolment key
#   arguments           options of `palyra-agent start`, such as --label, --ssh and --proxy, and these:
#   --manage A,B        run unprivileged with the root runner, and enable the standard capabilities for these units
#   --port NAME=ADDRESS with --manage: let the cluster connect to this port. Can be repeated
#   --files DIR         with --manage: let the cluster copy files to and from this directory
#   --trust-key KEY     an SSH public key that may sign upgrades of the agent. Can be repeated
#   --trust-bundles A,B the bundles that these keys may sign. Default: palyra-agent
#   --trust-root        these bundles may run programs as root
#   --trust-paths A,B   these bundles may write these system files. With it, --trust-root allows nothing else
#   --trust-services    these bundles may have services
#   --trust-containers  these bundles may have containers
#   --trust-devices A,B these bundles may have containers that use these devices
#   PALYRA_FROM         the replicas to download from: HOST:PORT, separated by spaces
#   PALYRA_INSTALL_DIR  the directory for the program. Default: /usr/local/bin for root, else ~/.local/bin
#
# Only the last line runs anything, so a truncated script does nothing.

# Prints the size and SHA-256 of a platform's program, if the replica has it.
download_of() {
    case $1 in
        # DOWNLOADS
        *) ;;
    esac
}

say() { printf '%s\n' "$*" >&2; }
has() { command -v "$1" >/dev/null 2>&1; }
# Quotes a path for a command that the user may paste.
quoted() {
    case $1 in
        *[!A-Za-z0-9/._-]*) printf "'%s'" "$(printf '%s' "$1" | sed "s/'/'\\\\''/g")" ;;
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

choose_platform() {
    case $(uname -s)/$(uname -m) in
        Linux/x86_64 | Linux/amd64) platform=linux-x86_64 ;;
        Linux/aarch64* | Linux/arm64) platform=linux-aarch64 ;;
        Linux/armv7* | Linux/armv8*) platform=linux-armv7 ;;
        *) fail "this script cannot install on $(uname -s) $(uname -m)" \
            "install palyra-agent by hand, then: palyra-agent start --ticket-file FILE" ;;
    esac
    download=$(download_of "$platform")
    [ -n "$download" ] || fail "the replica has no agent for $platform; nothing was installed" \
        "add palyra-agent-$platform to http.agents on each replica, then: palyra pairing key get NAME --install"
    size=${download% *} sum=${download#* }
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
    data=${PALYRA_NODE_DIR:-$data} previous=''
    for word; do
        [ "$previous" != --data-dir ] || data=$word
        case $word in --data-dir=*) data=${word#*=} ;; esac
        previous=$word
    done
    [ "$data" = "$usual" ] || export PALYRA_NODE_DIR="$data"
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
        "check the network, the proxy and the free space in $bin, then run this line again"
}

install_program() {
    agent=$bin/palyra-agent
    if [ -x "$agent" ] && [ "$(digest "$agent")" = "$sum" ]; then return; fi
    # The file is on the target's file system, so that renaming it is atomic.
    { mkdir -p "$bin" && partial=$(mktemp "$bin/.palyra-agent.XXXXXX"); } ||
        fail "cannot write to $bin" "set PALYRA_INSTALL_DIR to another directory"
    trap 'rm -f "$partial"' EXIT
    trap 'exit 1' HUP INT TERM
    download
    chmod 755 "$partial"
    "$partial" --version >/dev/null || fail "the program does not run here; nothing was installed" \
        "if $bin is mounted with noexec, set PALYRA_INSTALL_DIR to another directory"
    [ ! -e "$agent" ] || replaced=yes
    sync "$partial" 2>/dev/null || sync
    mv -f "$partial" "$agent"
    say "installed $agent"
}

# Checks the values of --trust-key and --trust-bundles, which become strings in a TOML file.
add_trusted() {
    case $1 in
        ssh-*\ AAAA* | ecdsa-*\ AAAA* | sk-*\ AAAA*) blob=${1#* } && signer="${1%% *} ${blob%%[ "$cr"]*}" ;;
        *) signer='?' ;;
    esac
    case $signer in
        *[!A-Za-z0-9+/=@.\ -]*) fail "--trust-key needs one SSH public key; nothing was installed" \
            "write the text of the .pub file: --trust-key 'ssh-ed25519 AAAA...'" ;;
    esac
    signers="$signers$signer,"
}

trusted_list() {
    case ,$bundles, in
        *,,* | *[!A-Za-z0-9,*._-]*) fail "--trust-bundles needs names with commas; nothing was installed" \
            "for example: --trust-bundles 'palyra-agent,acme-*'" ;;
    esac
    IFS=,
    for signer in $signers; do
        printf '[[key]]\npublic_key = "%s"\n' "$signer"
        list_line bundles "$bundles"
        [ -z "$root$paths" ] || echo 'root = true'
        list_line paths "$paths"
        [ -z "$services" ] || echo 'services = true'
        [ -z "$containers$devices" ] || echo 'containers = true'
        list_line devices "$devices"
        echo
    done
}

list_line() { # list_line KEY A,B
    [ -z "$2" ] || printf '%s = ["%s"]\n' "$1" "$(printf '%s' "$2" | sed 's/,/", "/g')"
}

check_paths() { # check_paths OPTION=A,B
    case ,${1#*=}, in
        *,[!/]* | *[!A-Za-z0-9,/*._@+-]*) fail "${1%%=*} needs absolute paths with commas; nothing was installed" \
            "for example: --trust-paths /etc/chrony,/etc/hosts --trust-devices '/dev/ttyUSB*'" ;;
    esac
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
    keys=/etc/palyra/trusted-keys.toml
    if [ -e $keys ]; then
        [ "$(cat $keys)" = "$list" ] || fail "$keys has other entries; nothing was installed" \
            "add the key to that file, and run this line without --trust-key"
        return
    fi
    sudo=''
    [ "$(id -u)" = 0 ] || sudo=sudo
    printf '%s\n' "$list" |
        $sudo sh -c "umask 022 && mkdir -p ${keys%/*} && cat >$keys.new && sync && mv $keys.new $keys" ||
        fail "cannot write $keys as root; nothing was installed" "run this line as root, or as a user who may use sudo"
    say "installed $keys"
    replaced=yes
    [ -n "$sudo" ] || [ -d /run/systemd/system ] ||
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

check_units() {
    case $1 in
        '' | -* | *[!A-Za-z0-9,:@._\ \\-]*) fail "--manage needs systemd units with commas; nothing was installed" \
            "for example: --manage till,cups or --manage none" ;;
    esac
    [ -d /run/systemd/system ] || fail "--manage needs systemd, which does not run here; nothing was installed" \
        "leave --manage out: the agent and its jobs then run as the user who pastes the line"
    [ "$(id -u)" = 0 ] || fail "--manage needs root; nothing was installed" "put sudo before sh in the line"
}

add_offer() {
    case $1 in
        *[!A-Za-z0-9=:/._\[\]-]*) ;;
        --port=?*=?* | --files=/*) offers="$offers $1" && return ;;
    esac
    fail "${1%%=*} has an invalid value; nothing was installed" "for example: --port metrics=9100 --files /srv/exchange"
}

# The agent saves the proxy variables itself, because a service does not inherit them.
start_agent() {
    if [ "$(id -u)" = 0 ] && [ -d /run/systemd/system ]; then
        with_key install --system "$@" >/dev/null
        systemctl daemon-reload
        unit=palyra-node
        [ -e /etc/systemd/system/$unit.service ] || unit=palyra-agent
        systemctl enable $unit
        # This ends an agent that was started by hand, so that systemd can take over.
        systemctl is-active --quiet $unit || "$agent" stop --data-dir "$data" >/dev/null
        [ "$replaced" = no ] || systemctl try-restart $unit
        # shellcheck disable=SC2086 # add_offer has checked that these words have no spaces.
        [ -z "$units" ] || "$agent" manage --data-dir "$data" --units "$units" $offers >&2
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

main() {
    set -euf
    umask 022
    # If the line was saved with CRLF, its last option ends with a carriage return.
    cr=$(printf '\r')
    option='' signers='' bundles='' list='' units='' offers='' root='' services='' replaced=no
    containers='' paths='' devices=''
    for word; do
        shift
        [ "$word" != "$cr" ] || continue
        word=$option${word%"$cr"} option=''
        case $word in
            --trust-key | --trust-bundles | --trust-paths | --trust-devices) option=$word= ;;
            --manage | --port | --files) option=$word= ;;
            --manage=*) check_units "${word#*=}" && units=${units:+$units,}${word#*=} ;;
            --port=* | --files=*) add_offer "$word" ;;
            --ssh | --ssh=*) replaced=yes && set -- "$@" "$word" ;;
            --trust-root) root=yes ;;
            --trust-services) services=yes ;;
            --trust-containers) containers=yes ;;
            --trust-paths=*) check_paths "$word" && paths=${paths:+$paths,}${word#*=} ;;
            --trust-devices=*) check_paths "$word" && devices=${devices:+$devices,}${word#*=} ;;
            --trust-key=*) add_trusted "${word#*=}" ;;
            --trust-bundles=*) bundles=${word#*=} ;;
            *) set -- "$@" "$word" ;;
        esac
    done
    case $option in --manage=) check_units '' ;; --port= | --files=) add_offer "$option" ;; esac
    [ -z "$offers" ] || [ -n "$units" ] ||
        fail "--port and --files need --manage; nothing was installed" "add --manage none"
    if [ -n "$option" ] || { [ -n "$bundles$root$services$containers$paths$devices" ] && [ -z "$signers" ]; }; then
        fail "a --trust option is incomplete; nothing was installed" "write: --trust-key 'ssh-ed25519 AAAA...'"
    fi
    [ -z "$signers" ] || list=$(bundles=${bundles:-palyra-agent} trusted_list)
    key=
    [ -t 0 ] || key=$(cat)
    exec </dev/null
    [ -n "${PALYRA_FROM:-}" ] ||
        fail "PALYRA_FROM is not set" "use the line from: palyra pairing key get NAME --install"
    has sha256sum || has openssl || fail "cannot check a download" "install sha256sum or openssl"
    choose_platform
    choose_directories "$@"
    [ -n "$key" ] || [ -e "$data/identity/node.json" ] ||
        fail "there is no enrolment key on standard input" "check the name of the key file at the start of the line"
    warn_of_volatile_data
    [ -z "$list" ] || install_trusted
    install_program
    start_agent "$@"
    [ -z "$units" ] || { [ -n "$root" ] && [ -z "$paths" ]; } || warn_of_pattern
}

{ main "$@"; exit; }
