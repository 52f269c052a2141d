//! `palyra cluster init`: bootstraps a cluster offline. It starts no replica.
//!
//! It creates the root CA, the key encryption key, the first replica's intermediate CA, the first operator's
//! credential, and the genesis log entry that records them. `palyra_pki::layout` defines the files.
//!
//! The data directory appears completely or not at all (staged, synced, renamed), and nothing is overwritten. The
//! genesis entry is validated by the state machine first. Private keys are written encrypted, except the operator's,
//! which only its owner can read. The root key is stored only in the genesis entry. With `--kek-command`, the key
//! encryption key comes from that command and is never written.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use palyra_backup::offline::kek_section;
use palyra_client::context::{Adding, Contexts, check_name};
use palyra_client::{Class, fill_random, new_ulid, wall_ms};
use palyra_host::files::{Folder, Mode, create_new, make_dir};
use palyra_host::unit::REPLICAS_DIR;
use palyra_pki::ca::{CaError, HostNames, IssuedCert};
use palyra_pki::layout::{self, NewConfig};
use palyra_pki::{
    Authority, Credential, Kek, KeyPair, Keyring, Purpose, Role, Root, SpiffeId, TrustBundle, TrustDomain,
};
use palyra_state::cluster::{Action, Addresses, Command, Genesis};
use palyra_state::identity::NewCertificate;
use palyra_state::{Actor, Digest, Envelope, Id, MemRead, Position};
use serde::Serialize;
use tokio::signal::unix::{Signal, SignalKind, signal};
use zeroize::Zeroizing;

use super::Init;
use crate::nouns::backup::offline::run_kek_command;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::table::facts;
use crate::shared::preflight::{refuse_context, refuse_existing};

/// The first replica's id.
const FIRST: u64 = 1;
const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
/// The lifetime of the first operator's certificate.
const OPERATOR_VALIDITY_MS: u64 = 365 * DAY_MS;
/// The lifetime of the replica certificate in the genesis entry. The replica issues itself new ones.
const REPLICA_VALIDITY_MS: u64 = 30 * DAY_MS;

/// A generated cluster that has not been written to disk yet.
struct NewCluster {
    cluster_id: String,
    trust_domain: TrustDomain,
    kek: Kek,
    /// The value for `kek.command`, or `None` if the KEK is stored in a file.
    kek_command: Option<Vec<String>>,
    authority_key_sealed: Vec<u8>,
    authority_cert: Vec<u8>,
    root_cert: Vec<u8>,
    root_pin: [u8; 32],
    genesis: Vec<u8>,
    credential: Credential,
}

/// Creates a cluster and prints the commands that the user should run next.
pub(crate) fn run(global: &Global, init: &Init) -> Result {
    let data_dir =
        std::path::absolute(&init.data_dir).map_err(|error| Failure::file("find", &init.data_dir, &error))?;
    refuse_existing(&data_dir)?;
    check_hosts(init)?;
    let home = Global::home()?;
    let newborn = conceive(init, wall_ms())?;
    let context = match &global.context {
        Some(name) => name.clone(),
        None => format!("palyra-{}", newborn.cluster_id[..8].to_ascii_lowercase()),
    };
    check_name(&context)?;
    refuse_context(&home, &context)?;
    let former = Contexts::load(&home)?.current;
    let _held = hold_signals();
    tell_left_over(&data_dir);
    let aside = write_aside(&data_dir, init, &newborn)?;
    // Save the credential first: a data directory without it would be a cluster that nobody can operate.
    let adding = Adding {
        endpoints: None,
        replace: false,
        make_current: true,
    };
    let added = Contexts::add(&home, &context, &newborn.credential, adding).map_err(Failure::from);
    let placed = added.and_then(|_| put_in_place(&aside, &data_dir).inspect_err(|_| forget(&home, &context)));
    if let Err(failure) = placed {
        // Best effort: a leftover staging directory has a different name, so it never becomes a replica.
        let _ = fs::remove_dir_all(&aside);
        return Err(failure);
    }
    if let Some(former) = former {
        note(&format!(
            "the current context is now {context}; to go back: palyra context use {former}"
        ));
    }
    report(global, init, &newborn, &data_dir, &context)
}

/// Defers signals, so that `init` is not left half done. A signal that cannot be caught may still leave a staging
/// directory behind, which the next `init` reports.
fn hold_signals() -> [Option<Signal>; 3] {
    [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ]
    .map(|kind| signal(kind).ok())
}

/// Reports staging directories that a killed `init` left next to `data_dir`. There is no need to look inside
/// `data_dir`, because a non-empty one is rejected anyway.
fn tell_left_over(data_dir: &Path) {
    let (Some(parent), Some(name)) = (data_dir.parent(), data_dir.file_name()) else {
        return;
    };
    let beginning = aside_prefix(name);
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(&beginning) {
            let path = entry.path();
            let path = path.display();
            note(&format!(
                "{path} is left over from an interrupted init and belongs to no cluster: rm -r {path}"
            ));
        }
    }
}

fn aside_prefix(name: &std::ffi::OsStr) -> String {
    format!(".{}.new-", name.to_string_lossy())
}

/// Removes the context of a cluster whose creation failed.
fn forget(home: &Path, context: &str) {
    let _ = Contexts::remove(home, context);
}

/// Rejects an unusable host or port range now. Otherwise the mistake would only appear when the second replica joins.
fn check_hosts(init: &Init) -> Result {
    let unspecified = |host: &str| {
        host.parse::<std::net::IpAddr>()
            .is_ok_and(|ip| ip.is_unspecified())
    };
    let advertised = init.advertise_host.as_deref().unwrap_or(&init.listen_host);
    if unspecified(advertised) {
        let message = format!("other machines cannot connect to the address {advertised}");
        return Err(Failure::usage(
            message,
            "give the host that others use to reach this machine: --advertise-host HOST",
        ));
    }
    if init.base_port == 0 || init.base_port.checked_add(layout::METRICS_PORT).is_none() {
        return Err(Failure::usage(
            format!("--base-port {} leaves no room for six ports", init.base_port),
            "--base-port 7440",
        ));
    }
    Ok(())
}

fn defect(what: &dyn std::fmt::Display) -> Failure {
    Failure::local(
        Class::Internal,
        format!("cannot create the cluster: {what}"),
        "palyra version",
    )
}

fn invalid(what: &dyn std::fmt::Display) -> Failure {
    Failure::usage(what, "palyra cluster init --help")
}

/// Generates the KEK, or takes it from `--kek-command` and also returns the value for `kek.command`.
fn first_kek(init: &Init) -> Result<(Kek, Option<Vec<String>>)> {
    let Some(line) = &init.kek_command else {
        return Ok((Kek::generate(&mut fill_random), None));
    };
    let output = run_kek_command(line, &init.data_dir)?;
    let ring = Keyring::from_text(&Zeroizing::new(output.keys)).map_err(|error| defect(&error))?;
    match ring.keys() {
        [kek] => Ok((kek.clone(), Some(output.command))),
        keys => Err(Failure::usage(
            format!("--kek-command prints {} keys; nothing was changed", keys.len()),
            "make it print only the key for the new cluster",
        )),
    }
}

/// Generates all keys and certificates, and the genesis entry that records them.
fn conceive(init: &Init, now_ms: u64) -> Result<NewCluster> {
    let rng = &mut fill_random;
    let cluster_id = new_ulid();
    let trust_domain = match &init.trust_domain {
        Some(text) => TrustDomain::new(text),
        None => TrustDomain::for_cluster(&cluster_id),
    };
    let trust_domain = trust_domain.map_err(|error| invalid(&error))?;
    let (kek, kek_command) = first_kek(init)?;
    let root = Root::create(&cluster_id, &trust_domain, now_ms, rng).map_err(|error| defect(&error))?;
    let key = KeyPair::generate(rng).map_err(|error| defect(&error))?;
    let csr = key.make_csr().map_err(|error| defect(&error))?;
    let signed = root
        .sign_authority(&csr, FIRST, now_ms, rng)
        .map_err(|error| defect(&error))?;
    let authority = Authority::new(signed.der, key).map_err(|error| defect(&error))?;
    let seal = |purpose, context: &[u8], key: &KeyPair| {
        kek.seal(purpose, context, key.to_pkcs8(), &mut fill_random)
            .map_err(|error| defect(&error))
    };
    let root_key_sealed = seal(Purpose::RootKey, &layout::root_context(&cluster_id), root.key())?;
    let authority_context = layout::authority_context(&cluster_id, FIRST);
    let authority_key_sealed = seal(Purpose::ReplicaKey, &authority_context, authority.key())?;
    let replica = replica_certificate(&authority, &trust_domain, init, now_ms)?;
    let (operator, credential) = first_operator(&authority, &root, &cluster_id, &trust_domain, init, now_ms)?;
    let genesis = Genesis {
        cluster_id: state_id(&cluster_id)?,
        trust_domain: trust_domain.to_string(),
        root_cert_der: root.der().to_vec().into(),
        root_key_sealed: root_key_sealed.into(),
        replica_name: init.name.clone(),
        addresses: addresses(init),
        authority_cert_der: authority.der().to_vec().into(),
        replica_certificate: recorded(&replica)?,
        operator_name: init.operator.clone(),
        operator_certificate: recorded(&operator)?,
    };
    Ok(NewCluster {
        genesis: first_entry(genesis, now_ms)?,
        root_pin: root.pin(),
        root_cert: root.der().to_vec(),
        authority_cert: authority.der().to_vec(),
        cluster_id,
        trust_domain,
        kek,
        kek_command,
        authority_key_sealed,
        credential,
    })
}

/// Encodes the genesis entry. It is applied to an empty state first, because an invalid name or address would otherwise
/// only be reported when the replica starts.
fn first_entry(genesis: Genesis, now_ms: u64) -> Result<Vec<u8>> {
    let command = Command {
        action: Some(Action::Genesis(genesis)),
    };
    let envelope = Envelope::new(
        state_id(&new_ulid())?,
        Actor::System,
        palyra_state::Command::Cluster(command),
    );
    let encoded = envelope.encode();
    let position = Position { term: 1, index: 1 };
    let applied = palyra_state::apply(&MemRead::new(), position, now_ms, &envelope, &encoded);
    applied
        .reply
        .map_err(|reject| Failure::usage(reject.message(), reject.next()))?;
    Ok(encoded)
}

fn state_id(text: &str) -> Result<Id> {
    Id::parse(text).ok_or_else(|| defect(&format!("{text} is not a ULID")))
}

fn advertise_host(init: &Init) -> &str {
    init.advertise_host.as_deref().unwrap_or(&init.listen_host)
}

fn addresses(init: &Init) -> Addresses {
    let at = |offset| layout::address(advertise_host(init), init.base_port, offset);
    Addresses {
        peer: at(layout::PEERS_PORT),
        node: at(layout::NODE_PORT),
        enrol: at(layout::ENROL_PORT),
        http: String::new(),
        // Metrics listen on loopback unless the configuration changes that.
        metrics: layout::address("127.0.0.1", init.base_port, layout::METRICS_PORT),
        quic: at(layout::QUIC_PORT),
        public: String::new(),
    }
}

/// A replica certificate for the genesis entry. Its key is dropped: a replica generates a new one at each start.
fn replica_certificate(
    authority: &Authority,
    domain: &TrustDomain,
    init: &Init,
    now_ms: u64,
) -> Result<IssuedCert> {
    let id = SpiffeId::replica(domain.clone(), FIRST).map_err(|error| defect(&error))?;
    let names = HostNames::from_hosts([init.listen_host.as_str(), advertise_host(init)]);
    issue(authority, &fresh_key()?, &id, REPLICA_VALIDITY_MS, &names, now_ms)
}

fn first_operator(
    authority: &Authority,
    root: &Root,
    cluster_id: &str,
    domain: &TrustDomain,
    init: &Init,
    now_ms: u64,
) -> Result<(IssuedCert, Credential)> {
    let id =
        SpiffeId::new(domain.clone(), Role::Operator, &init.operator).map_err(|error| invalid(&error))?;
    let key = fresh_key()?;
    let issued = issue(
        authority,
        &key,
        &id,
        OPERATOR_VALIDITY_MS,
        &HostNames::default(),
        now_ms,
    )?;
    let trust = TrustBundle::new(cluster_id, domain.clone(), vec![root.der().to_vec()])
        .map_err(|error| defect(&error))?;
    let chain = [issued.der.clone(), authority.der().to_vec()];
    let endpoint = layout::address(advertise_host(init), init.base_port, layout::NODE_PORT);
    let credential =
        Credential::new(&trust, vec![endpoint], &chain, &key).map_err(|error| invalid(&error))?;
    Ok((issued, credential))
}

fn fresh_key() -> Result<KeyPair> {
    KeyPair::generate(&mut fill_random).map_err(|error| defect(&error))
}

fn issue(
    authority: &Authority,
    key: &KeyPair,
    id: &SpiffeId,
    validity_ms: u64,
    names: &HostNames,
    now_ms: u64,
) -> Result<IssuedCert> {
    let csr = key.make_csr().map_err(|error| defect(&error))?;
    authority
        .issue_from_csr(&csr, id, validity_ms, names, now_ms, &mut fill_random)
        .map_err(|error| match error {
            // Invalid host names are the user's mistake, because they come from the command line.
            CaError::Names(what) => invalid(&what),
            other => defect(&other),
        })
}

fn recorded(issued: &IssuedCert) -> Result<NewCertificate> {
    let serial = hex::decode(&issued.serial).map_err(|error| defect(&error))?;
    Ok(NewCertificate {
        der: issued.der.clone().into(),
        spki: Digest::from_bytes(issued.spki_sha256),
        serial: serial.into(),
        not_before: issued.not_before_ms,
        not_after: issued.not_after_ms,
        authority: FIRST,
        authority_number: 0,
    })
}

/// The package gives its directory of replicas to the group of administrators, which not every user of sudo is in.
fn directory_failure(parent: &Path, path: &Path, error: &io::Error) -> Failure {
    if error.kind() != io::ErrorKind::PermissionDenied || parent != Path::new(REPLICAS_DIR) {
        return Failure::file("create the directory", path, error);
    }
    let message = format!("cannot create a directory in {REPLICAS_DIR}: {error}");
    let next =
        format!("join its group, and log in again: sudo usermod -aG $(stat -c %G {REPLICAS_DIR}) $USER");
    Failure::local(Class::Denied, message, next)
}

/// Writes and syncs all files in a staging directory next to `data_dir`. If `data_dir` already exists, stages inside it
/// instead, because it may be a separate volume.
fn write_aside(data_dir: &Path, init: &Init, newborn: &NewCluster) -> Result<PathBuf> {
    let name = data_dir
        .file_name()
        .ok_or_else(|| invalid(&format!("{} has no name", data_dir.display())))?;
    let parent = if data_dir.exists() {
        data_dir
    } else {
        data_dir.parent().unwrap_or(Path::new("/"))
    };
    let aside = parent.join(format!("{}{}", aside_prefix(name), std::process::id()));
    let tls = aside.join(layout::TLS_DIR);
    make_dir(&tls, 0o700, Folder::Any).map_err(|error| directory_failure(parent, &tls, &error))?;
    let mut config = layout::render_config(&NewConfig {
        cluster_id: &newborn.cluster_id,
        trust_domain: newborn.trust_domain.as_str(),
        replica_id: FIRST,
        name: &init.name,
        listen_host: &init.listen_host,
        base_port: init.base_port,
        advertise_host: advertise_host(init),
    });
    config.extend(newborn.kek_command.as_deref().map(kek_section));
    let kek: Zeroizing<String> = newborn.kek.to_text();
    let authority = layout::certificates_to_pem(&[&newborn.authority_cert]);
    let root = layout::certificates_to_pem(&[&newborn.root_cert]);
    let mut files: Vec<(&str, &[u8], u32)> = vec![
        (layout::AUTHORITY_KEY, &newborn.authority_key_sealed, 0o600),
        (layout::AUTHORITY_CERT, authority.as_bytes(), 0o644),
        (layout::ROOT_CERT, root.as_bytes(), 0o644),
        (layout::GENESIS, &newborn.genesis, 0o600),
        (layout::CONFIG, config.as_bytes(), 0o644),
    ];
    if newborn.kek_command.is_none() {
        files.push((layout::KEK, kek.as_bytes(), 0o600));
    }
    let written = files
        .iter()
        .try_for_each(|(name, contents, mode)| write_new(&aside.join(name), contents, *mode));
    let synced = written
        .and_then(|()| sync_dir(&aside.join(layout::TLS_DIR)))
        .and_then(|()| sync_dir(&aside));
    match synced {
        Ok(()) => Ok(aside),
        Err(failure) => {
            let _ = fs::remove_dir_all(&aside);
            Err(failure)
        }
    }
}

fn write_new(path: &Path, contents: &[u8], mode: u32) -> Result {
    let fail = |error: std::io::Error| Failure::file("write", path, &error);
    let mut file = create_new(path, Mode::from_bits(mode), Folder::Any).map_err(fail)?;
    file.write_all(contents).map_err(fail)?;
    file.sync_all().map_err(fail)
}

fn sync_dir(path: &Path) -> Result {
    let synced = File::open(path).and_then(|folder| folder.sync_all());
    synced.map_err(|error| Failure::file("sync", path, &error))
}

/// Moves the staged files to `data_dir`. The rename fails on a non-empty directory, so it cannot destroy files.
fn put_in_place(aside: &Path, data_dir: &Path) -> Result {
    if aside.parent() == Some(data_dir) {
        return move_up(aside, data_dir);
    }
    fs::rename(aside, data_dir).map_err(|error| Failure::file("make", data_dir, &error))?;
    sync_dir(data_dir.parent().unwrap_or(Path::new("/")))
}

/// Moves the staged files into an existing directory. The configuration file is moved last, because its presence marks
/// the directory as a replica's.
fn move_up(aside: &Path, data_dir: &Path) -> Result {
    let fail = |error: std::io::Error| Failure::file("fill", data_dir, &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(aside).map_err(fail)? {
        names.push(entry.map_err(fail)?.file_name());
    }
    names.sort_by_key(|name| name == layout::CONFIG);
    for name in names {
        fs::rename(aside.join(&name), data_dir.join(&name)).map_err(fail)?;
    }
    fs::remove_dir(aside).map_err(fail)?;
    sync_dir(data_dir)
}

#[derive(Serialize)]
struct InitView<'a> {
    cluster_id: &'a str,
    trust_domain: &'a str,
    root_pin: String,
    data_dir: &'a Path,
    config: PathBuf,
    replica: &'a str,
    operator: &'a str,
    context: &'a str,
    endpoints: &'a [String],
}

fn report(global: &Global, init: &Init, newborn: &NewCluster, data_dir: &Path, context: &str) -> Result {
    let born = InitView {
        cluster_id: &newborn.cluster_id,
        trust_domain: newborn.trust_domain.as_str(),
        root_pin: hex::encode(newborn.root_pin),
        data_dir,
        config: data_dir.join(layout::CONFIG),
        replica: &init.name,
        operator: &init.operator,
        context,
        endpoints: &newborn.credential.endpoints,
    };
    let (key, join_hint) = match newborn.kek_command {
        Some(_) => (
            "the key that --kek-command prints".to_owned(),
            "\nGive palyrad join --kek-command too, or it writes the key to disk.\n",
        ),
        None => (data_dir.join(layout::KEK).display().to_string(), ""),
    };
    let text = facts(&[
        ("cluster", format!("{} ({})", born.cluster_id, born.trust_domain)),
        ("root pin", born.root_pin.clone()),
        ("replica", format!("{} in {}", init.name, data_dir.display())),
        (
            "operator",
            format!(
                "{}, an admin; its credential is context {context:?}",
                init.operator
            ),
        ),
        (
            "keep safe",
            format!("{key}: it decrypts every stored key of the cluster"),
        ),
    ]);
    let next = format!(
        "\nnext: {}\nthen: palyra cluster status\n      \
         palyra cluster join-token --name r2   # three replicas tolerate one failure\n      \
         palyra pairing code                   # enrol the first machine\n",
        palyra_host::unit::start_command(&born.config).unwrap_or(format!(
            "palyrad run --config {}",
            crate::shared::hint::quoted(&born.config)
        ))
    );
    global.out().plain(&born, &(text + &next + join_hint))
}

#[cfg(test)]
mod tests;
