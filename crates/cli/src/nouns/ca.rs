//! `palyra ca`: shows and rotates the cluster's root and intermediate CAs.

mod view;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use palyra_client::context::read_text;
use palyra_client::{Class, Client};
use palyra_host::files::{Folder, Mode, replace};
use palyra_pki::KeyPair;
use palyra_proto::ca::v1::{
    AdvanceRootRequest, BeginRootRequest, RevertRootRequest, RotateAuthorityRequest, StatusResponse,
};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::nouns::cluster::replica_id;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::{Source, note};
use crate::shared::session::Session;
use crate::shared::values::{one_of, required_reason};

/// The maximum number of nodes that `--all` lists.
const ALL: u32 = 10_000;

/// The subcommands of `palyra ca`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the replicas' intermediate CAs
    #[command(visible_alias = "list", after_help = "Example:\n  palyra ca ls")]
    Ls,
    /// Show the root and intermediate CAs, the progress of a rotation, and who has not yet acknowledged it
    #[command(
        visible_aliases = ["describe", "get"],
        after_help = "Example:\n  palyra ca status\n  palyra ca status --all -o json"
    )]
    Status {
        /// List every node that has not acknowledged the rotation, not only the first few
        #[arg(long)]
        all: bool,
    },
    /// Print the cluster's root certificates as PEM, for clients of the HTTP API
    #[command(after_help = "Example:\n  palyra ca export > palyra-ca.pem")]
    Export {
        /// The file to write. Default: standard output
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Rotate the intermediate CAs or the root CA, without downtime
    #[command(subcommand)]
    Rotate(Rotate),
}

/// The subcommands of `palyra ca rotate`.
#[derive(Debug, Subcommand)]
pub(crate) enum Rotate {
    /// Give replicas new intermediate CAs. Certificates from the old CAs stay valid until they expire
    #[command(
        after_help = "Example:\n  palyra ca rotate authority --replica r2 --reason \"its disk was copied\"\n  \
                      palyra ca rotate authority --all"
    )]
    Authority(Authority),
    /// Rotate the root CA: run `begin`, then `advance` twice. `revert` undoes a step
    #[command(subcommand)]
    Root(Root),
}

/// The options of `palyra ca rotate authority`.
#[derive(Debug, Args)]
pub(crate) struct Authority {
    /// The name or id of the replica whose intermediate CA to rotate
    #[arg(
        long,
        value_name = "REPLICA",
        conflicts_with = "all",
        required_unless_present = "all"
    )]
    replica: Option<String>,
    /// Rotate the intermediate CAs of all replicas
    #[arg(long)]
    all: bool,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// The steps of a root CA rotation.
#[derive(Debug, Subcommand)]
pub(crate) enum Root {
    /// Start a rotation: distribute a new root CA, which is trusted together with the old one
    #[command(
        after_help = "Example:\n  palyra ca rotate root begin --reason \"yearly\"\n  \
                      palyra ca rotate root begin --cert root.pem --key root.key"
    )]
    Begin {
        /// Import this root certificate (PEM). Default: the cluster generates a new root CA
        #[arg(long, value_name = "FILE", requires = "key")]
        cert: Option<PathBuf>,
        /// The private key (PEM) of the certificate given with --cert
        #[arg(long, value_name = "FILE", requires = "cert")]
        key: Option<PathBuf>,
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Advance the rotation. Run it once to sign with the new root CA, and again to retire the old one
    #[command(after_help = "Example:\n  palyra ca rotate root advance\n  \
         palyra ca rotate root advance --force --reason \"web-7 is scrapped\"\n\n\
         Fails until every node and operator has acknowledged the current phase. Check with: palyra ca status")]
    Advance {
        /// Advance even if some nodes have not acknowledged this phase. Those nodes must be paired again
        #[arg(long, requires = "reason")]
        force: bool,
        /// The reason, recorded in the journal
        #[arg(long)]
        reason: Option<String>,
        #[command(flatten)]
        from: FromPhase,
    },
    /// Undo the last phase of the rotation. In the first phase, this cancels the rotation
    #[command(after_help = "Example:\n  palyra ca rotate root revert --reason \"wrong week\"")]
    Revert {
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        #[command(flatten)]
        from: FromPhase,
    },
    /// Show the progress of the root CA rotation
    #[command(visible_aliases = ["get", "describe"], after_help = "Example:\n  palyra ca rotate root status")]
    Status,
}

/// The `--from` option of `advance` and `revert`, which checks the current phase.
#[derive(Debug, Args)]
pub(crate) struct FromPhase {
    /// Fail unless the rotation is currently in this phase
    #[arg(
        long,
        value_name = "PHASE",
        default_value = "",
        hide_default_value = true,
        value_parser = one_of(&["distribute", "issue"])
    )]
    from: String,
}

/// Runs a subcommand of `palyra ca`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    // Acknowledge the current root CAs first, because the rotation may be waiting only for this operator.
    session.follow_trust().await;
    let client = &session.client;
    match verb {
        Verb::Ls => view::list(global.out(), &client.ca_status(0).await?)?,
        Verb::Export { out } => {
            let roots = match session.stored() {
                // Read the credential again: `follow_trust` has just rewritten it if the roots changed.
                Ok(stored) => stored.context.credential(&stored.home)?.roots.clone(),
                Err(_) => {
                    let roots = client
                        .ca_status(0)
                        .await?
                        .roots
                        .into_iter()
                        .filter(|root| root.status != "retired");
                    palyra_pki::layout::certificates_to_pem(&Vec::from_iter(
                        roots.map(|root| root.certificate),
                    ))
                }
            };
            match out.filter(|path| path != Path::new("-")) {
                Some(path) => replace(&path, roots.as_bytes(), Mode::Umask(0o666), Folder::Any)
                    .map_err(|error| Failure::file("write", &path, &error))?,
                None => global.out().write(&roots)?,
            }
        }
        Verb::Status { all } => status(global, client, all).await?,
        Verb::Rotate(Rotate::Authority(ask)) => rotate_authority(global, client, ask).await?,
        Verb::Rotate(Rotate::Root(root)) => rotate_root(global, &session, root).await?,
    }
    session.close().await;
    Ok(())
}

async fn status(global: &Global, client: &Client, all: bool) -> Result {
    let answer = client.ca_status(if all { ALL } else { 0 }).await?;
    view::print(global.out(), &answer)
}

#[derive(Serialize)]
struct RotationsView {
    asked: u32,
}

async fn rotate_authority(global: &Global, client: &Client, ask: Authority) -> Result {
    let replica_id = match &ask.replica {
        Some(replica) => replica_id(client, replica).await?,
        None => 0,
    };
    let request = RotateAuthorityRequest {
        request_id: global.request_id(),
        replica_id,
        reason: ask.reason,
    };
    let answer = client.rotate_authority(request).await?;
    let asked = RotationsView { asked: answer.asked };
    let rendered = match answer.asked {
        0 => "already requested; the replica rotates as soon as it is running".to_owned(),
        1 => "1 replica is creating a new intermediate CA".to_owned(),
        more => format!("{more} replicas are creating new intermediate CAs"),
    };
    let facts = [("rotation", rendered), ("next", "palyra ca status".to_owned())];
    global.out().one(&asked, Source::from(answer.write), &facts)
}

#[derive(Serialize)]
struct PhaseView<'a> {
    phase: &'a str,
    generation: u64,
    step: u64,
}

async fn rotate_root(global: &Global, session: &Session, root: Root) -> Result {
    let client = &session.client;
    let request_id = global.request_id();
    let write = match root {
        Root::Status => return status(global, client, false).await,
        Root::Begin { cert, key, reason } => {
            let (certificate, key) = match (cert, key) {
                (Some(cert), Some(key)) => imported(&cert, &key)?,
                _ => (Vec::new(), Vec::new()),
            };
            let request = BeginRootRequest {
                request_id,
                reason,
                certificate: certificate.into(),
                key: key.into(),
            };
            client.begin_root(request).await?.write
        }
        Root::Advance { force, reason, from } => {
            if force {
                required_reason(reason.as_deref().unwrap_or_default())?;
            }
            let request = AdvanceRootRequest {
                request_id,
                from: from.from,
                force,
                reason: reason.unwrap_or_default(),
            };
            client.advance_root(request).await?.write
        }
        Root::Revert { reason, from } => {
            let request = RevertRootRequest {
                request_id,
                from: from.from,
                reason,
            };
            client.revert_root(request).await?.write
        }
    };
    let index = write.as_ref().map_or(0, |write| write.index);
    session.follow_trust().await;
    let now = client.clone().at_least(index).ca_status(0).await?;
    let moved = PhaseView {
        phase: &now.phase,
        generation: now.generation,
        step: now.step,
    };
    let facts = [
        ("phase", now.phase.clone()),
        ("means", view::meaning(&now.phase).to_owned()),
        ("next", next(&now)),
    ];
    global.out().one(&moved, Source::from(write), &facts)
}

/// The operator's next step in the rotation.
fn next(now: &StatusResponse) -> String {
    match now.phase.as_str() {
        "idle" => "nothing; palyra ca status shows who still has the old trust bundle".to_owned(),
        _ => "check palyra ca status, and when everyone has acknowledged: palyra ca rotate root advance"
            .to_owned(),
    }
}

/// Reads a root CA from PEM files. Returns the certificate as DER and the key as PKCS#8 DER.
fn imported(cert: &Path, key: &Path) -> Result<(Vec<u8>, Vec<u8>)> {
    let read = |path: &Path| {
        let text = read_text(path).map_err(|error| Failure::file("read", path, &error))?;
        Ok::<_, Failure>(Zeroizing::new(text))
    };
    let bad = |path: &Path, cause: String| {
        let message = format!("{} is unusable: {cause}", path.display());
        Failure::local(
            Class::Invalid,
            message,
            "give one certificate and its P-256 key, both as PEM",
        )
    };
    let text = read(cert)?;
    let certificates = palyra_pki::layout::certificates_from_pem(&text).unwrap_or_default();
    let [certificate] = certificates.as_slice() else {
        return Err(bad(
            cert,
            format!("it contains {} certificates", certificates.len()),
        ));
    };
    let text = read(key)?;
    let pair = KeyPair::from_pem(&text).map_err(|error| bad(key, error.to_string()))?;
    note("the key is sent to the cluster, which stores it encrypted; delete the file after the rotation");
    Ok((certificate.clone(), pair.to_pkcs8().to_vec()))
}
