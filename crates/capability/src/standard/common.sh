# shellcheck shell=sh
# The standard capabilities and checks. standard.rs joins the files of this directory into one script. The script's
# first argument names a function, and the agent has checked the others.
#
# The script is POSIX sh, and also runs with BusyBox's tools, mawk and uutils. The checks write no file and use no
# here-document, because they must work on a full disk. Shells ignore `set -e` in a condition and in most of a pipeline,
# and some in a command substitution, so a function that prints an observation tests its commands itself.
set -euf
export LC_ALL=C PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export DEBIAN_FRONTEND=noninteractive APT_LISTCHANGES_FRONTEND=none
exec </dev/null

fail() { printf '%s\n' "$*" >&2; exit 3; }
has() { command -v "$1" >/dev/null; }
is_root() { [ "$(id -u)" = 0 ]; }
need_systemd() { [ -d /run/systemd/system ] || fail "this machine does not run systemd"; }

# Prints a text without its empty lines. Unlike dash's `echo`, it keeps backslashes.
lines() { printf '%s\n' "$@" | sed '/^$/d'; }
count() { printf '%s' "$1" | grep -c . || true; }
joined() { awk -v separator="$1" 'NF { printf "%s%s", (n++ ? separator : ""), $0 }'; } # joined SEPARATOR
json_text() { printf '"%s"' "$(printf '%s' "$1" | tr -d '"\134\001-\037')"; }

# Converts lines of the form `NAME VALUE` to a JSON object. The values of a repeated name are joined.
object() {
    tr -d '"\134' | awk 'NF { name = $1; sub(/^[^ ]* */, "")
            if (name in all) all[name] = all[name] " " $0; else { all[name] = $0; names[++n] = name } }
        END { printf "{"
            for (i = 1; i <= n; i++) printf "%s\"%s\":\"%s\"", (i > 1 ? "," : ""), names[i], all[names[i]]
            printf "}" }'
}
