#!/usr/bin/env bash
# Tests Wasm tools on real processes, in a network namespace of its own, with the components in wasm/guests.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/wasm/test.sh [python] [bench]
#
#   python   tests the guide's Python component instead. It installs componentize-py, and compiles for minutes.
#   bench    times runs of a component and of a native tool on one worker, and prints the ratios.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
case $* in "" | python | bench | "python bench") ;; *) echo "usage: ./tests/suites/wasm/test.sh [python] [bench]" >&2; exit 2 ;; esac
[ -x "${PALYRA_BIN:?names the directory of the programs}/palyra-wasm" ] ||
    { echo "skipped: wasm: $PALYRA_BIN has no palyra-wasm; ./wasm/build builds it"; exit 0; }
root=$PWD
python=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/wasm-python

guide() { # guide LANGUAGE PATTERN: prints the guide's code block that matches
    awk -v fence="\`\`\`$1" -v pattern="$2" '/^```/ { if (on && text ~ pattern) printf "%s", text; on = $0 == fence; text = ""; next }
        { text = text $0 "\n" }' "$root/docs/guides/wasm.md"
}

# Builds the guide's component. A variable selects another behaviour instead, so that one slow compilation serves all cases.
build_python() {
    local sources
    mkdir -p "$python"
    { guide python Run; cat <<'END'; } >"$python/app.py"
import os, shutil, socket
class Run(Run):
    def run(self):
        fault, kept = os.environ.get("FAULT"), []
        while fault == "loop":
            pass
        while fault == "allocate":
            kept.append(b"x" * 1000000)
        if fault == "paths":
            shutil.copyfile("/palyra/tool/www/hello", "/tmp/hello")
            shutil.copyfile("/tmp/hello", "/workspace/part/hello")
            try:
                socket.socket().connect(("127.0.0.1", 3128))
            except OSError as error:
                print("no socket:", error, flush=True)
        elif fault != "idle":
            with open("out/environment", "w") as file:
                print(os.environ, file=file)
            super().run()
END
    guide sh componentize >"$python/build"
    sources=$(cat "$python"/{app.py,build} "$PALYRA_BIN/palyra-wasm" | sha256sum)
    [ "$(cat "$python/built" 2>/dev/null)" != "$sources" ] || return 0
    (cd "$python" && timeout 600 sh -ec "$(sed '/pip install/q' build)") ||
        { echo "skipped: wasm python: componentize-py cannot be installed"; exit 0; }
    (cd "$python" && PATH=$PALYRA_BIN:$PATH sh -e build)
    echo "$sources" >"$python/built"
}
# The namespace has no network, so this comes first.
[ "${1:-}" != python ] || build_python
. tests/suites/egress/lib.sh

tool() { printf '[[tools]]\nname = "%s"\nauthority = "acme"\n' "$1"; printf '%s\n' "${@:2}"; } # tool NAME SETTING...
digests() { palyra worker run --config "$1" --digests "${@:2}"; }

start_worker() { # start_worker PROXIES
    require "$1"
    join worker worker run --config worker.toml
    await 120 "the worker" worker_is available
}

grant() { # grant TOOL: prints the id of an approved grant
    palyra grant create --run new --tool "$1" -o json >grant.json
    palyra approval decide "$(field approval_id <grant.json)" --allow --yes >/dev/null
    field id <grant.json
}
runs() { # runs TOOL PATTERN OPTION...: the run's JSON, which stays in run.json, must match
    palyra run start --grant "$(grant "$1")" --tool "$1" "${@:3}" -o json >run.json 2>run.err || true
    says "$2" tr -d '\n' <run.json || { cat run.err; return 1; }
}

refusals() {
    local runner="wasm_runner = \"$run/runner/palyra-wasm\"" echo
    echo=$(tool echo 'wasm = "echo.cwasm"')
    refused() { printf '%s\n' "${@:3}" >bad.toml && fails "$1" "$2" digests bad.toml; } # refused CODE PATTERN LINE...
    echo "$echo" >bad.toml
    fails 7 'neither beside palyra nor on PATH' env PATH=/nowhere bin/palyra worker run --config bad.toml --digests
    refused 7 'build the runner with ./wasm/build' 'wasm_runner = "missing"' "$echo"
    refused 7 'palyra-wasm compile .*/echo.wat -o .*/echo.cwasm' "$runner" "$(tool echo 'wasm = "wasm/guests/echo.wat"')"
    LC_ALL=C sed '$s/wasmtime 48/wasmtime 47/' echo.cwasm >old.cwasm
    refused 7 'another version' "$runner" "$(tool echo 'wasm = "old.cwasm"')"
    refused 2 'implements 0.2.12' 'wit_abi = "0.2.0"' "$runner" "$echo"
    refused 2 'in the workspace all' 'workspaces = { all = "." }' "$runner" "$echo"
    refused 2 'replaces' "$runner" "$echo" 'command = ["/bin/true"]'
    refused 2 'no sockets' "$runner" "$echo" 'port = 8000'
    echo "a missing runner, a source file, another version's file and contradicting settings are refused at the start"
}

guests() {
    runs echo '"result": *{ *"hello": *"world"' --params '{"hello": "world"}' --isolation wasm
    says '"landlock.*"seccomp' tr -d '\n' <run.json
    echo content >data
    runs files '"state": *"succeeded"' --input data --output-dir copied
    cmp data copied/data
    runs loop '"error_code": *"timeout"'
    runs allocate '"memory_exceeded".*more than its 64 MiB of memory' --limit memory=128m
    echo "components returned a result and a file; one that loops and one that allocates were stopped"
}

attestation() {
    allow() { digests worker.toml -o toml | sed "s/^wit_abis.*/wit_abi_min = \"$1\"\nwit_abi_max = \"$2\"/" |
        says version palyra worker policy set -f - --yes; }
    reverify() { palyra worker reverify worker --reason test --wait >/dev/null 2>&1; }
    local file before
    says 'WIT ABI 0.2.12' palyra worker describe worker
    allow 0.2.0 0.2.9
    await 60 "a quarantine for the WIT ABI" worker_is quarantined
    allow 0.2.9 0.2.20
    reverify
    touch echo.cwasm
    runs echo '"state": *"succeeded"'
    for file in echo.cwasm runner/palyra-wasm; do
        before=$(digests worker.toml -o json | field artifact)
        if [ $file = echo.cwasm ]; then cat files.cwasm >$file; else echo >>$file; fi
        [ "$(digests worker.toml -o json | field artifact)" != "$before" ]
        runs echo "$file is not what was attested" --attempts 1
        await 60 "a quarantine for $file" worker_is quarantined
        allow 0.2.12 0.2.12
        reverify
    done
    echo "the policy's range is enforced on the runner's WIT ABI; a changed component or runner does not run"
}

text_format() {
    local name
    birth
    await 60 "the feature level of isolation" says '; feature level [5-9]' palyra cluster status
    for name in files loop allocate; do palyra-wasm compile wasm/guests/$name.wat -o $name.cwasm; done
    {
        tool files 'wasm = "files.cwasm"'
        tool loop 'wasm = "loop.cwasm"' 'timeout_s = 1'
        tool allocate 'wasm = "allocate.cwasm"'
    } >>worker.toml
    guide toml echo >>worker.toml
    start_worker '[]'
}

python_component() {
    local url=(--params '{"url": "https://api.test/hello"}')
    start_proxies 1
    palyra egress policy set -f - --yes <<END
schemes = ["https"]
hosts = ["api.test"]
ports = [443]
allow_private = ["$server/32"]
END
    set_secret get
    cp "$python/get.cwasm" .
    install -d -m 777 shared/part
    {
        printf '%s\n' 'egress = true' 'workspaces = { shared = "shared" }'
        tool paths 'wasm = "get.cwasm"' 'env = { FAULT = "paths" }' 'files = ["www/hello"]'
        tool get 'wasm = "get.cwasm"'
        tool loop 'wasm = "get.cwasm"' 'env = { FAULT = "loop" }' 'timeout_s = 3'
        tool allocate 'wasm = "get.cwasm"' 'env = { FAULT = "allocate" }'
    } >>worker.toml
    start_worker '["proxy-1"]'
    runs get '"text": *"hello' "${url[@]}" --limit network=true --output-dir got
    seen 'api.test /hello True'
    says PALYRA_RUN_ID cat got/environment
    if grep -rlD skip canary- run.json got worker logs; then die "the secret is in these files"; fi
    runs get '"error_message": *"[^"]*no egress proxy' "${url[@]}"
    runs paths 'no socket.*Permission denied' --scope root=shared --scope rw=part --limit network=true
    cmp www/hello shared/part/hello
    runs loop '"error_code": *"timeout"'
    runs allocate '"memory_exceeded".*more than its 192 MiB of memory' --limit memory=256m
} >>setup.log

# Alternates between the tools, so that a change in the machine's load affects them alike.
bench() { # bench TOOL...
    local name id from
    birth >>setup.log
    tool native 'command = ["/bin/cat"]' >>worker.toml
    guide toml echo >>worker.toml
    if [ $# = 3 ]; then tool python "dir = \"$python\"" 'wasm = "get.cwasm"' 'env = { FAULT = "idle" }' >>worker.toml; fi
    start_worker '[]' >>setup.log
    for _ in $(seq "${PALYRA_RUNS:-31}"); do
        for name; do
            id=$(grant "$name") from=$(date +%s%3N)
            palyra run start --grant "$id" --tool "$name" -o json >run.json 2>run.err
            echo $(($(date +%s%3N) - from)) >>"$name.run"
            field wall_ms <run.json >>"$name.sandbox"
        done
    done
    median() { sort -n "$1" | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }
    echo "medians   sandbox start to exit    palyra run start"
    for name; do
        echo "$name $(median "$name.sandbox") $(median native.sandbox) $(median "$name.run") $(median native.run)"
    done | awk '{ printf "%-8s %6d ms %6.2f x   %11d ms %5.2f x\n", $1, $2, $2 / $3, $4, $4 / $5 }'
}

ip link set lo up
build
# The runner is in a directory that the sandbox does not show.
mkdir "$run/runner"
cp "$PALYRA_BIN/palyra-wasm" "$run/runner/"
PATH=$run/runner:$PATH
cd "$run"
mkdir wasm
cp -R "$root/wasm/guests" wasm/
says world sh -ec "$(guide sh echo.wat)"
touch worker.toml
case $* in
    "")
        refusals
        text_format >>setup.log
        guests
        attestation
        ;;
    python)
        python_component
        echo "a Python component called a server with a secret that it never saw; looping and allocating were stopped"
        ;;
    bench) bench native echo ;;
    *) bench native echo python ;;
esac
