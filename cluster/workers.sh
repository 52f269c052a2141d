# shellcheck shell=bash disable=SC2154
# The egress proxy and the worker of ./cluster/up --workers. Sourced after lib.sh, never run.
#
# Both are set up with the commands of docs/guides/workers.md. `up` answers their questions, because it plays both sides.

# Writes the worker's configuration: the example tools that this machine can run, and the user's own from tools.toml.
write_tools() {
    local chromium
    ln -sfn "$here/example" "$run/example"
    cat <<'END'
# ./cluster/up rewrites this file. Put your own [[tools]] into tools.toml in this directory, and run it again.
slots = 4
egress = true

[[tools]]
name = "csv-sum"
authority = "example"
dir = "example"
command = ["./csv-sum"]
input_schema.type = "object"
input_schema.properties.column = { type = "integer", description = "The column to add up. Default: the last one" }

[[tools]]
name = "web-server"
authority = "example"
dir = "example"
command = ["./web-server"]
port = 8000

[[tools]]
name = "api-call"
authority = "example"
dir = "example"
command = ["./api-call"]
input_schema.type = "object"
input_schema.required = ["url"]
input_schema.properties.url = { type = "string", description = "The https URL to request" }

[[tools]]
builtin = "http.fetch"
END
    for chromium in /usr/lib/chromium/chromium /usr/lib64/chromium-browser/chromium-browser /usr/lib64/chromium/chrome \
        /opt/google/chrome/chrome; do
        [ -x "$chromium" ] && printf '\n[[tools]]\nbuiltin = "browser"\n' && break
    done
    if [ -x "$PALYRA_BIN/palyra-wasm" ]; then install "$PALYRA_BIN/palyra-wasm" "$run/bin/"; fi
    if [ -x "$run/bin/palyra-wasm" ] && "$run/bin/palyra-wasm" compile "$here/../wasm/guests/echo.wat" -o "$run/echo.cwasm" >/dev/null; then
        printf '\n[[tools]]\nname = "wasm-echo"\nauthority = "example"\nwasm = "./echo.cwasm"\n'
    fi
    # An editor may have put a byte order mark in front.
    [ ! -f "$run/tools.toml" ] || { echo; sed '1s/^\xef\xbb\xbf//' "$run/tools.toml"; }
}

has_level_5() { palyra cluster status | grep -q '; feature level [5-9]'; }
waits_or_ended() { grep -q '^waiting' "$2" || ! kill -0 "$1"; } # waits_or_ended PROCESS LOG

# bring_up NOUN NAME OPTION...: adds the machine example-NAME, or starts it again with the software that is now on disk.
# The admin's command runs first, so that changed software is allowed before it starts. Prints the cause of a failure.
bring_up() {
    local noun=$1 name=$2 admin command=(run) measure=() log=$run/logs/$2-setup.log ticket=$run/$2.ticket
    shift 2
    [ "$noun" = egress ] || measure=(--data-dir "$run/$name" "$@")
    palyra "$noun" measure "${measure[@]}" -o table >"$run/$name.new" || return
    cmp -s "$run/$name.new" "$run/$name.allowed" || stop "$name"
    if [ -f "$run/$name.allowed" ] && palyra "$noun" get "example-$name" >/dev/null 2>&1; then
        admin=(upgrade "example-$name" --from "$run/$name.new")
    else
        admin=(add "example-$name" --ticket-file "$ticket") command=(join --yes)
    fi
    rm -f "$ticket"
    : >"$log"
    PALYRA_HOME="$run/operator" "$run/bin/palyra" "$noun" "${admin[@]}" --yes --timeout 3m >"$log" 2>&1 </dev/null &
    local process=$!
    await 240 "the setup of the $name" waits_or_ended $process "$log"
    [ ! -f "$ticket" ] || command+=(--ticket-file "$ticket")
    # shellcheck disable=SC2154 # set by up
    [ "$noun" = egress ] || command+=("${key_options[@]}")
    alive "$name" >/dev/null || start "$name" "$run/bin/palyra" "$noun" "${command[@]}" --data-dir "$run/$name" "$@"
    while kill -0 $process 2>/dev/null; do
        alive "$name" >/dev/null || kill $process 2>/dev/null
        sleep 0.1
    done
    rm -f "$ticket"
    # The job shows that this very process serves. The cluster remembers an attestation across a restart.
    if wait $process && until_it_answers "$name"; then
        mv "$run/$name.new" "$run/$name.allowed"
    else
        grep -h -A 2 '^error' "$log" "$run/logs/$name.err" >&2 || tail -n 5 "$log" "$run/logs/$name.err" >&2
        return 1
    fi
}
until_it_answers() { # until_it_answers NAME
    local until=$((SECONDS + 120))
    until palyra node invoke "example-$1" echo --input '{}' --wait --timeout 5s >/dev/null 2>&1; do
        alive "$1" >/dev/null && [ $SECONDS -lt $until ] || return 1
        sleep 0.1
    done
}

start_workers() {
    await 60 "feature level 5; if the replicas are older than this build, run ./cluster/down first" has_level_5
    write_tools >"$run/worker.toml.new" && mv "$run/worker.toml.new" "$run/worker.toml" &&
        bring_up egress proxy --listen "$host:$(port 1 6)" && bring_up worker worker --config "$run/worker.toml"
}

worker_hints() {
    local sum
    sum="--tool csv-sum --input $(printf %q "$here/example/sales.csv")"
    cat <<END
  proxy worker  the egress proxy and the worker; its tools: worker.toml, and your own in tools.toml

What to type next:
  . $(printf %q "$run/env")
  palyra worker describe example-worker
  grant=\$(palyra grant create --run new $sum -o name)
  palyra approval decide "\$(palyra approval ls -o name)" --allow --yes
  palyra run start $sum --grant "\$grant"

Then try a secret (docs/guides/egress.md), a web page (fetch.md), a port (streams.md) or a browser (browser.md).
./cluster/down stops everything.
END
}
