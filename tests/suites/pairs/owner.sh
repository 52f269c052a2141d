# shellcheck shell=bash disable=SC2154,SC2016
# The owner's signed file together with other features, on a machine of its own: docs/guides/owner.md.

push_choices() { # push_choices VERSION LINE: a file that trusts `key`, with this line in its table `machine`
    mkdir -p palyra-trusted-keys
    cat >palyra-trusted-keys/trusted-keys.toml <<END
[machine]
audience = "shops"
$2

[[key]]
public_key = "$(cat key.pub)"
bundles = ["palyra-trusted-keys", "acme-*"]
services = true
END
    push palyra-trusted-keys "$1" </dev/null
}

owner_choices() {
    lab start owned
    says '' lab enrol owned --name owned --owner "$(cat key.pub)" --audience shops
    await_job owned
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
    fails 7 'except for file.get' palyra deployment set choices --bundle palyra-trusted-keys@1 \
        -l fact.audience=shops --yes
    says '' palyra deployment set talk --bundle acme-talk@1 -l fact.audience=shops --yes --no-wait
    await 120 "the application" says '1 of 1 current' palyra deployment describe talk
    says hello palyra logs acme-talk.talk --node owned
    says hello palyra node invoke owned logs.read --set unit=palyra-app-acme-talk.talk

    push_choices 2 'without = ["logs.read"]'
    says '1 of 1 current' palyra deployment set choices --bundle palyra-trusted-keys@2 --yes
    says 'no capability logs.read' eval '! palyra logs acme-talk.talk --node owned'
    says 'no capability logs.read' eval '! palyra node invoke owned logs.read --set unit=palyra-app-acme-talk.talk'
    says '' palyra deployment rm talk --yes
    says '' palyra deployment rm choices --yes
    says '' palyra node rm owned --revoke --reason retired --yes
    lab stop owned
    echo "an unusable directory held back no application, and the owner's file closed a log that a bundle shares"
}
