# shellcheck shell=bash disable=SC2154,SC2016
# A contractor for a part of the fleet: docs/guides/teams.md.

kim() { palyra --context kim "$@"; }

contractor() {
    local before
    says 'team north is new' guide teams 'palyra team assign north'
    says '' guide teams 'palyra team assign south'
    says '' guide teams 'palyra operator add'
    says '^north  *2' guide teams 'palyra team ls'
    says '' guide teams 'palyra context add'
    says '' guide teams 'palyra pairing key create'
    lacks 'till-[34]' guide teams 'palyra node ls --team'
    lacks 'till-[34]' guide teams 'palyra --context kim node ls'
    palyra policy set -f - --yes >/dev/null <<<'permit (principal, action, resource);
        permit (principal, action == Action::"connect", resource) when { context.port == "ssh" };'

    before=$(on till-3 'systemctl show -p MainPID till')
    says '2 of 2 succeeded' guide teams 'palyra --context kim node invoke'
    fails 8 'no device' kim node invoke till-3 service.restart --set unit=till
    says "^$before\$" on till-3 'systemctl show -p MainPID till'

    says '^till-1' kim ssh root@till-1 hostname
    fails 255 'no device' kim ssh root@till-3 hostname

    mkdir -p cluster/example
    cp -r "$source/cluster/example/shop" cluster/example/
    cp old-key shop-key
    push_shop 2.0
    says '' palyra node label --team north region=north --yes
    echo 'north wind' |
        says '' palyra secret set shop-north --team north --bundle shop --credential password -l region=north
    says '2 of 2 current' kim deployment set north-shop --bundle shop@2.0 --all
    admits till-1 'north wind'
    fails 8 E3102 kim deployment set south-shop --bundle shop@2.0 --all --team south
    lacks . on till-3 'systemctl list-units --no-legend "palyra-app-*"'
    fails 3 E3101 kim device revoke till-1 --reason lost --yes

    says 'north-shop' palyra team assign south till-2
    await 60 "the deletion of the value" on till-2 '! ls /var/lib/palyra-runner/.secrets/shop/*'
    says 'north-shop' guide teams 'palyra operator set kim'
    fails 255 'no device' kim ssh root@till-1 hostname
    says '1 device moved' guide teams 'palyra team assign north till-3'
    says '' palyra deployment rm north-shop --yes
    says '' palyra policy rm --yes
    echo "a contractor restarted a service, opened a shell and deployed in the north, and none of it in the south"
}
