# shellcheck shell=bash disable=SC2154
# The commands and routes of the transcripts, with one function for each release. A release's transcript has its own
# steps and all earlier ones. The steps depend on each other's state, so do not change those of a recorded release.

# Steps that depend on no state. The self-test repeats them.
stateless_steps() {
    cli whoami
    cli node describe missing
}

steps_6d513a2() {
    local id scope=(--host api.example --header 'Authorization: Bearer {}' --tool bot)
    stateless_steps
    cli version
    cli context ls
    cli context describe local
    cli config set time_zone UTC
    cli config ls
    cli node ls
    cli node ls --no-such-option
    cli --context missing node ls

    cli pairing ticket --name web-1 --file web-1.ticket
    cat >capabilities.toml <<END
capability = [
    {name = "fail", program = "/bin/false", effect = "once"},
    {name = "hang", program = "/bin/sh", args = ["-c", "touch $run/started; exec sleep 600"], effect = "once"},
]
END
    start web-1 bin/palyra node run --data-dir web-1 --ticket-file web-1.ticket --capabilities capabilities.toml \
        --label role=web,fact.rack=7 --transport grpc
    cli pairing approve web-1 --wait --yes
    await 60 "the node" says web-1 palyra node ls --state online
    cli node invoke web-1 echo --input '{"text":"é","list":[1,null]}' --timeout 2m
    id=$(last id)
    cli job describe "$id"
    cli job wait "$id"
    cli job logs "$id"
    cli job cancel "$id"
    http GET "/v1/jobs/$id" "/v1/jobs/$id/wait"
    cli node invoke web-1 fail --timeout 2m
    cli node invoke web-1 missing
    cli node invoke web-1 echo --input '{'
    id=$(palyra node invoke web-1 hang --no-wait --timeout 10m -o name)
    await 60 "the job to start" test -e started
    palyra job cancel "$id" >/dev/null
    cli job wait "$id"
    post /v1/jobs '{"device_id":"web-1","capability":"echo","payload":[1],"timeout_ms":120000,"wait_ms":60000}'
    post /v1/jobs '{"device_id":"web-1","unknown":1}'
    cli job ls
    cli job ls --state failed
    cli node describe web-1
    cli node ls -l role=web
    cli node ls -l fact.rack=7
    cli node check capabilities.toml
    cli device ls
    cli device describe web-1
    cli device policy
    cli pairing ls
    cli pairing code
    cli journal --action pairing.
    cli journal --subject web-1 --action dispatch.finished

    cli schedule create leap --cron '0 0 29 2 *' --node web-1 --capability echo
    cli schedule create leap --cron '0 0 29 2 *' --node web-1 --capability fail
    cli schedule create bad --cron never --node web-1 --capability echo
    cli schedule pause leap
    cli schedule resume leap
    cli node cordon web-1
    cli schedule describe leap
    cli schedule ls --state active
    cli node uncordon web-1

    cli operator add ann --role operator --out ann.json
    cli operator describe ann
    cli operator ls
    cli token create ci --role viewer
    token=$(last token) post /v1/jobs '{"device_id":"web-1","capability":"echo"}'
    token=wrong http GET /v1/debug/replicas
    cli token describe ci
    cli token revoke ci
    cli token ls
    cli session ls

    echo one >secret.txt
    cli secret set api -f secret.txt "${scope[@]}"
    cli secret set api -f secret.txt "${scope[@]}"
    cli secret set api --version 1 -f secret.txt
    cli secret describe api
    cli secret ls
    cli vault status
    cli egress policy show
    cli egress ls

    cli grant create --run new --tool resize --summary 'ticket 42'
    cli cluster status
    cli approval ls
    id=$(palyra approval ls -o name)
    cli approval decide "$id" --allow --yes
    cli approval wait "$id"
    cli approval policy show
    cli grant ls
    cli worker ls
    cli worker fleet
    cli worker policy show
    cli run ls
    cli lease ls

    cli provider set trial --url test --model echo
    cli project set support --member ann
    cli budget set all --tokens 50M --per month
    cli model ls
    cli task ls
    echo 'permit (principal, action, resource);' >policy.cedar
    cli policy set -f policy.cedar --yes
    cli policy get
    cli policy history
    cli ca status
    cli backup status
    cli journal verify

    http GET /v1/{whoami,cluster,ca,nodes,nodes/web-1,nodes/missing,devices,devices/web-1,'jobs?limit=2',fleet} \
        /v1/{operators,tokens,sessions,pairing/codes,pairing/requests,approvals,grants,workers,runs,leases,tasks} \
        /v1/{schedules,schedules/leap,secrets,secrets/api,vault,egress/policy,providers,projects,budgets,backups} \
        /v1/{policy,policies/approvals,policies/certificates,policies/fleet,models,missing,'nodes?limit=x'} \
        '/v1/journal/rows?action_prefix=secret.'
    http DELETE /v1/budgets/all /v1/schedules/leap /v1/schedules/leap
    cli policy remove --yes
    cli secret rm api --yes
    cli operator remove ann --reason left
    cli node rename web-1 web-2
}

steps_f36e38c() {
    cli node label web-2 site=brno
    cli rollout start echo --all --dry-run
    cli rollout start echo --all --name good --input '[1]' --timeout 2m --yes
    cli rollout start fail --all --name bad --timeout 2m --yes
    cli rollout start echo -l site=oslo --yes
    cli rollout describe good
    cli rollout results bad
    cli rollout ls
    cli pairing key create shops --uses 3 --label site=oslo --file shops.key
    cli pairing key extend shops --uses 5
    cli pairing key ls
    cli limit set admin --jobs 100/s
    cli blob put secret.txt
    cli blob ls
    cli bundle ls
    cli memory add 'The tills restart on Monday.'
    cli memory ls
    cli journal retention
    printf '[budgets.daily]\ntokens = "1M"\nper = "day"\n' >config.toml
    cli diff -f config.toml
    cli apply -f config.toml
    cli diff -f config.toml
    # This URL is the replica's own listener for metrics.
    cli notify create ops --url "http://$host:$(port 1 5)/hook" --loopback --dry-run
    cli notify ls
    http GET /v1/{rollouts,rollouts/good,rollouts/good/targets,rollouts/bad/results,pairing/keys,blobs,bundles} \
        /v1/{receivers,memory,config,config/sets,journal/retention}
    cli pairing key revoke shops --yes
    cli device revoke web-2 --reason retired --yes
}

steps_ddfb04c() {
    ssh-keygen -q -t ed25519 -N '' -f signer
    printf '[[key]]\npublic_key = "%s"\nbundles = ["*"]\n' "$(<signer.pub)" >keys.toml
    cat >till.toml <<END
check = [{name = "drawer", program = "/bin/sh", args = ["-c", "echo jammed; exit 1"], every = "5s"}]
port = [{name = "metrics", address = "$host:$(port 1 5)"}]
capability = [{name = "say", program = "/bin/echo", args = ["{word}"], params.word.one_of = ["hi"], effect = "once"}]
END
    palyra pairing key create tills --uses 1 --approve --label site=brno --file tills.key >/dev/null 2>&1
    start till bin/palyra node run --data-dir till --name till --ticket-file tills.key --capabilities till.toml \
        --trusted-keys keys.toml --allow-writable-keys --transport grpc
    await 60 "the check" says drawer palyra node health
    cli node health
    cli node silence drawer --node till --for 1h --reason repair
    cli node silences
    cli node invoke till say --set word=hi --timeout 2m
    cli node invoke till say --set word=ho --timeout 2m

    mkdir app
    printf 'name = "app"\nversion = "1"\n[settings]\nport = { min = 1, max = 99, default = 8 }\n' >app/bundle.toml
    echo text >app/file
    palyra bundle pack app --key signer --out app.bundle >/dev/null 2>&1
    palyra bundle push app.bundle >/dev/null 2>&1
    cli deployment set app --bundle app@1 --all --set port=100
    cli deployment set app --bundle app@1 --all --set port=2 --yes --timeout 2m
    cli deployment set app --set-for site=brno port=3 --yes --timeout 2m
    cli deployment rollback app --yes --timeout 2m
    cli deployment pause app
    cli deployment wait app
    cli deployment resume app --yes --timeout 2m
    cli deployment describe app
    cli deployment history app
    cli deployment ls
    cli secret set db --bundle app --credential password --label site=brno -f secret.txt

    cli team assign north till
    cli team ls
    cli operator add kim --role operator --team north --work-only --out kim.json
    cli operator set kim --no-work-only
    cli token create north --role viewer --team north
    token=$(last token) http GET /v1/{deployments,deployments/app,backups}
    cli approval policy set --connections metrics
    cli connection request till --port metrics --for 1h --no-wait
    cli connection ls
    http GET /v1/{deployments,deployments/app,checks,silences,teams,connections}
    cli node unsilence drawer
    cli deployment rm app --yes
    cli team unassign till
}

steps_0.5.0() {
    local name
    cli commands
    cli can-i read
    cli can-i --list
    cli token create deployer --allow read,deploy=app
    token=$(last token) http GET /v1/{rights,saved-data,inventory,secrets}
    cli operator add lee --role operator --expires 30d --out lee.json
    cli operator transfer lee --to kim --dry-run
    http GET /v1/operators/lee/removal
    cli cluster set r1 --availability-zone north --yes
    cli cluster drill --replica r1 --for 10s --yes
    cli cluster open

    cli inventory ls --package openssl
    cli inventory describe till
    cli node health till --history
    http GET /v1/nodes/till/{failures,inventory}

    mkdir sales
    cat >sales/bundle.toml <<END
name = "sales"
version = "1"
service = [{name = "till", program = "sleep", args = ["600"], save = {paths = ["sales"], method = "lock"}}]
END
    palyra bundle pack sales --key signer --out sales.bundle >/dev/null 2>&1
    palyra bundle push sales.bundle >/dev/null 2>&1
    palyra deployment set sales --bundle sales@1 -l site=oslo --yes --no-wait >/dev/null 2>&1
    cli data save sales --every 1h --keep 3
    cli data ls
    cli data restore sales till --yes
    cli data save sales --off
    cli deployment rm sales --yes

    palyra pairing key create boxes --uses 2 --approve --file boxes.key >/dev/null 2>&1
    for name in broken spare; do
        start $name bin/palyra node run --data-dir $name --name $name --ticket-file boxes.key --transport grpc
        await 60 "a job on $name" palyra node invoke $name echo --timeout 5s
    done
    cli node replace broken spare --dry-run
    cli node replace broken spare --reason water --yes
    cli node replace missing till --yes
}
