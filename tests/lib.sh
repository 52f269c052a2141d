# Shared by the tests that have a cluster of their own, which ends with them. Sourced after cluster/lib.sh.

stop_all() { local file; for file in "$run"/*.pid; do stop "$(basename "$file" .pid)" KILL; done; }
finish() {
    local code=$?
    stop_all
    if [ $code = 0 ]; then rm -rf "$run"; else say "the test broke off; its folder stays: $run"; fi
}
trap finish EXIT
trap 'exit 130' INT TERM
trap 'say "failed: lines $LINENO ${BASH_LINENO[*]}: $BASH_COMMAND"' ERR

says() { # says PATTERN COMMAND...: what the command prints must match
    local said
    said=$("${@:2}" 2>&1 || true)
    grep -q -- "$1" <<<"$said" || { say "no '$1' in: $said"; return 1; }
}
gone() { ! alive "$1"; }
