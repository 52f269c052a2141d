#!/usr/bin/env bash
# Tests palyra-discord with three real replicas, a node, a worker, and a mock of Discord on loopback. It never contacts
# Discord. It also runs the commands and the configuration of docs/guides/discord.md.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/discord/test.sh
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
skip() { echo "skipped: discord: $*"; exit 0; }
[ -x "${PALYRA_BIN:?names the directory of the programs}/palyra-discord" ] || skip "$PALYRA_BIN has no palyra-discord"
command -v openssl >/dev/null || skip "there is no openssl"
scripts=$PWD/tests/suites/discord
venv=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/discord-tools
client=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/discord.js-14.29.0
if ! cmp -s "$scripts/requirements.txt" "$venv/installed"; then
    echo "Installing aiohttp and jsonschema into $venv" >&2
    { python3 -m venv --clear "$venv" && "$venv/bin/pip" install -q -r "$scripts/requirements.txt"; } ||
        skip "pip could not install the mock's packages"
    cp "$scripts/requirements.txt" "$venv/installed"
fi
if [ ! -e "$client/installed" ] && command -v npm >/dev/null; then
    echo "Installing discord.js into $client" >&2
    if npm install --silent --ignore-scripts --no-audit --prefix "$client" discord.js@14.29.0; then touch "$client/installed"; fi
fi
unset NODE_PATH SSL_CERT_DIR STATE_DIRECTORY PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
if [ -e "$client/installed" ]; then export NODE_PATH=$client/node_modules; else echo "skipped: discord.js: npm could not install it"; fi
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-19740}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-discord.XXXXXX")
. cluster/lib.sh
. tests/lib.sh

build
install "$PALYRA_BIN/palyra-discord" "$run/bin/"
cd "$run"
exec 3>&1 >transcript
birth
await 60 "feature level 5" says '; feature level [5-9]' palyra cluster status
pair web-1
palyra worker run --config "$here/example/worker.toml" --digests -o toml | palyra worker policy set -f - --yes
palyra pairing ticket --name worker --file worker.ticket
start worker bin/palyra worker run --config "$here/example/worker.toml" --data-dir worker --ticket-file worker.ticket
palyra pairing approve worker --wait --yes
palyra provider set trial --url test --model echo
palyra approval policy set --four-eyes on
palyra operator add ben --role operator --out ben.json
PALYRA_HOME=ben bin/palyra context add ben --credential ben.json
PALYRA_HOME=ben bin/palyra --context ben token create discord --role operator -o name >ben.token
palyra token create carl --role operator -o name >carl.token
palyra token create vera --role viewer -o name >vera.token

# The bridge trusts only this CA, which signs only the mock's certificate.
new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1)
"${new[@]}" -subj /CN=authority -keyout mock-ca.key -out mock-ca.pem 2>&1
"${new[@]}" -subj /CN=mock -keyout mock.key -out mock.pem -CA mock-ca.pem -CAkey mock-ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1 2>&1
PATH=$run/bin:$PATH PALYRA_HOME=$run/operator SSL_CERT_FILE=$run/mock-ca.pem NODE_EXTRA_CA_CERTS=$run/mock-ca.pem \
    "$venv/bin/python" -B "$scripts/scenarios.py" "$host:$(port 1 0),$host:$(port 2 0),$host:$(port 3 0)" >&3
