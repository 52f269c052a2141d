# shellcheck shell=bash disable=SC2154
# The table of checks, and the commands that run them. Sourced by tests/run; the commands also use tests/steps.sh.

declare -A commands levels
names=()
check() { names+=("$2"); levels[$2]=$1; commands[$2]=${*:3}; } # check LEVEL NAME COMMAND...

previous_release=ddfb04c
# shellcheck disable=SC2034 # Used by tests/run.
earlier_releases=(9dfe7bb 6d513a2 f36e38c)
quick_mutants=M1,M2,M3,M7,M8,M9,M10,M11,M13,M17,M18,M19,M21,M22,M24,K1,K2,K3,K4,K5,W1,W2,W3,D1,D2,D3,D4,D5,D6,D7
quick_mutants+=,D8,P1,P2,P5,P6,P7,P9,P10,P17,P22,P25,P26,P27,P28,P29,P30,P31,P32,P33,P34,A1,A2,A3,A4,A5

# A failed check of the text ends the run, so that a long line is reported before anything large is compiled.
check text    tidy              or_abort tidy
check style   rustfmt           or_abort lint_format
check lint    shellcheck        lint_scripts
check lint    ruff-and-mypy     lint_python
check lint    cargo-deny        deny licenses bans sources
check lint    clippy-wasm       lint_wasm

# This check comes last in CI. It compiles in advance, while the checks before it wait for timers and faults.
check clippy  clippy            lint_rust

check quick   unit-tests        unit_tests
check quick   e2e               cluster_tests e2e
check quick   released          cluster_tests released
check default short-simulation  simulation 1..5
check default readme            suite readme
check default compat            suite compat
check default demo              demo

check ci      models-basics     suite models basics
check ci      egress            suite egress
check ci      wasm-runner       cargo test --manifest-path wasm/Cargo.toml --locked
check ci      wasm              wasm_suite
check ci      real-partition    real journal 40 --nemesis kill,pause,partition:leader
check ci      power-cut         real journal 40 --nemesis power,partition:leader
check ci      rolling-upgrade   rolling_upgrade $previous_release

# CI runs these parts of suites that take too long without optimisation. --full runs the whole suites instead.
# CI has 90 minutes, which the slowest machines with two cores exceed, so a new part has to replace another.
check parts   console-basics    suite console form_input_survives markup_in_user_text_is_escaped
check parts   api-story         suite api story
check parts   pairs-basics      suite pairs limited_token cancelled_first_restore held_restore
check parts   week-basics       suite week disks services true_checks root_jobs root_bundles applications deployments \
    migration conversion logins access owner_file replacement saved_data contractor cuts restored theft

check full    real-registry     real registry 25 --nemesis power,partition:leader
check full    upgrade-from-0.3  rolling_upgrade f36e38c
check full    real-mix          real mix 60 --nemesis kill,pause,partition:leader --rate 300
check full    real-rollouts     real rollout 40 --nemesis kill,pause,partition:leader
check full    real-zone-loss    real zone-loss 60 --replicas 5
check full    real-spare        real spare 60
check full    real-takeover     real takeover 60 --rate 60
check full    harness-tests     harness_tests
check full    sim-checkers      simulator_checkers
check full    sim-mix           simulation 1..500
check full    sim-tasks         simulation 1..40 --workload task
check full    sim-rollouts      simulation 1..100 --workload rollout
check full    sim-deployments   simulation 1..100 --workload deployment
check full    sim-keys          simulation 1..20 --workload key
check full    sim-notify        simulation 1..10 --workload notify
check full    sim-archive       simulation 1..20 --workload archive
check full    sim-spares        simulation 1..20 --workload spare
check full    sim-replacements  simulation 1..20 --workload replacement
check full    bundle-mutants    bundle_mutants
check full    quick-mutants     jepsen mutants --level sim --only $quick_mutants
check full    budgets           budgets
check full    slow-tests        unit_tests --ignored
check full    slow-sim-checkers simulator_checkers --ignored
check full    slow-e2e          cluster_tests e2e --ignored --skip console::
check full    slow-harness      slow_harness_tests
check full    doc-tests         doc_tests
check full    discord           with palyra-discord suite discord
check full    notify            with jepsen-sim suite notify
check full    egress-clients    suite egress clients
check full    wasm-python       wasm_python
check full    package           package
check full    chaos             with jepsen suite chaos
check full    chaos-mutant      chaos_mutant

check long    static-agents     static_agents
check long    systems           other_systems
check long    os                suite os
check long    windows           suite windows
check long    local-model       suite models local_model
check long    long-sim-mix      simulation 1..10000
check long    long-sim-schedule simulation 1..4 --workload schedule
check long    long-sim-tasks    simulation 1..1000 --workload task
check long    long-sim-rollouts simulation 1..1000 --workload rollout
check long    long-sim-notify   simulation 1..200 --workload notify
check long    all-mutants       jepsen mutants
for workload in registry pairing revocation lease dispatch rollout journal watch membership failover; do
    check long "long-$workload" real "$workload" 300 --nemesis usual
done
check long    real-replace      real replace 60
check long    real-recover      real recover 60
check long    leader-recover    real recover 60 --target leader
check long    all-faults        real mix 1800 --nemesis all
check long    all-scenarios     scenarios

# These run only by name.
check manual  advisories        deny advisories
check manual  locomo            suite locomo

# Every other directory in tests/suites is a check of --full.
for script in tests/suites/*/test.sh; do
    name=$(basename "$(dirname "$script")")
    [ -n "${commands[$name]:-}" ] || check full "$name" suite "$name"
done

select_checks() { # select_checks LEVEL...: appends the checks of these levels to `selected`
    local level name
    for level in "$@"; do
        for name in "${names[@]}"; do [ "${levels[$name]}" != "$level" ] || selected+=("$name"); done
    done
}

cache=${XDG_CACHE_HOME:-$HOME/.cache}/palyra
store=${CARGO_TARGET_DIR:-$cache/target}/jepsen-store
# The benchmarks and the fault harness for real processes. Excluding them changes no features: tests/tidy/layers.rs.
harness='crates/bench|jepsen/run|jepsen/faultfs|jepsen/install|jepsen/switch'
without_harness=(--exclude palyra-bench --exclude palyra-jepsen --exclude palyra-jepsen-faultfs
    --exclude palyra-jepsen-install --exclude palyra-jepsen-switch)
programs=(--bin palyrad --bin palyra --bin palyra-agent)
budget_options=()

# Linters

or_abort() { "$@" || abort; } # or_abort COMMAND...
tidy() { workspace test "${without_harness[@]}" --test tidy -- --quiet; }

lint_format() { cargo fmt --all --check && cargo fmt --manifest-path wasm/Cargo.toml --check; }

# The scripts that these two linters leave out are older than they are.
lint_scripts() {
    local suites
    command -v shellcheck >/dev/null || install_packages shellcheck ||
        { echo "skipped: shellcheck: it is not installed"; return; }
    mapfile -t suites < <(printf '%s\n' tests/suites/*/*.sh |
        grep -vE '/(api|console|deploy|egress|kernel|models|observe|readme)/test.sh')
    shellcheck --external-sources "${suites[@]}" tests/{run,steps.sh,checks.sh,released/programs} .ci/{run,rustc} \
        cluster/lab{,-packages,-setup,-systems} \
        cluster/{measure-ssh,progress,workers.sh,example/api-call,example/bundle/greet} wasm/build \
        cluster/example/pipelines/web/build cluster/example/orders/make-images \
        crates/capability/src/standard/*.sh crates/runner/src/containers/container.sh \
        crates/server/src/handlers/api/install/*.sh packaging/{removal.sh,deb/*} \
        packaging/{build-agent,build-windows-agent,package-agent,lib.sh,agent/{setup,postinst,prerm,postrm}}
}

lint_python() {
    local venv=$cache/lint-tools sources=(tests/suites/{compat,locomo} cluster/example/{web-server,shop,pos,orders})
    local output
    output=$({ python3 -m venv "$venv" && "$venv/bin/pip" install -q ruff==0.17.8 mypy==2.5.0; } 2>&1) ||
        { echo "skipped: ruff and mypy: they cannot be installed: ${output##*$'\n'}"; return; }
    "$venv/bin/ruff" check --no-cache tests cluster/example/{web-server,shop,pos,orders} \
        --exclude=tests/suites/{api,deploy,egress,models,observe} &&
        "$venv/bin/mypy" --strict --cache-dir /dev/null "${sources[@]}"
}

deny() { # deny CHECK...
    local manifest
    need_cargo_deny || { echo "skipped: cargo-deny: it cannot be installed"; return; }
    for manifest in Cargo.toml wasm/Cargo.toml; do
        cargo deny --manifest-path $manifest --locked check --config deny.toml "$@" || return
    done
}

# Clippy as the compiler of a real build reuses the wasmtime that the tests need. `cargo clippy` would check it again.
lint_wasm() {
    local target
    for target in "--bin palyra-wasm" "--bin palyra-wasm --profile test" "--test runner"; do
        # shellcheck disable=SC2086
        RUSTC_WORKSPACE_WRAPPER=clippy-driver cargo rustc --manifest-path wasm/Cargo.toml --locked $target \
            -- -D warnings || return
    done
}

# Clippy has a directory of its own, because cargo's lock on the shared one would hold up the other checks' builds.
lint_rust() {
    local clippy=(cargo clippy --workspace --locked --target-dir "$CARGO_TARGET_DIR/clippy")
    copy_dependencies "$CARGO_TARGET_DIR/debug" "$CARGO_TARGET_DIR/clippy/debug"
    "${clippy[@]}" --all-targets -- -D warnings &&
        "${clippy[@]}" --bin palyra-agent --features palyra-agent/jobs-only -- -D warnings
}

# Starts a new build directory with the dependencies of an existing one, so that build scripts, procedural macros and C
# libraries are compiled once. An incomplete copy is not used.
copy_dependencies() { # copy_dependencies FROM TO
    local copy=$2.partial
    [[ -d $1/build && ! -e $2 ]] || return 0
    rm -rf "$copy" && mkdir -p "$copy" || return
    # Cargo compares modification times, whose fractions of a second only the POSIX format keeps.
    (cd "$1" && tar -cf - --format=posix --exclude='*palyra*' --exclude='*jepsen*' build) |
        tar -xf - -C "$copy" && mv -T "$copy" "$2"
    rm -rf "$copy"
}

# Rust tests

workspace() { cargo "$1" --locked --workspace --profile "$PALYRA_PROFILE" "${@:2}"; } # workspace COMMAND ARGUMENT...

# Builds the product's programs and what the cargo arguments select. A failure ends the whole run.
build() { workspace build "${programs[@]}" "$@" || abort; }

# Builds, and writes "PROGRAM<tab>PACKAGE-DIRECTORY" for each test program to $scratch/programs.
build_tests() {
    build --message-format json-render-diagnostics "$@" >"$scratch/artifacts"
    sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"executable":"\([^"]*/build/[^"]*/out/[^"]*\)".*|\2\t\1|p' \
        "$scratch/artifacts" | sort -k 2 >"$scratch/programs"
    # Otherwise a cargo that arranges its directory differently would make every check pass without a test.
    [ -s "$scratch/programs" ] || { say "error: cargo named no test program; use the Rust of rust-toolchain.toml"; abort; }
}

# Runs a test program as cargo would.
run_program() { # run_program PROGRAM DIRECTORY THREADS ARGUMENT...
    # The standard harness prints durations only with an unstable option, which other harnesses refuse.
    local timing=(-Zunstable-options --report-time)
    say "-- ${2#"$PWD"/}: ${1##*/}"
    RUSTC_BOOTSTRAP=1 "$1" "${timing[@]}" --list </dev/null &>/dev/null || timing=()
    (cd "$2" && CARGO_MANIFEST_DIR=$2 RUSTC_BOOTSTRAP=1 RUST_TEST_THREADS=${RUST_TEST_THREADS:-$3} \
        "$1" "${timing[@]}" "${@:4}" </dev/null)
}

# Runs each test program on standard input, even after one has failed.
run_programs() { # run_programs ARGUMENT...
    local program directory code=0
    while IFS=$'\t' read -r program directory; do
        # Many tests wait for a disk, a timer or another process, so more than two run on each core.
        run_program "$program" "$directory" $((2 * $(nproc) + 1)) "$@" || code=$?
    done
    return "$code"
}

# Like run_programs, but runs three at a time, so that no core is idle during a program's last test. Those with the
# most tests start first. Each program's output is printed when it ends.
run_programs_together() { # run_programs_together ARGUMENT...
    local program directory running=0 failures=$scratch/failed-programs
    rm -f "$failures"
    while IFS=$'\t' read -r _ program directory; do
        if [ $running = 3 ]; then wait -n; else running=$((running + 1)); fi
        {
            local output=$scratch/${program##*/}.log
            run_program "$program" "$directory" "$(nproc)" "$@" &>"$output" || touch "$failures"
            flock "$scratch" cat "$output"
        } &
    done < <(with_test_counts | sort -rn)
    wait
    [ ! -e "$failures" ] || return 101
}

with_test_counts() {
    local line
    while IFS= read -r line; do
        printf '%s\t%s\n' "$("${line%%$'\t'*}" --list </dev/null 2>/dev/null | wc -l)" "$line"
    done
}

need_test_tools() { command -v ssh-keygen >/dev/null || install_packages openssh-client || true; }

unit_tests() {
    need_test_tools
    build_tests "${without_harness[@]}" --lib --bins --tests
    grep -vE '/out/(e2e|released|tidy|checkers)-' "$scratch/programs" | run_programs_together "$@"
}

# These test the simulator and not the product: that its checkers detect deliberate defects.
simulator_checkers() { # simulator_checkers ARGUMENT...
    build_tests "${without_harness[@]}" --lib --test checkers
    run_programs "$@" <"$scratch/programs"
}

cluster_tests() { # cluster_tests TARGET ARGUMENT...
    need_test_tools
    [ -z "${PALYRA_INSTALL_TOOLS:-}" ] || need_browser
    [[ $1 != released || -z ${CI:-} ]] || tests/released/programs --build $previous_release >/dev/null || return
    build_tests "${without_harness[@]}" --lib --test "$1"
    run_programs "${@:2}" <"$scratch/programs"
}

harness_tests() {
    PALYRA_NEEDS=faults need_packages || return
    command -v podman >/dev/null || [ "${PALYRA_INSTALL_TOOLS:-}" != 1 ] ||
        install_packages --no-install-recommends podman crun || true
    build_tests --lib --bins --tests
    grep -E "/($harness)\$" "$scratch/programs" | run_programs "$@"
}

# The benchmark of blobs compares with nginx.
slow_harness_tests() {
    [ -x /usr/sbin/nginx ] || [ "${PALYRA_INSTALL_TOOLS:-}" != 1 ] ||
        install_packages --no-install-recommends nginx || true
    harness_tests --ignored
}

doc_tests() { workspace test "${without_harness[@]}" --doc; }

# Prints the cargo arguments that select the test programs in which these source files can be, one per line.
targets_of() {
    local file crate
    for file in "$@"; do
        crate=${file%/tests/*}
        case $file in
            tests/released/*) printf '%s\n' --lib --test=released ;;
            tests/e2e/clocks.rs | tests/e2e/main.rs) printf '%s\n' --lib --test=e2e ;;
            */src/*) printf '%s\n' --lib --bins --tests ;;
            tests/*) echo "--test=$(cut -d / -f 2 <<<"$file")" ;;
            */tests/*)
                file=${file#"$crate"/tests/}
                if [ -f "$crate/tests/main.rs" ]; then file=${crate##*/}; fi
                echo "--test=${file%%[/.]*}"
                ;;
        esac
    done | sort -u
}

rust_tests_named() { # rust_tests_named NAME
    local last=${1%::} files=() targets selection=("${without_harness[@]}") line
    [[ ! $1 =~ ^[[:alnum:]_:]+$ ]] ||
        mapfile -t files < <(grep -rlE --include='*.rs' "(fn|mod|@release) \w*${last##*::}" crates jepsen tests)
    mapfile -t targets < <(targets_of "${files[@]}")
    if printf '%s\n' "${files[@]}" | grep -E "^($harness)/" >/dev/null; then
        PALYRA_NEEDS=faults need_packages || return
        selection=()
        mapfile -t targets < <(printf '%s\n' --lib --bins "${targets[@]}" | sort -u)
    fi
    : >"$scratch/programs"
    [ ${#targets[@]} = 0 ] || build_tests "${selection[@]}" "${targets[@]}"
    while IFS= read -r line; do
        if run_programs --list <<<"$line" 2>/dev/null | grep -F -- "$1" >/dev/null; then echo "$line"; fi
    done <"$scratch/programs" >"$scratch/matching"
    [ -s "$scratch/matching" ] || { say "error: no check or test has the name '$1'; see ./tests/run --help"; return 2; }
    run_programs --include-ignored "$1" <"$scratch/matching"
}

# Suites

suite() { build; "tests/suites/$1/test.sh" "${@:2}"; } # suite NAME ARGUMENT...
with() { build --bin "$1"; "${@:2}"; } # with PROGRAM COMMAND...
demo() { build; ./cluster/up --demo; }
package() { build --bin palyra-discord --bin jepsen; wasm_runner && ./cluster/package && ./packaging/try; }
static_agents() { ./packaging/build-agent && suite agent; }
# Debian 11 needs the static agent. A scheduled run may have `static-agents` in another job.
other_systems() { ./packaging/build-agent "$(uname -m)" && suite systems; }
budgets() { need_counting && with instruction-budgets "$PALYRA_BIN/instruction-budgets" "${budget_options[@]}"; }

# Every profile uses a development build of palyra-wasm, because a release build of wasmtime takes much longer.
wasm_runner() { # wasm_runner [--quick]
    local program
    program=$(wasm/build "$@") && mkdir -p "$PALYRA_BIN" || return
    [ "$program" -ef "$PALYRA_BIN/palyra-wasm" ] || install "$program" "$PALYRA_BIN/"
}
wasm_suite() { wasm_runner --quick && suite wasm; }
wasm_python() { wasm_runner && suite wasm python; }

# The fault harness

simulation() { with jepsen-sim "$PALYRA_BIN/jepsen-sim" --seeds "${PALYRA_SIM_SEEDS:-$1}" "${@:2}"; }

jepsen() {
    PALYRA_NEEDS=faults need_packages || return
    build --bin jepsen --bin jepsen-sim
    "$PALYRA_BIN/jepsen" "$@"
}

can_cut_power() { [ "$(id -u)" = 0 ] && [ -c /dev/fuse ]; }

# A run that exercised too little has no verdict, and exits with 2. It is then made twice as long, once.
real() { # real WORKLOAD SECONDS ARGUMENT...
    local workload=$1 seconds=$2 code=0
    shift 2
    if [[ $* == *power* ]] && ! can_cut_power; then
        echo "skipped: $workload with power cuts: it needs root and FUSE"
        return
    elif [ "$(id -u)" != 0 ]; then
        echo "skipped: $workload on real processes: its faults need root"
        return
    fi
    jepsen run --workload "$workload" --time "${seconds}s" --seed 1 --store "$store" "$@" || code=$?
    [ "$code" = 2 ] || return "$code"
    say "too little was exercised: running for $((seconds * 2)) s"
    jepsen run --workload "$workload" --time "$((seconds * 2))s" --seed 2 --store "$store" "$@"
}

rolling_upgrade() { # rolling_upgrade RELEASE
    local old
    old=$(tests/released/programs --build "$1") || return
    real upgrade 60 --old-binary "$old" &&
        real journal 60 --nemesis upgrade,kill,partition:leader --old-binary "$old"
}

scenarios() {
    PALYRA_OLD_BIN=$(tests/released/programs --build $previous_release) || return
    export PALYRA_OLD_BIN
    jepsen scenario all --store "$store"
}

# Cargo writes the replica with mutants to the path of the normal one, so it is moved away at once.
chaos_mutant() {
    build --bin jepsen
    # An earlier run has left a hard link to the same file, which mv would refuse to replace.
    ./cluster/package && rm -rf "$PALYRA_BIN/planted" && mkdir "$PALYRA_BIN/planted" || return
    workspace build --bin palyrad --features palyra-server/planted || return
    mv -f "$PALYRA_BIN/palyrad" "$PALYRA_BIN/planted/" && suite chaos mutant
}

bundle_mutants() {
    local only=()
    if ! can_cut_power; then
        echo "skipped: mutants S13 to S15: power cuts need root and FUSE"
        only=(--only "$(seq -s, -f S%g 12),S16,S17")
    fi
    jepsen mutants --level bundle "${only[@]}"
}
