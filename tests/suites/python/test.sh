#!/usr/bin/env bash
# Builds the Python client as a package, lints and type-checks it, and runs its tests against three replicas and a node.
#
#   ./tests/run python
#
# PYTHON selects the interpreter (default: python3). The package and its tools are installed below ~/.cache/palyra.
set -Eeuo pipefail
cd "$(dirname "$0")/../../.."
: "${PALYRA_BIN:?names the directory of palyrad and palyra}"
unset PALYRA_TOKEN PALYRA_CACERT PALYRA_CONTEXT PALYRA_ENDPOINTS PALYRA_OUTPUT
PALYRA_BASE_PORT=$(. cluster/lib.sh; own_ports "${PALYRA_BASE_PORT:-19540}")
PALYRA_CLUSTER_DIR=$(mktemp -d "${TMPDIR:-/tmp}/palyra-python.XXXXXX")
export PALYRA_CLUSTER_DIR PYTHONDONTWRITEBYTECODE=1
source=$PWD/clients/python
python=${PYTHON:-python3}
. cluster/lib.sh
. tests/lib.sh

version=$("$python" -c 'import sys; assert sys.version_info >= (3, 10); print(sys.version.split()[0])' 2>/dev/null) ||
    { echo "skipped: Python client: it needs Python 3.10 or later"; exit 0; }
venv=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/python-tools-$version
{ "$python" -m venv "$venv" && "$venv/bin/pip" install -q -r "$source/tests/requirements.txt"; } >"$run/pip.log" 2>&1 ||
    { echo "skipped: Python client: its tools cannot be installed: $(tail -n 1 "$run/pip.log")"; exit 0; }

# The wheel is built from the source distribution, so both are complete.
"$venv/bin/python" -m build -q --no-isolation --outdir "$run/dist" "$source" >/dev/null
"$venv/bin/pip" install -q --disable-pip-version-check --no-deps --force-reinstall "$run"/dist/*.whl
(cd "$source" && "$venv/bin/ruff" check --no-cache . && "$venv/bin/mypy" --strict --cache-dir /dev/null ./*.py src)

build
cd "$run"
cat >capabilities.toml <<'END'
[[capability]]
name = "fail"
program = "/bin/false"
effect = "once"

[[capability]]
name = "cat"
program = "/bin/cat"
effect = "once"

[[capability]]
name = "hang"
program = "/bin/sleep"
effect = "once"
args = ["600"]
END
{
    PALYRAD_HTTP_PATH_PREFIX=/palyra birth
    await 60 "feature level 5" says '; feature level [5-9]' palyra cluster status
    pair web-1 --capabilities capabilities.toml
} >setup.log
palyra ca export >ca.pem
token=$(palyra token create --name python --role admin -o name)
PALYRA_TOKEN=$token PALYRA_CACERT=$run/ca.pem PALYRA_ENDPOINTS=$host:$(port 1 0),$host:$(port 2 0),$host:$(port 3 0) \
    timeout 900 "$venv/bin/pytest" -q -p no:cacheprovider "$source/tests"
