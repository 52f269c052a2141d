# shellcheck shell=bash disable=SC2154,SC2016
# From the image to the replacement: docs/guides/images.md, owner.md and replace-machine.md.

owner_keys() { [ -e owner-key ] || example owner 'ssh-keygen -q' sh | bash -e; }
push_choices() { says '' bash -ec "$(example owner 'mkdir -p choices' sh | sed '$d')"; }

# Prepares the machine `golden` as an image with these options, and shuts it down.
make_image() {
    lab start golden
    says 'has no identity' lab enrol golden --image --owner "$(cat owner-key.pub)" --audience shops "$@"
    lab stop golden
    [ ! -e machines/golden/upper/var/lib/palyra-node ]
}
copy_image() { # copy_image NAME: creates a machine with the image's files, and sets `address` and `mac`
    local number=2
    until mkdir "numbers/$number" 2>/dev/null; do number=$((number + 1)); done
    cp -a machines/golden "machines/$1"
    echo $number >"machines/$1/number"
    address=$(cat subnet).$number
    mac=$(printf 0200000000%02x $number)
}
discard() { # discard MACHINE...
    local name
    for name; do
        lab stop "$name"
        rm -rf "machines/$name"
    done
}
new_install_line() { # new_install_line KEY
    palyra pairing key create "$1" --uses 2 --approve -o json |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["install"])'
}
# Leaves the cluster as the other parts expect it.
forget_audience() {
    local name
    for name in $(palyra deployment ls -o name | sed -n '/^choices$/p; /^boxes$/p'); do
        says '' palyra deployment rm "$name" --yes
    done
    for name in $(palyra node ls -l fact.audience=shops -o name); do
        says '' palyra device remove "$name" --revoke --reason tested
    done
    for name in $(palyra bundle ls -o name | sed -n '/^palyra-trusted-keys@1[0-9]$/p; /^counter@/p'); do
        says '' palyra bundle rm "$name"
    done
    rm -rf choices choices.bundle counter counter-*.bundle
}
# An application that shows its till's number and its password.
push_counter() { # push_counter VERSION KEY
    mkdir -p counter
    printf '%s\n' '#!/bin/sh' 'cat "$PALYRA_SETTINGS" "$CREDENTIALS_DIRECTORY"/* >>"$STATE_DIRECTORY/starts"' \
        'exec sleep infinity' | install /dev/stdin counter/run
    printf '%s\n' 'trial.healthy_for = "1s"' 'settings.till_no = { min = 1, max = 99, default = 1 }' \
        '[[service]]' 'name = "d"' 'program = "./run"' "${3:-}" | push counter "$1" "$2"
}
starts_of() { on "$1" 'tr -d " \n" </var/lib/private/palyra-apps/counter.d/starts'; }
sign_choices() { # sign_choices VERSION KEY [SED]: signs and pushes the guide's file after this edit
    rm -rf edited
    cp -r choices edited
    sed -i "${3:-}" edited/trusted-keys.toml
    rm -f edited.bundle
    says '' palyra bundle pack edited --version "$1" --key "$2" --out edited.bundle
    says '' palyra bundle push edited.bundle
}
refuses_choices() { fails 12 "$2" palyra bundle install "palyra-trusted-keys@$1" --node "${3:-own-1}" --yes; }

images() {
    local number address mac late names=()
    owner_keys
    make_image --name 'box-{mac}' --label role=box
    push_choices
    says '' guide owner 'palyra deployment set' --no-wait
    push_counter 1 release-key
    says '' palyra deployment set boxes --bundle counter@1 -l role=box --no-wait --yes
    for number in {1..10}; do
        copy_image "box-$number"
        names+=("box-$mac")
        [ "$number" != 10 ] || { late=$address; ip route add blackhole "$late"; }
        lab start "box-$number"
    done
    await 600 "nine deployments" says '9 of 9 current' palyra deployment describe boxes
    says 'palyra-ticket' on box-10 'cat /etc/palyra-first-boot/key'
    lab stop box-10
    lab start box-10
    ip route del blackhole "$late"
    await 600 "the late machine" says '10 working' palyra deployment describe boxes
    says '10 of 10 current' palyra deployment describe choices
    [ "$(palyra node ls -l role=box -o json | sed -n 's/^ *"name": "\(box-.*\)",$/\1/p' | sort)" = \
        "$(printf '%s\n' "${names[@]}" | sort)" ]
    for number in {1..10}; do
        await 60 "the deletion of the key" on "box-$number" '! grep -rqs palyra-ticket /etc /var/lib/palyra-node'
    done
    fails 1 'has an identity' lab enrol box-1 --image

    # Somebody images a machine that is enrolled.
    says '' palyra notify create clones --url "http://127.0.0.1:$(head -n 1 logs/receiver.out)/" --loopback \
        --on node.cloned
    discard golden box-{2..10}
    lab stop box-1
    cp -a machines/box-1 machines/golden
    copy_image twin
    lab start box-1
    lab start twin
    notified "Node ${names[0]} may have been cloned"
    says "suspected of being cloned: ${names[0]}" eval 'palyra doctor || true'
    says '' palyra notify rm clones --yes
    forget_audience
    lacks 'being cloned' eval 'palyra doctor || true'
    discard golden box-1 twin
    echo "ten copies of an image enrolled under their own names, one after a late network, and a clone was reported"
}

# Creates a machine with cloud-init, which runs at its next boot.
add_cloud_init() { # add_cloud_init MACHINE
    lab start "$1"
    if [ ! -d share/cloud-init ]; then
        mkdir -p share/cloud-init/partial
        on "$1" 'cat /var/lib/dpkg/status' >dpkg-status
        says '' apt-get install -y -q --download-only --no-install-recommends -o "Dir::State::status=$run/dpkg-status" \
            -o "Dir::Cache::archives=$run/share/cloud-init" -o Dir::Cache::pkgcache= cloud-init
    fi
    says '' on "$1" 'export DEBIAN_FRONTEND=noninteractive; dpkg --unpack /share/cloud-init/*.deb; dpkg --configure -a
        echo "network: {config: disabled}" >/etc/cloud/cloud.cfg.d/99-lab.cfg'
}
boot_with_user_data() { # boot_with_user_data MACHINE NAME: the user data are on standard input
    on "$1" "mkdir -p /var/lib/cloud/seed/nocloud; cd /var/lib/cloud/seed/nocloud
        cat >user-data; echo 'instance-id: $1' >meta-data"
    lab stop "$1"
    lab start "$1"
    await 180 "the enrolment" says "^$2" palyra node ls --status online
    await 60 "the deletion of the key" on "$1" '[ ! -e /etc/palyra-first-boot ]'
    says '' palyra device remove "$(palyra node ls --search "$2" -o name)" --revoke --reason tested
    discard "$1"
}

cloud_init() {
    local line text key
    line=$(new_install_line cloud)
    key=$(grep -o 'palyra-ticket[^ ]*' <<<"$line" | head -n 1)
    add_cloud_init prepared
    says 'has no identity' lab enrol prepared --image --without-key --name 'vm-{mac}'
    text=$(example images write_files)
    boot_with_user_data prepared vm-0200 <<<"${text/palyra-ticket.AgAAABow.../$key}"

    add_cloud_init stock
    text=$(example images runcmd)
    boot_with_user_data stock web-0200 <<<"${text%%echo palyra-ticket*}$line${text#*"'...' install"}"
    echo "cloud-init brought the key to a prepared image, and the install line to a stock one"
}

owner_file() {
    local pid
    owner_keys
    lab start own-1
    says '^  --owner KEY' lab enrol own-1 --help
    fails 2 'Nothing was installed' lab enrol own-1 "$(trusted old-key)" --lable role=till
    fails 2 'is not an address' lab enrol own-1 --owner "$(cat owner-key.pub)" --port metrics=none
    fails 1 'needs a name' lab enrol own-1 --owner "$(cat owner-key.pub)" --audience ''
    on own-1 '[ ! -e /etc/palyra ] && [ -z "$(ls -A /usr/local/bin)" ]'

    # A machine that was installed without an owner's key gets one over SSH, and offers the same as before.
    says '' lab enrol own-1 --name own-1 --manage cron --ssh --port web=8080
    await_job own-1
    push_choices
    pid=$(on own-1 'systemctl show --value -p MainPID palyra-node')
    says 'connected' eval "$(written owner 'palyra ssh' | sed s/till-1/own-1/)"
    await 60 "the choices" says '^own-1  *shops  *cron ' guide owner 'palyra node ls --columns'
    says 'ssh web\|web ssh' palyra node describe own-1
    fails 7 "choices are in" on own-1 'palyra-agent manage --units till'

    # The owner adds a unit, a port and a directory, and withdraws others.
    says '1 of 1 current' guide owner 'palyra deployment set'
    says running palyra node invoke own-1 service.restart --set unit=till
    fails 6 'must be one of: till' palyra node invoke own-1 service.restart --set unit=cron
    says '' palyra node cp owner-key.pub own-1:/srv/exchange/
    on own-1 'rm -r /srv/exchange; palyra-agent reload >/dev/null 2>&1 || true'
    says '' palyra deployment retry choices --yes --no-wait
    await 120 "the vanished directory" says '' palyra node cp owner-key.pub own-1:/srv/exchange/
    says 'metrics ssh' palyra node describe own-1
    says "$(ssh-keygen -l -f release-key.pub | cut -d ' ' -f 2) palyra-agent,\* services" \
        guide owner 'palyra node ls --columns'
    says '' palyra deployment rm choices --yes

    sign_choices 11 release-key 's/"palyra-agent", /"palyra-trusted-keys", /'
    refuses_choices 11 N1323
    sign_choices 12 owner-key s/shops/depots/
    refuses_choices 12 'for the audience depots'
    sign_choices 13 owner-key 1,5d
    refuses_choices 13 'lacks .machine'
    sign_choices 14 owner-key 's/"palyra-trusted-keys"/"other"/'
    refuses_choices 14 'refuses its own bundle'
    sign_choices 15 owner-key 's/9100/"nowhere"/'
    refuses_choices 15 'is not an address'
    sign_choices 16 owner-key 's|/srv/exchange|/var/lib|; s/ssh = 22, //'
    refuses_choices 16 'in effect, except for file.get'
    fails 255 '' palyra ssh root@own-1 true

    # The release key is replaced, and no older file brings it back.
    sign_choices 17 owner-key "s|$(cut -d ' ' -f 2 release-key.pub)|$(cut -d ' ' -f 2 new-key.pub)|"
    says '' palyra bundle install palyra-trusted-keys@17 --node own-1 --yes
    push_counter 1 release-key
    push_counter 2 new-key
    fails 12 N1243 palyra bundle install counter@1 --node own-1 --yes
    says '' palyra bundle install counter@2 --node own-1 --yes
    refuses_choices 10 'older\|N1265'
    fails 12 'withdrawn key' palyra bundle rollback palyra-trusted-keys --node own-1 --yes
    says "^$pid\$" on own-1 'systemctl show --value -p MainPID palyra-node'
    says 'stay as they are' lab enrol own-1 --owner "$(cat owner-key.pub)" --manage cron
    lacks "$(cut -d ' ' -f 2 release-key.pub)\|cron" on own-1 'cat /etc/palyra/trusted-keys.toml'
    forget_audience
    discard own-1
    echo "the owner changed units, ports, directories and the release key from the centre, and other files were refused"
}

released_owner() {
    local old device line
    owner_keys
    old=$("$source/tests/released/programs" --build ddfb04c)
    strip -o share/agent-0.4 "$old/palyra-agent"
    enrolment_key adopted
    lab start adopted
    says '' on adopted 'install /share/agent-0.4 /usr/local/bin/palyra-agent
        palyra-agent install --system --data-dir /var/lib/palyra-node --ticket-file /share/adopted.key --ssh
        systemctl enable --now palyra-node'
    await_job adopted
    says '' on adopted 'palyra-agent manage --data-dir /var/lib/palyra-node --units cron --port web=8080'
    await_job adopted
    device=$(device_of adopted)

    # The line restarts the agent, which ends the SSH session.
    line=$(new_install_line adoption)
    palyra ssh root@adopted sh -s <<<"$line --owner '$(cat owner-key.pub)' --audience shops" || [ $? = 255 ]
    await 120 "the choices" says '^adopted  *shops  *cron ' guide owner 'palyra node ls --columns'
    says "$device" device_of adopted
    says 'ssh web\|web ssh' palyra node describe adopted
    push_choices
    says '1 of 1 current' guide owner 'palyra deployment set'
    says running palyra node invoke adopted service.restart --set unit=till
    forget_audience
    discard adopted
    echo "a machine of release 0.4 got an owner's key by one line over SSH, and then new choices from the centre"
}

replacement() {
    local address mac name spare
    owner_keys
    make_image --name 'till-{serial}-{mac}'
    push_counter 1 owner-key 'secrets = ["password"]'
    for name in sold spare; do
        copy_image $name
        lab start $name
        await 120 "the first boot" says "$mac" palyra node ls --status online -l fact.audience=shops
        spare=$(palyra node ls --search "$mac" -o name)
        [ $name = spare ] || says '' palyra node rename "$spare" till-9
    done
    says '' palyra node label till-9 role=counter shop=nine
    echo 'nine lives' | says '' palyra secret set nine --bundle counter --credential password -l shop=nine
    printf '%s\n' 'set = "counters"' '[deployments.boxes]' 'bundle = "counter@1"' 'selector = "role=counter"' \
        'overrides = [{ node = "till-9", settings.till_no = 2 }]' >counters.toml
    says '1 of 1 current' palyra apply -f counters.toml --wait
    says '' palyra schedule create close --cron @yearly --node till-9 --capability echo

    # The till is destroyed, and its replacement never starts with another number.
    switch_off sold till-9
    name=$(written replace-machine 'palyra node replace till-4 till-pf3k7y2m --dry-run')
    says 'overrides in  *boxes' eval "${name/till-4 till-pf3k7y2m/till-9 $spare}"
    fails 2 'add --yes' palyra node replace till-9 "$spare"
    fails 7 E3301 palyra node replace "$spare" till-9 --yes
    name=$(written replace-machine 'palyra node replace till-4 till-pf3k7y2m --reason')
    says 'rotate secrets  *nine' eval "${name/till-4 till-pf3k7y2m/till-9 $spare} --yes"
    await 120 "the application" says '1 working' palyra deployment describe boxes
    says '^{"till_no":2}ninelives$' starts_of spare
    says '' palyra diff -f counters.toml
    says '' palyra schedule run close
    await 60 "the schedule's job" says succeeded palyra schedule get close
    lab start sold
    await 60 "the refusal of the old box" on sold 'systemctl is-failed palyra-node'
    says '' palyra schedule rm close --yes

    # Without `node replace`, a machine that gets the name does not start with the default.
    says 'settings for this machine alone' palyra node rm till-9 --revoke --reason stolen
    says 'override for till-9 names no trusted machine' palyra deployment describe boxes
    copy_image third
    lab start third
    await 120 "the first boot" says "$mac" palyra node ls --status online -l fact.audience=shops
    says '' palyra node rename "$(palyra node ls --search "$mac" -o name)" till-9
    says '' palyra node label till-9 role=counter shop=nine
    await 60 "the refusal" says 'belongs to an earlier machine' palyra deployment describe boxes
    name=$(palyra deployment describe boxes | grep -o -m 1 'palyra node replace [0-9A-Z]* till-9')
    says replaced eval "$name --yes"
    await 120 "the application" says '1 working' palyra deployment describe boxes
    says '^{"till_no":2}ninelives$' starts_of third
    forget_audience
    says '' palyra secret rm nine --yes
    discard golden sold spare third
    echo "a destroyed till's replacement started with its number, password and schedule, and the old box stayed out"
}
