//! `palyra worker attest`, and the keys and bindings of `palyra worker egress`.
//!
//! A signature is verified locally over the stored bytes, which are then compared with the cluster's summary of them. A
//! private key is readable only by its owner and is never printed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use p256::ecdsa::signature::Verifier as _;
use p256::ecdsa::{Signature, VerifyingKey};
use p256::pkcs8::DecodePublicKey as _;
use palyra_client::context::{read_text, write_private};
use palyra_client::{Class, Client, fill_random, ids::is_ulid, wall_ms};
use palyra_host::files::{Folder, Mode, replace};
use palyra_pki::attestation::{EgressBinding, STATEMENT_LABEL, public_key};
use palyra_pki::{KeyPair, sha256};
use palyra_proto::node::v1::GetDeviceRequest;
use palyra_proto::worker::v1::{AttestationInfo, Statement, WorkerInfo};
use prost::Message as _;
use serde::Serialize;

use super::find;
use super::view::{AttestationView, RefusalView, worth};
use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::{Moment, millis, parse_limit};

/// The default lifetime of an egress binding.
const BINDING: Duration = Duration::from_secs(7 * 86_400);

/// The options of `palyra worker attest`.
#[derive(Debug, Args)]
pub(crate) struct Attest {
    /// The worker's name, id, or id prefix
    pub(crate) worker: String,
}

/// The subcommands of `palyra worker egress`.
#[derive(Debug, Subcommand)]
pub(crate) enum Egress {
    /// Generate an egress proxy's key, and print the entry to add to the worker policy
    #[command(
        after_help = "Example:\n  palyra worker egress keygen proxy-1 --out proxy-1.key >> policy.toml"
    )]
    Keygen {
        /// The proxy's name
        name: String,
        /// The file to write the private key to. It must not exist
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
    /// Sign a file (a binding) that assigns a worker to a proxy. Copy it to the worker and set `egress` to its path
    #[command(
        after_help = "Example:\n  palyra worker egress bind web-1 --proxy proxy-1 --key proxy-1.key --out web-1.binding"
    )]
    Bind(Bind),
}

/// The options of `palyra worker egress bind`.
#[derive(Debug, Args)]
pub(crate) struct Bind {
    /// The worker's name, id, or id prefix. With a full id, no cluster is needed
    worker: String,
    /// The proxy's name in the worker policy
    #[arg(long)]
    proxy: String,
    /// The proxy's private key file, from `palyra worker egress keygen`
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// The binding's lifetime. Default: 7d
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// The file to write the binding to
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

/// The result of verifying an attestation statement locally.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Checked {
    /// The result of the signature check: `good`, `bad` or `absent`.
    signature: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    problem: String,
    /// SHA-256 of the signer's `SubjectPublicKeyInfo`.
    key: String,
    /// SHA-256 of the statement.
    statement: String,
}

#[derive(Serialize)]
struct ProofView {
    id: String,
    name: String,
    lifecycle: String,
    evidence_means: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    attestation: Option<AttestationView>,
    checked: Checked,
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<RefusalView>,
}

/// Runs `palyra worker attest`: shows the worker's newest attestation statement and verifies it locally.
pub(crate) async fn attest(global: &Global, client: &Client, ask: Attest) -> Result {
    let (worker, source) = find(client, ask.worker).await?;
    let checked = check(&worker);
    let now = wall_ms();
    let evidence = worker.attestation.as_ref().map(|info| {
        let provider = info.hardware_provider.as_str();
        worth(&info.evidence, provider)
    });
    let view = ProofView {
        id: worker.id.clone(),
        name: worker.name.clone(),
        lifecycle: worker.lifecycle.clone(),
        evidence_means: evidence.unwrap_or_else(|| worth("", "")),
        attestation: worker.attestation.clone().map(AttestationView::from),
        checked,
        refusal: worker.refusal.clone().map(RefusalView::from),
    };
    let mut facts = vec![
        ("worker", view.id.clone()),
        ("name", view.name.clone()),
        ("lifecycle", view.lifecycle.clone()),
    ];
    match &view.attestation {
        Some(attestation) => facts.extend(attestation.facts(now)),
        None => facts.push(("evidence", view.evidence_means.clone())),
    }
    facts.push(("signature", view.checked.to_text()));
    if let Some(refusal) = &view.refusal {
        facts.push(("refused", refusal.to_text(now)));
        let next = format!(
            "palyra explain {}, and palyra journal tail --action worker.attestation_refused",
            refusal.code
        );
        facts.push(("see", next));
    }
    global.out().one(&view, source, &facts)?;
    if view.checked.signature == "bad" {
        return Err(Failure::Silent(PROBLEMS));
    }
    Ok(())
}

impl Checked {
    fn to_text(&self) -> String {
        match self.signature {
            "good" => format!("good, verified locally with the key whose sha256 is {}", self.key),
            "bad" => format!("BAD: {}; do not trust this replica's reports", self.problem),
            _ => "there is no statement to verify".to_owned(),
        }
    }
}

/// Verifies the attestation that the cluster stores for a worker.
fn check(worker: &WorkerInfo) -> Checked {
    let none = AttestationInfo::default();
    let info = worker.attestation.as_ref().unwrap_or(&none);
    let problem = if info.statement.is_empty() {
        None
    } else {
        problem(worker, info).err()
    };
    Checked {
        signature: match (&problem, info.statement.is_empty()) {
            (Some(_), _) => "bad",
            (None, true) => "absent",
            (None, false) => "good",
        },
        problem: problem.unwrap_or_default(),
        key: hex::encode(sha256(&info.public_key)),
        statement: hex::encode(sha256(&info.statement)),
    }
}

fn problem(worker: &WorkerInfo, info: &AttestationInfo) -> std::result::Result<(), String> {
    let key = VerifyingKey::from_public_key_der(&info.public_key)
        .map_err(|_| "the signer's key is not a P-256 key".to_owned())?;
    let signature = Signature::from_der(&info.signature)
        .map_err(|_| "the signature is not an ECDSA signature".to_owned())?;
    let signed = [STATEMENT_LABEL, &info.statement].concat();
    key.verify(&signed, &signature)
        .map_err(|_| "the signature does not match the statement".to_owned())?;
    let statement = Statement::decode(info.statement.clone())
        .map_err(|error| format!("the statement cannot be decoded: {error}"))?;
    let said = [
        ("image", hex::encode(&statement.image), &info.image),
        ("build", hex::encode(&statement.build), &info.build),
        ("artifact", hex::encode(&statement.artifact), &info.artifact),
        ("supervisor", hex::encode(&statement.supervisor), &info.supervisor),
        ("wit_abi", statement.wit_abi.clone(), &info.wit_abi),
        (
            "issued",
            statement.issued_at_ms.to_string(),
            &info.issued_at_ms.to_string(),
        ),
        ("worker", id_text(&statement.worker_id), &worker.id),
    ];
    match said.iter().find(|(_, signed, rendered)| signed != *rendered) {
        Some((what, signed, rendered)) => Err(format!(
            "{what} was signed as {signed} but is reported as {rendered}"
        )),
        None => Ok(()),
    }
}

fn id_text(bytes: &[u8]) -> String {
    palyra_types::Id::from_slice(bytes).map_or_else(String::new, |id| id.to_string())
}

/// Runs `palyra worker egress keygen`.
pub(crate) fn keygen(global: &Global, name: &str, out: &Path) -> Result {
    if out.exists() {
        let message = format!("{} already exists", out.display());
        return Err(Failure::local(
            Class::Conflict,
            message,
            "choose another --out: keys are never overwritten",
        ));
    }
    let unusable = |error: palyra_pki::keys::KeyError| {
        Failure::local(
            Class::Internal,
            format!("cannot generate a key: {error}"),
            "try again",
        )
    };
    let key = KeyPair::generate(&mut fill_random).map_err(unusable)?;
    write_private(out, key.to_pem().as_bytes())?;
    let public_key = hex::encode(public_key(&key));
    let view = KeyView { name, public_key };
    let name = serde_json::Value::from(name).to_string();
    let text = format!(
        "\n[[egress_proxies]]\nname = {name}\npublic_key = \"{}\"\n",
        view.public_key
    );
    note(&format!(
        "the private key is in {}; only the proxy's owner should have it",
        out.display()
    ));
    global.out().plain(&view, &text)
}

#[derive(Serialize)]
struct KeyView<'a> {
    name: &'a str,
    public_key: String,
}

#[derive(Serialize)]
struct BoundView {
    id: String,
    proxy: String,
    not_before: Moment,
    expires_at: Moment,
    file: PathBuf,
}

/// Runs `palyra worker egress bind`.
pub(crate) async fn bind(global: &Global, ask: Bind) -> Result {
    let worker = worker_id(global, &ask.worker).await?;
    let text = read_text(&ask.key).map_err(|error| Failure::file("read", &ask.key, &error))?;
    let wrong = |error| {
        let message = format!("{} is unusable: {error}", ask.key.display());
        Failure::usage(
            message,
            "generate one: palyra worker egress keygen NAME --out FILE",
        )
    };
    let pair = KeyPair::from_pem(&text).map_err(wrong)?;
    let now = wall_ms();
    let expires = now.saturating_add(millis(ask.ttl.unwrap_or(BINDING)));
    let bound = EgressBinding::sign(&pair, &ask.proxy, worker.to_bytes(), now, expires).map_err(wrong)?;
    // Replace the file atomically, because a running worker may read it at any time.
    replace(&ask.out, &bound.encode(), Mode::Umask(0o666), Folder::Any)
        .map_err(|error| Failure::file("write", &ask.out, &error))?;
    let view = BoundView {
        id: worker.to_string(),
        proxy: ask.proxy,
        not_before: Moment(bound.not_before_ms),
        expires_at: Moment(bound.expires_at_ms),
        file: ask.out,
    };
    let facts = [
        ("worker", view.id.clone()),
        ("proxy", view.proxy.clone()),
        ("valid until", view.expires_at.to_text(wall_ms())),
        ("file", view.file.display().to_string()),
        (
            "next",
            "copy it to the worker's machine, at the path that `egress` in its configuration gives"
                .to_owned(),
        ),
    ];
    global
        .out()
        .one(&view, crate::shared::output::Source::default(), &facts)
}

async fn worker_id(global: &Global, worker: &str) -> Result<palyra_types::Id> {
    let mut id = worker.to_ascii_uppercase();
    if !is_ulid(&id) {
        let session = global.open()?;
        let request = GetDeviceRequest {
            device_id: worker.to_owned(),
            read: None,
        };
        let answer = session.client.get_device(request).await?;
        id = answer.device.unwrap_or_default().id;
        session.close().await;
    }
    palyra_types::Id::parse(&id).ok_or_else(|| {
        let message = format!("{worker:?} does not identify a device");
        Failure::local(Class::NotFound, message, "palyra device ls")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_pki::attestation::sign_statement;

    fn attested(key: &KeyPair) -> WorkerInfo {
        let id = palyra_types::Id::parse("01ARZ3NDEKTSV4RRFFQ69G5FAV").unwrap();
        let statement = Statement {
            worker_id: id.to_bytes().to_vec().into(),
            image: vec![1; 32].into(),
            wit_abi: "0.2.0".to_owned(),
            issued_at_ms: 5,
            ..Statement::default()
        };
        let bytes = statement.encode_to_vec();
        let signature = sign_statement(key, &bytes).unwrap();
        WorkerInfo {
            id: id.to_string(),
            attestation: Some(AttestationInfo {
                image: hex::encode([1; 32]),
                wit_abi: "0.2.0".to_owned(),
                issued_at_ms: 5,
                statement: bytes.into(),
                public_key: public_key(key).into(),
                signature: signature.into(),
                ..AttestationInfo::default()
            }),
            ..WorkerInfo::default()
        }
    }

    #[test]
    fn attestation_statement_is_verified_without_the_cluster() {
        let key = KeyPair::generate(&mut fill_random).unwrap();
        let good = attested(&key);
        assert_eq!(check(&good).signature, "good");
        assert_eq!(check(&WorkerInfo::default()).signature, "absent");
        let mut lied = good.clone();
        lied.attestation.as_mut().unwrap().image = hex::encode([2; 32]);
        assert!(
            check(&lied).problem.starts_with("image was signed as 0101"),
            "{:?}",
            check(&lied)
        );
        let mut other = good.clone();
        other.id = palyra_client::new_ulid();
        assert_eq!(check(&other).signature, "bad", "a statement of another worker");
        let mut forged = good;
        let stranger = KeyPair::generate(&mut fill_random).unwrap();
        forged.attestation.as_mut().unwrap().public_key = public_key(&stranger).into();
        assert_eq!(
            check(&forged).problem,
            "the signature does not match the statement"
        );
    }
}
