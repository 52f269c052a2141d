# shellcheck shell=bash disable=SC2154
# The loss of all replicas, with a continuous backup in a bucket: docs/guides/continuous-backup.md.

site_lost() {
    local name base host=127.0.0.1 AWS_ENDPOINT_URL AWS_ACCESS_KEY_ID=palyra AWS_SECRET_ACCESS_KEY=palyra-secret
    base=$(awk '$1 == "base_port" { print $3 }' r1/palyrad.toml)
    start_s3 $((base + 60)) backups || { echo "skipped: week site_lost: SeaweedFS is not installed"; return; }
    export AWS_ENDPOINT_URL=http://$host:$((base + 60)) AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
    lab start stolen
    lab enrol stolen --name stolen
    await_job stolen
    says '' palyra operator add eve --role admin --out eve.json
    says '' palyra context add eve --credential eve.json
    says '' palyra context use local
    says stolen palyra node ls --context eve
    rm -f kek.key
    says '' guide continuous-backup 'palyra vault kek export'
    says 'archived up to index' guide continuous-backup 'palyra backup schedule'

    # Only the archive has what follows.
    push acme-notes 1.0 old-key </dev/null
    says '' palyra node label till-1 notes=yes
    says '1 of 1 current' palyra deployment set notes --bundle acme-notes@1.0 -l notes=yes --yes
    await 60 "the copy of the bundle" says ' \([1-9][0-9]*\) of \1 copied' palyra backup status
    lab stop stolen
    says '' palyra device revoke stolen --reason theft
    says '' palyra operator remove eve --yes
    for name in r1 r2 r3; do stop $name KILL; done
    rm -rf r1 r2 r3

    says 'state hashes match' guide continuous-backup 'palyra backup restore' \
        --listen-host "$(cat subnet).1" --base-port "$base"
    start_replica 1
    await_job till-1
    lab start stolen
    await 120 "the refusal of the stolen machine" on stolen 'journalctl -b | grep -q "palyra.*revoked"'
    says E0304 bash -c '! palyra node ls --context eve'

    says '' palyra deployment resume notes --yes
    lab start replacement
    lab enrol replacement --name replacement "$(trusted old-key)" --trust-bundles 'acme-*'
    await_job replacement
    says '' palyra node label replacement notes=yes
    says '2 of 2 current' palyra deployment wait notes
    says '' palyra deployment rm notes --yes
    stop s3 KILL
    says E1404 bash -c '! palyra device revoke replacement --reason returned'
    notified 'continuous backup is failing'
    says '' palyra backup schedule --off
    echo "after the loss of all replicas, a machine and an admin stayed out, and a new machine got its deployment"
}
