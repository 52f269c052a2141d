# shellcheck shell=bash disable=SC2016,SC2154
# A sandboxed tool with a secret, with the package's unit: docs/guides/egress.md. Sourced by test.sh.
#
# r2 becomes the proxy, the laptop the worker, and r3 plays the outside service over plain HTTP.

# from_guide START: prints the first command of the guide that starts with this text, for the machines of this test.
from_guide() {
    grep -m 1 "^$1" docs/guides/egress.md |
        sed 's|https://example\.com|http://r3.example:8000|; s|example\.com|r3.example|; s|proxy-1\.example|r2.example|'
}

# add_machine NOUN MACHINE: runs both sides of the guide's steps. A file and --yes replace pasting and answering.
add_machine() {
    local noun=$1 machine=$2 admin join
    as_user r1 "$(from_guide "palyra $noun add") --ticket-file $noun.ticket --yes --timeout 3m" &>"$run/$noun.log" &
    admin=$!
    await 60 "the ticket" grep -q '^waiting for' "$run/$noun.log"
    join=$(from_guide "sudo -u palyra-node palyra $noun join" | sed 's/TICKET/$ticket/')
    says 'sudo systemctl enable --now palyra-node' as_user "$machine" "ticket=\$(cat $noun.ticket); cd /; $join --yes"
    as_user "$machine" "$(from_guide 'sudo systemctl enable')" 2>/dev/null
    wait $admin || { cat "$run/$noun.log"; return 1; }
}

fetch_with_approval() {
    local requester
    as_user r1 "$(from_guide 'palyra run start')" >"$run/fetch.log" 2>&1 &
    requester=$!
    await 60 "the approval" says . as_user r1 'palyra approval ls -o name'
    says '' as_user r1 "$(from_guide 'palyra approval decide')"
    wait $requester || { cat "$run/fetch.log"; return 1; }
    says '"status": *200' cat "$run/fetch.log"
}

tool_with_secret() {
    local name
    cp tests/suites/tutorial/service.py "$run/share/"
    lab shell r3 systemd-run --quiet python3 /share/service.py
    add_machine egress r2
    add_machine worker laptop
    says '' as_user r1 "palyra egress allow http://r3.example:8000 --private=$(cat "$run/subnet").0/24 --yes"
    says '' as_user r1 "$(from_guide 'echo my-token') --plain"
    fetch_with_approval
    for name in r2 laptop; do
        lacks /etc/systemd lab shell $name systemctl cat palyra-node
        lab shell $name systemctl restart palyra-node
    done
    await 60 "the proxy" says '"attested"' as_user r1 'palyra egress get proxy-1 -o json'
    fetch_with_approval
    echo "the package's own unit ran a proxy and a worker, also after a restart, and the proxy added the tool's secret"
}
