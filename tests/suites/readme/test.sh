#!/usr/bin/env bash
# Pastes the five minutes of README.md into a terminal, a block at a time, and exits 0 only if each command succeeds.
#
# A terminal without bracketed paste hands a block over line by line: a command that asks or reads would swallow the next one.
# So the tour is played in both kinds. Ports and folders are its own. PALYRA_BIN names the folder of palyrad and palyra.
set -euo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the folder of palyrad and palyra}"
export PALYRA_BIN PALYRA_BASE_PORT=${PALYRA_BASE_PORT:-18440} TERM=xterm
command -v script >/dev/null || { echo "skipped: readme: there is no 'script' on this machine (Debian: bsdutils)"; exit 0; }

work=$(mktemp -d "${TMPDIR:-/tmp}/palyra-readme.XXXXXX")
finish() {
    local code=$?
    (cd "$work/checkout" && ./cluster/down) >/dev/null 2>&1 || true
    if [ $code = 0 ]; then rm -rf "$work"; else echo "the tour broke off; its folder stays: $work" >&2; fi
}
trap finish EXIT
mkdir "$work/checkout"
tar -cf - --exclude=.run cluster .ci | tar -xf - -C "$work/checkout"

# Block N of the tour goes to the file N. Its folders in /tmp become folders of ours.
awk -v to="$work/block" '
    /^## / { tour = /^## Five minutes/ }
    tour && /^```/ { inside = !inside; if (inside) { file = to (++n); printf "" >file } next }
    tour && inside { print >file }' README.md
sed -i "s|/tmp/|$work/|g" "$work"/block*
blocks=$(find "$work" -name 'block*' | wc -l)
[ "$blocks" -ge 5 ] || { echo "README.md has only $blocks blocks below 'Five minutes'" >&2; exit 1; }

await() { # await TEXT: until the terminal shows it
    local tries=0
    until grep -aq "$1" "$work/screen"; do
        tries=$((tries + 1))
        [ $tries -lt 1200 ] || { echo "the terminal hangs:" >&2; tail -n 20 "$work/screen" >&2; exit 1; }
        sleep 0.1
    done
}

play() { # play BEFORE AFTER: what a terminal sends around a pasted block
    local n
    : >"$work/failed"
    : >"$work/screen"
    rm -f "$work/keys" && mkfifo "$work/keys"
    (cd "$work/checkout" && exec script -qefc "bash --norc --noprofile -i" /dev/null) <"$work/keys" >"$work/screen" 2>&1 &
    exec 3>"$work/keys"
    printf '%s\n' "trap 'echo \"\$BASH_COMMAND\" >>\"$work/failed\"' ERR" >&3
    for n in $(seq "$blocks"); do
        { printf '%b' "$1"; cat "$work/block$n"; printf '%b' "$2"; } >&3
        # The sum is not in what is typed, only in what it prints.
        printf '%s\n' "echo block-\$(($n + 1000))-is-over" >&3
        await "block-$((n + 1000))-is-over"
        [ ! -s "$work/failed" ] || { cat "$work/screen" >&2; echo "FAILED: $(cat "$work/failed")" >&2; exit 1; }
    done
    echo exit >&3
    exec 3>&-
    wait $!
    ! grep -a '^warning' "$work/screen" >&2 || { echo "a command of the tour caused a warning" >&2; exit 1; }
    grep -aq 'lost writes  *0 of' "$work/screen" || { echo "the tour's drill has no good result" >&2; exit 1; }
    grep -aq '"free_gb"' "$work/screen" || { echo "the program of the tour never answered" >&2; exit 1; }
}

play '' ''
play '\e[200~' '\e[201~\n'
echo "$blocks blocks of commands, pasted into both kinds of terminal: each command succeeded"
