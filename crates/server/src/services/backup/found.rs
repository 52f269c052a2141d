//! Creates a new cluster from a copy of a lost cluster's database, with replica keys, configuration and an admin.
//!
//! `palyrad.toml` is written last, so a directory that contains it is complete. A failure leaves no files behind.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use palyra_backup::offline::{Restored, Target, kek_section, level_note};
use palyra_control::new_certificate;
use palyra_pki::ca::HostNames;
use palyra_pki::layout::{self, NewConfig};
use palyra_pki::{Authority, Credential, Kek, KeyPair, Keyring, Purpose, Role, SpiffeId, TrustBundle};
use palyra_platform::{fill_random, wall_ms};
use palyra_replica::{Identity, View, offline};
use palyra_state::backup::{self, Restore};
use palyra_state::cluster::{self, Addresses, Cluster};
use palyra_state::identity::NewCertificate;
use palyra_state::{Id, Position, Row, access, limits};
use toml::{Table, Value};

use super::copy::{self, Database};
use super::repairs::{Repairs, refusal};
use crate::base::config::Config;
use crate::base::exit::{Code, Failure, open_failure};
use crate::data_dir::files::{self, DataDirLock};

/// The lifetime of the replica and admin certificates that a restore issues. Both are renewed later.
const VALIDITY_MS: u64 = 30 * limits::DAY;
/// The configuration keys whose values are paths relative to the configuration file.
const PATHS: [(&str, &str); 5] = [
    ("http", "certificate"),
    ("http", "key"),
    ("oidc", "client_secret_file"),
    ("oidc", "client_key_file"),
    ("oidc", "ca_file"),
];

/// A restored cluster whose database is ready but whose other files are not yet written.
pub(super) struct Founded {
    pub(super) report: Restored,
    config: String,
    /// The KEK to write to disk, or `None` if `kek.command` supplies it.
    kek: Option<Kek>,
    authority: Vec<u8>,
    authority_key_sealed: Vec<u8>,
    roots: Vec<Vec<u8>>,
}

impl Founded {
    /// Creates the new cluster in `database`. Reuses the configuration in the data directory `former`, if given.
    pub(super) fn on(
        database: Database,
        ring: &Keyring,
        target: &Target,
        former: Option<&Path>,
        source: String,
        file: Option<backup::Backup>,
    ) -> Result<Founded, Failure> {
        let view = database.view()?;
        let born = copy::cluster_of(&view)?;
        let mut keys = copy::keys_of(&view, ring)?;
        let identity = Identity {
            cluster_id: Id::from_bytes(palyra_platform::new_ulid_bytes()),
            replica_id: born.next_replica_id,
        };
        let mut report = report_of(&view, identity, target);
        let text = config_text(&born, identity, target, former, &mut report.notes)?;
        let config = Config::parse(&text, Path::new(layout::CONFIG))?;
        let level = palyra_state::cluster::restored_level(born.feature_level, report.held);
        let own = palyra_state::limits::FEATURE_LEVEL;
        report.notes.extend(level_note(born.feature_level, level, own));
        report.notes.extend(former.and_then(|dir| kek_note(&config, dir)));
        check_kek_command(target, ring, &keys.kek)?;
        let told = config.advertised_addresses();
        (report.replica, report.endpoint) = (config.replica.name.clone(), told.node.clone());
        let repairs = Repairs::plan(&view, ring, &mut keys, target.reset_time, &mut report.notes)?;
        let roots = repairs.roots;
        let issued = Issued::by(&keys, &config, &roots, &report.operator).map_err(|error| {
            Failure::new(
                Code::Usage,
                format!("{error:#}; check the names, and this machine's clock"),
            )
        })?;
        let restore = Restore {
            cluster_id: identity.cluster_id,
            source,
            backup: file,
            replica_name: config.replica.name,
            addresses: Addresses {
                peer: told.peers,
                node: told.node,
                enrol: told.enrol,
                http: String::new(),
                metrics: told.metrics,
                quic: told.quic,
                public: String::new(),
            },
            authority_cert_der: issued.authority.clone().into(),
            replica_certificate: issued.replica,
            operator_name: report.operator.clone(),
            operator_certificate: issued.operator,
            readmits: !target.no_readmit,
            holds: target.hold,
            correction: repairs.correction,
            extended_roots: repairs.extended_roots,
        };
        let last = view.position().unwrap_or(Position { term: 0, index: 0 });
        let (at, applied) = backup::restore(&view, last, wall_ms(), &restore)
            .map_err(|reject| refusal(&reject, repairs.uncorrected))?;
        (report.ended, report.credential) = (ended(&applied.rows), issued.credential);
        offline::refound(&database.0, identity, at, applied.writes, level)
            .map_err(|error| open_failure(&error))?;
        report.missing_blobs = super::blobs::by_holder(&database.view()?);
        Ok(Founded {
            report,
            config: text,
            kek: config.kek.command.is_empty().then_some(keys.kek),
            authority: issued.authority,
            authority_key_sealed: issued.authority_key_sealed,
            roots,
        })
    }
}

/// Returns a note on the source of the KEK, for a cluster that is recovered from the data directory `former`.
fn kek_note(config: &Config, former: &Path) -> Option<String> {
    let note = if !config.kek.command.is_empty() {
        "kek.command runs in the new data directory: copy the files that it needs from the old one"
    } else if !former.join(layout::KEK).exists() {
        "the new data directory stores its key in kek.key: remove that file if you use kek.command"
    } else {
        return None;
    };
    Some(note.to_owned())
}

/// Fails unless `--kek-command` has printed `current`. The new key of an unfinished rekey can decrypt the current key
/// in the state, but a start needs the current key itself.
fn check_kek_command(target: &Target, printed: &Keyring, current: &Kek) -> Result<(), Failure> {
    let id = current.id();
    if target.kek_command.is_none() || printed.get(&id).is_some() {
        return Ok(());
    }
    let message =
        format!("--kek-command does not print the backup's key {id}; make it print that key as well");
    Err(Failure::new(Code::Auth, message))
}

fn report_of(view: &View, identity: Identity, target: &Target) -> Restored {
    let wanted = target.operator.as_deref().unwrap_or("restored");
    let mut names = [wanted.to_owned()]
        .into_iter()
        .chain((2..).map(|number| format!("{wanted}-{number}")));
    let members = cluster::replicas(view)
        .into_iter()
        .filter(cluster::Replica::is_member);
    let held = backup::will_hold(view, target.hold);
    Restored {
        held,
        cluster_id: identity.cluster_id.to_string(),
        former_cluster_id: backup::cluster_id(view).unwrap_or_default().to_string(),
        last_index: view.index(),
        last_at_ms: palyra_state::clock(view),
        state_hash: palyra_state::state_hash(view).to_string(),
        contents: copy::contents_of(view),
        former_endpoints: members.map(|member| member.addresses.node).collect(),
        operator: names
            .find(|name| access::operator(view, name).is_none())
            .unwrap_or_default(),
        notes: backup::caveats(view, !target.no_readmit, held),
        ..Restored::default()
    }
}

fn ended(rows: &[Row]) -> BTreeMap<String, usize> {
    let kinds = [
        ("jobs", "dispatch.finished"),
        ("runs", "run."),
        ("tasks", "task.finished"),
        ("grants", "grant.revoked"),
        ("pairing_codes", "pairing.code_revoked"),
    ];
    let count = |action| {
        let subjects = rows
            .iter()
            .filter(|row| row.action.starts_with(action))
            .map(|row| &row.subject);
        subjects.collect::<std::collections::BTreeSet<_>>().len()
    };
    kinds
        .map(|(kind, action)| (kind.to_owned(), count(action)))
        .into()
}

/// Builds the new cluster's configuration. Starts from the old file (or the default) and sets the new identity and
/// options.
fn config_text(
    born: &Cluster,
    identity: Identity,
    target: &Target,
    former: Option<&Path>,
    notes: &mut Vec<String>,
) -> anyhow::Result<String> {
    let host = target.listen_host.as_deref().unwrap_or("127.0.0.1");
    let mut text = match former {
        Some(dir) => palyra_host::text::read(&dir.join(layout::CONFIG))?,
        None => layout::render_config(&NewConfig {
            cluster_id: &born.cluster_id.to_string(),
            trust_domain: &born.trust_domain,
            replica_id: identity.replica_id,
            name: "r1",
            listen_host: host,
            base_port: layout::BASE_PORT,
            advertise_host: host,
        }),
    };
    text.extend(target.kek_command.as_deref().map(kek_section));
    let mut config: Table = text.parse()?;
    for (section, key) in PATHS {
        let path = config.get(section).and_then(|section| section.get(key)?.as_str());
        if let Some(path) = path.filter(|path| Path::new(path).is_relative()) {
            notes.push(format!(
                "{section}.{key} names {path}: copy that file from the old data directory"
            ));
        }
    }
    let advertised = target
        .advertise_host
        .clone()
        .or(target.listen_host.clone().filter(|host| is_reachable(host)));
    let changes = [
        (
            "replica",
            "id",
            Some(Value::from(i64::try_from(identity.replica_id)?)),
        ),
        (
            "replica",
            "restored_as",
            Some(identity.cluster_id.to_string().into()),
        ),
        ("replica", "data_dir", Some(".".into())),
        ("replica", "name", target.name.clone().map(Value::from)),
        ("listen", "host", target.listen_host.clone().map(Value::from)),
        (
            "listen",
            "base_port",
            target.base_port.map(|port| i64::from(port).into()),
        ),
        ("advertise", "host", advertised.map(Value::from)),
    ];
    for (section, key, value) in changes {
        if let (Value::Table(section), Some(value)) =
            (config.entry(section).or_insert(Table::new().into()), value)
        {
            section.insert(key.to_owned(), value);
        }
    }
    Ok(format!(
        "# One replica of a Palyra cluster; docs/reference/configuration.md explains every key.\n\n{config}"
    ))
}

fn is_reachable(host: &str) -> bool {
    !host
        .parse::<std::net::IpAddr>()
        .is_ok_and(|ip| ip.is_unspecified())
}

/// The new replica's intermediate CA and the certificates issued for the new cluster.
struct Issued {
    authority: Vec<u8>,
    authority_key_sealed: Vec<u8>,
    replica: NewCertificate,
    operator: NewCertificate,
    credential: String,
}

impl Issued {
    fn by(keys: &copy::Keys, config: &Config, roots: &[Vec<u8>], operator: &str) -> anyhow::Result<Issued> {
        let (id, founding_id, domain) = (
            config.replica.id,
            &config.replica.cluster_id,
            keys.root.trust_domain(),
        );
        let key = KeyPair::generate(&mut fill_random)?;
        let signed = keys
            .root
            .sign_authority(&key.make_csr()?, id, wall_ms(), &mut fill_random)?;
        let context = layout::authority_context(founding_id, id);
        let authority_key_sealed =
            keys.kek
                .seal(Purpose::ReplicaKey, &context, key.to_pkcs8(), &mut fill_random)?;
        let authority = Authority::new(signed.der.clone(), key)?;
        let (now, rng) = (wall_ms(), &mut fill_random);
        // This certificate is only recorded in the state. The replica issues itself a new one at each start.
        let (holder, csr) = (
            SpiffeId::replica(domain.clone(), id)?,
            KeyPair::generate(rng)?.make_csr()?,
        );
        let replica = keys
            .root
            .issue_from_csr(&csr, &holder, VALIDITY_MS, &config.host_names(), now, rng)?;
        let (holder, key) = (
            SpiffeId::new(domain.clone(), Role::Operator, operator)?,
            KeyPair::generate(rng)?,
        );
        let operator = authority.issue_from_csr(
            &key.make_csr()?,
            &holder,
            VALIDITY_MS,
            &HostNames::default(),
            now,
            rng,
        )?;
        let (replica, operator) = (new_certificate(&replica, 0)?, new_certificate(&operator, id)?);
        let trust = TrustBundle::new(founding_id, domain.clone(), roots.to_vec())?;
        let chain = [operator.der.to_vec(), signed.der.clone()];
        let credential = Credential::new(&trust, vec![config.advertised_addresses().node], &chain, &key)?;
        Ok(Issued {
            authority: signed.der,
            authority_key_sealed,
            replica,
            operator,
            credential: credential.to_json()?.to_string(),
        })
    }
}

/// An initially empty data directory. Its contents are removed on drop unless it was completed.
pub(super) struct NewDataDir {
    dir: PathBuf,
    is_new: bool,
    _lock: DataDirLock,
}

impl NewDataDir {
    pub(super) fn make(dir: &Path) -> Result<NewDataDir, Failure> {
        let refuse_content = || match files::is_vacant(dir) {
            true => Ok(()),
            false => Err(Failure::new(
                Code::Precondition,
                format!("{} is not empty; choose another --data-dir", dir.display()),
            )),
        };
        refuse_content()?;
        let is_new = !dir.exists();
        files::make_private_dir(dir)?;
        let lock = DataDirLock::take(dir)?;
        // Check again: another restore may have run before we took the lock.
        refuse_content()?;
        Ok(NewDataDir {
            dir: dir.to_owned(),
            is_new,
            _lock: lock,
        })
    }

    pub(super) fn complete(self, founded: Founded) -> Result<Restored, Failure> {
        let put = |name, contents: &[u8], mode| files::replace(&self.dir.join(name), contents, mode);
        files::make_private_dir(&self.dir.join(layout::DB))?;
        files::make_private_dir(&self.dir.join(layout::TLS_DIR))?;
        if let Some(kek) = &founded.kek {
            put(layout::KEK, kek.to_text().as_bytes(), 0o600)?;
        }
        put(layout::AUTHORITY_KEY, &founded.authority_key_sealed, 0o600)?;
        put(
            layout::AUTHORITY_CERT,
            layout::certificates_to_pem(&[&founded.authority]).as_bytes(),
            0o644,
        )?;
        put(
            layout::ROOT_CERT,
            layout::certificates_to_pem(&founded.roots).as_bytes(),
            0o644,
        )?;
        files::mark_started(&self.dir)?;
        put(layout::CONFIG, founded.config.as_bytes(), 0o644)?;
        Ok(founded.report)
    }
}

impl Drop for NewDataDir {
    fn drop(&mut self) {
        if self.dir.join(layout::CONFIG).exists() {
            return;
        }
        for name in [
            layout::DB,
            layout::TLS_DIR,
            layout::KEK,
            layout::STARTED,
            crate::services::blobs::DIRECTORY,
            super::replay::LATER_AUDIT,
            layout::LOCK,
        ] {
            let path = self.dir.join(name);
            let _ = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path));
        }
        if self.is_new {
            let _ = fs::remove_dir(&self.dir);
        }
    }
}
