# shellcheck shell=bash disable=SC2154,SC2016
# An application's data outlive its machine: docs/guides/saved-data.md.

# A till that notes at each start how many sales it finds, and a printer whose receipts are copied while it is stopped.
push_seller() { # push_seller VERSION
    mkdir -p counter
    example saved-data sqlite3 python | install /dev/stdin counter/backup
    install /dev/stdin counter/run <<'END'
#!/usr/bin/python3
import json, os, signal, sqlite3
state = os.environ["STATE_DIRECTORY"]
sales = sqlite3.connect(state + "/sales.db", isolation_level=None)
sales.executescript("pragma journal_mode = wal; create table if not exists sales (till)")
number = json.load(open(os.environ["PALYRA_SETTINGS"]))["till_no"]
password = open(os.environ["CREDENTIALS_DIRECTORY"] + "/password").read().strip()
found = sales.execute("select count(*) from sales").fetchone()[0]
signal.signal(signal.SIGUSR1, lambda *_: sales.execute("insert into sales values (?)", [number]))
with open(state + "/starts", "a") as starts:
    print(f"till {number} with {password} found {found};", end="", file=starts)
while True:
    signal.pause()
END
    {
        printf '%s\n' 'trial.healthy_for = "1s"' 'settings.till_no = { min = 1, max = 99, default = 1 }'
        example saved-data 'save = '
        printf '%s\n' 'secrets = ["password"]' '[[service]]' 'name = "printer"' 'program = "sleep"' \
            'args = ["infinity"]' 'save = { paths = ["."], method = "stop" }'
    } | push counter "$1" owner-key
}
sell() { on "$1" 'systemctl kill --kill-who=main -s USR1 palyra-app-counter.till'; }
in_data() { on "$1" "cd /var/lib/private/palyra-apps; $2"; } # in_data MACHINE SCRIPT
has_saved() { # has_saved SALES
    rm -f copy.tar.gz
    palyra data download counter till-14 --out copy.tar.gz && tar -xzf copy.tar.gz till/sales.db &&
        [ "$(python3 -c 'import sqlite3; print(*sqlite3.connect("till/sales.db").execute(
            "select count(*) from sales").fetchone())')" = "$1" ]
}
newest_copy() { palyra data describe counter till-14 -o json | sed -n 's/^ *"digest": "\(.*\)",$/\1/p' | head -n 1; }

saved_data() {
    local mac name spare line copy token
    owner_keys
    make_image --name 'till-{mac}'
    for name in selling new-box; do
        copy_image $name
        lab start $name
        await 120 "the first boot" says "$mac" palyra node ls --status online -l fact.audience=shops
        spare=$(palyra node ls --search "$mac" -o name)
        [ $name = new-box ] || says '' palyra node rename "$spare" till-14
    done
    says '' palyra node label till-14 role=counter shop=four
    echo four-lives | says '' palyra secret set four --bundle counter --credential password -l shop=four
    push_counter 1 owner-key 'secrets = ["password"]'
    says '' palyra deployment set tills --bundle counter@1 -l role=counter --set-for till-14 till_no=4 --yes
    fails 2 'no service of counter@1 has .save.' guide saved-data 'palyra data save'
    push_seller 2
    says '' palyra deployment set tills --bundle counter@2 --yes
    sell selling
    in_data selling 'install -o "$(stat -c %u counter.printer)" /etc/hostname counter.printer/receipt'
    says 'saves every 1h' guide saved-data 'palyra data save'
    await 120 "the first copy" says '^till-14  *counter  *ok' guide saved-data 'palyra data ls'
    says 'keeps 3' palyra data save tills --every 10s
    on selling 'systemctl restart palyra-node'
    sell selling
    await 120 "a copy with both sales" has_saved 2
    says '^palyra saved data 1$' head -c 19 "$(find . -name "$(newest_copy)" -print -quit)"
    says '^$' eval 'palyra journal --last 1000 -o jsonl | grep "node.bundle_\(stopped\|failing\)" | grep counter || true'

    # A fault on the machine turns the good report, and names its cause.
    in_data selling 'ln -s /etc/shadow counter.printer/link'
    await 120 "an old copy" says '^till-14  *counter  *old .*symbolic link' palyra data ls
    says 'saved data of 1 of its machines' palyra deployment describe tills
    says 'saved-data  *critical' palyra node health till-14
    await 30 "the printer" on selling 'systemctl is-active palyra-app-counter.printer'
    in_data selling 'rm counter.printer/link'
    await 120 "a new copy" says '^till-14  *counter  *ok' palyra data ls

    token=$(palyra token create curious --role operator -o name)
    fails 3 'needs admin' env PALYRA_TOKEN="$token" palyra data download counter till-14 --out stolen.tar.gz
    says '' palyra token revoke curious

    # The till is destroyed. Its replacement's very first start finds the number, the password and the sales.
    switch_off selling till-14
    line=$(written replace-machine 'palyra node replace till-4 till-pf3k7y2m --reason')
    says 'saved data  *counter' eval "${line/till-4 till-pf3k7y2m/till-14 $spare} --yes"
    await 120 "the application" says '1 of 1 current' palyra deployment describe tills
    says '^till 4 with four-lives found 2;$' in_data new-box 'cat counter.till/starts'
    says '^600 selling\|^600 golden' in_data new-box 'echo $(stat -c %a counter.printer/receipt; cat counter.printer/receipt)'
    await 120 "the new machine's own copy" says '^till-14  *counter  *ok' palyra data ls
    lab start selling
    await 60 "the refusal of the old box" on selling 'systemctl is-failed palyra-node'

    # An admin goes back to a copy, on the running machine.
    says '' palyra data save tills --off
    copy=$(newest_copy)
    sell new-box
    says 'by version 2 on till-14' guide saved-data 'palyra data describe'
    says written guide saved-data 'palyra data download'
    on new-box 'systemctl stop palyra-node'
    says requested guide saved-data 'palyra data restore'
    says cancelled palyra data restore counter till-14 --cancel --yes
    says '^till-14  *counter  *kept' palyra data ls
    says requested guide saved-data 'palyra data restore' --copy "${copy:0:12}"
    on new-box 'systemctl restart palyra-node'
    await 120 "the restore" says '^till-14  *counter  *kept' palyra data ls
    await 60 "the start" says '^till 4 with four-lives found 2;$' in_data new-box 'cat counter.till/starts'
    in_data new-box 'test -s counter.till.replaced/sales.db'

    # A copy that no replica has is not reported as kept.
    find . -path './r*' -name "$(newest_copy)*" -delete
    await 120 "the loss" says '^till-14  *counter  *lost' palyra data ls
    says removed palyra data rm counter till-14 --yes
    says '' palyra deployment rm tills --yes
    forget_audience
    says '' palyra secret rm four --yes
    discard golden selling new-box
    echo "a destroyed till's replacement sold again with its number, password and saved data, and the old box stayed out"
}
