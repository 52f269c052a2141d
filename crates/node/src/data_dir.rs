//! [`DataDir`]: the node's data directory, with its layout, reading and writing.
//!
//! ```text
//! PALYRA-NODE              marker file with the format version
//! node.toml                user's configuration: name, labels, capability files
//! identity/credential.json key, certificates, roots, replicas (0600); replaced as a whole
//! identity/next.json       a renewed credential that has not been used yet (0600)
//! identity/renewal.json    renewal counter, and the key of an unanswered renewal (0600)
//! identity/node.json       device id, name, known replicas
//! identity/pending.json    a pairing that awaits approval (0600)
//! identity/ways.json       further addresses of the cluster, and the way that worked last
//! bundles/NAME/            the installed and the kept version of a bundle; see `palyra_bundle::store`
//! jobs/ID/                 the input and output files of a running job
//! ledger/ledger.log        started jobs and unreported results
//! ledger/.palyra-reserve/  spare files, with which small files are written on a full disk
//! logs/agent.log           output of the background process
//! mcp/NAME.json            the last known tools of an MCP server
//! mcp/NAME/                its default working directory
//! upgrades/                versions of the agent from the cluster, and which of them to start
//! worker/records/          one record for each lease that is not fully cleaned up
//! worker/leases/           the leases' directories
//! run/proxy.json           the saved `--proxy` and proxy variables (0600)
//! run/                     lock, process id and socket of the running agent
//! ```
//!
//! Invariants: files are replaced atomically and durably; secrets are readable only by their owner from the moment they
//! exist; a directory without the marker is adopted only if it is empty.

pub(crate) mod installed;
pub(crate) mod lock;
mod reserve;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use palyra_client::context::read_text;
use palyra_host::error::{Error, Kind, Result};
use palyra_pki::Credential;
use palyra_worker::files::{make_dir, sync_parent, write_atomic};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::base::sys;

const MARK: &str = "PALYRA-NODE";
const FORM: &str = "palyra node data folder, form 1\n";
const FORM_START: &str = "palyra node data folder, form ";
const MAX_FILE: u64 = 1 << 20;
/// The data directories of the install script, when root runs it, and of the packages.
const SERVICE_DIRS: [&str; 2] = ["/var/lib/palyra-node", "/var/lib/palyra-agent"];
const EXAMPLE: &str = "\
# This node's settings. The agent's `restart` command applies them; `reload` applies only `capabilities`.
# name = \"web-1\"
# labels = { site = \"brno\" }
# capabilities = [\"capabilities.toml\"]
# lost_after = \"24h\"   # away for longer, it is gone and nothing waits for it; or \"never\"
# transport = \"auto\"   # QUIC, and gRPC where UDP does not get through; or quic, grpc, websocket
# proxy = \"http://proxy.example:3128\"   # or \"none\"; default: HTTPS_PROXY
# [worker]               # run other people's work: docs/guides/workers.md
";

/// A replica's id and addresses, as stored by the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownReplica {
    /// The replica's id, or 0 if unknown.
    pub replica_id: u64,
    /// The address for node connections, `host:port`.
    pub node_addr: String,
    /// The address for enrolment, `host:port`. May be empty.
    pub enrol_addr: String,
    /// The UDP address for QUIC, `host:port`. Empty if unknown or not offered.
    #[serde(default)]
    pub quic_addr: String,
    /// The public port or its load balancer, `host:port`. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub public_addr: String,
    /// Whether the replica is a standby or a spare. It completes handshakes, but serves no node until it takes over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub passive: bool,
}

/// The public part of the node's identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The device id, a ULID.
    pub device_id: String,
    /// The name that the operator saw when the node was paired.
    pub name: String,
    /// The cluster's id.
    pub cluster_id: String,
    /// The last known list of replicas. Never empty.
    pub replicas: Vec<KnownReplica>,
}

/// The contents of `node.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The node's name; the host name when absent.
    pub name: Option<String>,
    /// Labels, for operators to select by.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Capability files, relative to the data directory.
    #[serde(default)]
    pub capabilities: Vec<PathBuf>,
    /// How long the node may be offline before it counts as gone: `24h`, `30d`, `never`.
    #[serde(default)]
    pub lost_after: Option<String>,
    /// The maximum number of concurrent jobs across all capabilities. Default: 256.
    pub concurrency: Option<u32>,
    /// The maximum number of jobs queued for this node. Default: 1024.
    pub queue_limit: Option<u32>,
    /// The transport: `auto`, `quic`, `grpc` or `websocket`. Default: `auto`.
    pub transport: Option<String>,
    /// The HTTP proxy, `http://[USER:PASSWORD@]HOST:PORT`, or `none`. Default: the proxy variables.
    pub proxy: Option<String>,
    /// The HTTP proxy through which an egress proxy reaches servers: a URL, `environment` or `none`. Default: `none`.
    pub egress_upstream_proxy: Option<String>,
    /// The kind of link: `standard` or `metered`. Default: `standard`.
    pub link: Option<String>,
    /// The limit on the sum of all file transfers, such as `2MB/s`. Default: `none`.
    pub transfer_rate: Option<String>,
    /// The list of the keys that may sign bundles, relative to the data directory.
    pub trusted_keys: Option<PathBuf>,
    /// How long a new version of the agent has to connect and pass its check. Default: `5m`.
    pub upgrade_timeout: Option<String>,
    /// A program and its arguments, which must succeed before a new version of the agent is kept.
    #[serde(default)]
    pub upgrade_check: Vec<String>,
    /// How long a service may postpone its restart, or a reboot. Default: `5m`.
    pub max_postpone: Option<String>,
    /// The worker configuration. If present, the node is a worker.
    pub worker: Option<palyra_worker::config::Config>,
}

/// A validated data directory of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataDir {
    dir: PathBuf,
}

/// `$XDG_DATA_HOME/palyra/node`, or `~/.local/share/palyra/node`. On Windows it is `%ProgramData%\palyra-node` for
/// an administrator, and `%LocalAppData%\palyra\node` for other users.
pub fn default_dir() -> PathBuf {
    sys::default_dir()
}

/// The default directory if it holds a node, or else that of a service which this user can read.
pub fn existing_dir() -> PathBuf {
    let mut all = std::iter::once(default_dir()).chain(SERVICE_DIRS.map(PathBuf::from));
    all.find(|dir| dir.join(MARK).exists())
        .unwrap_or_else(default_dir)
}

impl DataDir {
    /// Opens the directory, and initialises it first if it is missing or empty.
    ///
    /// Errors: it holds unrelated files, was written by a newer release, or is not accessible.
    pub fn create(dir: &Path) -> Result<Self> {
        make_dir(dir)?;
        if !dir.join(MARK).exists() {
            let entries = std::fs::read_dir(dir).map_err(|error| Error::io("read", dir, &error))?;
            if let Some(first) = entries
                .flatten()
                .find(|entry| !is_own_temporary(entry) && !is_lost_and_found(entry))
            {
                return Err(foreign(
                    dir,
                    &format!("it holds {}", first.file_name().to_string_lossy()),
                ));
            }
            sys::adopt(dir)?;
            for name in ["identity", "ledger", "logs", "run"] {
                make_dir(&dir.join(name))?;
            }
            write_atomic(&dir.join("node.toml"), EXAMPLE.as_bytes(), 0o644)?;
            // Write the marker last, because it declares the directory complete.
            write_atomic(&dir.join(MARK), FORM.as_bytes(), 0o644)?;
        }
        Self::open(dir)
    }

    /// Opens an existing data directory.
    ///
    /// Errors: it is missing, is not a node's directory, was written by a newer release, or is incomplete.
    pub fn open(dir: &Path) -> Result<Self> {
        let mark = dir.join(MARK);
        let text = match std::fs::read_to_string(&mark) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(absent(dir)),
            Err(error) => return Err(Error::io("read", &mark, &error)),
        };
        if text != FORM {
            return Err(match text.strip_prefix(FORM_START) {
                Some(form) => Error::new(
                    Kind::Precondition,
                    "N0103",
                    format!(
                        "{} is a node's data directory of form {}, but this release supports only form 1",
                        dir.display(),
                        form.trim()
                    ),
                    "update this program, or choose another directory with --data-dir",
                ),
                None => foreign(dir, &format!("its {MARK} file has unknown contents")),
            });
        }
        let dir = sys::canonicalize(dir).map_err(|error| Error::io("find", dir, &error))?;
        for name in ["identity", "ledger", "logs", "run"] {
            make_dir(&dir.join(name))?;
        }
        sys::check_private(&dir)?;
        Ok(Self { dir })
    }

    /// Like [`DataDir::open`], but a missing directory is a temporary error, since its disk may not be mounted yet.
    pub(crate) fn open_mounted(dir: &Path) -> Result<Self> {
        Self::open(dir).map_err(|error| match error.code.as_str() {
            "N0101" => Error {
                kind: Kind::Temporary,
                next: format!("mount its disk, or {}", error.next),
                ..error
            },
            _ => error,
        })
    }

    /// The directory's absolute path.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The path of the background agent's log.
    pub fn log_file(&self) -> PathBuf {
        self.dir.join("logs").join("agent.log")
    }

    pub(crate) fn run_dir(&self) -> PathBuf {
        self.dir.join("run")
    }

    pub(crate) fn ledger_dir(&self) -> PathBuf {
        self.dir.join("ledger")
    }

    /// Reads `node.toml`, or returns the defaults if it is missing. Errors name the file and line.
    pub fn config(&self) -> Result<NodeConfig> {
        let path = self.dir.join("node.toml");
        let text = match read_text(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(Error::io("read", &path, &error)),
        };
        let mut config: NodeConfig = toml::from_str(&text).map_err(|error| {
            let line = error
                .span()
                .map_or(1, |span| text[..span.start].matches('\n').count() + 1);
            let cause = palyra_host::text::explain(error.message(), &text, error.span());
            let message = format!("{}:{line}: {cause}", path.display());
            Error::new(
                Kind::Usage,
                "N0303",
                message,
                "correct the file, then: palyra node restart",
            )
        })?;
        config.worker = config
            .worker
            .map(|worker| worker.checked(&self.dir))
            .transpose()?;
        for file in &mut config.capabilities {
            *file = self.dir.join(&*file);
        }
        if palyra_runner::Settings::of(&self.dir).is_some() {
            config.capabilities = palyra_runner::with_definitions(config.capabilities);
        }
        Ok(config)
    }

    /// Reads the node's record. Returns `None` before the first pairing.
    pub fn record(&self) -> Result<Option<NodeRecord>> {
        self.read_json("identity/node.json")
    }

    /// Writes the node's record.
    pub(crate) fn set_record(&self, record: &NodeRecord) -> Result<()> {
        self.write_essential_json("identity/node.json", record, 0o644)
    }

    /// The credential in use. `None` before the first pairing.
    pub fn credential(&self) -> Result<Option<Credential>> {
        self.read_credential("identity/credential.json")
    }

    /// Reads the renewed credential that no replica has accepted yet, if any.
    pub(crate) fn next_credential(&self) -> Result<Option<Credential>> {
        self.read_credential("identity/next.json")
    }

    /// Writes the current credential, or the renewed one if `next` is set.
    pub(crate) fn set_credential(&self, credential: &Credential, next: bool) -> Result<()> {
        let name = if next {
            "identity/next.json"
        } else {
            "identity/credential.json"
        };
        let text = credential
            .to_json()
            .map_err(|error| Error::internal(format!("the credential cannot be written: {error}")))?;
        self.write_essential(name, text.as_bytes(), 0o600)
    }

    /// Makes the renewed credential the current one.
    pub(crate) fn promote_credential(&self) -> Result<()> {
        // Copy instead of renaming: the current file may be a symlink into the user's secret store.
        let Some(next) = self.next_credential()? else {
            return Ok(());
        };
        self.set_credential(&next, false)?;
        self.drop_next_credential()
    }

    /// Deletes the renewed credential.
    pub(crate) fn drop_next_credential(&self) -> Result<()> {
        self.remove("identity/next.json")
    }

    pub(crate) fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let Some(text) = self.read_text(name)? else {
            return Ok(None);
        };
        serde_json::from_str(&text)
            .map(Some)
            .map_err(|error| self.broken(name, &error.to_string()))
    }

    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        let path = self.dir.join(name);
        match std::fs::remove_file(&path) {
            Ok(()) => sync_parent(&path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(Error::io("remove", &path, &error)),
        }
    }

    fn read_credential(&self, name: &str) -> Result<Option<Credential>> {
        let Some(text) = self.read_text(name)? else {
            return Ok(None);
        };
        Credential::from_json(&text)
            .map(Some)
            .map_err(|error| self.broken(name, &error.to_string()))
    }

    fn read_text(&self, name: &str) -> Result<Option<zeroize::Zeroizing<String>>> {
        let path = self.dir.join(name);
        match std::fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::io("read", &path, &error)),
            Ok(meta) if meta.len() > MAX_FILE => return Err(self.broken(name, "it is far too large")),
            Ok(_) => {}
        }
        let text = read_text(&path).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => self.broken(name, &error.to_string()),
            _ => Error::io("read", &path, &error),
        })?;
        Ok(Some(zeroize::Zeroizing::new(text)))
    }

    fn broken(&self, name: &str, why: &str) -> Error {
        Error::new(
            Kind::Precondition,
            "N0104",
            format!("{} is broken: {why}", self.dir.join(name).display()),
            "restore the file from a copy, or pair again: palyra node pair --replace",
        )
    }
}

fn absent(dir: &Path) -> Error {
    let empty = std::fs::read_dir(dir)
        .map(|entries| entries.flatten().all(|entry| is_lost_and_found(&entry)))
        .unwrap_or(true);
    if empty {
        let message = format!("there is no node in {}", dir.display());
        // Pairing again would enrol a machine twice. A directory that this user cannot search may hold a node too.
        let may_hold_node = |other: &&str| !matches!(Path::new(other).join(MARK).try_exists(), Ok(false));
        let next = match SERVICE_DIRS.into_iter().find(may_hold_node) {
            Some(other) if dir == default_dir() => {
                format!("add --data-dir {other}, and run the command as the owner of that directory")
            }
            _ => "pair this machine first: palyra node pair".to_owned(),
        };
        return Error::new(Kind::Precondition, "N0101", message, next);
    }
    foreign(dir, &format!("it has no {MARK} file"))
}

fn foreign(dir: &Path, why: &str) -> Error {
    let message = format!("{} is not a node's data directory: {why}", dir.display());
    Error::new(
        Kind::Precondition,
        "N0102",
        message,
        "choose an empty or new directory with --data-dir",
    )
}

/// A new ext4 volume contains `lost+found` but should count as empty.
fn is_lost_and_found(entry: &std::fs::DirEntry) -> bool {
    entry.file_name() == "lost+found"
}

/// Whether [`DataDir::create`] could have left this directory entry behind when it crashed.
fn is_own_temporary(entry: &std::fs::DirEntry) -> bool {
    let name = entry.file_name();
    let name = name.to_string_lossy();
    name.ends_with(".tmp") || ["identity", "ledger", "logs", "run", "node.toml"].contains(&name.as_ref())
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    #[test]
    fn new_data_directory_can_be_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        assert_eq!(DataDir::open(&path).unwrap_err().code, "N0101");
        let data = DataDir::create(&path).unwrap();
        assert_eq!(DataDir::open(&path).unwrap(), data);
        assert_eq!(
            data.config().unwrap(),
            NodeConfig::default(),
            "the example is all comments"
        );
        assert_eq!(
            (data.record().unwrap(), data.credential().unwrap().is_none()),
            (None, true)
        );
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o700
        );
    }

    #[test]
    fn unrelated_or_newer_data_directory_is_rejected_without_changes() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("photos.zip"), "x").unwrap();
        for error in [
            DataDir::create(dir.path()).unwrap_err(),
            DataDir::open(dir.path()).unwrap_err(),
        ] {
            assert!(error.code == "N0102" && error.exit_code() == 7, "{error}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        let future = tempfile::tempdir().unwrap();
        std::fs::write(future.path().join(MARK), "palyra node data folder, form 9\n").unwrap();
        let error = DataDir::create(future.path()).unwrap_err();
        assert!(
            error.code == "N0103" && error.message.contains("form 9"),
            "{error}"
        );
    }

    #[test]
    fn half_created_data_dir_can_be_completed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("identity")).unwrap();
        std::fs::write(dir.path().join("node.toml.tmp"), "").unwrap();
        DataDir::create(dir.path()).unwrap();
    }

    #[test]
    fn node_config_errors_include_the_file_name_and_line() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        std::fs::write(dir.path().join("node.toml"), "name = \"a\"\ncolour = 1\n").unwrap();
        let error = data.config().unwrap_err();
        assert!(
            error.message.contains("node.toml:2") && error.message.contains("colour"),
            "{error}"
        );
        std::fs::write(dir.path().join("node.toml"), b"name = \"M\xfcller\"\n").unwrap();
        let error = data.config().unwrap_err();
        assert!(
            error.exit_code() == 2 && error.message.contains("Latin-1"),
            "{error}"
        );
        let marked = "\u{feff}capabilities = [\"c.toml\"]\r\n";
        std::fs::write(dir.path().join("node.toml"), marked).unwrap();
        assert_eq!(
            data.config().unwrap().capabilities,
            vec![data.dir().join("c.toml")]
        );
    }

    #[test]
    fn writing_a_data_file_preserves_its_symlink_and_ownership() {
        const AGENT: u32 = 4_242;
        let dir = tempfile::tempdir().unwrap();
        let (vault, path) = (dir.path().join("vault"), dir.path().join("node"));
        std::fs::create_dir(&vault).unwrap();
        std::fs::create_dir(&path).unwrap();
        let as_root = nix::unistd::geteuid().is_root();
        if as_root {
            std::os::unix::fs::chown(&path, Some(AGENT), Some(AGENT)).unwrap();
        }
        let data = DataDir::create(&path).unwrap();
        let credential =
            |text: &str| write_atomic(&path.join("identity/credential.json"), text.as_bytes(), 0o600);
        credential("one").unwrap();
        drop(palyra_worker::files::open_append(&data.log_file()).unwrap());
        for name in [
            "identity",
            "identity/credential.json",
            "node.toml",
            "logs/agent.log",
        ] {
            let owner = std::fs::metadata(path.join(name)).unwrap().uid();
            assert!(!as_root || owner == AGENT, "{name} is user {owner}'s");
        }
        std::fs::rename(path.join("identity/credential.json"), vault.join("kept")).unwrap();
        std::os::unix::fs::symlink(vault.join("kept"), path.join("identity/credential.json")).unwrap();
        credential("two").unwrap();
        assert!(path.join("identity/credential.json").is_symlink());
        assert_eq!(std::fs::read(vault.join("kept")).unwrap(), b"two");
    }

    #[test]
    fn credential_file_is_private_and_is_named_in_parse_errors() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        let path = dir.path().join("identity/credential.json");
        std::fs::write(
            dir.path().join("identity/credential.json.tmp"),
            "left over, world readable",
        )
        .unwrap();
        write_atomic(&path, b"{\"form\":1}", 0o600).unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        let error = data.credential().unwrap_err();
        assert!(
            error.code == "N0104" && error.message.contains("credential.json"),
            "{error}"
        );
    }

    #[test]
    fn unmounted_or_empty_data_volume_gives_a_temporary_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volume");
        let exit_code = || DataDir::open_mounted(&path).unwrap_err().exit_code();
        assert_eq!(exit_code(), 75);
        std::fs::create_dir_all(path.join("lost+found")).unwrap();
        assert_eq!(exit_code(), 75);
        std::fs::write(path.join("thesis.tex"), "").unwrap();
        assert_eq!(exit_code(), 7);
        assert_eq!(DataDir::create(&path).unwrap_err().code, "N0102");
        std::fs::remove_file(path.join("thesis.tex")).unwrap();
        DataDir::create(&path).unwrap();
    }
}
