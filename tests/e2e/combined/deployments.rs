//! Deployments on real agents. The suite `week` has those with services and secrets.

use palyra_tests::lab::wait_for;

use super::Site;

/// Prints the version and the settings.
const SHOW: &str = "#!/bin/sh\necho \"v$1 $(tr -d ' \\n\"' <\"$PALYRA_SETTINGS\")\"\n";
/// Fails for the greeting `bad`, or if `broken` is in the data directory.
const CHECK: &str =
    "#!/bin/sh\n[ ! -e broken ] && ! grep -q bad \"$PALYRA_SETTINGS\" || { echo unwell; exit 1; }\n";

impl Site {
    /// A site with these versions of `app`.
    pub(crate) fn with_app(count: usize, versions: &[&str]) -> Site {
        let mut site = Site::new(0);
        site.retry("approval policy set --rollouts-above off");
        (1..=count).for_each(|number| site.add(&format!("n{number}")));
        for version in versions {
            let rest = format!(
                "[settings]\ngreeting = {{ type = 'string', default = 'hi' }}\n\
                 port = {{ min = 1, max = 99, default = 8 }}\n\
                 [trial]\ncheck = 'up'\nstart_within = '1s'\nhealthy_for = '0s'\n\
                 [[check]]\nname = 'up'\nprogram = './check'\nevery = '1h'\n\
                 [[capability]]\nname = 'app.show'\nprogram = './show'\nargs = ['{version}']\neffect = 'once'\n"
            );
            let files: [(&str, &[u8]); 2] = [("show", SHOW.as_bytes()), ("check", CHECK.as_bytes())];
            site.ok(format!(
                "bundle push {}",
                site.author.pack("app", version, &rest, &files)
            ));
        }
        site
    }

    #[track_caller]
    pub(crate) fn shows(&self, name: &str, text: &str) {
        self.repeat(format!("node invoke {name} app.show"), |output| output.has(text));
    }

    /// The rollouts that have started a job on the node.
    fn revisions_on(&self, name: &str) -> String {
        self.ok(format!(
            "journal --subject {name} --action rollout.targets -o jsonl | grep running |
             grep -o 'app-r[0-9]*' | sort | xargs"
        ))
    }

    fn add_operator(&self, name: &str) {
        self.ok(format!("operator add {name} --role operator --out {name}.json"));
        self.ok(format!("context add {name} --credential {name}.json"));
    }
}

#[test]
fn settings_reach_each_node_and_a_bad_one_undoes_itself() {
    let site = Site::with_app(3, &["1"]);
    site.run("deployment set app --bundle app@1 --all --set prot=1")
        .exits(2, "no setting*greeting, port");
    site.run("deployment set app --bundle app@1 --all --set port=100")
        .exits(2, "from 1 to 99");
    site.run("deployment set app --bundle app --all")
        .exits(2, "NAME@VERSION");
    site.run("deployment set app --bundle app@1 --all --until 1h")
        .exits(2, "no time limit");
    site.run("deployment set app --bundle app@1 --all --set-for site=oslo port=2")
        .exits(2, "no selected node has the operator label");
    site.ok("node label n2 site=brno");
    site.ok("node label n3 site=brno");
    let set = "deployment set App --bundle APP@v1.0 --all --set port=1 --set-for n3 port=3 --set-for site=brno port=2";
    site.run(set).exits(0, "3 of 3 current");
    for (name, port) in [("n1", 1), ("n2", 2), ("n3", 3)] {
        site.shows(name, &format!("v1 {{greeting:hi,port:{port}}}"));
    }
    site.run(set).exits(0, "revision*1");
    site.sh("palyra export deployments >all.toml && palyra diff -f all.toml")
        .ok();
    site.run("bundle uninstall app --node n1 --yes")
        .exits(2, "the deployment app keeps app on n1");

    site.run("deployment set app --set greeting=bad")
        .exits(7, "n1*stuck*version 1 runs again*unwell");
    site.shows("n1", "greeting:hi,port:1");
    site.run("rollout resume app-r2").exits(7, "E2926");
    site.run("cluster status").exits(0, "E2930*app");
    site.run("deployment rollback app").exits(0, "3 of 3 current");
    site.ok("node label n1 site=brno");
    site.shows("n1", "port:2");
    site.run("deployment set app --unset port")
        .exits(0, "3 of 3 current");
    site.shows("n3", "port:8");
    site.run("deployment history app")
        .exits(0, "2*app@1*superseded*yes*greeting=bad");
}

#[test]
fn late_nodes_go_straight_to_the_right_revision() {
    let mut site = Site::with_app(3, &["1", "2", "3", "4"]);
    site.ok("deployment set app --bundle app@1 -l site=oslo");
    site.switch_off("n3");
    site.run("deployment set app --bundle app@2")
        .exits(0, "2 of 3 current, 1 offline");
    site.ok("deployment set app --bundle app@3");
    site.sh("touch n1/broken").ok();
    site.run("deployment set app --bundle app@4").exits(7, "paused");
    site.switch_on("n3");
    site.add("n4");
    ["n3", "n4"].into_iter().for_each(|name| site.shows(name, "v3"));
    assert_eq!(
        [site.revisions_on("n3"), site.revisions_on("n4")],
        ["app-r1 app-r3", "app-r3"]
    );

    site.sh("rm n1/broken").ok();
    site.run("deployment retry app").exits(0, "4 of 4 current");
    site.run("deployment rollback app --to 2 --dry-run")
        .exits(0, "4 nodes will refuse app@2 (N1265)*above 4");
    site.run("deployment rollback app")
        .exits(2, "4 nodes will go back from 4 to app@3");
    site.run("deployment rollback app --yes")
        .exits(0, "4 of 4 current");

    site.ok("node label n4 site=brno");
    site.run("deployment set app --bundle app@4")
        .exits(0, "3 of 3 current");
    site.shows("n4", "v3");
}

#[test]
fn drift_is_repaired_a_few_times_and_then_the_node_is_stuck() {
    let site = Site::with_app(1, &["1"]);
    site.ok("deployment set app --bundle app@1 --all");
    site.sh("sed -i s/v/edited/ n1/bundles/app/1_1/show").ok();
    site.repeat("journal --action deployment.node_queued", |output| {
        output.has("n1")
    });
    site.shows("n1", "v1 {");
    let remove = || {
        site.ok("deployment wait app");
        site.run("node invoke n1 bundle.remove --set name=app")
            .exits(0, "would undo this");
    };
    (0..3).for_each(|_| remove());
    site.run("deployment wait app")
        .exits(12, "n1*stuck*after 4 tries");
    site.repeat("cluster status", |output| output.has("E2931*app (on 1 node)"));
    site.run("deployment retry app").exits(0, "1 of 1 current");
    site.repeat("cluster status", |output| !output.has("E2931"));
}

#[test]
fn two_deployments_of_a_bundle_conflict_until_one_gives_way() {
    let site = Site::with_app(2, &["1", "2"]);
    site.ok("deployment set app --bundle app@1 --all");
    site.ok("node label n2 ring=new");
    site.run("deployment set new --bundle app@2 -l ring=new --yes")
        .exits(12, "n2*conflict*1*the deployment app");
    site.repeat("deployment ls", |output| {
        output.has("app*app@1*complete*1*0*0*1*0")
    });
    site.run("deployment set app -l '!ring' --strict")
        .exits(0, "1 node will leave the deployment*n2");
    site.run("deployment wait new").exits(0, "1 of 1 current");
    site.shows("n2", "v2");
}

#[test]
fn revision_stops_with_its_author_and_waits_for_its_approver() {
    let site = Site::with_app(1, &["1", "2"]);
    ["ann", "bob"]
        .into_iter()
        .for_each(|name| site.add_operator(name));
    let file =
        |version: &str| format!("-f - <<<'deployments.app = {{ bundle = \"app@{version}\", all = true }}'");
    site.run(format!("--context ann apply --wait {}", file("1")))
        .exits(0, "1 of 1 current");
    site.ok("--context bob deployment pause app");
    site.run("--context bob deployment resume app").exits(3, "E2924");
    site.run(format!("--context ann apply --wait {}", file("2")))
        .exits(7, "paused by bob");
    site.run("operator remove ann --yes --reason left")
        .exits(0, "app-r2*palyra deployment resume app");
    assert_eq!(
        site.json("deployment describe app")["deployment"]["state"],
        "stopped"
    );
    site.shows("n1", "v1");

    site.ok("approval policy set --rollouts-above 5");
    site.run("bundle rm app@2").exits(7, "E2929");
    site.ok("--context bob deployment set app --set greeting=ahoy --yes --no-wait");
    site.run("--context bob deployment resume app --yes --timeout 1s")
        .exits(13, "awaiting_approval");
    let id = site.until("rollout get app-r3", |response| {
        response["rollout"]["state"] == "awaiting_approval"
    })["rollout"]["approval_id"]
        .clone();
    site.run(format!("approval describe {id}"))
        .exits(0, "settings*greeting*ahoy");
    site.ok(format!("approval decide {id} --allow"));
    site.ok("deployment wait app");
    site.run("deployment wait app --revision 2")
        .exits(11, "is 3, not 2");
}

#[test]
fn restore_downgrades_nothing_until_a_resume() {
    let mut site = Site::with_app(1, &["1", "2"]);
    site.ok("deployment set app --bundle app@1 --all");
    site.ok("backup save one.backup");
    site.ok("vault kek export --out kek.key");
    site.ok("deployment set app --bundle app@2");
    site.lab.lose(&[1]);
    let place = format!("--data-dir new --name r1 --base-port {}", site.port(1, 0));
    site.run(format!("backup restore one.backup --kek kek.key {place}"))
        .exits(0, "deployments are paused (app)");
    site.sh("cp -r r1/blobs new/ || true; rm -rf r1; mv new r1").ok();
    site.lab.start_replica(1);
    site.repeat("deployment describe app", |output| output.has("n1*behind*2"));
    site.run("deployment wait app").exits(7, "paused");
    site.shows("n1", "v2");
    site.run("deployment resume app")
        .exits(2, "1 node will go back from 2 to app@1");
    site.ok("deployment resume app --yes");
    site.shows("n1", "v1");
}

#[test]
fn only_an_admin_gives_a_machine_the_label_of_a_secret() {
    let mut site = Site::new(2);
    site.add_operator("ann");
    site.ok("--context ann pairing key create early --uses 1 --approve -l site=brno --file early.key");
    site.ok("node label n1 site=brno");
    site.run("secret set db --bundle app --credential password <<<canary")
        .exits(2, "--label");
    site.run("secret set db --bundle app --credential password -l site=brno <<<canary")
        .exits(0, "1 node may get it: n1");
    site.run("secret set other --bundle app --credential password -l role=till <<<canary")
        .exits(11, "E2928");
    site.run("--context ann node label n2 site=brno")
        .exits(12, "E2927");
    site.run("--context ann pairing key create late --uses 1 -l site=brno --file late.key")
        .exits(3, "E2927");
    site.ok("--context ann node label n2 site=oslo");
    site.lab.spawn(
        "thief",
        "palyra node run --data-dir thief --name thief --ticket-file early.key",
    );
    site.repeat("pairing ls", |output| output.has("thief"));
    site.run("--context ann pairing approve thief --yes")
        .exits(3, "E2927");
    site.run("--context ann node rename n2 n3").exits(3, "E2932");
    site.ok("--context ann pairing ticket --name n3 --file n3.ticket");
    site.lab
        .spawn("n3", "palyra node run --data-dir n3 --ticket-file n3.ticket");
    site.ok("--context ann pairing approve n3 --wait --yes");
    let label = |name: &str| site.run(format!("diff -f - <<<'labels.{name}.site = \"brno\"'"));
    label("n3").exits(2, "no admin has enrolled it");
    label("n2").exits(14, "site=brno gives n2 the secret db");
    site.ok("node label n2 site-");
    site.ok("apply -f - <<<'set = \"shops\"\nlabels.n2.site = \"brno\"'");
    site.run("diff --prune -f - <<<'set = \"shops\"'")
        .exits(14, "1 node will lose the secret db*n2");
    site.ok("apply --prune --yes -f - <<<'set = \"shops\"'");
    site.run("device revoke n1 --reason stolen")
        .exits(0, "rotate secrets*db");
    assert!(!site.run("device revoke n2 --reason stolen").has("rotate"));
}

#[test]
fn revision_that_nobody_approved_neither_blocks_nor_resumes_that_of_another_person() {
    let mut site = Site::with_app(1, &["1", "2"]);
    site.add_operator("ann");
    site.ok("deployment set app --bundle app@1 --all");
    site.ok("approval policy set --rollouts-above 0");
    site.ok("--context ann deployment set rival --bundle app@2 --all --yes --no-wait");
    site.repeat("deployment describe rival", |output| {
        output.has("awaiting_approval")
    });
    site.run("deployment wait app").exits(0, "1 of 1 current");
    site.ok("deployment pause app");
    site.add("n2");
    site.ok("--context ann deployment set app --set port=2 --yes --no-wait");
    site.run("--context ann deployment resume app --yes --no-wait")
        .exits(0, "revision 1 no longer serves late nodes");
    site.ok("deployment resume app --yes --no-wait");
    site.shows("n2", "v1 {greeting:hi,port:8}");
}

#[test]
fn revision_that_fails_wherever_it_changes_something_never_completes() {
    let site = Site::with_app(2, &["1"]);
    site.ok("deployment set app --bundle app@1 --all --set-for n2 greeting=fine");
    site.run("deployment set app --set greeting=bad")
        .exits(7, "deployment retry app");
    site.run("deployment resume app").exits(12, "n1*stuck");
    site.repeat("deployment describe app", |output| {
        output.has("no node that it changes has succeeded")
    });
    site.ok("deployment set app --set greeting=worse --no-wait");
    site.ok("deployment pause app");
    site.ok("deployment rollback app --to 1 --yes --no-wait");
    site.run("deployment history app")
        .exits(0, "2*app@1*superseded*greeting=bad");
}

#[test]
fn waiter_does_not_take_a_new_deployment_of_the_same_name_for_its_own() {
    let mut site = Site::with_app(1, &["1"]);
    let set = "deployment set app --bundle app@1 --all";
    site.switch_off("n1");
    let waiter = site.lab.spawn("waiter", format!("palyra {set}"));
    wait_for("the waiter", || site.output_of("waiter").contains("1 offline"));
    site.sh(format!("kill -STOP {waiter}")).ok();
    site.ok("deployment rm app --yes");
    site.switch_on("n1");
    site.run(set).exits(0, "1 of 1 current");
    site.sh(format!("kill -CONT {waiter}")).ok();
    wait_for("the waiter's exit", || site.lab.exit_code("waiter").is_some());
    assert_eq!(site.lab.exit_code("waiter"), Some(11));
}

#[test]
fn destroyed_secret_is_named_as_the_cause_of_a_stuck_node() {
    let mut site = Site::with_app(1, &[]);
    let service = "[[service]]\nname = 'web'\nprogram = './show'\nsecrets = ['password']\n";
    let file = site
        .author
        .pack("app", "1", service, &[("show", SHOW.as_bytes())]);
    site.ok(format!("bundle push {file}"));
    site.ok("node label n1 site=brno");
    site.ok("secret set db --bundle app --credential password -l site=brno <<<canary");
    site.switch_off("n1");
    site.ok("deployment set app --bundle app@1 --all --no-wait");
    site.ok("secret destroy db --version 1 --yes");
    site.switch_on("n1");
    site.repeat("deployment describe app", |output| {
        output.has("version 1 of the secret db is destroyed")
    });
}

#[test]
fn changes_to_a_secret_first_name_the_node_that_may_hold_it() {
    let mut site = Site::with_app(1, &[]);
    let service = "[[service]]\nname = 'web'\nprogram = './show'\nsecrets = ['password']\n";
    let file = site
        .author
        .pack("app", "1", service, &[("show", SHOW.as_bytes())]);
    site.ok(format!("bundle push {file}"));
    site.ok("node label n1 site=brno");
    site.ok("secret set db --bundle app --credential password -l site=brno <<<canary");
    // A suspended agent keeps its session for a while, so its job starts and has no result.
    site.switch_off("n1");
    let line = format!(
        "palyra {} --data-dir n1 --ticket-file n1.ticket",
        super::agent("n1")
    );
    let agent = site.lab.spawn("n1", line);
    site.await_job_on("n1");
    site.sh(format!("kill -STOP {agent}")).ok();
    site.ok("deployment set app --bundle app@1 --all --no-wait");
    site.repeat("secret describe db", |output| output.has("n1*maybe*active"));
    site.run("journal --action secret.delivered -o jsonl")
        .exits(0, "db*n1");
    site.ok("deployment rm app --yes");

    let kept =
        "warning: 1 node may keep version 1 of db, because no deployment of app selects the machine: n1";
    site.run("secret set db --version 1 <<<other").exits(0, kept);
    site.run("secret destroy db --version 1 --dry-run").exits(0, kept);
    site.run("secret destroy db --version 1").exits(2, kept);
    site.run("secret rm db --dry-run")
        .exits(0, "services of app restart without it: n1");
    site.run("secret use db --version 1 --dry-run")
        .exits(0, "secret.switched");
    let destroyed = site.json("secret destroy db --version 1 --yes");
    assert_eq!(destroyed["warnings"].as_array().unwrap().len(), 1);
    let holders = &site.json("secret describe db")["holders"];
    assert_eq!(holders["versions"][0]["status"], "destroyed");
}

#[test]
fn operator_denied_by_the_policy_cannot_change_a_deployment() {
    let site = Site::with_app(1, &["1"]);
    site.add_operator("eve");
    site.set_policy(
        r#"permit (principal, action, resource); forbid (principal in Operator::"eve", action, resource);"#,
    );
    site.ok("deployment set app --bundle app@1 --all");
    let file = "deployments.app = { bundle = \"app@1\", all = true, settings.greeting = \"evil\" }";
    for change in [
        "deployment set app --set greeting=evil --yes",
        &format!("apply -f - <<<'{file}'"),
    ] {
        site.run(format!("--context eve {change}"))
            .exits(3, "change deployment app");
    }
    site.ok(format!("apply --wait -f - <<<'{file}'"));
    site.shows("n1", "evil");
}

#[test]
fn assistant_does_not_wait_for_a_revision_that_is_complete() {
    let site = Site::with_app(1, &["1"]);
    site.ok("deployment set app --bundle app@1 --all");
    let id = site.json("rollout get app-r1")["rollout"]["id"].clone();
    let assistant = crate::mcp::configured(&site, "");
    let report = crate::mcp::tool(&site, &assistant, "wait", serde_json::json!({"id": id}));
    assert_eq!(report["targets"]["succeeded"], 1, "{report}");
    assert!(!report.to_string().contains("call wait"), "{report}");
}

#[test]
fn schedule_does_not_fight_a_deployment() {
    let site = Site::with_app(1, &["1"]);
    site.ok("deployment set app --bundle app@1 --all");
    for (name, nodes) in [("one", "--node n1"), ("all", "--all")] {
        let job = r#"--capability bundle.remove --input '{"name":"app"}'"#;
        site.ok(format!("schedule create {name} --every 10s {nodes} {job} --yes"));
    }
    for name in ["one", "all"] {
        site.repeat(format!("schedule describe {name}"), |output| {
            output.has("problem*the deployment app keeps app on n1")
                && output.has("a deployment keeps its bundle")
        });
    }
    site.shows("n1", "v1");
}

#[test]
fn job_keeps_its_settings_while_a_deployment_changes_them() {
    let site = Site::with_app(1, &[]);
    let rest = "[settings]\nword = { type = 'string' }\n\
                [[capability]]\nname = 'app.slow'\nprogram = './slow'\neffect = 'once'\n";
    let slow = format!(
        "#!/bin/sh\ncd {}; touch began; until [ -e go ]; do sleep 0.1; done; cat \"$PALYRA_SETTINGS\"\n",
        site.path().display()
    );
    site.ok(format!(
        "bundle push {}",
        site.author.pack("app", "1", rest, &[("slow", slow.as_bytes())])
    ));
    site.ok("deployment set app --bundle app@1 --all --set word=first");
    let script = "palyra node invoke n1 app.slow --timeout 2m & until [ -e began ]; do sleep 0.1; done
        palyra deployment set app --set word=second >/dev/null; touch go; wait $!";
    site.sh(script).exits(0, "first");
}
