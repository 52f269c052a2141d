#!/usr/bin/env bash
# Tries the console in Chromium beyond its main story: every page and form, axe-core, lost replicas, 50,000 nodes,
# the company sign-in at a real provider, nginx, and one DNS name for all replicas.
#
#   ./tests/suites/console/test.sh [WORD...]     all of it, or the tests whose names hold one of the words
#
# PALYRA_SCREENSHOTS names a directory for pictures of each page, in both themes and two widths, with 300 nodes.
set -euo pipefail
cd "$(dirname "$0")/../../.."
. .ci/toolchain.sh
need_browser

say "Installing what is missing of axe-core, oidc-provider and nginx below ${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools."
tools=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools
export PALYRA_AXE=$tools/axe-4.14.2/node_modules/axe-core/axe.min.js
# Without its tool, a test says that it was skipped.
[ -e "$PALYRA_AXE" ] || npm install --silent --ignore-scripts --no-audit --prefix "$tools/axe-4.14.2" axe-core@4.14.2 || true
export PALYRA_OIDC_PROVIDER=$tools/oidc-9.17.0/node_modules/oidc-provider/lib/index.js
[ -e "$PALYRA_OIDC_PROVIDER" ] || npm install --silent --ignore-scripts --no-audit --prefix "$tools/oidc-9.17.0" oidc-provider@9.17.0 || true
export PATH=$PATH:/usr/sbin:$tools/nginx/usr/sbin
if command -v apt-get >/dev/null; then
    hash dnsmasq openssl ip 2>/dev/null || install_packages --no-install-recommends dnsmasq-base openssl iproute2 || true
    # The package is only unpacked, because installing it would start a server on port 80.
    command -v nginx >/dev/null \
        || (mkdir -p "$tools/nginx" && cd "$_" && apt-get download -qq nginx && dpkg -x nginx_*.deb .) || true
fi
cargo build --workspace --locked --profile "${PALYRA_PROFILE:-dev}" --bin palyrad --bin palyra
cargo test --workspace --locked --profile "${PALYRA_PROFILE:-dev}" --test e2e -- --ignored --test-threads 3 "${@:-console::}"
