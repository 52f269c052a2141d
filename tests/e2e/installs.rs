//! Bundles on a real agent: installing, going back and repairing, and what a cluster in the wrong hands cannot do.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use palyra_bundle::{Bundle, Head, Scratch, digest};
use palyra_client::blob::{Holder, QUIET, Source, Transfers};
use palyra_node::service::{self, AgentStatus};
use palyra_proto::bundle::v1::PushBundleRequest;
use palyra_proto::dispatch::v1::{DispatchInfo, InvokeRequest};
use palyra_proto::run::v1::StartRequest;
use palyra_testkit::Metrics;
use palyra_tests::cluster::{Answer, Cluster, binary, eventually, output};
use palyra_tests::node::{Agent, identity};
use palyra_tests::worker::Shop;
use serde_json::{Value, json};

use crate::bundle_kit::{Author, alter};
use crate::dispatch::{invoke, request};

/// A paired node, and the path of its list of trusted keys.
struct Machine<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    id: String,
    list: PathBuf,
}

impl<'a> Machine<'a> {
    async fn pair(cluster: &'a Cluster, list: &str) -> Machine<'a> {
        cluster.becomes("level 5", |now| now.feature_level >= 5).await;
        let dir = cluster.pair_node_at("machine", [1; 3]).await;
        let machine = Machine {
            cluster,
            id: identity(&dir).0,
            list: cluster.path().join("trusted-keys.toml"),
            dir,
        };
        fs::write(&machine.list, list).unwrap();
        machine
    }

    /// Starts `palyra NOUN run` with the list, which the test's user can write, and `more` arguments.
    async fn start(&self, noun: &str, more: &[&str]) -> Agent {
        let list = ["--trusted-keys", self.list.to_str().unwrap()];
        let agent = self
            .cluster
            .start_agent_with(noun, &self.dir, &[&list, more].concat());
        self.status().await;
        agent
    }

    async fn status(&self) -> AgentStatus {
        eventually("a session", async || {
            let status = service::status(&self.dir).await.ok()?.agent;
            status.filter(|status| status.state == "connected")
        })
        .await
    }

    fn local(&self, verb: &str) -> Answer {
        self.cluster
            .palyra(&["node", verb, "--data-dir", self.dir.to_str().unwrap()])
    }

    async fn job(&self, capability: &str, input: &Value) -> DispatchInfo {
        invoke(self.cluster, 1, request(&self.id, capability, &input.to_string())).await
    }

    async fn succeeds(&self, capability: &str, input: &Value) -> Value {
        let job = self.job(capability, input).await;
        assert_eq!(job.state, "succeeded", "{}", job.error_message);
        serde_json::from_slice(&job.result).unwrap()
    }

    /// Asserts that the job fails with these words and a next step, and that it changes nothing.
    async fn refuses(&self, capability: &str, input: &Value, words: &str) {
        let before = (self.versions(), self.status().await.capabilities);
        let job = self.job(capability, input).await;
        let why = &job.error_message;
        assert!(
            job.state == "failed" && why.contains(words) && why.contains("; next: "),
            "{job:?}"
        );
        assert_eq!((self.versions(), self.status().await.capabilities), before);
    }

    /// The directories of all unpacked versions.
    fn versions(&self) -> Vec<String> {
        let list = |dir: PathBuf| {
            fs::read_dir(dir)
                .into_iter()
                .flatten()
                .map(|it| it.unwrap().path())
        };
        let homes = list(self.dir.join("bundles")).filter(|home| !home.ends_with(".downloads"));
        let dirs = homes.flat_map(list).filter(|dir| dir.is_dir());
        let mut names: Vec<String> = dirs
            .map(|dir| dir.file_name().unwrap().display().to_string())
            .collect();
        names.sort();
        names
    }

    /// Returns the version that answers `hello.greet`, after checking that the cluster knows of it.
    async fn greeting(&self) -> Value {
        let version = self.succeeds("hello.greet", &json!({})).await["version"].clone();
        assert_eq!(
            self.cluster.online(&self.id).await.bundles["hello"],
            version.as_str().unwrap()
        );
        version
    }

    async fn offers(&self, capability: &str) -> bool {
        let all = self.cluster.online(&self.id).await.capabilities;
        all.iter().any(|it| it.name == capability)
    }

    /// Pushes a bundle file, and returns the input that installs it.
    fn push(&self, file: &str) -> Value {
        self.cluster.palyra(&["bundle", "push", file]).ok();
        let head = Bundle::open(Path::new(file)).unwrap().head().clone();
        input(
            &head.manifest().name,
            head.manifest().version.as_str(),
            &head.encode(),
        )
    }
}

const TRIAL: &[&str] = &["--allow-writable-keys"];

fn input(name: &str, version: &str, head: &[u8]) -> Value {
    json!({ "name": name, "version": version, "head": { "digest": digest(head), "size": head.len() } })
}

fn changed(version: Option<&str>, previous: Option<&str>, changed: bool) -> Value {
    json!({ "name": "hello", "version": version, "previous": previous, "changed": changed })
}

fn capability(name: &str, program: &str) -> String {
    format!(
        "[[capability]]\nname = {name:?}\nprogram = {program:?}\neffect = \"idempotent\"\ntimeout = \"5m\"\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn bundle_is_installed_rolled_back_repaired_and_removed() {
    let (cluster, author) = (Cluster::bootstrap(1), Author::new());
    let machine = Machine::pair(&cluster, &author.trust(&["hello"])).await;
    let agent = machine.start("node", TRIAL).await;
    let [one, two, three] = ["1", "2", "3"].map(|version| machine.push(&author.hello("hello", version)));
    let name = json!({ "name": "hello" });
    assert_eq!(
        machine.succeeds("bundle.install", &one).await,
        changed(Some("1"), None, true)
    );
    assert_eq!(machine.greeting().await, "1");
    machine.refuses("bundle.rollback", &name, "N1267").await;
    // An installation neither applies the owner's unfinished edit, nor fails because of it.
    fs::write(machine.dir.join("node.toml"), "colour =").unwrap();
    machine.succeeds("bundle.install", &two).await;
    fs::write(machine.dir.join("node.toml"), "").unwrap();
    assert_eq!(
        machine.succeeds("bundle.install", &two).await,
        changed(Some("2"), Some("1"), false)
    );
    for is_first in [true, false] {
        let result = machine.succeeds("bundle.rollback", &name).await;
        assert_eq!(result, changed(Some("1"), Some("2"), is_first));
        assert_eq!(machine.greeting().await, "1");
    }
    machine.succeeds("bundle.install", &three).await;
    assert_eq!(machine.versions(), ["1_1", "3_1"]);

    agent.stop();
    let program = machine.dir.join("bundles/hello/3_1/greet");
    alter(program.to_str().unwrap(), "3");
    let _agent = machine.start("node", TRIAL).await;
    let listed = machine.local("bundles");
    assert!(
        listed.code == 14 && listed.err.contains("greet differs"),
        "{}",
        listed.err
    );
    assert!(!machine.offers("hello.greet").await);
    assert_eq!(
        machine.succeeds("bundle.install", &three).await,
        changed(Some("3"), Some("1"), true)
    );
    assert_eq!(machine.greeting().await, "3");

    fs::write(&machine.list, Author::new().trust(&["hello"])).unwrap();
    machine.refuses("bundle.rollback", &name, "N1243").await;
    assert!(
        machine
            .local("reload")
            .ok()
            .out
            .contains("not signed by a trusted key")
    );
    assert!(!machine.offers("hello.greet").await);
    fs::write(&machine.list, author.trust(&["hello"])).unwrap();
    machine.local("reload").ok();
    assert!(machine.offers("hello.greet").await && machine.local("status").out.contains("hello@3"));

    assert_eq!(
        machine.succeeds("bundle.remove", &name).await,
        changed(None, Some("3"), true)
    );
    assert_eq!(
        machine.succeeds("bundle.remove", &name).await,
        changed(None, None, false)
    );
    assert!(!machine.offers("hello.greet").await && machine.versions().is_empty());
    assert!(cluster.online(&machine.id).await.bundles.is_empty());
    machine.refuses("bundle.install", &one, "N1265").await;
    running_job_keeps_its_files(&machine, &author).await;
}

async fn running_job_keeps_its_files(machine: &Machine<'_>, author: &Author) {
    let script = b"#!/bin/sh\n: >begun; until [ -e go ]; do sleep 0.05; done; cat \"${0%/*}/data\"\n";
    let files: [(&str, &[u8]); 2] = [("wait", script), ("data", b"42")];
    let file = author.pack("hello", "4", &capability("hello.wait", "./wait"), &files);
    machine.succeeds("bundle.install", &machine.push(&file)).await;
    let waiting = InvokeRequest {
        wait_ms: 0,
        timeout_ms: 120_000,
        ..request(&machine.id, "hello.wait", "{}")
    };
    let id = invoke(machine.cluster, 1, waiting).await.id;
    eventually("the job", async || {
        machine.dir.join("begun").exists().then_some(())
    })
    .await;
    machine
        .succeeds("bundle.remove", &json!({ "name": "hello" }))
        .await;
    fs::write(machine.dir.join("go"), "").unwrap();
    let job = machine.cluster.client().wait_dispatch(&id, 20_000).await.unwrap();
    assert_eq!(job.dispatch.unwrap().result, "42");
}

/// Bytes that do not compress, and that are the same in each run.
fn noise(length: usize) -> Vec<u8> {
    let blocks = (0..length / 32).map(|number| palyra_pki::sha256(&number.to_le_bytes()));
    blocks.flatten().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn machine_downloads_only_changes_and_falls_back_to_the_whole_archive() {
    let cluster = Cluster::bootstrap(1);
    let author = Author::new();
    let machine = Machine::pair(&cluster, &author.trust(&["hello"])).await;
    let _agent = machine.start("node", TRIAL).await;
    let data = noise(4 << 20);
    let pack = |version: &str| {
        let edited = [
            &data[..1 << 20],
            format!("version {version}").as_bytes(),
            &data[1 << 20..],
        ]
        .concat();
        author.pack("hello", version, "compress = false", &[("data", &edited)])
    };
    let sent = async || {
        let metrics = Metrics::fetch(&format!("127.0.0.1:{}", cluster.port(1, 5))).await;
        metrics
            .unwrap()
            .get(r#"blob_transfer_bytes_total{direction="to_client"}"#) as usize
    };
    let install = async |input: &Value| {
        let before = sent().await;
        machine.succeeds("bundle.install", input).await;
        sent().await - before
    };
    assert!(install(&machine.push(&pack("1"))).await > data.len());

    // Any earlier version will do, although the cluster no longer has it.
    let third = machine.push(&pack("3"));
    let preview = cluster
        .palyra(&["bundle", "install", "hello@3", "--all", "--dry-run"])
        .ok();
    assert!(
        preview.out.contains("MB of 4.3 MB, on 1 node with 1"),
        "{}",
        preview.out
    );
    cluster.palyra(&["bundle", "rm", "hello@1"]).ok();
    assert!(install(&third).await < data.len() / 20);

    // The replica serves the index of version 3, so the rebuilt file is wrong. So is the whole archive, which follows.
    let file = pack("4");
    let fourth = machine.push(&file);
    let blob_of = |file: &str| {
        let digest = Bundle::open(Path::new(file)).unwrap().head().manifest().archives[0]
            .digest
            .clone();
        format!("{}/blobs/{digest}", cluster.folder(1))
    };
    for suffix in ["", ".crc"] {
        fs::copy(blob_of(&pack("3")) + suffix, blob_of(&file) + suffix).unwrap();
    }
    let before = sent().await;
    machine
        .refuses("bundle.install", &fourth, "is not the blob")
        .await;
    assert!(sent().await - before > data.len());
}

/// Makes the cluster serve any bytes as the head of `hello@version`: they are the archive of a stranger's bundle.
async fn serve(cluster: &Cluster, version: &str, bytes: Vec<u8>) -> Value {
    let (stranger, client) = (Author::new(), cluster.client());
    let file = stranger.hello("hello", version);
    let mut manifest = Bundle::open(Path::new(&file)).unwrap().head().manifest().clone();
    (manifest.archives[0].digest, manifest.archives[0].size) = (digest(&bytes), bytes.len() as u64);
    let scratch = Scratch::beside(Path::new(&file)).unwrap();
    let signature = palyra_bundle::sign(&manifest.encode(), &stranger.key(), &scratch).unwrap();
    let head = Head::new(manifest.encode(), vec![signature]).unwrap().encode();
    let (transfers, holder) = (Transfers::new(&client), Holder::default());
    for blob in [&head, &bytes] {
        let source = Source::bytes("blob", blob.clone());
        transfers.upload_from(&source, &holder, QUIET).await.unwrap();
    }
    let push = PushBundleRequest {
        head_digest: digest(&head),
        ..PushBundleRequest::default()
    };
    client.push_bundle(push).await.unwrap();
    input("hello", version, &bytes)
}

/// Changes one byte of a small bundle's archive at the replica, and its checksum, so that the replica serves it.
fn alter_at_replica(cluster: &Cluster, file: &str, text: &str) {
    let bundle = Bundle::open(Path::new(file)).unwrap();
    let blob = format!(
        "{}/blobs/{}",
        cluster.folder(1),
        bundle.head().manifest().archives[0].digest
    );
    alter(&blob, text);
    let step = |crc: u32, _| (crc >> 1) ^ (0x82F6_3B78 * (crc & 1));
    let bytes = fs::read(&blob).unwrap().into_iter();
    let crc32c = !bytes.fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(byte), step));
    fs::write(blob + ".crc", crc32c.to_be_bytes()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_cannot_make_a_machine_run_a_new_program() {
    let (cluster, author, second) = (Cluster::bootstrap(1), Author::new(), Author::new());
    let names = ["hello", "other", "pair", "palyra-agent"];
    let list = format!(
        "{}{}[signatures]\npair = 2\n",
        author.trust(&names),
        second.trust(&["pair"])
    );
    let machine = Machine::pair(&cluster, &list).await;
    fs::write(machine.dir.join("own.toml"), capability("own.task", "/bin/true")).unwrap();
    fs::write(machine.dir.join("node.toml"), "capabilities = [\"own.toml\"]").unwrap();
    let _agent = machine.start("node", TRIAL).await;
    let refuses = async |input: Value, words: &str| machine.refuses("bundle.install", &input, words).await;
    let good = author.hello("hello", "2");
    machine.succeeds("bundle.install", &machine.push(&good)).await;

    refuses(machine.push(&Author::new().hello("hello", "3")), "N1243").await;
    refuses(machine.push(&second.hello("hello", "4")), "N1244").await;
    refuses(machine.push(&author.hello("hello", "1")), "N1265").await;
    let head = |file: &str| Bundle::open(Path::new(file)).unwrap().head().encode();
    refuses(
        serve(&cluster, "5", head(&good)).await,
        "asks for hello@5, but the cluster sent hello@2",
    )
    .await;
    refuses(
        serve(&cluster, "6", head(&author.hello("other", "6"))).await,
        "sent other@6",
    )
    .await;
    let altered = String::from_utf8(head(&good)).unwrap().replace("\"2\"", "\"7\"");
    refuses(serve(&cluster, "7", altered.into_bytes()).await, "N1242").await;
    refuses(serve(&cluster, "8", vec![7; 3000]).await, "N1241").await;
    let file = author.pack("hello", "9", "compress = false", &[("file", b"the signed bytes")]);
    let nine = machine.push(&file);
    alter_at_replica(&cluster, &file, "the signed bytes");
    refuses(nine, "is not the blob").await;
    refuses(input("palyra-agent", "1", b""), "N1275").await;
    cluster.palyra(&["bundle", "rm", "hello@2"]).ok();
    let other_contents = author.pack("hello", "2", "", &[("file", b"other")]);
    refuses(machine.push(&other_contents), "N1266").await;
    for hostile in [
        input("../identity", "1", b""),
        json!({ "name": "hello" }),
        json!([]),
    ] {
        assert_eq!(
            machine.job("bundle.install", &hostile).await.error_code,
            "bad_input"
        );
    }

    taken_names_and_missing_programs_are_refused(&machine, &author).await;

    let pair = author.hello("pair", "1");
    refuses(
        machine.push(&pair),
        "needs signatures of 2 trusted keys, and has 1",
    )
    .await;
    second.sign(&pair);
    machine.succeeds("bundle.install", &machine.push(&pair)).await;
    assert_eq!(machine.greeting().await, "2");
}

async fn taken_names_and_missing_programs_are_refused(machine: &Machine<'_>, author: &Author) {
    let server = "[[mcp]]\nname = \"own\"\ncommand = \"/bin/cat\"\ntools = [\"*\"]\n".to_owned();
    let cases = [
        (
            capability("own.task", "/bin/true"),
            "own.task belongs to the machine's owner",
        ),
        (server, "own.task belongs to the machine's owner"),
        (
            capability("hello.greet", "/bin/true"),
            "belongs to the bundle hello",
        ),
        (capability("system.measure", "/bin/true"), "belongs to the agent"),
        (capability("other.run", "/no/such/program"), "N1272"),
    ];
    for (version, (entry, words)) in cases.iter().enumerate() {
        let file = author.pack_unchecked("other", &version.to_string(), entry);
        machine
            .refuses("bundle.install", &machine.push(&file), words)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn machine_installs_nothing_without_a_protected_list() {
    let (cluster, author) = (Cluster::bootstrap(1), Author::new());
    let machine = Machine::pair(&cluster, &author.trust(&["hello"])).await;
    let hello = machine.push(&author.hello("hello", "1"));
    let agent = cluster.start_node(&machine.dir, None);
    let has_default_list = Path::new("/etc/palyra/trusted-keys.toml").exists();
    assert_eq!(machine.offers("bundle.install").await, has_default_list);
    agent.stop();

    let _agent = machine.start("node", &[]).await;
    machine.refuses("bundle.install", &hello, "N1270").await;
    assert!(machine.local("status").out.contains("could change the list"));
    fs::remove_file(&machine.list).unwrap();
    machine.refuses("bundle.install", &hello, "N1269").await;
    fs::write(&machine.list, "[[key]]\nbundles = 1").unwrap();
    let checked = cluster.palyra(&["node", "check", "--trusted-keys", machine.list.to_str().unwrap()]);
    assert!(
        checked.code == 14 && checked.out.contains("line 2"),
        "{}",
        checked.out
    );
}

#[test]
fn list_is_protected_only_if_every_directory_on_its_way_is() {
    const USER: u32 = 4_242;
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let at = |name: &str| dir.path().join(name);
    let check = |list: &str| {
        let mut command = Command::new(binary("palyra"));
        command.args(["node", "check", "--trusted-keys"]).arg(at(list));
        command.uid(USER).gid(USER).current_dir("/");
        command.env("PALYRA_HOME", at("home"));
        command
    };
    if check("").output().is_err() {
        palyra_tests::skip("it needs root, and a program that other users can run");
        return;
    }
    let mode = |name: &str, bits| fs::set_permissions(at(name), fs::Permissions::from_mode(bits)).unwrap();
    mode("", 0o755);
    for (name, bits) in [
        ("etc", 0o755),
        ("open", 0o777),
        ("sticky", 0o1777),
        ("own", 0o555),
    ] {
        fs::create_dir(at(name)).unwrap();
        fs::write(at(name).join("list"), "").unwrap();
        mode(&format!("{name}/list"), 0o644);
        mode(name, bits);
    }
    chown(at("own"), Some(USER), None).unwrap();
    fs::write(at("etc/writable"), "").unwrap();
    mode("etc/writable", 0o666);
    for (link, target) in [
        ("good", "etc/../etc/list"),
        ("open/link", "../etc/list"),
        ("bad", "open/link"),
    ] {
        symlink(target, at(link)).unwrap();
    }
    for list in ["etc/list", "sticky/list", "good"] {
        assert_eq!(output(&mut check(list)).ok().err, "", "{list}");
    }
    for (list, cause) in [
        (
            "etc/writable",
            format!("can write to {};", at("etc/writable").display()),
        ),
        ("open/list", format!("can write to {};", at("open").display())),
        ("bad", format!("can write to {};", at("open").display())),
        ("own/list", format!("owns {};", at("own").display())),
    ] {
        let warning = output(&mut check(list)).ok().err;
        assert!(warning.contains(&cause), "{list}: {warning}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_runs_a_bundles_tool_once_the_policy_allows_it() {
    let (cluster, author) = (Cluster::bootstrap(1), Author::new());
    let shop = Shop::open(&cluster, "shop", 1);
    cluster.admit(&shop).await;
    let machine = Machine::pair(&cluster, &author.trust(&["hello"])).await;
    let options = ["--allow-writable-keys", "--config", shop.config.to_str().unwrap()];
    let agent = machine.start("worker", &options).await;
    cluster.worker_is(&machine.id, "available").await;
    let pack = |version: &str, tool: &str| {
        let entry = format!("[[tools]]\nname = {tool:?}\nauthority = \"acme\"\ncommand = [\"./answer\"]\n");
        machine.push(&author.pack("hello", version, &entry, &[("answer", b"#!/bin/sh\necho 42\n")]))
    };
    machine
        .refuses(
            "bundle.install",
            &pack("1", "csv.sum"),
            "has a tool csv.sum already",
        )
        .await;
    let result = machine.succeeds("bundle.install", &pack("2", "answer")).await;
    assert!(
        result["next"].as_str().unwrap().contains("palyra worker upgrade"),
        "{result}"
    );
    let tools = async || {
        let attestation = cluster.worker(&machine.id).await?.attestation?;
        Some(attestation.capabilities.len())
    };
    assert_eq!(tools().await, Some(1));

    cluster
        .palyra(&["worker", "upgrade", "machine", "--yes", "--no-wait"])
        .ok();
    agent.stop();
    let _agent = machine.start("worker", &options).await;
    eventually("the new tool", async || tools().await.filter(|count| *count == 2)).await;
    let start = StartRequest {
        run_id: cluster.granted("answer").await.run_id,
        tool: "answer".to_owned(),
        ..StartRequest::default()
    };
    let run = cluster.client().start_run(start).await.unwrap().run.unwrap();
    let run = cluster
        .run_is(&run.id, "to succeed", |run| run.state == "succeeded")
        .await;
    assert_eq!(String::from_utf8_lossy(&run.result).trim(), "42");
}
