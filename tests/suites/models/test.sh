#!/usr/bin/env bash
# Tries models and budgets on three real replicas. tests/suites/models/ has the clients and a provider.
#
#   PALYRA_BIN=~/.cache/palyra/target/debug ./tests/suites/models/test.sh [basics|providers|crowd|clients|local_model]...
#
# `local_model` downloads Ollama and a model of 270 MB, and runs only when it is named.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the folder of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT PALYRA_PROXY_KEY
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-18440}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-models.XXXXXX")
. cluster/lib.sh
. tests/lib.sh
scripts=$PWD/tests/suites/models
venv=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/model-tools
export PYTHONDONTWRITEBYTECODE=1 no_proxy=$host,localhost${no_proxy:+,$no_proxy}

chat() { # chat TOKEN CURL-OPTION...
    curl -sSi --cacert r1/tls/root.pem -H "Authorization: Bearer $1" "${@:2}" "https://$host:$base/v1/chat/completions" \
        -d '{"model": "echo", "messages": [{"role": "user", "content": "hello there"}]}'
}

basics() {
    local bot
    [ "$(palyra model ask echo 'Good morning')" = 'Good morning' ]
    fails 8 E1800 palyra model ask absent hello
    says 'hello there' chat "$TOKEN"
    says invalid_api_key chat "palyra_$(printf %064d 0)"
    # A refusal can be sent before the request's body has arrived. Without care, about one in ten is then lost.
    for _ in {1..50}; do says '"error"' chat ''; done
    says forbidden_origin curl -sS -H 'Origin: https://page.test' "$PROXY/models"
    says forbidden_origin curl -sS -H 'Host: page.test' "$PROXY/models"
    bot=$(palyra token create --name bot --role viewer -o name)
    says E1803 chat "$bot"
    palyra project set support --member admin/bot
    palyra budget set support --project support --requests 0 --per month
    says 'x-should-retry: false' chat "$bot"
    says 'hello there' chat "$TOKEN"
    palyra budget set support --requests 1k
    says 'hello there' chat "$bot"
    fails 7 E1804 palyra project rm support
    palyra budget set support --project '' --tokens 700
    fails 12 'was cut off: E1801: budget support' palyra model ask echo '/count 5000'
    fails 6 'E1801.* 700 tokens per month: 700 are used' palyra model ask echo hello
    palyra budget ls >&3
    palyra budget rm support
}

providers() {
    local at=$((base + 41))
    says 'palyra egress allow' palyra provider set far --url https://models.test --model far
    fails 9 E1301 palyra model ask far hello
    fails 2 'add --loopback' palyra provider set own --url "http://$host:$base" --model own
    palyra provider set own --url "http://$host:$(port 1 5)" --loopback --model own
    fails 9 'a listener of the cluster' palyra model ask own hello
    echo canary-key | palyra secret set mock --host localhost --header 'Authorization: Bearer {}' --tool provider.mock
    says 'no key for it' palyra provider set thief --url "https://localhost:$at" --loopback --secret mock --model stolen
    palyra provider set dead --url "http://$host:$((at + 1))" --loopback --model mock
    palyra provider set mock --url "https://localhost:$at" --loopback --secret mock --model mock=theirs --priority 1
    palyra provider set spare --url test --model mock --priority 2
    python3 "$scripts/provider.py" $at
    [ -z "$(grep -rl canary-key r1 logs || true)" ]
}

crowd() { python3 "$scripts/crowd.py" >&3; }

install_clients() {
    cmp -s "$scripts/requirements.txt" "$venv/installed" && return
    echo "Installing the openai and langchain clients with pip into $venv" >&3
    { python3 -m venv "$venv" && timeout 600 "$venv/bin/pip" install -q -r "$scripts/requirements.txt"; } >pip.log 2>&1 &&
        cp "$scripts/requirements.txt" "$venv/installed"
}

clients() {
    local part n
    install_clients || { echo "skipped: openai and langchain: they cannot be installed: $(tail -n 1 pip.log)" >&3; return; }
    for part in conformance stopped_in_a_stream killed_between killed_before_the_first_byte killed_after_a_keep_alive \
        killed_in_a_stream; do
        "$venv/bin/python" "$scripts/clients.py" $part
        for n in 1 2 3; do alive "r$n" || start_replica $n; done
        for n in 1 2 3; do await 60 "replica $n" palyra model ls --endpoint "$(endpoints $n)"; done
    done
    await 180 "the charge for a lost call" says 'outcome.*unknown' palyra search model.called unknown -o json
}

local_model() {
    local ollama weights=$venv/SmolLM2-135M-Instruct
    echo "Installing what is missing of Ollama and SmolLM2 (270 MB) below ${venv%/*}" >&3
    mkdir -p "$weights"
    ollama=$(conda_tool ollama ollama) && install_clients && "$venv/bin/pip" install -q huggingface_hub &&
        "$venv/bin/hf" download --quiet HuggingFaceTB/SmolLM2-135M-Instruct --local-dir "$weights" \
            config.json model.safetensors tokenizer.json tokenizer_config.json special_tokens_map.json ||
        { echo "skipped: a local model: Ollama or its weights cannot be downloaded" >&3; return; }
    export OLLAMA_HOST=$host:$((base + 43)) OLLAMA_NO_CLOUD=1
    start ollama env HOME="$run" "$ollama" serve
    await 60 "Ollama" "$ollama" list
    printf 'FROM %s\nTEMPLATE """%s"""\nPARAMETER stop <|im_end|>\n' "$weights" \
        $'{{ range .Messages }}<|im_start|>{{ .Role }}\n{{ .Content }}<|im_end|>\n{{ end }}<|im_start|>assistant\n' >Modelfile
    "$ollama" create smol 2>ollama.log
    palyra provider set ollama --url "http://$OLLAMA_HOST" --loopback --model smol
    "$venv/bin/python" "$scripts/clients.py" local_model >&3
    stop ollama
}

command -v python3 >/dev/null && command -v openssl >/dev/null || { echo "skipped: models: python3 or openssl is missing"; exit; }
build
cd "$run"
exec 3>&1 >transcript
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=provider -keyout provider.key -out provider.pem \
    -addext subjectAltName=DNS:localhost -addext basicConstraints=critical,CA:FALSE 2>openssl.log
SSL_CERT_FILE=$run/provider.pem birth
await 60 "the feature level of models" says '; feature level [4-9]' palyra cluster status
palyra provider set trial --url test --model echo,org/echo
TOKEN=$(palyra token create --name app --role operator -o name)
export TOKEN PALYRA_HOME=$run/operator PROXY=http://127.0.0.1:$((base + 40))/v1
export REPLICAS="https://$host:$(port 1 0)/v1 https://$host:$(port 2 0)/v1 https://$host:$(port 3 0)/v1"
start proxy bin/palyra model proxy --port $((base + 40))
await 60 "the proxy" curl -fsS "$PROXY/models"
[ $# != 0 ] || set -- basics providers crowd clients
for part; do
    $part
    echo "$part held" >&3
done
