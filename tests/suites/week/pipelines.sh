# shellcheck shell=bash disable=SC2154,SC2016
# Releases from GitHub Actions and GitLab CI: docs/guides/pipelines.md, and the workflows in cluster/example/pipelines.

# pipeline_block TEXT: prints the guide's block of shell commands that contains this text.
pipeline_block() {
    awk -v text="$1" '/^```/ { if (on && index(block, text)) printf "%s", block; on = /sh$/; block = ""; next }
        { block = block $0 "\n" }' "$source/docs/guides/pipelines.md" | grep ''
}
# bind_pipeline add|set ISSUER_IN_THE_GUIDE ISSUER CA: runs the guide's command with another issuer.
bind_pipeline() {
    local command
    command=$(pipeline_block "--issuer $2")
    command=${command/operator add/operator $1}
    says '' eval "${command/"$2"/"$3 --issuer-ca $4"}"
    says "$audience" palyra operator ls
}
# workflow github|gitlab NUMBER [JOB...]: runs the jobs for the commit c0ffeeNUMBER.
workflow() {
    PALYRA_ENDPOINTS=$api PALYRA_AUDIENCE=$audience SIGNER_SOCKET=$signer SSL_CERT_FILE=$run/issuer.crt \
        ACTIONS_ID_TOKEN_REQUEST_URL="$mock/github/token?sha=c0ffee$2${claims:-}" \
        ACTIONS_ID_TOKEN_REQUEST_TOKEN=runner ID_TOKEN_COMMAND=${mint:-} \
        python3 "$source/tests/suites/week/workflow.py" \
        "$source/cluster/example/pipelines/$1.yml" repository "$2" "c0ffee$2" "${@:3}"
}
# mock_token PARAMETERS: prints a command that prints an ID token of GitLab for the audience in $1.
mock_token() {
    echo "curl -fsS --noproxy '*' --cacert '$run/issuer.crt' --oauth2-bearer runner \
        '$mock/gitlab/token?$1&audience='\"\$1\" | jq -r .value"
}
page_on() { on "$1" 'curl -fsS --noproxy "*" 127.0.0.1:8095'; }

# released github|gitlab NUMBER: the version reaches staging first and then production, and the journal has its commit.
released() {
    says '' workflow "$1" "$2" build staging
    says "c0ffee$2" page_on till-1
    lacks "c0ffee$2" eval 'page_on till-2 || true'
    says '' workflow "$1" "$2" production
    says "c0ffee$2" page_on till-2
    says '^complete$' eval 'palyra deployment describe web-production -o json | jq -r .deployment.state'
    says '^3$' eval "palyra journal --action access.pipeline_signed_in -o jsonl | grep acme/web | grep -c c0ffee$2"
}

# other_digest_is_refused github|gitlab NUMBER: an admin replaces the version after the build.
other_digest_is_refused() {
    local job
    says '' workflow "$1" "$2" build
    says '' palyra bundle rm "acme-web@$2"
    repository/web/build other-web other
    says '' palyra bundle pack other-web --version "$2" --key old-key --out other-web.bundle
    says '' palyra bundle push other-web.bundle
    for job in staging production; do fails 1 'is not the bundle that this run built' workflow "$1" "$2" $job; done
}

# The signer runs on till-3. Its key is replaced with one that the machines trust.
start_signer() {
    cp "$source"/cluster/example/pipelines/release-signer.* share/
    says '' on till-3 "useradd runner; cd /share; $(pipeline_block 'groupadd')"
    on till-3 'cat >/etc/release-signer/key' <old-key
    cp old-key.pub share/release-key.pub
    says 'BEGIN SSH SIGNATURE' on till-3 'echo text | SSH_AUTH_SOCK=/run/release-signer.sock \
        runuser -u runner -- ssh-keygen -Y sign -n test -f /share/release-key.pub'
    fails 1 'Permission denied' on till-3 'runuser -u runner -- cat /etc/release-signer/key'
    fails 1 'Permission denied' on till-3 'runuser -u runner -- cat /run/credentials/release-signer.service/key'
    fails 2 'Permission denied' on till-3 'SSH_AUTH_SOCK=/run/release-signer.sock runuser -u nobody -- ssh-add -l'
    # The jobs run on the host, and reach the socket through the root directory of the machine's init process.
    signer=/proc/$(pgrep -P "$(alive till-3.nspawn)" -x systemd)/root/run/release-signer.sock
}

pipeline_at_github() {
    bind_pipeline add https://token.actions.githubusercontent.com "$mock/github" issuer.crt
    released github 1
    claims='&ref=refs/heads/topic' fails 3 'claim ref is "refs/heads/topic"' workflow github 2
    claims='&repository_id=4712' fails 3 'claim repository_id is "4712"' workflow github 2
    claims='&event_name=pull_request_target' fails 3 'claim event_name' workflow github 2
    claims='&age=400' fails 3 'has expired' workflow github 2
    other_digest_is_refused github 2
}

# gitlab_refusals NUMBER OTHER_BRANCH OTHER_PROJECT EXPIRED: each argument is a command that prints such an ID token.
gitlab_refusals() {
    local token
    mint=$2 fails 3 'claim ref_path is "refs/heads/topic"' workflow gitlab "$1"
    mint=$3 fails 3 'claim project_id is "4712"' workflow gitlab "$1"
    token=$(bash -c "$mint" - "$audience")
    mint="echo $token" says '' workflow gitlab "$1" build
    mint="echo $token" fails 3 'already exchanged' workflow gitlab "$1" staging
    mint=$4 await 90 "the refusal of an expired ID token" fails 3 'has expired' workflow gitlab "$1" build
}

pipeline_at_gitlab() {
    local mint command
    bind_pipeline set https://gitlab.com "$mock/gitlab" issuer.crt
    mint=$(mock_token sha=c0ffee3)
    released gitlab 3
    gitlab_refusals 4 "$(mock_token ref_path=refs/heads/topic)" "$(mock_token project_id=4712)" "$(mock_token age=400)"
    other_digest_is_refused gitlab 5
    command=$(pipeline_block /v1/login/oidc)
    PALYRA_ID_TOKEN=$(bash -c "$mint" - "$audience") no_proxy='*' \
        says '"secret":"palyra_' bash -c "${command/https:\/\/r1.example:7440/$api}"
}

# vault_role NAME TTL PROJECT BRANCH: Vault issues ID tokens with GitLab's claims. Prints the command that gets one.
vault_role() {
    jq -nc --arg id "$3" --arg ref "refs/heads/$4" \
        '{project_id: $id, project_path: "acme/web", ref_path: $ref, ref_protected: "true", sha: "c0ffee6"}' |
        "$vault" write "identity/oidc/role/$1" key=ci ttl="$2" client_id="$audience" template=- >/dev/null
    echo "VAULT_TOKEN=$job_token '$vault' read -field=token identity/oidc/token/$1"
}

# A real provider: the identity tokens of HashiCorp Vault.
pipeline_at_vault() {
    local vault job_token mint expired port
    vault=$(conda_tool vault vault) ||
        { echo "skipped: week: pipelines with a real provider: vault is missing"; return; }
    port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
    local -x VAULT_ADDR=https://127.0.0.1:$port VAULT_CACERT=$run/vault/vault-ca.pem VAULT_TOKEN=root
    mkdir -p vault
    start vault "$vault" server -dev-tls -dev-tls-cert-dir="$run/vault" -dev-no-store-token -dev-root-token-id=root \
        -dev-listen-address="127.0.0.1:$port"
    await 60 "Vault" "$vault" write identity/oidc/config issuer="$VAULT_ADDR"
    says '' "$vault" write identity/oidc/key/ci allowed_client_ids='*'
    "$vault" policy write job - >/dev/null <<<'path "identity/oidc/token/*" { capabilities = ["read"] }'
    says '' "$vault" auth enable userpass
    says '' "$vault" write auth/userpass/users/job password=job policies=job
    job_token=$("$vault" write -field=token auth/userpass/login/job password=job)
    # This token is of another branch, so that it cannot be spent during the minute of leeway after its expiry.
    expired=$(bash -c "$(vault_role short 1s 4711 old)")
    bind_pipeline set https://gitlab.com "$VAULT_ADDR/v1/identity/oidc" "$VAULT_CACERT"
    # Vault's tokens have no id, so two from the same second would be one token.
    mint="sleep 1; $(vault_role main 5m 4711 main)"
    released gitlab 6
    gitlab_refusals 7 "$(vault_role topic 5m 4711 topic)" "$(vault_role other 5m 4712 main)" "echo $expired"
    stop vault
    echo "the workflow for GitLab also ran with ID tokens from $("$vault" version | cut -d , -f 1)"
}

pipelines() {
    local api audience mock signer
    if ! python3 -c 'import yaml' 2>/dev/null || ! hash jq openssl 2>/dev/null; then
        echo "skipped: week: pipelines: it needs jq, openssl and Python's yaml"
        return
    fi
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=issuer -keyout issuer.key -out issuer.crt \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE 2>/dev/null
    start issuer python3 "$source/tests/suites/week/issuer.py" issuer.crt issuer.key
    await 30 "the issuer" grep -q . logs/issuer.out
    mock=https://127.0.0.1:$(head -n 1 logs/issuer.out)
    says '' eval "$(pipeline_block 'palyra ca export')"
    audience=spiffe://$(sed -n 's/^trust_domain *= *"\(.*\)"/\1/p' r1/palyrad.toml)
    api=$(palyra console --print 2>/dev/null | grep -o 'https://[^/]*')
    start_signer
    mkdir repository
    cp -r "$source/cluster/example/pipelines/web" palyra-ca.pem share/release-key.pub repository/

    pipeline_at_github
    pipeline_at_gitlab
    pipeline_at_vault

    stop issuer
    says '' palyra deployment rm web-staging --yes
    says '' palyra deployment rm web-production --yes
    says '' palyra bundle uninstall acme-web -l bundle.acme-web --yes
    says '' palyra operator remove web-ci --reason 'the test is over' --yes
    echo "both workflows released through staging to production; other branches, repositories and digests were refused"
}
