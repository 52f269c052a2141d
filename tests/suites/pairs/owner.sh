# shellcheck shell=bash disable=SC2154,SC2016
# The owner's signed file together with other features, on a machine of its own: docs/guides/owner.md.

# push_choices VERSION LINE [BUNDLES]: a file with this line in its table `machine`, which trusts `key` for these too.
push_choices() {
    mkdir -p palyra-trusted-keys
    cat >palyra-trusted-keys/trusted-keys.toml <<END
[machine]
audience = "shops"
$2

[[key]]
public_key = "$(cat key.pub)"
bundles = ["palyra-trusted-keys", "${3:-acme-*}"]
services = true
root = true
END
    push palyra-trusted-keys "$1" </dev/null
}
deploy_choices() { # deploy_choices VERSION OPTION...
    palyra deployment set choices --bundle "palyra-trusted-keys@$1" -l fact.audience=shops --yes "${@:2}"
}
start_owned() { # start_owned MACHINE
    lab start "$1"
    says '' lab enrol "$1" --name "$1" --owner "$(cat key.pub)" --audience shops
    await_job "$1"
}
retire_owned() { # retire_owned MACHINE
    says '' palyra deployment rm choices --yes
    says '' palyra node rm "$1" --revoke --reason retired --yes
    lab stop "$1"
}

owner_choices() {
    start_owned owned
    mkdir acme-talk
    push acme-talk 1 <<'END'
trial.healthy_for = "1s"
[[service]]
name = "talk"
program = "sh"
args = ["-c", "echo hello; exec sleep infinity"]
share_logs = true
END
    push_choices 1 'directories = ["/var/lib"]'
    fails 7 'except for file.get' deploy_choices 1
    says '' palyra deployment set talk --bundle acme-talk@1 -l fact.audience=shops --yes --no-wait
    await 120 "the application" says '1 of 1 current' palyra deployment describe talk
    says hello palyra logs acme-talk.talk --node owned
    says hello palyra node invoke owned logs.read --set unit=palyra-app-acme-talk.talk

    push_choices 2 'without = ["logs.read"]'
    says '1 of 1 current' deploy_choices 2
    says 'no capability logs.read' eval '! palyra logs acme-talk.talk --node owned'
    says 'no capability logs.read' eval '! palyra node invoke owned logs.read --set unit=palyra-app-acme-talk.talk'
    says '' palyra deployment rm talk --yes
    retire_owned owned
    echo "an unusable directory held back no application, and the owner's file closed a log that a bundle shares"
}

withdrawal_while_away() {
    # shellcheck disable=SC2034 # Used by the functions of saved_data.sh.
    local saver=van
    start_owned van
    push_choices 3 ''
    says '1 of 1 current' deploy_choices 3
    deploy_saver acme-route route --every 10s
    await 120 "the packages" says '^van  *bash ' palyra inventory ls --package bash -l saves=van

    lab stop van
    push_choices 4 'without = ["packages.list"]' 'other-*'
    says '' deploy_choices 4 --no-wait
    lab start van
    await 180 "the new choices" says '1 of 1 current' palyra deployment describe choices
    await 120 "the failure to save" has_state acme-route 'old .*\(trust\|sign\)'
    on van 'systemctl is-active -q palyra-app-acme-route.till'
    await 120 "the end of the inventory" says '^van .*unknown' \
        eval 'palyra inventory ls --package bash -l saves=van || true'
    says '' palyra deployment rm route --yes
    retire_owned van
    echo "a machine that was off took the withdrawal of a key, kept its service, and reported that it no longer saves"
}
