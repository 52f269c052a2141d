#!/usr/bin/env bash
# Measures recall on the LoCoMo conversations, on three real replicas, with the embedding model all-MiniLM-L6-v2.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/locomo/test.sh PATH/locomo10.zip
#
# The data is in https://github.com/snap-research/locomo, as data/locomo10.zip or data/locomo10.json. The first run
# installs ONNX Runtime with pip and downloads the model (90 MB). Exits with 14 if a target is missed.
set -Eeuo pipefail
[ $# = 1 ] || { echo "skipped: locomo: it needs the path of the LoCoMo data: ./tests/suites/locomo/test.sh PATH/locomo10.zip"; exit 0; }
data=$(realpath -e "$1")
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
# shellcheck source=cluster/lib.sh
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-26440}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-locomo.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
scripts=$PWD/tests/suites/locomo
venv=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/locomo-tools
export PYTHONDONTWRITEBYTECODE=1 no_proxy=$host${no_proxy:+,$no_proxy}

if ! cmp -s "$scripts/requirements.txt" "$venv/installed"; then
    say "Installing ONNX Runtime with pip into $venv"
    python3 -m venv "$venv"
    "$venv/bin/pip" install -q -r "$scripts/requirements.txt"
    cp "$scripts/requirements.txt" "$venv/installed"
fi

build
birth >&2
start provider "$venv/bin/python" "$scripts/provider.py" $((base + 40)) "$venv/embeddings.sqlite"
await 600 "the embedding model" grep -q listening "$run/logs/provider.out"
await 60 "the feature level of memory" says '; feature level [5-9]' palyra cluster status
palyra provider set minilm --url "http://127.0.0.1:$((base + 40))/v1" --loopback --model all-MiniLM-L6-v2 >&2
token=$(palyra token create --name locomo --role admin -o name)
palyra ca export >"$run/ca.pem"
PALYRA_TOKEN=$token python3 "$scripts/measure.py" "$data" "$host:$(port 1 0)" "$run/ca.pem" || exit
