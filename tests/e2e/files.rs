//! Files of jobs and rollouts, and `palyra node cp`, on real agents.

use palyra_tests::lab::{Lab, wait_for};

/// `file.make` runs its input as a script, so that each case can write another kind of output. `file.once` counts its
/// runs, and writes an output that takes minutes at the rate of a slow agent.
const MORE: &str = r#"
[[capability]]
name = "file.make"
program = "/bin/sh"
args = ["-c", 'cd "$PALYRA_OUTPUT_DIR"; . "$PALYRA_INPUT_DIR/script"']
env = ["PATH"]
effect = "idempotent"
input_files = [{ name = "script", max_size = "1MB" }]
output_files = [{ name = "made", max_size = "1kB" }]

[[capability]]
name = "file.once"
program = "/bin/sh"
args = ["-c", 'echo >>runs; head -c 2000000 /dev/urandom >"$PALYRA_OUTPUT_DIR/big"; echo 42']
env = ["PATH"]
effect = "once"
output_files = [{ name = "big" }]
"#;

/// The guide's blocks in this language, with the lab's directory for `/srv/exchange`.
fn guide(lab: &Lab, language: &str) -> Vec<String> {
    let text = std::fs::read_to_string("../docs/guides/files.md").unwrap();
    let text = text.replace("/srv/exchange", lab.path().join("exchange").to_str().unwrap());
    let blocks = text
        .split(&format!("```{language}\n"))
        .skip(1)
        .map(str::to_owned)
        .collect::<Vec<_>>();
    blocks
        .iter()
        .map(|rest| rest.split_once("```").unwrap().0.to_owned())
        .collect()
}

const AGENT: &str = "node run --capabilities files.toml --transport grpc -l role=web";

/// Starts one replica, and agents with the guide's capabilities and these further options.
fn fleet(names: &[&str], options: &str) -> Lab {
    let mut lab = Lab::new(1);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab.sh("mkdir exchange").ok();
    std::fs::write(
        lab.path().join("files.toml"),
        guide(&lab, "toml").join("\n") + MORE,
    )
    .unwrap();
    for name in names {
        lab.pair(name, &format!("{AGENT} {options}"));
    }
    names.iter().for_each(|name| lab.await_job_on(name));
    lab
}

fn await_cleanup(lab: &Lab, node: &str) {
    let is_empty = || std::fs::read_dir(lab.path().join(node).join("jobs")).map_or(0, Iterator::count) == 0;
    wait_for("the removal of the job's directory", is_empty);
}

#[test]
fn guide_carries_large_files_that_only_the_permitted_can_read() {
    let lab = fleet(&["web-1", "web-2"], "");
    for block in guide(&lab, "sh") {
        lab.sh(block).ok();
    }
    lab.sh("test $(wc -c <logs/web-1/today.log) -gt 6000000").ok();
    lab.sh("cmp later/web-2/log.gz all/web-2/log.gz; test ! -e later/web-1")
        .ok();
    await_cleanup(&lab, "web-1");
    lab.run("node get web-1")
        .exits(0, "log.pack*takes file log up to*returns file log.gz");

    let blobs = lab.ok("blob ls -o name");
    lab.sh("echo unsent >unsent; truncate -s 100000001 huge").ok();
    for (arguments, code) in [
        ("web-1 log.pack --file other=unsent", "E2580"),
        ("web-1 log.pack", "E2581"),
        ("web-1 log.pack --file log=huge", "E2582"),
        ("-l role=web log.pack --file log=huge", "E2582"),
        ("web-1 echo --file log=unsent", "E2583"),
        ("-l role=web echo --out none", "E2583"),
    ] {
        let refused = lab.run(format!("node invoke {arguments}"));
        assert!(refused.code != 0 && refused.has(code), "{refused}");
    }
    assert_eq!(lab.ok("blob ls -o name"), blobs, "nothing was uploaded");
    only_the_permitted_can_read(&lab);
}

fn only_the_permitted_can_read(lab: &Lab) {
    for name in ["ann", "bob"] {
        lab.ok(format!("operator add {name} --role operator --out {name}.json"));
        lab.ok(format!("context add {name} --credential {name}.json"));
    }
    lab.add_viewer("vic");
    let job = lab.field("node invoke web-1 log.pack --file log=unsent --context ann", "id");
    let fetch = |who: &str| lab.run(format!("job get {job} --out of-{who} --context {who}"));
    fetch("ann").exits(0, "output files*log.gz*sha256");
    lab.run(format!("job get {job} --out of-admin"))
        .exits(0, "saved of-admin/log.gz");
    assert!(fetch("bob").has("E2584") && fetch("vic").has("E2584") && !fetch("vic").has("sha256"));
    assert!(
        lab.run("rollout results pack --out of-bob --context bob")
            .has("E2584")
    );
    lab.set_access_policy("permit");
    assert!(
        fetch("bob").has("E2584"),
        "a rule for every action does not count"
    );
    std::fs::write(lab.path().join("read.cedar"), &guide(lab, "cedar")[0]).unwrap();
    lab.ok("policy set -f read.cedar --yes");
    fetch("bob").ok();
    assert!(fetch("vic").has("E2584"));
    lab.sh("gzip -dc of-bob/log.gz | cmp - unsent").ok();
    // This policy lets bob invoke nothing.
    for target in ["web-1:", "-l role=web :"] {
        lab.run(format!("node cp app.log {target} --context bob"))
            .exits(3, "E0220");
    }
    assert_eq!(
        lab.ok("blob ls -o name --context bob"),
        "",
        "nothing was uploaded"
    );
    console_links_to_the_output(lab, &job);
    approval_hides_digests_from_a_viewer(lab);
}

fn approval_hides_digests_from_a_viewer(lab: &Lab) {
    lab.set_access_policy("permit");
    lab.ok("approval policy set --rollouts-above 0");
    lab.ok("rollout start log.pack -l role=web --file log=unsent --name held --yes --no-wait");
    let waiting = lab.until("rollout get held", |now| {
        now["rollout"]["state"] == "awaiting_approval"
    });
    let approval = waiting["rollout"]["approval_id"].as_str().unwrap();
    let digest = lab.sh("sha256sum unsent | cut -c1-64").ok();
    let seen = |who: &str| lab.ok(format!("approval describe {approval} -o json --context {who}"));
    let hidden = seen("vic");
    assert!(seen("bob").contains(&digest));
    assert!(
        !hidden.contains(&digest) && hidden.contains("log (7 bytes)"),
        "{hidden}"
    );
}

fn console_links_to_the_output(lab: &Lab, job: &str) {
    let console = format!("https://127.0.0.1:{}/console", lab.port(1, 0));
    let curl = "curl -sSk --noproxy '*' -b jar -c jar -H 'Sec-Fetch-Site: same-origin'";
    let secret = lab.field("session create", "secret");
    lab.sh(format!("{curl} -d secret={secret} {console}/sign-in"))
        .ok();
    let page = lab.sh(format!("{curl} {console}/jobs/{job}")).ok();
    let (_, link) = page.rsplit_once("../v1/blobs/").expect(&page);
    let link = link.split('"').next().unwrap().replace("&#38;", "&");
    lab.sh(format!(
        "{curl} '{console}/../v1/blobs/{link}' | cmp - of-bob/log.gz"
    ))
    .ok();
}

#[test]
fn paths_and_outputs_cannot_leave_their_directories() {
    let lab = fleet(&["web-1", "web-2"], "");
    let prepare = "mkdir outside; echo secret >outside/secret; echo new >new; chmod +x new; cd exchange; \
        ln -s ../outside door; ln -s ../outside/secret link; ln ../outside/secret hard; mkfifo pipe; \
        echo old >tool; chmod +x tool; echo old >private; chmod 600 private";
    lab.sh(prepare).ok();
    let outside = [
        "../outside/secret",
        "$PWD/outside/secret",
        "$PWD/exchange/../outside/secret",
    ];
    for path in outside.iter().chain(&["door/secret", "link", "pipe"]) {
        lab.run(format!("node cp web-1:{path} stolen"))
            .exits(6, "path_refused");
        lab.run(format!("node cp new web-1:{path}"))
            .exits(6, "path_refused");
    }
    lab.run("node cp web-1:hard stolen").exits(6, "hard link");
    lab.run("node cp web-1:absent stolen").exits(6, "no_such_file");
    for path in ["tool", ".profile", "door/"] {
        lab.run(format!("node cp new web-1:{path}"))
            .exits(6, "path_refused");
    }
    for path in ["private", "hard", ""] {
        lab.ok(format!("node cp new web-1:{path}"));
    }
    let after = "test ! -e stolen -a ! -x exchange/new; ls -A outside; cat outside/secret; stat -c %a exchange/private";
    assert_eq!(lab.sh(after).ok(), "secret\nsecret\n600");
    let copies = "echo k >key; chmod 600 key; palyra node cp key web-1:; palyra node cp web-1:key key2; \
        palyra node cp -l role=web :key keys; palyra node cp /proc/version web-1:; cmp /proc/version exchange/version";
    lab.sh(copies).ok();
    let modes = lab.sh("stat -c %a exchange/key key2 keys/web-2/key").ok();
    assert_eq!(modes, "600\n600\n600");
    let chosen = "umask 022; palyra node cp key web-1:open --mode 0644; palyra node cp new web-1:closed --mode 600; \
        PALYRA_CP_MODE=644 palyra node cp web-1:key key3; stat -c %a exchange/open exchange/closed key3";
    assert_eq!(lab.sh(chosen).ok(), "644\n600\n644");
    lab.run("node cp key web-1: --mode 755")
        .exits(2, "write 0644 or 0600");
    copy_names_the_file_and_the_cause(&lab);
    outputs_are_regular_files_under_safe_names(&lab);
    agent_refuses_directories_that_expose_it(&lab);
}

fn copy_names_the_file_and_the_cause(lab: &Lab) {
    lab.sh("truncate -s 200000001 huge; touch .env").ok();
    for (arguments, code, message) in [
        ("new web-1:", 0, "saved web-1:*/exchange/new (4B)"),
        ("web-1:new back", 0, "saved back (4B)"),
        ("web-1:new -", 2, "- is not a regular file"),
        ("- web-1:new", 2, "standard input cannot be uploaded"),
        ("outside web-1:", 2, "pack a directory"),
        ("huge web-1:", 2, "the file huge has 200000001 bytes"),
        (".env web-1:", 6, "cannot write .env:"),
    ] {
        lab.run(format!("node cp {arguments}")).exits(code, message);
    }
}

fn outputs_are_regular_files_under_safe_names(lab: &Lab) {
    for (script, why) in [
        ("ln -s $SECRET made", "symbolic link"),
        ("ln $SECRET made", "hard link"),
        ("mkfifo made", "not a regular file"),
        ("cd ..; rmdir out; ln -s $(dirname $SECRET) out", "symbolic link"),
        ("seq 1000 >made", "`max_size` is 1000"),
        ("test ! -x ../in/script; mkdir -p a/b; chmod 0 a", "is not in"),
    ] {
        lab.sh(format!(
            "echo SECRET=$PWD/outside/secret >script; echo '{script}' >>script"
        ))
        .ok();
        let made = lab.run("node invoke web-1 file.make --file script --out made");
        made.exits(1, &format!("output_file_invalid*{why}"));
    }
    assert_eq!(lab.sh("ls -A made").ok(), "");
    await_cleanup(lab, "web-1");

    let id = lab.field("node get web-2", "device_id");
    for (name, dir) in [
        ("../escaped", format!("node@{id}")),
        ("WEB-1", format!("WEB-1@{id}")),
    ] {
        lab.ok(format!("node rename {id} {name}"));
        lab.ok("node cp -l role=web :new many");
        lab.sh(format!("cmp new many/{dir}/new; test ! -e escaped")).ok();
    }
}

fn agent_refuses_directories_that_expose_it(lab: &Lab) {
    lab.sh("mkdir -p code; cp /bin/true code/true; ln -s web-1/identity alias")
        .ok();
    let program = |keys: &str| format!("[[capability]]\nname = 'a'\neffect = 'once'\n{keys}");
    for (builtin, dir, more, what) in [
        ("get", "alias", String::new(), "read the agent's data directory"),
        ("put", "", String::new(), "write the agent's data directory"),
        (
            "put",
            "code",
            program("program = './code/true'"),
            "the program of a",
        ),
    ] {
        let dir = lab.path().join(dir);
        let entry = format!("[[capability]]\nbuiltin = 'file.{builtin}'\ndirectories = [{dir:?}]\n{more}");
        std::fs::write(lab.path().join("files.toml"), entry).unwrap();
        lab.run("node reload --data-dir web-1").exits(2, what);
    }
    let script = program("program = '/usr/bin/env'\nargs = ['sh', '../outside/run.sh']");
    let dir = lab.path().join("outside");
    let entry = format!("[[capability]]\nbuiltin = 'file.put'\ndirectories = [{dir:?}]\n{script}");
    std::fs::write(lab.path().join("files.toml"), entry).unwrap();
    lab.ok("node reload --data-dir web-1");
    lab.run("node cp new web-1:run.sh").exits(6, "a may load code");
    let entry = format!(
        "[[capability]]\nbuiltin = 'file.put'\ndirectories = [{:?}]",
        lab.path().join("code")
    );
    std::fs::write(lab.path().join("code/own.toml"), entry).unwrap();
    lab.run("node check code/own.toml")
        .exits(14, "write the configuration file");
}

#[test]
fn broken_upload_keeps_the_outcome_of_a_once_job() {
    let mut lab = fleet(&["web-1"], "--transfer-rate 10kB/s");
    let start = |lab: &Lab, arguments: &str, stage: &str| {
        let job = lab.field(format!("node invoke web-1 {arguments} --no-wait"), "id");
        lab.repeat(format!("job logs {job}"), |shown| shown.has(stage));
        job
    };
    lab.sh("head -c 900000 /dev/urandom >script").ok();
    let job = start(&lab, "file.make --file script", "downloading script");
    lab.run(format!("job cancel {job} --wait")).exits(0, "not_begun");
    await_cleanup(&lab, "web-1");

    let job = start(&lab, "file.once", "uploading big");
    lab.run(format!("job cancel {job} --wait"))
        .exits(7, "upload of big was cancelled");
    let job = start(&lab, "file.once", "uploading big");
    lab.stop("web-1");
    lab.spawn(
        "web-1",
        format!("palyra {AGENT} --data-dir web-1 --transfer-rate 10kB/s"),
    );
    let ended = lab.json(format!("job wait {job} --timeout 100s"));
    assert_eq!(
        (&ended["state"], &ended["result"]),
        (&"succeeded".into(), &42.into())
    );
    lab.run(format!("job get {job} --out none"))
        .exits(1, "E2585*agent restarted");
    assert_eq!(lab.sh("wc -l <web-1/runs").ok(), "2");
    await_cleanup(&lab, "web-1");

    let pid = lab.spawn("waits", "palyra node invoke web-1 file.once --out later --follow");
    wait_for("the upload", || lab.output_of("waits").contains("uploading big"));
    lab.sh(format!("kill -INT {pid}")).ok();
    wait_for("the command that downloads the outputs", || {
        lab.output_of("waits").contains("--wait --out DIR")
    });
}
