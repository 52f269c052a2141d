//! [`FileKeyStore`] stores this replica's intermediate CA keys on disk and updates its listeners' TLS settings.
//!
//! Keys arrive already encrypted, and `palyra_control` decides which CA to install. Each file is replaced atomically.
//! The replica can start after a crash at any point, because a new CA's key is saved next to the old key before the new
//! certificate is written.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use palyra_control::{Installed, KeyStore};
use palyra_pki::{Authority, Kek, KeyPair, Keyring, TrustBundle, TrustDomain, layout};

use crate::base::config::Config;
use crate::base::exit::Failure;
use crate::data_dir::files::{self, FilesError};
use crate::data_dir::kek::KekStore;
use crate::net::tls::Tls;

/// A [`KeyStore`] that writes to the data directory and updates the listeners' certificates.
pub(crate) struct FileKeyStore {
    dir: PathBuf,
    cluster_id: String,
    domain: TrustDomain,
    /// The root CAs that were on disk at startup.
    roots: Vec<Vec<u8>>,
    tls: Arc<Tls>,
    keks: KekStore,
}

impl std::fmt::Debug for FileKeyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FileVault({})", self.dir.display())
    }
}

impl FileKeyStore {
    pub(crate) fn new(config: &Config, trust: &TrustBundle, tls: Arc<Tls>, keks: KekStore) -> FileKeyStore {
        FileKeyStore {
            dir: config.replica.data_dir.clone(),
            cluster_id: config.replica.cluster_id.clone(),
            domain: trust.trust_domain().clone(),
            roots: trust.roots().iter().map(|root| root.to_vec()).collect(),
            tls,
            keks,
        }
    }

    fn store(&self, installed: &Installed) -> Result<(), FilesError> {
        let roots = layout::certificates_to_pem(&installed.roots);
        update(&self.dir.join(layout::ROOT_CERT), roots.as_bytes(), 0o644)?;
        let own = layout::certificates_to_pem(&installed.own);
        let path = self.dir.join(layout::AUTHORITY_CERT);
        let before = files::first_certificate(&path)?;
        let before = palyra_pki::identity::spki_sha256(&before).ok();
        let name = installed.authority.key().spki_sha256();
        let key = self.dir.join(layout::AUTHORITY_KEY);
        if let Some(before) = before.filter(|before| *before != name) {
            // Keep the old CA's key: its certificates are still valid, so its revocation list must still be signed.
            self.save(&before, &files::read(&key)?)?;
            self.save(&name, &installed.key_sealed)?;
        }
        update(&path, own.as_bytes(), 0o644)?;
        if before != Some(name) {
            self.keks.write_sealed(&key, &installed.key_sealed)?;
        }
        Ok(())
    }

    fn save(&self, name: &[u8; 32], sealed: &[u8]) -> Result<(), FilesError> {
        files::make_private_dir(&self.dir.join(layout::KEYS_DIR))?;
        self.keks.write_sealed(&files::key_path(&self.dir, name), sealed)
    }
}

/// Replaces a file unless it already has these contents.
fn update(path: &Path, contents: &[u8], mode: u32) -> Result<(), FilesError> {
    if files::read(path).is_ok_and(|before| before == contents) {
        return Ok(());
    }
    files::replace(path, contents, mode)
}

impl KeyStore for FileKeyStore {
    fn install(&self, installed: &Installed) -> Result<(), String> {
        self.store(installed).map_err(|error| error.to_string())?;
        let bundle = TrustBundle::new(&self.cluster_id, self.domain.clone(), installed.roots.clone())
            .map_err(|error| error.to_string())?
            .with_authorities(installed.authorities.clone());
        self.tls
            .install(Arc::clone(&installed.authority), installed.own.clone(), bundle)
            .map_err(|error| format!("{error:#}"))
    }

    fn save_key(&self, name: &[u8; 32], sealed: &[u8]) -> Result<(), String> {
        self.save(name, sealed).map_err(|error| error.to_string())
    }

    fn keys(&self) -> Result<Vec<Vec<u8>>, String> {
        files::key_paths(&self.dir)
            .and_then(|paths| paths.iter().map(|path| files::read(path)).collect())
            .map_err(|error| error.to_string())
    }

    fn roots(&self) -> &[Vec<u8>] {
        &self.roots
    }

    fn keks(&self) -> Keyring {
        self.keks.ring()
    }

    fn store_kek(&self, kek: &Kek) -> Result<(), String> {
        self.keks.store(kek).map_err(|error| error.to_string())
    }

    fn switch_kek(&self, kek: &Kek) -> Result<(), String> {
        self.keks.switch(kek).map_err(|error| error.to_string())
    }

    fn forget_key(&self, name: &[u8; 32]) -> Result<(), String> {
        files::remove(&files::key_path(&self.dir, name)).map_err(|error| error.to_string())
    }
}

/// Copies the intermediate CA, which both TLS and the control plane need. The type deliberately lacks `Clone`.
pub(crate) fn copy(authority: &Authority) -> Result<Authority, Failure> {
    let key = KeyPair::from_pkcs8(authority.key().to_pkcs8()).map_err(anyhow::Error::from)?;
    Ok(Authority::new(authority.der().to_vec(), key).map_err(anyhow::Error::from)?)
}
