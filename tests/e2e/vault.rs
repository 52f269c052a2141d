//! The secret vault on its own cluster. The test stores a canary secret, rotates the key twice under faults, and
//! searches all files and output for the canary.

use std::fs;
use std::io::Write as _;
use std::ops::ControlFlow;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use base64::Engine as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palyra_pki::{Kek, Purpose};
use palyra_replica::View;
use palyra_state::{Digest, Read as _, vault};
use palyra_storage::{Options, RocksEngine};
use palyra_tests::cluster::{Answer, Cluster, binary, eventually};

const SEED: &[u8] = b"vault canary";
/// The secret's host, which is stored unencrypted. Finding it proves that the search reads the right data.
const HOST: &str = "api.vault.example";

#[tokio::test(flavor = "multi_thread")]
async fn secret_never_appears_in_plaintext_during_rekeys() {
    let (cluster, canary) = (&mut Cluster::bootstrap(3), Digest::of(SEED).to_string());
    cluster
        .becomes("today's level", |status| status.feature_level >= 4)
        .await;
    cluster.kill(2);
    take_the_key_from_a_command(cluster);
    cluster.start_replica(2);
    set_and_approve(cluster, &canary);
    rekey_while_one_is_down_and_one_joins(cluster).await;
    rekey_across_a_crash_of_all(cluster).await;

    palyra(cluster, "cluster snapshot").ok();
    assert!(
        palyra(cluster, "journal --subject git -o json")
            .ok()
            .out
            .contains(HOST)
    );
    palyra(cluster, "journal -o json").ok();
    for id in cluster.running() {
        abort(cluster, id).await;
    }
    let (old, new) = (key(cluster, "first.key"), key(cluster, "third.key"));
    search_files(cluster, &canary, &[&old, &key(cluster, "second.key"), &new]);
    search_state(&cluster.path().join("r4/db"), &canary, &new);
}

/// Runs a command in which `@` stands for the cluster's directory, and saves its output for the search.
fn palyra(cluster: &Cluster, line: &str) -> Answer {
    let folder = format!("{}/", cluster.path().display());
    let words: Vec<String> = line.split(' ').map(|word| word.replace('@', &folder)).collect();
    let answer = cluster.palyra(&words.iter().map(String::as_str).collect::<Vec<_>>());
    append(cluster, "printed", format!("{}{}", answer.out, answer.err));
    answer
}

fn append(cluster: &Cluster, name: &str, bytes: impl AsRef<[u8]>) {
    let file = fs::File::options()
        .append(true)
        .create(true)
        .open(cluster.path().join(name));
    file.unwrap().write_all(bytes.as_ref()).unwrap();
}

fn key(cluster: &Cluster, name: &str) -> Kek {
    Kek::from_text(&fs::read_to_string(cluster.path().join(name)).unwrap()).unwrap()
}

/// Makes replica 2 get its key from an external command, and enables its trace log.
fn take_the_key_from_a_command(cluster: &Cluster) {
    let config = cluster.path().join("r2/palyrad.toml");
    let text = fs::read_to_string(&config)
        .unwrap()
        .replace("\"info\"", "\"info,palyra=trace\"");
    fs::write(&config, text + "[kek]\ncommand = ['cat', '../service.key']\n").unwrap();
    let down = cluster.palyrad(&["check-config", "--config", config.to_str().unwrap()]);
    assert!(down.code == 75 && down.err.contains("E9122"), "{}", down.err);
    fs::rename(
        cluster.path().join("r2/kek.key"),
        cluster.path().join("service.key"),
    )
    .unwrap();
}

/// Pipes a value to `palyra secret set` at replica 2. Returns the exit code.
fn set(cluster: &Cluster, flags: &str, value: &str) -> i32 {
    let mut child = Command::new(binary("palyra"))
        .args(["secret", "set", "git", "--endpoint", &cluster.node_addr(2)])
        .args(flags.split_whitespace())
        .env("PALYRA_HOME", cluster.operator_home())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    keep_arguments(cluster, &child.id().to_string());
    writeln!(child.stdin.take().unwrap(), "{value}").unwrap();
    let output = child.wait_with_output().unwrap();
    append(cluster, "printed", [output.stdout, output.stderr].concat());
    output.status.code().unwrap()
}

fn keep_arguments(cluster: &Cluster, pid: &str) {
    append(
        cluster,
        "arguments",
        fs::read(format!("/proc/{pid}/cmdline")).unwrap(),
    );
}

fn set_and_approve(cluster: &Cluster, canary: &str) {
    let binding = format!("--host {HOST} --header X-Key:{{}} --tool bot");
    assert_eq!(set(cluster, &binding, canary), 0);
    assert_eq!(set(cluster, "", "another"), 11, "no version was named");
    assert_eq!(set(cluster, "--version 1", &format!("{canary}\nmore")), 2);
    assert_eq!(palyra(cluster, &format!("secret set git {canary}")).code, 2);
    assert_eq!(set(cluster, "--version 1", "another"), 0);
    palyra(cluster, "secret use git --version 1").ok();
    palyra(cluster, "secret destroy git --version 2 --yes").ok();
    assert_eq!(palyra(cluster, "secret get git -o json").ok().field("version"), 1);
    assert_eq!(palyra(cluster, "secret list -o name").ok().out, "git\n");
    palyra(cluster, "grant create --run new --tool bot").ok();
    let shown = palyra(cluster, "approval ls -o json").ok().field("secrets");
    assert_eq!(shown[0], format!("git at {HOST}"));
}

/// Waits until the replicas' key statuses equal `wanted`, and all data is encrypted with the current key.
async fn replicas_are(cluster: &Cluster, wanted: &[&str]) {
    let client = cluster.client();
    eventually(&format!("{wanted:?}"), async || {
        let status = client.get_vault(Default::default()).await.ok()?;
        assert_eq!(status.unreadable, 0);
        let found = status.replicas.iter().map(|one| &one.status);
        (found.eq(wanted) && status.to_reseal == 0).then_some(())
    })
    .await;
}

/// Exports the new key, and adds it to the output of replica 2's key command.
fn provide(cluster: &Cluster, name: &str) {
    palyra(cluster, &format!("vault kek export --next --out @{name}")).ok();
    append(cluster, "service.key", key(cluster, name).to_text());
}

async fn rekey_while_one_is_down_and_one_joins(cluster: &mut Cluster) {
    palyra(cluster, "vault kek export --out @first.key").ok();
    assert_eq!(palyra(cluster, "vault kek export --out @first.key").code, 11);
    palyra(cluster, "ca rotate authority --all").ok();
    cluster.terminate(3);
    cluster
        .client_at(1)
        .begin_rekey(Default::default())
        .await
        .unwrap();
    replicas_are(cluster, &["stored", "missing", "missing"]).await;
    assert!(
        palyra(cluster, "vault rekey advance --force")
            .err
            .contains("E1212")
    );
    provide(cluster, "second.key");

    // These records are encrypted with the old key, which is also the key that the new replica receives.
    cluster.mint(1).await;
    cluster.client().mint_ticket(Default::default()).await.unwrap();
    let token = palyra(cluster, "cluster join-token --name r4 -o json")
        .ok()
        .field("token");
    cluster.join(token.as_str().unwrap(), "r4", 4).ok();

    replicas_are(cluster, &["stored", "stored", "missing", "missing"]).await;
    assert!(palyra(cluster, "vault rekey advance").err.contains("r3, r4"));
    palyra(cluster, "vault rekey advance --force").ok();
    cluster.start_replica(3);
    cluster.start_replica(4);
    replicas_are(cluster, &["switched"; 4]).await;
    assert_eq!(palyra(cluster, "vault kek check @first.key").code, 14);
    palyra(cluster, "vault kek check @r3/kek.key").ok();
}

fn crash_all(cluster: &mut Cluster) {
    (1..=4).for_each(|id| cluster.kill(id));
    (1..=4).for_each(|id| cluster.start_replica(id));
}

async fn rekey_across_a_crash_of_all(cluster: &mut Cluster) {
    fs::copy(
        cluster.path().join("second.key"),
        cluster.path().join("service.key"),
    )
    .unwrap();
    cluster
        .client_at(1)
        .begin_rekey(Default::default())
        .await
        .unwrap();
    provide(cluster, "third.key");
    crash_all(cluster);
    replicas_are(cluster, &["stored"; 4]).await;
    cluster.client().advance_rekey(Default::default()).await.unwrap();
    crash_all(cluster);
    replicas_are(cluster, &["switched"; 4]).await;
    cluster.pair_node("after").await;
    assert_eq!(key(cluster, "r4/kek.key").id(), key(cluster, "third.key").id());
    assert!(!cluster.path().join("r2/kek.key").exists());
}

/// Kills a replica with SIGABRT, and asserts that it dumps no core.
async fn abort(cluster: &mut Cluster, id: u64) {
    let pid = fs::read_to_string(cluster.path().join(format!("r{id}.pid"))).unwrap();
    keep_arguments(cluster, &pid);
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let core = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max core file size"));
    assert!(
        core.unwrap().split_whitespace().eq(["0", "0", "bytes"]),
        "{limits}"
    );
    kill(Pid::from_raw(pid.parse().unwrap()), Signal::SIGABRT).unwrap();
    assert!(
        !eventually("its end", async || cluster.ended(id))
            .await
            .core_dumped()
    );
}

fn holds(bytes: &[u8], wanted: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(wanted)
}

/// Searches Raft logs, process logs, command lines and command output, including the journal.
fn search_files(cluster: &Cluster, canary: &str, keys: &[&Kek]) {
    let base64 = base64::engine::general_purpose::STANDARD.encode(&canary[..30]);
    let mut forbidden = vec![canary.to_owned(), hex::encode(canary), base64];
    forbidden.extend(
        keys.iter()
            .map(|kek| kek.to_text().lines().nth(1).unwrap().to_owned()),
    );
    let mut with_host = Vec::new();
    for entry in walkdir::WalkDir::new(cluster.path()) {
        let path = entry.unwrap().into_path();
        if !path.is_file() || path.extension().is_some_and(|end| end == "key") {
            continue;
        }
        let bytes = fs::read(&path).unwrap();
        for text in &forbidden {
            assert!(!holds(&bytes, text), "{} holds {text}", path.display());
        }
        if holds(&bytes, HOST) {
            with_host.push(path);
        }
    }
    for place in ["r1/db", "r2/db", "r3/db", "printed"] {
        let place = cluster.path().join(place);
        assert!(with_host.iter().any(|path| path.starts_with(&place)), "{place:?}");
    }
}

/// Searches the uncompressed keys and values that make up a snapshot, and decrypts the secret with only the newest key.
fn search_state(db: &Path, canary: &str, kek: &Kek) {
    let engine = RocksEngine::open(db, Options::default()).unwrap();
    let view = View::of(&engine).unwrap();
    let mut snapshot = Vec::new();
    view.scan(&[], &[u8::MAX], &mut |key, value| {
        snapshot.extend([key, value].concat());
        ControlFlow::Continue(())
    });
    assert!(holds(&snapshot, HOST) && !holds(&snapshot, canary));
    assert_eq!(palyra_state::invariants::check(&view), []);
    let secret = vault::secret(&view, "git").unwrap();
    let data_key = kek.open(Purpose::DataKey, b"git", &secret.live().unwrap().key_sealed);
    let data_key = Kek::from_bytes(&data_key.unwrap()).unwrap();
    let sealed = vault::sealed_value(&view, &secret, 1).unwrap();
    assert_eq!(
        *data_key.open(Purpose::SecretValue, b"git", &sealed).unwrap(),
        canary.as_bytes()
    );
}
