# Helpers for the test scripts that start their own cluster and stop it on exit. Source this after cluster/lib.sh.

stop_all() { local file; for file in "$run"/*.pid; do stop "$(basename "$file" .pid)" KILL; done; }
finish() {
    local code=$?
    stop_all
    if [ $code = 0 ]; then rm -rf "$run"; else say "the test failed; its directory is kept: $run"; fi
}
trap finish EXIT
trap 'exit 130' INT TERM
trap 'say "failed: lines $LINENO ${BASH_LINENO[*]}: $BASH_COMMAND"' ERR

says() { # says PATTERN COMMAND...: the command must exit with 0, and what it prints must match
    local said code=0
    said=$("${@:2}" 2>&1) || code=$?
    [ $code = 0 ] && grep -q -- "$1" <<<"$said" || { say "exit code $code, and wanted 0 with '$1': $said"; return 1; }
}
lacks() { # lacks PATTERN COMMAND...: the command must exit with 0, and what it prints must not match
    local said code=0
    said=$("${@:2}" 2>&1) || code=$?
    [ $code = 0 ] && ! grep -q -- "$1" <<<"$said" || { say "exit code $code, and wanted 0 without '$1': $said"; return 1; }
}
fails() { # fails CODE PATTERN COMMAND...
    local said code=0
    said=$("${@:3}" 2>&1 </dev/null) || code=$?
    [ $code = "$1" ] && grep -q -- "$2" <<<"$said" || { say "exit code $code, and wanted $1 with '$2': $said"; return 1; }
}
pair() { # pair NAME OPTION...
    palyra pairing ticket --name "$1" --file "$1.ticket"
    start "$1" bin/palyra node run --data-dir "$1" --ticket-file "$1.ticket" "${@:2}"
    palyra pairing approve "$1" --wait --yes
    await 120 "a job on $1" palyra node invoke "$1" echo --input '{}' --wait --timeout 5s
}
has_approval() { [ -n "$(palyra approval ls -o name)" ]; }
gone() { ! alive "$1"; }

# conda_tool PROGRAM PACKAGE: prints the program's path. One that is missing is installed from conda-forge, if micromamba is there.
conda_tool() {
    local prefix=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/$2
    command -v "$1" && return
    [ -x "$prefix/bin/$1" ] || ! command -v micromamba >/dev/null || say "Installing $2 from conda-forge into $prefix"
    [ -x "$prefix/bin/$1" ] || timeout 600 micromamba create -q -y -p "$prefix" -c conda-forge "$2" >/dev/null 2>&1 || return 1
    echo "$prefix/bin/$1"
}

# start_s3 PORT BUCKET: SeaweedFS on loopback, at PORT and the seven ports after it, for the keys palyra and palyra-secret.
# Fails if SeaweedFS is missing or does not start. Installs it only if PALYRA_INSTALL_TOOLS is 1.
start_s3() {
    local weed until url=http://$host:$1/$2
    if [ "${PALYRA_INSTALL_TOOLS:-}" = 1 ]; then
        weed=$(conda_tool weed seaweedfs)
    else
        weed=$(PATH=$PATH:${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/seaweedfs/bin command -v weed)
    fi || return 1
    mkdir -p "$run/s3"
    echo '{"identities": [{"name": "palyra", "actions": ["Admin", "Read", "Write", "List"],
        "credentials": [{"accessKey": "palyra", "secretKey": "palyra-secret"}]}]}' >"$run/s3/keys.json"
    start s3 "$weed" -logdir="$run/s3" server -dir="$run/s3" -ip="$host" -ip.bind="$host" -master.telemetry=false -master.peers=none \
        -s3 -s3.config="$run/s3/keys.json" -s3.port="$1" -s3.port.grpc=$(($1 + 1)) -s3.port.iceberg=0 \
        -master.port=$(($1 + 2)) -master.port.grpc=$(($1 + 3)) -volume.port=$(($1 + 4)) -volume.port.grpc=$(($1 + 5)) \
        -filer.port=$(($1 + 6)) -filer.port.grpc=$(($1 + 7)) -volume.max=100 -volume.minFreeSpace=0 -volume.preStopSeconds=0 \
        -s3.localSocket="$run/s3/s3.sock" -filer.localSocket="$run/s3/filer.sock"
    until=$((SECONDS + 120))
    # The port answers before a volume takes writes.
    until s3_curl -X PUT "$url" || true; s3_curl -X PUT -H 'Content-Type: text/plain' -d probe "$url/probe"; do
        alive s3 >/dev/null && [ $SECONDS -lt $until ] || { tail -n 3 "$run/logs/s3.err" >&2; return 1; }
        sleep 0.3
    done >/dev/null
    s3_curl -X DELETE "$url/probe"
}
s3_curl() {
    curl -sf --max-time 30 --noproxy "$host" --aws-sigv4 aws:amz:us-east-1:s3 --user palyra:palyra-secret \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
}
