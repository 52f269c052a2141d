# shellcheck shell=sh disable=SC2034,SC2154
# The last part of the install script: its options, and the line that runs it.

usage() {
    cat <<'END'
Installs palyra-agent, pairs this machine with the enrolment key on standard input, and starts the agent.

  --owner KEY          the text of your SSH public key. It may sign anything for this machine, and can change every
                       choice below later, without a login. Implies --manage none and --ssh
  --audience NAME      with --owner: the group of machines that share one signed file of choices. Default: fleet
  --manage A,B         run unprivileged with the root runner, and enable the standard capabilities for these units
  --port NAME=ADDRESS  with --manage: let the cluster connect to this port. Can be repeated
  --files DIR          with --manage: let the cluster copy files to and from this directory
  --trust-key KEY      an SSH public key that may sign upgrades of the agent. Can be repeated
  --trust-bundles A,B  the bundles that these keys may sign. Default: palyra-agent
  --trust-root         these bundles may run programs as root
  --trust-paths A,B    these bundles may write these system files. With it, --trust-root allows nothing else
  --trust-services     these bundles may have services
  --trust-containers   these bundles may have containers
  --trust-devices A,B  these bundles may have containers that use these devices
  --image [DIR]        prepare the image that is mounted at DIR, or this system. Each copy enrols at its first boot
  --without-key        with --image: leave the enrolment key out, for cloud-init to write
  --name NAME          the node's name, in which {serial} and {mac} are filled in. Default: the host name

It also takes the options of `palyra-agent start`, such as --label, --ssh, --link and --proxy.

  PALYRA_FROM          the replicas to download from: HOST:PORT, separated by spaces
  PALYRA_INSTALL_DIR   the directory for the program. Default: /usr/local/bin for root, else ~/.local/bin
END
}

# Sets `signer` to a public key without its comment. It becomes a string in a TOML file.
parse_key() { # parse_key OPTION TEXT
    case $2 in
        ssh-*\ AAAA* | ecdsa-*\ AAAA* | sk-*\ AAAA*) blob=${2#* } && signer="${2%% *} ${blob%%[ "$cr"]*}" ;;
        *) signer='?' ;;
    esac
    case $signer in
        *[!A-Za-z0-9+/=@.\ -]*) fail "$1 needs one SSH public key; nothing was installed" \
            "write the text of the .pub file: $1 'ssh-ed25519 AAAA...'" ;;
    esac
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

check_units() {
    case $1 in
        '' | -* | *[!A-Za-z0-9,:@._\ \\-]*) fail "--manage needs systemd units with commas; nothing was installed" \
            "for example: --manage till,cups or --manage none" ;;
    esac
}

add_offer() {
    case $1 in
        *[!A-Za-z0-9=:/._\[\]-]*) ;;
        --port=?*=?* | --files=/*) offers="$offers $1" && return ;;
    esac
    fail "${1%%=*} has an invalid value; nothing was installed" "for example: --port metrics=9100 --files /srv/exchange"
}

# Reads the script's own options, and sets `rest` to the others, quoted for `eval`. `saved` has those for the first boot.
parse_options() {
    # If the line was saved with CRLF, its last option ends with a carriage return.
    cr=$(printf '\r')
    option='' signers='' bundles='' list='' units='' offers='' root='' services='' replaced=no rest='' saved=''
    containers='' paths='' devices='' owner='' audience='' mode=install image='' without_key='' last=''
    has_ssh='' usual_ssh=''
    for word; do
        [ "$word" != "$cr" ] || continue
        word=$option${word%"$cr"} option=''
        case $last:$word in --image:[!-]*) word=--image=$word ;; esac
        last=$word
        case $word in
            -h | --help) usage && exit 0 ;;
            --trust-key | --trust-bundles | --trust-paths | --trust-devices) option=$word= && continue ;;
            --manage | --port | --files | --owner | --audience) option=$word= && continue ;;
            --image) mode=image && continue ;;
            --image=*) mode=image && choose_image "${word#*=}" && continue ;;
            --without-key) without_key=yes && continue ;;
            --first-boot) mode=first-boot ;;
            --owner=*) parse_key --owner "${word#*=}" && owner=$signer ;;
            --audience=?*) audience=${word#*=} ;;
            --audience=) option=$word && break ;;
            --manage=*) check_units "${word#*=}" && units=${units:+$units,}${word#*=} ;;
            --port=* | --files=*) add_offer "$word" ;;
            --ssh | --ssh=*) has_ssh=yes && rest="$rest $(quoted "$word")" ;;
            --trust-root) root=yes ;;
            --trust-services) services=yes ;;
            --trust-containers) containers=yes ;;
            --trust-paths=*) check_paths "$word" && paths=${paths:+$paths,}${word#*=} ;;
            --trust-devices=*) check_paths "$word" && devices=${devices:+$devices,}${word#*=} ;;
            --trust-key=*) parse_key --trust-key "${word#*=}" && signers="$signers$signer," ;;
            --trust-bundles=*) bundles=${word#*=} ;;
            *) rest="$rest $(quoted "$word")" ;;
        esac
        saved="$saved $(quoted "$word")"
    done
    check_combination
}

check_combination() {
    case $option in
        --manage=) check_units '' ;;
        --port= | --files=) add_offer "$option" ;;
        --owner=) parse_key --owner '' ;;
    esac
    if [ "$option" = --audience= ] || { [ -n "$audience" ] && [ -z "$owner" ]; }; then
        fail "--audience needs a name and --owner; nothing was installed" "write: --owner KEY --audience shops"
    fi
    [ -z "$without_key" ] || [ "$mode" = image ] || fail "--without-key needs --image; nothing was installed" \
        "leave it out"
    [ -z "$has_ssh" ] || [ -n "$owner" ] || replaced=yes
    if [ -n "$owner" ]; then
        units=${units:-none}
        [ -n "$has_ssh" ] || case $offers in *--port=[Ss][Ss][Hh]=*) ;; *) usual_ssh=--port=ssh=22 ;; esac
    fi
    [ -z "$offers" ] || [ -n "$units" ] ||
        fail "--port and --files need --manage; nothing was installed" "add --manage none"
    if [ -n "$option" ] || { [ -n "$bundles$root$services$containers$paths$devices" ] && [ -z "$signers" ]; }; then
        fail "a --trust option is incomplete; nothing was installed" "write: --trust-key 'ssh-ed25519 AAAA...'"
    fi
    [ -z "$signers" ] || list=$(bundles=${bundles:-palyra-agent} trusted_list)
}

main() {
    set -euf
    umask 022
    first_boot=/etc/palyra-first-boot first_boot_unit=palyra-first-boot.service
    parse_options "$@"
    eval "set -- $rest"
    if [ "$mode" = first-boot ]; then
        enrol_at_first_boot "$@"
        return
    fi
    key=
    [ -t 0 ] || key=$(cat)
    exec </dev/null
    [ -n "${PALYRA_FROM:-}" ] ||
        fail "PALYRA_FROM is not set" "use the line from: palyra pairing key get NAME --install"
    has sha256sum || has openssl || fail "cannot check a download" "install sha256sum or openssl"
    if [ "$mode" = image ]; then prepare_image "$@"; else install_now "$@"; fi
    [ -z "$units" ] || [ -n "$owner" ] || { [ -n "$root" ] && [ -z "$paths" ]; } || warn_of_pattern
}

{ main "$@"; exit; }
