# shellcheck shell=bash
# Runs the steps of tests/run, and counts what was skipped or left out. Sourced after .ci/toolchain.sh.

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
touch "$scratch/output"

# Runs a command and prints how long it took. A failure ends the run with the command's exit code.
# A test that cannot run prints a line with `skipped: `, on either stream.
step() { # step NAME COMMAND...
    local name=$1 from=$SECONDS code=0
    shift
    say "== $name"
    "$@" 2>&1 | tee -a "$scratch/output" || code=$?
    [ "$code" = 0 ] || { say "== FAILED: $name"; exit "$code"; }
    say "== $name: $((SECONDS - from)) s"
}

# Runs a step, unless fewer than MINUTES of PALYRA_MINUTES are left.
within() { # within MINUTES NAME COMMAND...
    if [ -z "${PALYRA_MINUTES:-}" ] || [ $((SECONDS + $1 * 60)) -le $((PALYRA_MINUTES * 60)) ]; then
        step "${@:2}"
    else
        echo "left out: $2 (too little time left)" | tee -a "$scratch/output"
    fi
}

# Removes these caches when the disk is nearly full, because a full disk fails unrelated tests.
make_room() { # make_room DIRECTORY...
    local free
    mkdir -p "$CARGO_TARGET_DIR"
    free=$(df -Pk "$CARGO_TARGET_DIR" | awk 'NR == 2 { print int($4 / 1048576) }')
    [ "$free" -lt 15 ] || return 0
    say "only $free GiB are free: removing $*"
    rm -rf "$@"
}

summary() {
    local kind lines report=""
    for kind in skipped "left out"; do
        lines=$(grep -ao "$kind: .*" "$scratch/output" | sed "s/^$kind: //") || continue
        report+="; $(wc -l <<<"$lines") $kind: $(sort -u <<<"$lines" | paste -sd '|' | sed 's/|/; /g')"
    done
    say "== all checks passed in $SECONDS s${report:-; nothing was skipped}"
}
