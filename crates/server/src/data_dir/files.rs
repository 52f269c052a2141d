//! Reads the files that a replica starts from ([`ReplicaFiles`]), and writes them when it joins ([`NewFiles`]).
//!
//! Files are replaced atomically: write, sync, rename, sync the directory. Secrets have mode 0600, and a key file that
//! others can read is rejected. `palyrad.toml` is written last, so a data directory that contains it is complete. File
//! names come from `palyra_pki::layout`.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::statfs;
use palyra_control::DiskReport;
use palyra_host::files::{self as host, Folder, Mode, sync_parent};
use palyra_host::text;
use palyra_pki::{Authority, CaError, Kek, KeyPair, Purpose, TrustBundle, TrustDomain, layout};
use palyra_replica::transport::AddressBook;
use zeroize::Zeroizing;

use crate::base::config::{Config, ConfigError};
use crate::base::exit::{Code, Failure};
use crate::data_dir::kek::KekStore;

/// The maximum size in bytes of any file that this module reads.
const MAX_FILE: u64 = 1 << 20;

/// An error in the data directory. The message gives the path, the cause and the next step.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct FilesError {
    code: Code,
    text: String,
}

impl FilesError {
    pub(crate) fn new(code: Code, text: String) -> FilesError {
        FilesError { code, text }
    }

    /// Returns the failure category, which determines the exit code.
    pub(crate) fn code(&self) -> Code {
        self.code
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Failure {
        let path = error.0.strip_prefix("cannot read the configuration ");
        let absent = path.and_then(|rest| rest.split_once(": No such file"));
        // The configuration is normally in the data directory, so an empty directory suggests an unmounted disk.
        let folder = absent.and_then(|(path, _)| Path::new(path).parent());
        match folder {
            Some(folder) if is_vacant(folder) => Failure::new(
                Code::Absent,
                format!("{error}; is the disk of that directory mounted?"),
            ),
            _ => Failure::new(Code::Usage, error),
        }
    }
}

impl From<FilesError> for Failure {
    fn from(error: FilesError) -> Failure {
        Failure::new(error.code(), error)
    }
}

/// The keys and certificates that a replica loads at startup.
pub(crate) struct ReplicaFiles {
    /// The cluster's key encryption keys.
    pub(crate) keks: KekStore,
    /// This replica's intermediate CA, with the first of its certificates.
    pub(crate) authority: Authority,
    /// The intermediate CA's DER certificates, one for each root CA that signed it.
    pub(crate) own: Vec<Vec<u8>>,
    /// The cluster's root CAs.
    pub(crate) trust: TrustBundle,
}

impl ReplicaFiles {
    /// Loads the files from the configured data directory.
    pub(crate) fn load(config: &Config) -> Result<ReplicaFiles, FilesError> {
        ReplicaFiles::load_with(config, KekStore::load(config)?)
    }

    /// Like [`ReplicaFiles::load`], with key encryption keys that are already loaded.
    pub(crate) fn load_with(config: &Config, keks: KekStore) -> Result<ReplicaFiles, FilesError> {
        let dir = &config.replica.data_dir;
        let domain = TrustDomain::new(&config.replica.trust_domain)
            .map_err(|error| lasting(format!("replica.trust_domain: {error}")))?;
        let root_path = dir.join(layout::ROOT_CERT);
        let roots = certificates(&root_path)?;
        let trust = TrustBundle::new(&config.replica.cluster_id, domain, roots)
            .map_err(|error| unusable(&root_path, &error))?;
        let open_key = |path: &Path| {
            let context = layout::authority_context(&config.replica.cluster_id, config.replica.id);
            let key = keks.ring().open(Purpose::ReplicaKey, &context, &read(path)?);
            let key = key.map_err(|error| unusable(path, &error))?;
            KeyPair::from_pkcs8(&key).map_err(|error| unusable(path, &error))
        };
        let key = open_key(&dir.join(layout::AUTHORITY_KEY))?;
        let certificate_path = dir.join(layout::AUTHORITY_CERT);
        let certificate = first_certificate(&certificate_path)?;
        let authority = match Authority::new(certificate.clone(), key) {
            // A CA rotation wrote the new certificate but crashed before the key. Load the key from the keys directory.
            Err(CaError::KeyMismatch) => {
                let name = palyra_pki::identity::spki_sha256(&certificate)
                    .map_err(|error| unusable(&certificate_path, &error))?;
                Authority::new(certificate, open_key(&key_path(dir, &name))?)
            }
            other => other,
        };
        let authority = authority.map_err(|error| unusable(&certificate_path, &error))?;
        Ok(ReplicaFiles {
            keks,
            authority,
            own: certificates(&certificate_path)?,
            trust,
        })
    }
}

/// Fails if this replica's CA certificate is not yet valid by the local clock. This happens on machines without a
/// battery-backed clock, which boot with an old date until the network is up.
pub(crate) fn refuse_early(dir: &Path, authority: &Authority, now_ms: u64) -> Result<(), FilesError> {
    let begins = palyra_pki::ca::describe(authority.der()).map_or(0, |own| own.not_before_ms);
    let minutes = begins.saturating_sub(now_ms).div_ceil(60_000);
    if minutes == 0 {
        return Ok(());
    }
    let behind = match minutes / 1440 {
        0 => format!("{minutes} minutes"),
        days => format!("{days} days"),
    };
    let text = format!(
        "the clock of this machine is at least {behind} behind, so this replica's certificate is not valid yet; set \
         the clock (`timedatectl` shows whether it is synchronised automatically). If the clock is right now and \
         was ahead before, run: palyrad reset-time --data-dir {}",
        dir.display()
    );
    Err(FilesError::new(Code::Clock, text))
}

/// Returns the path of an intermediate CA's encrypted key in the keys directory.
pub(crate) fn key_path(dir: &Path, name: &[u8; 32]) -> PathBuf {
    let name: String = name.iter().map(|byte| format!("{byte:02x}")).collect();
    dir.join(layout::KEYS_DIR).join(format!("{name}.sealed"))
}

/// Lists the key files stored at [`key_path`] locations.
pub(crate) fn key_paths(dir: &Path) -> Result<Vec<PathBuf>, FilesError> {
    let dir = dir.join(layout::KEYS_DIR);
    let listed = fs::read_dir(&dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = match listed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|error| failed("read", &dir, &error))?,
    };
    paths.retain(|path| path.extension().is_some_and(|end| end == "sealed"));
    Ok(paths)
}

/// The first certificate of a PEM file.
pub(crate) fn first_certificate(path: &Path) -> Result<Vec<u8>, FilesError> {
    certificates(path)?.into_iter().next().ok_or_else(|| {
        lasting(format!(
            "{} contains no certificate; put your copy of the file back, or replace this replica",
            path.display()
        ))
    })
}

/// The contents of a newly joined replica's data directory.
pub(crate) struct NewFiles<'a> {
    /// The cluster's key encryption key, or `None` if `kek.command` supplies it.
    pub(crate) kek: Option<&'a Kek>,
    /// The intermediate CA's encrypted key.
    pub(crate) authority_key_sealed: &'a [u8],
    /// The intermediate CA's DER certificate.
    pub(crate) authority_cert: &'a [u8],
    /// The DER certificates of the cluster's root CAs.
    pub(crate) root_certs: &'a [Vec<u8>],
    /// The `host:port` of each other replica, by replica id.
    pub(crate) peers: BTreeMap<u64, String>,
    /// The configuration's text.
    pub(crate) config: &'a str,
}

impl NewFiles<'_> {
    /// Writes the data directory, with the configuration last. Safe to repeat after a crash.
    pub(crate) fn store(&self, dir: &Path) -> Result<(), FilesError> {
        make_private_dir(dir)?;
        make_private_dir(&dir.join(layout::TLS_DIR))?;
        match self.kek {
            Some(kek) => replace(&dir.join(layout::KEK), kek.to_text().as_bytes(), 0o600)?,
            // An interrupted join without the command may have written the file.
            None => remove(&dir.join(layout::KEK))?,
        }
        replace(&dir.join(layout::AUTHORITY_KEY), self.authority_key_sealed, 0o600)?;
        let authority = layout::certificates_to_pem(&[self.authority_cert]);
        replace(&dir.join(layout::AUTHORITY_CERT), authority.as_bytes(), 0o644)?;
        let root = layout::certificates_to_pem(self.root_certs);
        replace(&dir.join(layout::ROOT_CERT), root.as_bytes(), 0o644)?;
        AddressBook::cached(dir.join(layout::PEERS)).replace(self.peers.clone());
        replace(&dir.join(layout::CONFIG), self.config.as_bytes(), 0o644)
    }
}

/// An exclusive lock on a data directory. The kernel releases it when the process exits, even after a crash.
#[derive(Debug)]
pub(crate) struct DataDirLock(
    #[allow(dead_code, reason = "holding the open file is what locks")] nix::fcntl::Flock<File>,
);

impl DataDirLock {
    /// Locks a data directory. Fails if the directory is missing or empty.
    pub(crate) fn claim(dir: &Path) -> Result<DataDirLock, FilesError> {
        refuse_vacant(dir)?;
        DataDirLock::take(dir)
    }

    /// Takes the lock, or returns an error that names the process holding it.
    pub(crate) fn take(dir: &Path) -> Result<DataDirLock, FilesError> {
        let path = dir.join(layout::LOCK);
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|error| failed("open", &path, &error))?;
        let mut holder = String::new();
        let _ = file.read_to_string(&mut holder);
        match nix::fcntl::Flock::lock(file, nix::fcntl::FlockArg::LockExclusiveNonblock) {
            Ok(mut lock) => {
                let _ = lock.set_len(0).and_then(|()| {
                    io::Seek::rewind(&mut *lock)?;
                    lock.write_all(format!("{}\n", std::process::id()).as_bytes())
                });
                Ok(DataDirLock(lock))
            }
            Err((_, Errno::EWOULDBLOCK)) => Err(FilesError::new(
                Code::InUse,
                format!(
                    "{} is in use by palyrad process {}; stop that process, or use another data directory",
                    dir.display(),
                    holder.trim()
                ),
            )),
            Err((_, error)) => Err(lasting(format!(
                "cannot lock {}: {error}; {} does not support locks here, and a replica needs them: mount it with \
                 locking (NFS: version 4, or with the lock service), or use a local disk",
                path.display(),
                network_of(dir).unwrap_or("the file system")
            ))),
        }
    }
}

/// Returns the type of the network file system that holds `dir`, or `None` for a local file system.
fn network_of(dir: &Path) -> Option<&'static str> {
    // The numbers are those of Linux's magic.h.
    match statfs::statfs(dir).ok()?.filesystem_type().0 {
        0x6969 => Some("NFS"),
        0x517B | 0xFE53_4D42 | 0xFF53_4D42 => Some("SMB"),
        0x00C3_6400 => Some("CephFS"),
        0x0102_1997 => Some("9P"),
        _ => None,
    }
}

/// Returns the total and free bytes and inodes of the file system that holds `dir`.
pub(crate) fn room_of(dir: &Path) -> Option<DiskReport> {
    let found = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Some(DiskReport {
        available_bytes: bytes(found.blocks_available()),
        size_bytes: bytes(found.blocks()),
        available_inodes: found.files_available(),
        inodes: found.files(),
        ..DiskReport::default()
    })
}

/// Returns whether the directory is missing or empty, like an unused mount point.
pub(crate) fn is_vacant(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(entries) => entries.flatten().all(|entry| {
            ["lost+found", layout::LOCK]
                .iter()
                .any(|name| entry.file_name() == *name)
        }),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Rejects a missing or empty directory, so that nothing is written under an unmounted mount point.
fn refuse_vacant(dir: &Path) -> Result<(), FilesError> {
    if !is_vacant(dir) {
        return Ok(());
    }
    let text = format!(
        "{} is missing or empty; is its disk mounted? To create a data directory, run `palyra cluster init --data-dir \
         DIR` or `palyrad join`",
        dir.display()
    );
    Err(FilesError::new(Code::Absent, text))
}

/// Rejects a directory in which no replica has run, for the commands that repair one.
pub(crate) fn refuse_foreign(dir: &Path) -> Result<(), FilesError> {
    let Err(error) = fs::metadata(dir.join(layout::STARTED)) else {
        return Ok(());
    };
    let next = "name the data directory of a replica that has run, as root or as the replica's user";
    Err(lasting(format!("cannot use {}: {error}; {next}", dir.display())))
}

/// Fails if the replica has run before but its database is missing. Without its Raft votes and log, it could help to
/// elect a leader that lacks committed entries.
pub(crate) fn refuse_lost_database(dir: &Path) -> Result<(), FilesError> {
    let db = dir.join(layout::DB);
    let holds_something = fs::read_dir(&db).is_ok_and(|mut entries| entries.next().is_some());
    if holds_something || !dir.join(layout::STARTED).exists() {
        return Ok(());
    }
    // An empty directory may be a mount point whose disk is not mounted yet.
    let code = match db.exists() {
        true => Code::Absent,
        false => Code::Precondition,
    };
    let text = format!(
        "{} is missing or empty, but this replica has run before and must not restart without its votes; mount its \
         disk or put the database back. If it is lost and the other replicas have a majority, remove this one \
         (`palyra cluster remove-replica NAME`) and join with an empty directory (`palyrad join`); without a \
         majority, see `palyra cluster recover --help`",
        db.display()
    );
    Err(FilesError::new(code, text))
}

/// Writes the marker file that records that this replica has a database.
pub(crate) fn mark_started(dir: &Path) -> Result<(), FilesError> {
    let path = dir.join(layout::STARTED);
    if path.exists() {
        return Ok(());
    }
    replace(&path, b"", 0o600)
}

/// Creates a directory with mode 0700, and its parents. An existing directory keeps its mode.
///
/// The parent is synced, because otherwise a power failure could lose the directory and its synced contents.
pub(crate) fn make_private_dir(path: &Path) -> Result<(), FilesError> {
    // Sync even if the directory exists: a crash may have come between its creation and the sync.
    host::make_dir(path, 0o700, Folder::Any)
        .and_then(|()| sync_parent(path))
        .map_err(|error| failed("create the directory", path, &error))
}

/// Replaces a file atomically: a crash leaves either the old or the new contents.
pub(crate) fn replace(path: &Path, contents: &[u8], mode: u32) -> Result<(), FilesError> {
    host::replace(path, contents, Mode::from_bits(mode), Folder::Data)
        .map_err(|error| failed("write", path, &error))
}

/// Removes a file durably. Succeeds if the file does not exist.
pub(crate) fn remove(path: &Path) -> Result<(), FilesError> {
    match fs::remove_file(path) {
        Ok(()) => sync_parent(path).map_err(|error| failed("remove", path, &error)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(failed("remove", path, &error)),
    }
}

/// Reads a file of bounded size.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, FilesError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes))
        .map_err(|error| failed("read", path, &error))?;
    if bytes.len() as u64 > MAX_FILE {
        return Err(lasting(format!(
            "{} is larger than {MAX_FILE} bytes; check that it is the right file",
            path.display()
        )));
    }
    Ok(bytes)
}

/// Reads a secret text file. Fails if anyone but the owner has access to it.
pub(crate) fn secret_text(path: &Path) -> Result<Zeroizing<String>, FilesError> {
    let mode = fs::metadata(path)
        .map_err(|error| failed("read", path, &error))?
        .permissions()
        .mode();
    if mode & 0o077 != 0 {
        return Err(lasting(format!(
            "{} can be read by others (mode {:03o}); run `chmod 600 {}`",
            path.display(),
            mode & 0o777,
            path.display()
        )));
    }
    let bytes = Zeroizing::new(read(path)?);
    let text = text::decode(&bytes).map_err(|error| unusable(path, &error))?;
    Ok(Zeroizing::new(text))
}

fn certificates(path: &Path) -> Result<Vec<Vec<u8>>, FilesError> {
    let bytes = read(path)?;
    let text = text::decode(&bytes).map_err(|error| unusable(path, &error))?;
    let parsed = layout::certificates_from_pem(&text);
    parsed.ok_or_else(|| {
        lasting(format!(
            "{} is not valid PEM; put your copy of the file back, or replace this replica",
            path.display()
        ))
    })
}

fn failed(what: &str, path: &Path, error: &io::Error) -> FilesError {
    let next = match error.kind() {
        io::ErrorKind::NotFound => {
            "; is this a replica's data directory? `palyra cluster init --data-dir DIR` or `palyrad join` creates one"
        }
        io::ErrorKind::PermissionDenied => "; run palyrad as the owner of the data directory",
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free some space on the disk (`df -h`, and `df -i` for inodes)"
        }
        _ => "",
    };
    let code = match may_pass(error) {
        true => Code::Disk,
        false => Code::Precondition,
    };
    FilesError::new(code, format!("cannot {what} {}: {error}{next}", path.display()))
}

/// Returns whether an I/O error may be temporary, such as a full or unresponsive disk.
fn may_pass(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(
        errno,
        Some(
            Errno::ENOSPC
                | Errno::EDQUOT
                | Errno::EIO
                | Errno::ENXIO
                | Errno::ENODEV
                | Errno::ESTALE
                | Errno::ETIMEDOUT
                | Errno::EMFILE
                | Errno::ENFILE
                | Errno::ENOMEM
        )
    )
}

/// Builds a permanent error, which an operator must fix before a restart can succeed.
pub(crate) fn lasting(text: String) -> FilesError {
    FilesError::new(Code::Precondition, text)
}

pub(crate) fn unusable(path: &Path, error: &dyn std::error::Error) -> FilesError {
    lasting(format!(
        "{} is unusable: {error}; put your copy of the file back, or replace this replica",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DataDirLock::take(dir.path()).unwrap();
        let error = DataDirLock::take(dir.path()).unwrap_err().to_string();
        assert!(error.contains(&std::process::id().to_string()), "{error}");
        drop(lock);
        DataDirLock::take(dir.path()).unwrap();
    }

    #[test]
    fn replica_refuses_to_start_if_its_ca_certificate_is_not_yet_valid() {
        const NOW: u64 = 1_800_000_000_000;
        const DAY: u64 = 24 * 3_600_000;
        let rng = &mut palyra_platform::fill_random;
        let domain = TrustDomain::new("palyra.test.internal").unwrap();
        let root = palyra_pki::Root::create("01JD7Z8QK3M5N7P9R1S3T5V7X9", &domain, NOW, rng).unwrap();
        let key = KeyPair::generate(rng).unwrap();
        let signed = root
            .sign_authority(&key.make_csr().unwrap(), 1, NOW, rng)
            .unwrap();
        let authority = Authority::new(signed.der, key).unwrap();
        refuse_early(Path::new("r1"), &authority, NOW).unwrap();
        let early = refuse_early(Path::new("r1"), &authority, NOW - 400 * DAY).unwrap_err();
        assert_eq!(early.code(), Code::Clock);
        assert!(early.to_string().contains("399 days"), "{early}");
    }

    #[test]
    fn missing_or_empty_data_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let code = |dir: &Path| refuse_vacant(dir).unwrap_err().code();
        assert_eq!(code(&dir.path().join("absent")), Code::Absent);
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        assert_eq!(code(dir.path()), Code::Absent);
        replace(&dir.path().join("kek.key"), b"x", 0o600).unwrap();
        refuse_vacant(dir.path()).unwrap();
    }

    #[test]
    fn full_disk_is_a_temporary_error_but_a_missing_file_is_not() {
        let code = |errno: Errno| failed("write", Path::new("/d/x"), &io::Error::from(errno)).code();
        for errno in [Errno::ENOSPC, Errno::EDQUOT, Errno::EIO] {
            assert_eq!(code(errno), Code::Disk, "{errno}");
        }
        for errno in [Errno::ENOENT, Errno::EACCES, Errno::EROFS] {
            assert_eq!(code(errno), Code::Precondition, "{errno}");
        }
    }

    #[test]
    fn replaced_file_has_new_contents_and_private_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        replace(&path, b"one", 0o600).unwrap();
        replace(&path, b"two", 0o600).unwrap();
        assert_eq!(secret_text(&path).unwrap().as_str(), "two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "nothing is left aside"
        );
        remove(&path).unwrap();
        remove(&path).unwrap();
    }

    #[test]
    fn previously_started_replica_refuses_to_start_without_database() {
        let dir = tempfile::tempdir().unwrap();
        refuse_lost_database(dir.path()).unwrap();
        make_private_dir(&dir.path().join(layout::DB)).unwrap();
        refuse_lost_database(dir.path()).unwrap();
        mark_started(dir.path()).unwrap();
        let error = refuse_lost_database(dir.path()).unwrap_err();
        assert_eq!(error.code(), Code::Absent, "as before its disk is mounted");
        let error = error.to_string();
        assert!(
            error.contains("db is missing") && error.contains("palyrad join"),
            "{error}"
        );
        fs::remove_dir(dir.path().join(layout::DB)).unwrap();
        let error = refuse_lost_database(dir.path()).unwrap_err();
        assert_eq!(error.code(), Code::Precondition);
        make_private_dir(&dir.path().join(layout::DB)).unwrap();
        replace(&dir.path().join("db/CURRENT"), b"x", 0o600).unwrap();
        refuse_lost_database(dir.path()).unwrap();
    }

    #[test]
    fn group_readable_key_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kek.key");
        replace(&path, b"x", 0o640).unwrap();
        let error = secret_text(&path).unwrap_err().to_string();
        assert!(
            error.contains("chmod 600") && error.contains("kek.key"),
            "{error}"
        );
    }

    #[test]
    fn missing_configuration_is_a_temporary_failure_if_its_directory_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let code = |path: &Path| Failure::from(Config::load(path).unwrap_err()).code();
        let mount_point = dir.path().join("r1");
        let path = mount_point.join("palyrad.toml");
        assert_eq!(code(&path), Code::Absent, "no folder");
        std::fs::create_dir(&mount_point).unwrap();
        assert_eq!(code(&path), Code::Absent, "an empty folder");
        std::fs::write(mount_point.join("kek.key"), "x").unwrap();
        assert_eq!(code(&path), Code::Usage, "a folder that lacks the file");
        std::fs::write(&path, "x").unwrap();
        assert_eq!(code(&path), Code::Usage, "a file that says nothing");
    }
}
