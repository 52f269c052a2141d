//! The console covers the nouns of the CLI, and its pages change what their commands change. These tests use curl.

use std::collections::BTreeSet;

use palyra_tests::lab::Lab;

/// Each noun that is about the cluster, and a page that names one of its commands.
#[rustfmt::skip]
const PAGES: &[(&str, &str)] = &[
    ("node", "nodes"), ("device", "devices"), ("pairing", "keys"), ("connection", "connections"),
    ("job", "jobs"), ("rollout", "rollouts"), ("bundle", "bundles"), ("run", "runs"), ("blob", "blobs"),
    ("worker", "workers"), ("lease", "leases"), ("grant", "grants"), ("approval", "approvals"),
    ("schedule", "schedules"), ("deployment", "deployments"), ("browser", "browsers"),
    ("egress", "egress"), ("secret", "secrets"), ("vault", "secrets"),
    ("cluster", "cluster"), ("backup", "backups"), ("ca", "security"), ("operator", "security"),
    ("token", "security"), ("session", "security"), ("policy", "policy"), ("limit", "limits"),
    ("journal", "journal"), ("search", "search"), ("notify", "notifications"), ("export", "sets"),
    ("doctor", "diagnosis"), ("top", "diagnosis"), ("debug", "diagnosis"), ("team", "security"),
    ("task", "tasks"), ("memory", "memory"), ("provider", "providers"), ("budget", "budgets"), ("project", "budgets"),
];

/// The nouns without a page, and why.
#[rustfmt::skip]
const REASONS: &[(&[&str], &str)] = &[
    (&["apply", "diff"], "they read files on the operator's machine; the page of sets shows what was applied"),
    (&["model", "mcp"], "they serve programs on the operator's machine; a task is the console's way to use a model"),
    (&["ssh", "ssh-config"], "they run or configure ssh on the operator's machine; the page of connections lists it"),
    (&["logs"], "it merges and follows in a terminal; the page of a node shows the logs of its units"),
    (&["inventory"], "its tables and files are for spreadsheets and scanners on the operator's machine"),
    (&["data"], "its copies are files for the operator's machine; the pages of nodes and deployments list them"),
    (&["console", "login", "logout", "whoami"], "they sign in; every page shows the operator and the role"),
    (&["can-i"], "the console shows its decisions as buttons that are enabled, disabled or left out"),
    (&["explain"], "it prints the manual's page of an error code"),
    (&["context", "config", "version", "commands", "options", "completion", "man"], "they are about the program"),
];

/// A signed-in browser without JavaScript.
struct Session<'a> {
    lab: &'a Lab,
    role: &'a str,
}

impl<'a> Session<'a> {
    fn new(lab: &'a Lab, role: &'a str, options: &str) -> Session<'a> {
        let (session, secret) = (
            Session { lab, role },
            lab.field(format!("session create --role {role} {options}"), "secret"),
        );
        session.send("sign-in", &[("secret", &secret)]);
        session
    }

    /// Returns the page, after any redirect. With `fields`, it submits them as a form.
    fn send(&self, page: &str, fields: &[(&str, &str)]) -> String {
        let (role, port) = (self.role, self.lab.port(1, 0));
        let field = |(name, value): &(&str, &str)| format!(" --data-urlencode '{name}={value}'");
        let fields = String::from_iter(fields.iter().map(field));
        let session = format!("-b {role}.jar -c {role}.jar -H 'Sec-Fetch-Site: same-origin'");
        (self.lab.sh(format!(
            "curl -sSkL {session}{fields} 'https://127.0.0.1:{port}/console/{page}'"
        )))
        .ok()
    }

    #[track_caller]
    fn sees(&self, page: &str, fields: &[(&str, &str)], wanted: &str) -> String {
        let html = self.send(page, fields);
        let main = html.split_once("<main").map_or("", |(_, main)| main);
        assert!(main.contains(wanted), "{page} lacks {wanted:?}: {main}");
        html
    }

    #[track_caller]
    fn does(&self, action: &str, fields: &[(&str, &str)]) {
        self.sees(&format!("do/{action}"), fields, "id=\"s-done\"");
    }
}

/// Returns the headings that the navigation of a page hides.
fn hidden_groups(html: &str) -> Vec<&str> {
    let headings = html.split("<small id=\"group-").skip(1);
    headings
        .filter_map(|rest| rest.split_once("</small>")?.0.split_once(" hidden>"))
        .map(|(_, heading)| heading)
        .collect()
}

#[test]
fn navigation_hides_workers_and_models_until_they_are_set_up() {
    let lab = Lab::new(1);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    let viewer = Session::new(&lab, "viewer", "");
    let overview = viewer.send("", &[]);
    assert_eq!(hidden_groups(&overview), ["Untrusted tools", "Models"]);
    assert!(!overview.contains("Worker slots"));
    viewer.sees("settings", &[], "href=\"/console/workers\"");
    assert_eq!(hidden_groups(&viewer.send("workers", &[])), ["Models"]);

    lab.ok("provider add trial --url test --model echo");
    assert_eq!(hidden_groups(&viewer.send("", &[])), ["Untrusted tools"]);
    lab.ok("egress allow https://example.com --yes");
    let overview = viewer.sees("", &[], "Worker slots");
    assert!(hidden_groups(&overview).is_empty());
}

#[test]
fn every_noun_has_a_page_or_a_reason() {
    let lab = Lab::new(1);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    let help = lab.ok("commands");
    let listed = help
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let nouns: BTreeSet<&str> = listed
        .filter(|word| !["", "palyra", "palyrad"].contains(word))
        .collect();
    let excused = REASONS.iter().flat_map(|(nouns, _)| *nouns);
    let known: BTreeSet<&str> = PAGES
        .iter()
        .map(|(noun, _)| noun)
        .chain(excused)
        .copied()
        .collect();
    let differing = Vec::from_iter(nouns.symmetric_difference(&known));
    assert!(
        differing.is_empty(),
        "give each noun a page in the console, or a reason here: {differing:?}"
    );

    let viewer = Session::new(&lab, "viewer", "");
    for (noun, page) in PAGES {
        let html = viewer.sees(page, &[], &format!("palyra {noun}"));
        assert!(
            html.contains(&format!("href=\"/console/{page}\" data-go")),
            "{page} is not in the navigation"
        );
    }
}

#[test]
fn machine_is_replaced_after_a_preview() {
    let mut lab = Lab::new(1);
    lab.pair("till", "node run");
    lab.pair("spare", "node run");
    lab.await_job_on("till");
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(7));
    lab.ok("node label till site=brno");
    let admin = Session::new(&lab, "admin", "");
    let [old_id, new_id] = ["till", "spare"].map(|name| lab.field(format!("device get {name}"), "id"));
    admin.sees("do/replace?device_id=till", &[], "New machine");
    admin.sees(
        "do/replace",
        &[("device_id", "till"), ("new_device_id", "nobody")],
        "s-refused",
    );

    let names = [("device_id", "till"), ("new_device_id", "spare")];
    let preview = admin.sees("do/replace", &names, "the old machine is connected now");
    for wanted in [
        "site=brno",
        "Replace till with spare",
        "Type till to confirm",
        &new_id,
    ] {
        assert!(preview.contains(wanted), "{wanted}: {preview}");
    }
    let confirmed = |name| {
        let ids = [("device_id", old_id.as_str()), ("new_device_id", new_id.as_str())];
        [ids, [("reviewed", "true"), ("confirm", name)]].concat()
    };
    admin.sees("do/replace", &confirmed("spare"), "does not match");
    assert_eq!(lab.field("device get till", "id"), old_id);
    admin.send("do/replace", &confirmed("till"));
    assert_eq!(lab.field("device get till", "id"), new_id);
}

#[test]
fn schedules_rules_and_receivers_are_managed() {
    let mut lab = Lab::new(1);
    let jam = "[[capability]]\nname = 'jam'\nprogram = '/bin/false'\neffect = 'once'";
    lab.sh(format!("echo \"{jam}\" >offered.toml")).ok();
    lab.pair("till", "node run --capabilities offered.toml");
    lab.await_job_on("till");
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    let admin = Session::new(&lab, "admin", "--issue-credentials");
    lab.ok("schedule create night --cron '30 2 * * *' --zone Asia/Tokyo --node till --capability echo");
    let night = ("name", "night");
    assert_eq!(admin.send("schedules/night", &[]).matches("02:30 JST").count(), 8);
    admin.does("run-schedule", &[night]);
    lab.until("schedule get night", |it| {
        it["slots"][0]["outcome"] == "succeeded"
    });
    admin.sees("schedules/night", &[], "href=\"/console/jobs/");
    admin.does("pause-schedule", &[night, ("reason", "<i>stocktaking")]);
    let paused = admin.sees("schedules/night", &[], "i&#62;stocktaking");
    assert!(!paused.contains("02:30 JST") && !paused.contains("do/pause-schedule"));
    admin.sees("schedules?states=active", &[], "Nothing matches");
    admin.sees("rollouts", &[], ">None.<");
    admin.sees("search", &[], "Enter words");

    admin.sees("journal", &[], "An occurrence of the schedule");
    admin.sees("nodes/till", &[], ">r1 over ");
    failed_schedule_shows_its_cause(&lab, &admin);
    egress_changes_only_as_previewed(&lab, &admin);
    receiver_is_added_and_tested(&lab, &admin);
    let target = lab.sh("mkdir kept; realpath kept").ok();
    admin.does("schedule-backups", &[("target", &target), ("keep", "3")]);
    lab.until("backup status", |status| !status["newest"].is_null());
    admin.sees("backups", &[], ">verified<");
    // The key that decrypts the backup has not been exported.
    admin.sees("", &[], ">Show backups<");
    lab.set_access_policy("permit");

    let viewer = Session::new(&lab, "viewer", "");
    viewer_sees_no_forbidden_action(&viewer);
    viewer.sees("do/resume-schedule", &[night], "s-refused");
    viewer.sees(
        "do/explain-policy",
        &[("node", "till"), ("capability", "echo")],
        ">denied<",
    );

    admin.does("resume-schedule", &[night]);
    admin.sees(
        "do/remove-schedule",
        &[night, ("confirm", "day")],
        "does not match",
    );
    admin.does("remove-schedule", &[night, ("confirm", "night")]);
    admin.does("stop-backups", &[("reason", "")]);
    admin.sees(
        "do/remove-receiver",
        &[("name", "ops"), ("confirm", "ops")],
        "Remove",
    );
    assert_eq!(lab.ok("schedule ls -o name") + &lab.ok("notify ls -o name"), "");
}

fn failed_schedule_shows_its_cause(lab: &Lab, admin: &Session<'_>) {
    lab.ok("schedule create jammed --every 300d --node till --capability jam --pause-after 1");
    admin.does("run-schedule", &[("name", "jammed")]);
    lab.until("schedule get jammed", |it| it["state"] == "paused");
    admin.sees("schedules/jammed", &[], "exit code 1");
    admin.sees("", &[], "href=\"/console/schedules?states=paused\"");
    admin.does("remove-schedule", &[("name", "jammed"), ("confirm", "jammed")]);
}

fn viewer_sees_no_forbidden_action(viewer: &Session<'_>) {
    let allowed = ["test-egress", "explain-", "create-token", "revoke-session"];
    let pages = BTreeSet::from_iter(PAGES.iter().map(|(_, page)| *page));
    for page in pages
        .into_iter()
        .chain(["", "nodes/till", "schedules/night", "notifications/ops"])
    {
        let html = viewer.send(page, &[]);
        let mut actions = html.split("/console/do/").skip(1);
        let forbidden = actions.find(|it| !allowed.iter().any(|name| it.starts_with(name)));
        assert_eq!(forbidden, None, "{page}");
        assert!(
            !html.contains("aria-disabled") && !html.contains("s-refused"),
            "{html}"
        );
    }
    assert!(!viewer.send("nodes/till", &[]).contains(">Action<"));
}

fn egress_changes_only_as_previewed(lab: &Lab, admin: &Session<'_>) {
    lab.ok("egress policy set -f - --yes <<<'max_connections = 7'");
    let url = ("url", "HTTPS://API.example.com/v1");
    admin.sees("do/test-egress", &[url], ">denied<");
    admin.sees("do/allow-egress", &[url], "hosts=api.example.com");
    assert_eq!(
        lab.json("egress policy show")["version"],
        1,
        "a preview changes nothing"
    );
    let reviewed = |version| [url, ("reviewed", "true"), ("expected_version", version)];
    admin.sees("do/allow-egress", &reviewed("0"), "s-refused");
    admin.does("allow-egress", &reviewed("1"));
    admin.sees("do/test-egress", &[url], ">allowed<");
    admin.sees(
        "do/allow-egress",
        &[("url", "https://10.1.2.3")],
        "add its private range",
    );
    let lists = [
        ("hosts", "a.example\r\nB.example, "),
        ("schemes", "https"),
        ("ports", "443 8443"),
    ];
    admin.sees("do/edit-egress", &lists, "hosts=api.example.com");
    admin.does("edit-egress", &[&lists[..], &reviewed("2")[1..]].concat());
    let policy = lab.json("egress policy show")["policy"].take();
    assert_eq!(policy["hosts"], serde_json::json!(["a.example", "b.example"]));
    assert_eq!(
        policy["max_connections"], 7,
        "a form keeps the limits, which it does not show"
    );
}

fn receiver_is_added_and_tested(lab: &Lab, admin: &Session<'_>) {
    // The replica's own listener speaks only TLS, so it fails every message.
    let url = format!("http://127.0.0.1:{}/hook/canary", lab.port(1, 0));
    let fields = [
        ("name", "ops"),
        ("secret_url", &url),
        ("events", "node.offline, rollout.*"),
        ("loopback", "true"),
    ];
    admin.sees("do/add-receiver", &fields, "whsec_");
    assert!(
        !admin
            .sees("notifications/ops", &[], ">rollout.*<")
            .contains("canary")
    );
    admin.sees("do/test-receiver", &[("name", "ops")], "not delivered");
    // Without a session, a form's values go into the address that follows the sign-in.
    let stranger = Session { lab, role: "nobody" }.send("do/add-receiver", &fields);
    assert!(
        stranger.contains("name=ops") && !stranger.contains("canary"),
        "{stranger}"
    );
}
