//! `palyrad join`: uses a join token to add a replica to a cluster and create its data directory.
//!
//! The server is trusted only if its TLS chain ends in the root CA that the token pins. Private keys are generated
//! locally and never sent. The request is saved to disk first, so a retry after a crash gets the same replica id.
//! `palyrad.toml` is written last. `palyrad run` then starts the replica.
//!
//! `--kek-command` runs before the token is used. The cluster reveals its KEK only to a replica that it has admitted,
//! so a command that prints another key is found later. The saved request lets the same token finish the join.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_backup::offline::kek_section;
use palyra_host::text;
use palyra_pki::join::JoinRequest as Proved;
use palyra_pki::layout::{self, NewConfig};
use palyra_pki::{Authority, JoinToken, Kek, KeyPair, Purpose, TrustBundle, TrustDomain};
use palyra_proto::cluster::v1 as wire;
use palyra_proto::cluster::v1::join_service_client::JoinServiceClient;
use palyra_proto::common::v1::ErrorDetail;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tonic::Status;
use zeroize::Zeroize as _;

use crate::app::cli::JoinArgs;
use crate::base::config::{Addresses, Config};
use crate::base::exit::{Code, Failure};
use crate::base::status::TRAILER;
use crate::data_dir::files::{self, NewFiles};
use crate::data_dir::kek::first_start::{self, Fetched};
use crate::net::dial::{self, Dialled};

/// The file that stores the keys of an unfinished join.
const PENDING: &str = "join.pending";
/// The timeout for one replica's response.
const ANSWER: Duration = Duration::from_secs(20);
/// The number of times that each endpoint in the token is tried.
const ROUNDS: u32 = 3;
/// The delay between rounds of attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// An unfinished join, as saved in the [`PENDING`] file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Pending {
    token_id: String,
    name: String,
    /// The replica's advertised addresses (peers, node, enrol, metrics). The cluster keeps those of the first attempt.
    addresses: [String; 4],
    authority_key: String,
    replica_key: String,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.authority_key.zeroize();
        self.replica_key.zeroize();
    }
}

/// Runs `palyrad join`.
pub(crate) async fn join(args: JoinArgs) -> Result<(), Failure> {
    let text = token_text(&args)?;
    let token = JoinToken::parse(token_in(&text)).map_err(|error| Failure::new(Code::Usage, error))?;
    if let Some(done) = already_joined(&args, &token)? {
        println!("{done}");
        return Ok(());
    }
    let addresses = addresses(&args)?;
    let line = args.kek_command.as_deref();
    let fetched = line
        .map(|line| first_start::fetch(line, &args.data_dir))
        .transpose()?;
    let pending = begin(&args, &token, addresses)?;
    let admitted = match ask_all(&args, &token, &pending).await {
        Ok(admitted) => admitted,
        Err(JoinError::Next(cause)) => {
            let next = "check that one of its replicas is running and reachable, then try again";
            let message = format!(
                "cluster {} did not admit this replica ({cause}); {next}",
                token.cluster_id
            );
            return Err(Failure::new(Code::Unreachable, message));
        }
        Err(JoinError::Refused(failure)) => {
            // The cluster rejected the join and has not recorded these keys, so discard them.
            files::remove(&args.data_dir.join(PENDING))?;
            return Err(failure);
        }
        // The cluster may have recorded the keys, so keep them for the next attempt.
        Err(JoinError::Final(failure)) => return Err(failure),
    };
    let replica_id = admitted.replica_id;
    if let Some(fetched) = &fetched {
        check_kek(&args.name, fetched, &admitted.kek)?;
    }
    let kek_command = fetched.as_ref().map(|fetched| fetched.command.as_slice());
    store(&args, &token, &admitted, kek_command)?;
    let config = args.data_dir.join(layout::CONFIG);
    println!(
        "joined cluster {} as replica {replica_id} ({}); start it with: {}",
        token.cluster_id,
        args.name,
        palyra_host::unit::start_command(&config)
            .unwrap_or(format!("palyrad run --config {}", config.display()))
    );
    Ok(())
}

/// Fails unless `--kek-command` has printed the cluster's current KEK.
fn check_kek(name: &str, fetched: &Fetched, current: &Kek) -> Result<(), Failure> {
    let id = current.id();
    if fetched.ring.get(&id).is_some() {
        return Ok(());
    }
    let printed: Vec<String> = fetched.ring.keys().iter().map(Kek::id).collect();
    let message = format!(
        "--kek-command prints the key {}, but the cluster's key encryption key is {id}; make it print the output of \
         `palyra vault kek export --out -`, and repeat this join with the same token and data directory; to give up \
         instead, run `palyra cluster remove-replica {name}`",
        printed.join(", ")
    );
    Err(Failure::new(Code::Auth, message))
}

fn token_text(args: &JoinArgs) -> Result<zeroize::Zeroizing<String>, Failure> {
    let text = match (&args.token, &args.token_file) {
        (Some(text), _) => text.clone(),
        (None, Some(path)) => text::read_argument(path, text::MAX).map_err(|error| {
            let message = format!("cannot read the token from {}: {error}", path.display());
            Failure::new(Code::Usage, message)
        })?,
        (None, None) => String::new(),
    };
    Ok(zeroize::Zeroizing::new(text))
}

/// Finds the one token in the saved output of `palyra cluster join-token`. Any other text is left for the parser.
fn token_in(text: &str) -> &str {
    let words = text.split(|it: char| it.is_whitespace() || it == '"');
    match Vec::from_iter(words.filter(|it| it.starts_with(JoinToken::PREFIX)))[..] {
        [token] => token,
        _ => text,
    }
}

/// Returns a message if this join has already completed, or `None` if the directory is empty or holds an unfinished
/// join. Fails if it holds anything else.
fn already_joined(args: &JoinArgs, token: &JoinToken) -> Result<Option<String>, Failure> {
    let dir = &args.data_dir;
    let config = dir.join(layout::CONFIG);
    if config.exists() {
        crate::services::backup::refuse_fenced(dir)?;
        let Config {
            replica: found, kek, ..
        } = Config::load(&config)?;
        if found.present_id() == token.cluster_id && found.name == args.name {
            if args.kek_command.is_some() && kek.command.is_empty() {
                let problem = format!(
                    "{} has joined already, with its key in {}, so --kek-command has no effect; set kek.command in \
                     {} (docs/guides/vault.md#the-kek-from-a-command)",
                    args.name,
                    layout::KEK,
                    config.display()
                );
                return Err(Failure::new(Code::Conflict, problem));
            }
            files::remove(&dir.join(PENDING))?;
            let run = format!("palyrad run --config {}", config.display());
            return Ok(Some(format!(
                "{} has joined already, as replica {}; start it with: {run}",
                args.name, found.id
            )));
        }
        let problem = format!(
            "{} is the data directory of replica {} ({}) of cluster {}; choose another --data-dir",
            dir.display(),
            found.id,
            found.name,
            found.present_id()
        );
        return Err(Failure::new(Code::Precondition, problem));
    }
    if dir.join(PENDING).exists() {
        return Ok(None);
    }
    // Some file systems create `lost+found` automatically.
    let foreign = |entry: &std::fs::DirEntry| entry.file_name() != "lost+found";
    let stranger = std::fs::read_dir(dir)
        .ok()
        .and_then(|entries| entries.flatten().find(foreign));
    match stranger {
        Some(entry) => {
            let problem = format!(
                "{} is not empty (it contains {:?}) and is not a replica's data directory; choose another --data-dir",
                dir.display(),
                entry.file_name()
            );
            Err(Failure::new(Code::Precondition, problem))
        }
        None => Ok(None),
    }
}

/// Returns the addresses that the new replica will advertise, in the order peers, node, enrol, metrics.
fn addresses(args: &JoinArgs) -> Result<[String; 4], Failure> {
    let text = config_text(args, "01JD7Z8QK3M5N7P9R1S3T5V7X9", "palyra.internal", 1);
    let Addresses {
        peers,
        node,
        enrol,
        metrics,
        // The QUIC and HTTP addresses are not part of the join. The replica announces them at its first start.
        quic: _,
        public: _,
        http: _,
    } = Config::parse(&text, Path::new("palyrad join"))?.advertised_addresses();
    Ok([peers, node, enrol, metrics])
}

fn config_text(args: &JoinArgs, cluster_id: &str, trust_domain: &str, replica_id: u64) -> String {
    layout::render_config(&NewConfig {
        cluster_id,
        trust_domain,
        replica_id,
        name: &args.name,
        listen_host: &args.listen_host,
        base_port: args.base_port,
        advertise_host: args.advertise_host.as_deref().unwrap_or(&args.listen_host),
    })
}

/// Loads the unfinished join, or creates a new one and saves it before any request is sent.
fn begin(args: &JoinArgs, token: &JoinToken, addresses: [String; 4]) -> Result<Pending, Failure> {
    let path = args.data_dir.join(PENDING);
    if path.exists() {
        let text = files::secret_text(&path)?;
        let pending: Pending = serde_json::from_str(&text).map_err(|error| {
            Failure::new(
                Code::Precondition,
                format!(
                    "{} is damaged: {error}; remove the data directory",
                    path.display()
                ),
            )
        })?;
        if pending.token_id != token.id || pending.name != args.name {
            let problem = format!(
                "{} contains an unfinished join of {:?} with another token; finish that join or remove the data \
                 directory",
                path.display(),
                pending.name
            );
            return Err(Failure::new(Code::Conflict, problem));
        }
        if pending.addresses != addresses {
            let problem = format!(
                "{} contains an unfinished join with the addresses {}; repeat it with the same addresses \
                 (--listen-host, --advertise-host, --base-port), and change them in {} afterwards",
                path.display(),
                pending.addresses.join(" "),
                layout::CONFIG
            );
            return Err(Failure::new(Code::Conflict, problem));
        }
        return Ok(pending);
    }
    let rng = &mut palyra_platform::fill_random;
    let key = |rng: &mut dyn palyra_pki::Entropy| KeyPair::generate(rng).map_err(anyhow::Error::from);
    let pending = Pending {
        token_id: token.id.clone(),
        name: args.name.clone(),
        addresses,
        authority_key: key(rng)?.to_pem().to_string(),
        replica_key: key(rng)?.to_pem().to_string(),
    };
    files::make_private_dir(&args.data_dir)?;
    let text = zeroize::Zeroizing::new(serde_json::to_string(&pending).map_err(anyhow::Error::from)?);
    files::replace(&path, text.as_bytes(), 0o600)?;
    Ok(pending)
}

/// The cluster's response to a join, verified and decrypted.
struct Admitted {
    /// The cluster's original id, used in credentials and encryption contexts. After a restore, the token's id differs.
    founding_id: String,
    replica_id: u64,
    trust_domain: String,
    roots: Vec<Vec<u8>>,
    authority: Authority,
    kek: Kek,
    peers: BTreeMap<u64, String>,
}

/// The reason why a join attempt at one endpoint failed.
enum JoinError {
    /// A temporary failure. Try the next endpoint.
    Next(String),
    /// The cluster rejected the join. Other endpoints would do the same.
    Refused(Failure),
    /// A fatal error. The cluster may or may not have admitted this replica.
    Final(Failure),
}

async fn ask_all(args: &JoinArgs, token: &JoinToken, pending: &Pending) -> Result<Admitted, JoinError> {
    let mut tried = Vec::new();
    for round in 0..ROUNDS {
        if round > 0 {
            tokio::time::sleep(PAUSE).await;
        }
        tried.clear();
        for endpoint in &token.endpoints {
            match ask(endpoint, args, token, pending).await {
                Ok(admitted) => return Ok(admitted),
                Err(JoinError::Next(cause)) => tried.push(format!("{endpoint}: {cause}")),
                Err(last) => return Err(last),
            }
        }
    }
    Err(JoinError::Next(tried.join("; ")))
}

async fn ask(
    endpoint: &str,
    args: &JoinArgs,
    token: &JoinToken,
    pending: &Pending,
) -> Result<Admitted, JoinError> {
    let Dialled { channel, end_point } = dial::pinned(endpoint, token.root_pin, &token.cluster_id)
        .await
        .map_err(|error| JoinError::Next(error.to_string()))?;
    let internal = |error: &dyn std::error::Error| JoinError::Final(Failure::new(Code::Internal, error));
    let authority_key = KeyPair::from_pem(&pending.authority_key).map_err(|error| internal(&error))?;
    let replica_key = KeyPair::from_pem(&pending.replica_key).map_err(|error| internal(&error))?;
    let authority_csr = authority_key.make_csr().map_err(|error| internal(&error))?;
    let replica_csr = replica_key.make_csr().map_err(|error| internal(&error))?;
    let proved = Proved {
        cluster_id: &token.cluster_id,
        token_id: &token.id,
        replica_csr: &replica_csr,
        authority_csr: &authority_csr,
        name: &args.name,
        addresses: &pending.addresses,
        server_end_point: end_point,
    };
    let [peer_addr, node_addr, enrol_addr, metrics_addr] = pending.addresses.clone();
    let request = wire::JoinRequest {
        token_id: token.id.clone(),
        proof: proved.proof(&token.secret).to_vec().into(),
        name: args.name.clone(),
        replica_csr: replica_csr.clone().into(),
        authority_csr: authority_csr.clone().into(),
        peer_addr,
        node_addr,
        enrol_addr,
        metrics_addr,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..Default::default()
    };
    let call = async { JoinServiceClient::new(channel).join(request).await };
    let answer = match tokio::time::timeout(ANSWER, call).await {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(status)) => return Err(refusal(&status)),
        Err(_) => {
            return Err(JoinError::Next(format!(
                "no answer within {} s",
                ANSWER.as_secs()
            )));
        }
    };
    open(token, &proved, authority_key, answer).map_err(|error| {
        let next = "nothing was stored; try again, and if it still fails, create another token with `palyra cluster \
            join-token --name NAME`";
        let message =
            format!("the response from {endpoint} does not match the token: {error:#}; {next}");
        JoinError::Final(Failure::new(Code::Auth, message))
    })
}

/// Classifies a gRPC error as retryable at another replica or as a rejection.
fn refusal(status: &Status) -> JoinError {
    let detail = status
        .metadata()
        .get_bin(TRAILER)
        .and_then(|value| value.to_bytes().ok())
        .and_then(|bytes| ErrorDetail::decode(bytes).ok());
    let Some(detail) = detail else {
        return JoinError::Next(status.message().to_owned());
    };
    let text = format!("{}: {}; {}", detail.code, detail.message, detail.next);
    // Try the next replica after an internal error too. It may be local, and the join may already have succeeded.
    if detail.retryable || detail.unknown || detail.class == "internal" {
        return JoinError::Next(text);
    }
    let code = match detail.class.as_str() {
        "denied" => Code::Auth,
        "invalid" => Code::Usage,
        "conflict" => Code::Conflict,
        _ => Code::Precondition,
    };
    JoinError::Refused(Failure::new(code, text))
}

/// Verifies that the response matches the token's cluster and root CA, and that the CA certificate is for our key.
fn open(
    token: &JoinToken,
    proved: &Proved<'_>,
    authority_key: KeyPair,
    answer: wire::JoinResponse,
) -> anyhow::Result<Admitted> {
    let present_id = if answer.restored_as.is_empty() {
        &answer.cluster_id
    } else {
        &answer.restored_as
    };
    anyhow::ensure!(
        *present_id == token.cluster_id,
        "the response is from cluster {present_id}"
    );
    let mut roots = vec![answer.root_certificate.to_vec()];
    roots.extend(answer.more_roots.iter().map(|root| root.to_vec()));
    let mut pinned = false;
    for root in &roots {
        pinned |= palyra_pki::identity::spki_sha256(root)? == token.root_pin;
    }
    anyhow::ensure!(
        pinned,
        "the root CA in the response does not match the token; was it rotated after the token was created?"
    );
    let id = answer.replica_id.to_string();
    let mut parts: Vec<&[u8]> = vec![
        answer.cluster_id.as_bytes(),
        answer.trust_domain.as_bytes(),
        id.as_bytes(),
        &answer.root_certificate,
        &answer.authority_certificate,
        &answer.replica_certificate,
        &answer.wrapped_kek,
    ];
    parts.extend(roots[1..].iter().map(Vec::as_slice));
    anyhow::ensure!(
        proved.check_answer_proof(&token.secret, &parts, &answer.proof),
        "the response is not authenticated by the token, so it came from someone else"
    );
    let kek = proved.unwrap_kek(&token.secret, &answer.wrapped_kek)?;
    let bundle = TrustBundle::new(
        &answer.cluster_id,
        TrustDomain::new(&answer.trust_domain)?,
        roots.clone(),
    )?;
    let authority = Authority::new(answer.authority_certificate.to_vec(), authority_key)?;
    let authority = std::sync::Arc::new(authority);
    // Issue a certificate and verify it against the root CA now, so that a bad chain fails the join.
    drop(crate::net::tls::Tls::new(
        std::sync::Arc::clone(&authority),
        bundle,
        answer.replica_id,
        palyra_pki::ca::HostNames::default(),
    )?);
    let authority = std::sync::Arc::into_inner(authority)
        .ok_or_else(|| anyhow::anyhow!("the intermediate CA is still in use"))?;
    let peers = answer
        .peers
        .into_iter()
        .map(|peer| (peer.replica_id, peer.peer_addr))
        .collect();
    Ok(Admitted {
        founding_id: answer.cluster_id,
        replica_id: answer.replica_id,
        trust_domain: answer.trust_domain,
        roots,
        authority,
        kek,
        peers,
    })
}

fn store(
    args: &JoinArgs,
    token: &JoinToken,
    admitted: &Admitted,
    kek_command: Option<&[String]>,
) -> Result<(), Failure> {
    let context = layout::authority_context(&admitted.founding_id, admitted.replica_id);
    let secret = admitted.authority.key().to_pkcs8();
    let sealed = admitted
        .kek
        .seal(
            Purpose::ReplicaKey,
            &context,
            secret,
            &mut palyra_platform::fill_random,
        )
        .map_err(anyhow::Error::from)?;
    let mut config = config_text(
        args,
        &admitted.founding_id,
        &admitted.trust_domain,
        admitted.replica_id,
    );
    let id = &token.cluster_id;
    if *id != admitted.founding_id {
        config = config.replacen("[replica]\n", &format!("[replica]\nrestored_as = \"{id}\"\n"), 1);
    }
    if let Some(command) = kek_command {
        config += &kek_section(command);
    }
    let new = NewFiles {
        kek: kek_command.is_none().then_some(&admitted.kek),
        authority_key_sealed: &sealed,
        authority_cert: admitted.authority.der(),
        root_certs: &admitted.roots,
        peers: admitted.peers.clone(),
        config: &config,
    };
    new.store(&args.data_dir)?;
    let pending: PathBuf = args.data_dir.join(PENDING);
    Ok(files::remove(&pending)?)
}

#[cfg(test)]
mod tests;
