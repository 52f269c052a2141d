//! Fills the data directory of a stopped replica with paired and registered nodes.
//!
//! `palyra-populate FOLDER NODES` runs the replica in that directory, which must be the only one in its cluster. It
//! proposes the pairing and registration commands of one node after another until NODES nodes are registered, so an
//! interrupted run can be resumed. It then prints a summary of the state as one JSON object.
//!
//! The log entries and records are real and go through Raft into RocksDB. The keys are fake, so these nodes cannot
//! connect. Certificates are copied from a node that really paired. Device ids are spread between those of the real
//! nodes, so that writes by real nodes are spread over the whole tables.
#![allow(clippy::print_stdout)]

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use palyra_pki::layout;
use palyra_replica::testing::Bus;
use palyra_replica::{Compaction, Replica, ReplicaConfig, View};
use palyra_state::identity::{self, Certificate, CertificateKind, CertificateStatus, NewCertificate};
use palyra_state::{Actor, Command, Digest, Envelope, Id, Read, access, nodes, pairing, tables};
use palyra_storage::{Engine, Options, RocksEngine};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of nodes that are created concurrently.
const UNDER_WAY: u64 = 128;
/// The number of tickets that are open at once. A cluster allows twenty.
const TICKETS: usize = 16;
/// The timeout of one command, long enough for a busy disk.
const PATIENCE: Duration = Duration::from_secs(60);
/// The most device ids that the summary lists.
const SAMPLE: u64 = 50_000;
/// The total size of a node's labels, in bytes.
const LABELS: usize = 256;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [folder, count] = &arguments[..] else {
        bail!("usage: palyra-populate FOLDER NODES");
    };
    let count = count.parse().context("NODES is no number")?;
    let database = Path::new(folder).join(layout::DB);
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::open(&database, Options::default())?);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let done = runtime.block_on(populate(Arc::clone(&engine), count));
    drop(runtime);
    let (entries, time) = done?;
    engine.sync()?;
    println!("{}", told(&View::of(&*engine)?, entries, time));
    Ok(())
}

/// Adds nodes until there are `count`. Returns the number of log entries written and the time taken.
async fn populate(engine: Arc<dyn Engine>, count: u64) -> Result<(u64, Duration)> {
    let own = palyra_replica::identity(&*engine)?.context("no replica has run on this folder")?;
    let mut config = ReplicaConfig::new(own.replica_id, own.cluster_id);
    // Keep so little of the log that a joining replica gets a snapshot.
    config.compaction = Compaction {
        keep: 16,
        purge_batch: 16,
        ..Compaction::default()
    };
    let replica = Replica::open(config, engine, Bus::new().transport(own.replica_id)).await?;
    replica.start();
    let began = Instant::now();
    while !replica.leads() {
        ensure!(
            began.elapsed() < PATIENCE,
            "the replica of this folder does not lead: is it the only one of its cluster?"
        );
        replica.changed(PATIENCE).await;
    }
    replica.read_barrier().await?;
    let (first, began) = (replica.status().applied, Instant::now());
    let left = count.saturating_sub(nodes::totals(&replica.view()).nodes);
    let maker = Arc::new(Maker::new(replica.clone())?);
    let mut working = JoinSet::new();
    for worker in 0..UNDER_WAY.min(left) {
        // Split the nodes evenly between the tasks.
        let share = left / UNDER_WAY + u64::from(worker < left % UNDER_WAY);
        let maker = Arc::clone(&maker);
        working.spawn(async move {
            for _ in 0..share {
                maker.node().await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(worker) = working.join_next().await {
        worker??;
    }
    let (entries, time) = (replica.status().applied - first, began.elapsed());
    while replica.status().snapshot < replica.status().applied {
        ensure!(began.elapsed() < time + PATIENCE, "no snapshot was made in time");
        // A snapshot that is already in progress may be outdated, so trigger again.
        replica.trigger_snapshot().await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    replica.shutdown().await;
    Ok((entries, time))
}

/// Creates fake nodes.
struct Maker {
    replica: Replica,
    operator: Actor,
    /// The real certificate that serves as a template.
    certificate: Certificate,
    csr: Bytes,
    /// The start and the length of the range of device ids.
    ids: (u128, u128),
    tickets: Semaphore,
    /// The counter for the next id.
    next: AtomicU64,
}

impl Maker {
    fn new(replica: Replica) -> Result<Maker> {
        let view = replica.view();
        let first = identity::devices(&view, None, 1).pop();
        let first = first.context("no node was paired with this cluster; pair one first")?;
        let mut last = first.id;
        let (from, to) = (tables::DEVICES.key(()), tables::DEVICES.key(u64::MAX));
        view.scan_rev(&from, &to, &mut |key, _| {
            last = Id::from_slice(&key[from.len()..]).unwrap_or(last);
            ControlFlow::Break(())
        });
        let certificates = identity::certificates_of(&view, CertificateKind::Node, &first.id.to_string());
        let number = |id: Id| u128::from_be_bytes(id.to_bytes());
        Ok(Maker {
            operator: operator(&view)?,
            certificate: certificates.last().cloned().context("it has no certificate")?,
            csr: pairing::requests(&view, None, 1)
                .pop()
                .map_or_else(|| Bytes::from(vec![0; 256]), |request| request.csr_der),
            // Ids begin with a timestamp. With a single real node the range is empty, so use the minute after it.
            ids: match number(last) - number(first.id) {
                span if span >> 80 > 0 => (number(first.id), span),
                _ => (number(first.id), 60_000 << 80),
            },
            tickets: Semaphore::new(TICKETS),
            next: AtomicU64::new(1),
            replica,
        })
    }

    /// Returns a new id with the current time.
    fn id(&self) -> Id {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        Id::from_bytes((now.as_millis() << 80 | u128::from(number)).to_be_bytes())
    }

    async fn propose(&self, actor: &Actor, command: impl Into<Command>) -> Result<()> {
        let envelope = Envelope::new(self.id(), actor.clone(), command);
        let committed = self.replica.propose_within(envelope, PATIENCE).await?;
        match committed.reply {
            Ok(_) => Ok(()),
            Err(reject) => bail!("refused: {reject}"),
        }
    }

    /// Pairs and registers one more node.
    async fn node(&self) -> Result<()> {
        let (code_id, pairing_id) = (self.id(), self.id());
        let noise = Noise::new(pairing_id);
        let device_id = self.device_id(&noise);
        let certificate = self.certificate_of(device_id, &noise);
        let me = self.replica.id();
        let mint = pairing::MintCode {
            code_id,
            method: pairing::Method::Ticket as i32,
            sealed: noise.bytes(80).into(),
            ..pairing::MintCode::default()
        };
        let prove = pairing::Prove {
            pairing_id,
            code_id,
            device_id,
            device_name: format!("grown-{}", &device_id.to_string()[10..]),
            csr_der: self.csr.clone(),
            csr_spki: certificate.spki,
            sas: "123456".to_owned(),
            source: "127.0.0.1".to_owned(),
            served_by: me,
            fetch_token_hash: noise.digest(9),
            ..pairing::Prove::default()
        };
        {
            let _ticket = self.tickets.acquire().await?;
            self.propose(&self.operator, mint).await?;
            self.propose(&Actor::Replica { id: me }, prove).await?;
        }
        let node = Actor::Node {
            device_id,
            fingerprint: certificate.fingerprint(),
        };
        let approve = pairing::Approve {
            pairing_id,
            certificate,
            ..pairing::Approve::default()
        };
        self.propose(&self.operator, approve).await?;
        self.propose(&node, registration(device_id, &noise)).await
    }

    fn device_id(&self, noise: &Noise) -> Id {
        let (first, span) = self.ids;
        let mut number = [0; 16];
        number.copy_from_slice(&noise.bytes(16));
        Id::from_bytes((first + u128::from_be_bytes(number) % span).to_be_bytes())
    }

    /// Copies the template certificate with a different subject, serial number, key and signature.
    fn certificate_of(&self, device_id: Id, noise: &Noise) -> NewCertificate {
        let model = &self.certificate;
        let (mut der, serial) = (model.der.to_vec(), noise.bytes(model.serial.len()));
        replace(
            &mut der,
            model.subject.as_bytes(),
            device_id.to_string().as_bytes(),
        );
        replace(&mut der, &model.serial, &serial);
        // The public key follows the header of its bit string, and the signature is at the end of the certificate.
        let point = der.windows(4).position(|head| head == [0x03, 0x42, 0x00, 0x04]);
        let end = der.len().saturating_sub(64);
        for at in point.map(|head| head + 4).into_iter().chain([end]) {
            let part = &mut der[at..];
            let length = part.len().min(64);
            part[..length].copy_from_slice(&noise.bytes(64)[..length]);
        }
        NewCertificate {
            der: der.into(),
            spki: noise.digest(8),
            serial: serial.into(),
            not_before: model.not_before,
            not_after: model.not_after,
            authority: model.authority,
            authority_number: model.authority_number,
        }
    }
}

fn replace(text: &mut [u8], old: &[u8], new: &[u8]) {
    let mut at = 0;
    while at + old.len() <= text.len() {
        if text[at..].starts_with(old) {
            text[at..at + old.len()].copy_from_slice(new);
        }
        at += 1;
    }
}

/// Returns an operator with a currently valid certificate, to pair the nodes.
fn operator(view: &View) -> Result<Actor> {
    let now = palyra_state::clock(view);
    for operator in access::operators(view) {
        let certificates = identity::certificates_of(view, CertificateKind::Operator, &operator.name);
        let good = |one: &&Certificate| one.status() == CertificateStatus::Active && now < one.not_after;
        if let Some(certificate) = certificates.iter().find(good) {
            return Ok(Actor::Operator {
                name: operator.name,
                fingerprint: certificate.fingerprint,
            });
        }
    }
    bail!("no operator has a certificate that is good now");
}

/// Builds a typical agent's registration, with one capability and some labels.
fn registration(device_id: Id, noise: &Noise) -> nodes::Register {
    let value = |number: usize| {
        let text = hex::encode(noise.bytes(LABELS / 8));
        let key = format!("label{number}");
        let length = LABELS / 4 - key.len();
        (key, text[..length].to_owned())
    };
    nodes::Register {
        device_id,
        platform: "linux/x86_64".to_owned(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        capabilities: vec![nodes::Capability {
            name: "echo".to_owned(),
            effect: nodes::Effect::Idempotent as i32,
            ..nodes::Capability::default()
        }],
        labels: (0..4).map(value).collect(),
        ..nodes::Register::default()
    }
}

/// Pseudo-random bytes seeded by an id, so that the data compresses no better on disk than real data.
struct Noise {
    seed: [u8; 16],
    turn: AtomicU64,
}

impl Noise {
    fn new(seed: Id) -> Noise {
        Noise {
            seed: seed.to_bytes(),
            turn: AtomicU64::new(1 << 32),
        }
    }

    fn digest(&self, number: u64) -> Digest {
        Digest::of(&[&self.seed[..], &number.to_be_bytes()].concat())
    }

    /// Returns `count` bytes, which differ on every call.
    fn bytes(&self, count: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(count + 32);
        while out.len() < count {
            out.extend(self.digest(self.turn.fetch_add(1, Ordering::Relaxed)).to_bytes());
        }
        out.truncate(count);
        out
    }
}

/// Summarises the state. Sizes are the bytes of keys and values, as a snapshot sends them.
fn told(view: &View, entries: u64, time: Duration) -> serde_json::Value {
    let mut sums: BTreeMap<u8, (u64, u64)> = BTreeMap::new();
    view.scan(&[0], &[u8::MAX], &mut |key, value| {
        let sum = sums.entry(key[0]).or_default();
        sum.0 += 1;
        sum.1 += (key.len() + value.len()) as u64;
        ControlFlow::Continue(())
    });
    let name = |tag: u8| {
        let known = tables::ALL.iter().find(|(known, _)| *known == tag);
        known.map_or("unknown", |(_, name)| *name)
    };
    let told_tables: Vec<serde_json::Value> = sums
        .iter()
        .map(|(tag, (keys, bytes))| serde_json::json!({"table": name(*tag), "keys": keys, "bytes": bytes}))
        .collect();
    let nodes = nodes::totals(view).nodes;
    let (step, mut at, mut sample) = (nodes.div_ceil(SAMPLE).max(1), 0, Vec::new());
    tables::NODES.visit(view, (), None, &mut |key, _| {
        if at % step == 0 {
            sample.extend(Id::from_slice(key).map(|id| id.to_string()));
        }
        at += 1;
        ControlFlow::Continue(())
    });
    serde_json::json!({
        "nodes": nodes,
        "entries": entries,
        "seconds": time.as_secs_f64(),
        "bytes": sums.values().map(|(_, bytes)| bytes).sum::<u64>(),
        "tables": told_tables,
        "sample": sample,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noise_does_not_repeat_and_replace_changes_every_match() {
        let noise = Noise::new(Id::from_bytes([7; 16]));
        assert_ne!(noise.bytes(40), noise.bytes(40));
        assert_eq!(noise.digest(8), noise.digest(8));
        let mut text = *b"a-bc-bcd";
        replace(&mut text, b"bc", b"xy");
        assert_eq!(&text, b"a-xy-xyd");
    }
}
