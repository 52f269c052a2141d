# shellcheck shell=bash
# Runs the checks of tests/run, and counts what passed, failed and was skipped. Sourced after .ci/toolchain.sh.

export PALYRA_PROFILE=${PALYRA_PROFILE:-dev}
export PALYRA_BIN=$CARGO_TARGET_DIR/${PALYRA_PROFILE/dev/debug}
# Without optimisation, a property test tries fewer random cases.
[ "$PALYRA_PROFILE" != dev ] || export PROPTEST_CASES=${PROPTEST_CASES:-12}

scratch=$(mktemp -d)
background_group=''
trap 'stop_background; rm -rf "$scratch"' EXIT
touch "$scratch/skips" "$scratch/durations"
passed=0 failed=0 exit_code=0 failed_checks=()

# The output of each check that has passed is kept here for --resume, under a digest of the source.
source_digest=$({ git rev-parse HEAD && git diff HEAD && git ls-files -zo --exclude-standard | xargs -0r cat; } \
    2>/dev/null | sha256sum) || source_digest=$RANDOM
results=$PALYRA_BIN/passed-checks/${source_digest:0:16}

# Fails the running check and ends the run, because later checks could not pass, or are not worth the wait.
abort() { touch "$scratch/aborted"; exit 101; }

# Prints the skips in a log. A test that cannot run prints `skipped: NAME: REASON`, on either stream.
skips_in() { { grep -ao 'skipped: .*' "$1" || true; } | sort -u; }

# Adds a check's log to the totals. Each Rust test counts once, and so does a check without Rust tests. A skip takes
# the place of a pass.
count() { # count LOG EXIT-CODE
    local passes failures skips
    read -r passes failures < <(awk -v code="$2" '
        /^test result: / { passes += $4; failures += $6; has_tests = 1 }
        END { print has_tests ? passes : code == 0, failures ? failures : code != 0 }' "$1")
    skips=$(skips_in "$1" | tee -a "$scratch/skips" | wc -l)
    passed=$((passed + (passes > skips ? passes - skips : 0)))
    failed=$((failed + failures))
}

# Prints "SECONDS<tab>CHECK<tab>TEST" for each Rust test in a log.
durations_in() { # durations_in LOG CHECK
    sed -n "s|^test \([^ ]*\) \.\.\. .*<\([0-9.]*\)s>\$|\2\t${2//[^[:alnum:]_:.-]/_}\t\1|p" "$1"
}

# Runs a check, and prints how long it took.
step() { # step NAME COMMAND...
    local name=$1 log=$scratch/log from=$SECONDS code=0 unlisted
    say "== $name"
    rm -f "$results/${name//\//_}"
    "${@:2}" 2>&1 | tee "$log" || code=$?
    if [ -n "${CI:-}" ] && unlisted=$(skips_in "$log" | grep -vFf <(grep '^[^#]' .ci/allowed-skips)); then
        say "error: .ci/allowed-skips does not list these:"$'\n'"$unlisted"
        [ "$code" != 0 ] || code=1
    fi
    count "$log" "$code"
    durations_in "$log" "$name" >>"$scratch/durations"
    printf '%s\t%s\n' $((SECONDS - from)) "$name" >>"$scratch/checks"
    if [ "$code" = 0 ]; then
        say "== $name: $((SECONDS - from)) s"
        mkdir -p "$results" && mv "$log" "$results/$name"
    else
        say "== FAILED: $name, after $((SECONDS - from)) s"
        failed_checks+=("$name") exit_code=$code
    fi
    [ ! -e "$scratch/aborted" ] || { say "== no further check runs"; summary; }
}

# Starts a later check's command at the lowest priority, unless it has been started. The result is ignored: the check
# runs the command again, and finds its work in cargo's cache.
prepare_in_background() { # prepare_in_background COMMAND...
    [ -z "$background_group" ] || return 0
    # Job control gives the command a process group, through which stop_background reaches its compilers.
    set -m
    (
        pid=$BASHPID
        chrt --idle --pid 0 "$pid" || renice -n 19 -p "$pid"
        "$@"
    ) </dev/null &>/dev/null &
    background_group=$!
    set +m
}

stop_background() { [ -z "$(jobs -pr)" ] || kill -- "-$background_group" 2>/dev/null || true; }

# Counts a check that has already passed on this source, and fails if it has not. A check with a skip runs again.
resumed() { # resumed NAME
    [ -f "$results/$1" ] && [ -z "$(skips_in "$results/$1")" ] || return 1
    say "== $1: passed in an earlier run"
    count "$results/$1" 0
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

# Records how long each check and each Rust test took, and prints the slowest tests.
report_durations() {
    local file=$PALYRA_BIN/durations.tsv
    [ "$(wc -l <"$scratch/durations")" -gt 10 ] || return 0
    LC_ALL=C sort -rn "$scratch/checks" "$scratch/durations" >"$file"
    say "== the slowest tests; $file has all tests and checks"
    awk -F '\t' 'NF == 3 && ++listed <= 10 { printf "%7.1f s  %s\n", $1, $3 }' "$file" >&2
}

# Prints the totals, and exits.
summary() {
    report_durations
    say "== finished in $SECONDS s"
    cat "$scratch/skips"
    [ "$exit_code" = 0 ] || echo "failed: ${failed_checks[*]}"
    echo "$passed passed, $failed failed, $(wc -l <"$scratch/skips") skipped"
    exit "$exit_code"
}
