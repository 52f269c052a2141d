//! Selects the HTTP API's TLS certificate: one named in the configuration, or else the replica's certificate.
//!
//! Clients that trust the cluster's root CA need no extra certificate, but browsers need one from a CA they know.
//! Replaced files take effect within a second. Unreadable or mismatched files are ignored and logged once.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use palyra_pki::tls::{SharedIdentity, provider};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::net::listener::Throttle;

/// The API's ALPN protocols, in order of preference.
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The paths of a configured certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Files {
    /// A PEM file with the certificate, followed by its CA chain.
    pub(crate) certificate: PathBuf,
    /// A PEM file with the private key.
    pub(crate) key: PathBuf,
}

/// Builds the API's TLS configuration, which does not request client certificates.
pub(crate) fn config(replica: &Arc<SharedIdentity>, own: Option<Files>) -> anyhow::Result<Arc<ServerConfig>> {
    let resolver: Arc<dyn ResolvesServerCert> = match own {
        Some(files) => Arc::new(ConfiguredCertificate::load(files)?),
        None => Arc::clone(replica) as Arc<dyn ResolvesServerCert>,
    };
    let builder = ServerConfig::builder_with_provider(provider());
    let mut config = builder
        .with_protocol_versions(&[&TLS13, &TLS12])?
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    config.alpn_protocols = ALPN.map(<[u8]>::to_vec).to_vec();
    Ok(Arc::new(config))
}

/// The inode and change time (ctime) of each file. Unlike mtime, ctime detects `chmod` and `cp -p`.
type Written = [Option<(u64, i64, i64)>; 2];

/// A configured certificate that is reloaded when its files change.
#[derive(Debug)]
struct ConfiguredCertificate {
    files: Files,
    shown: Mutex<(Written, Arc<CertifiedKey>)>,
    looks: Throttle,
}

impl ConfiguredCertificate {
    fn load(files: Files) -> anyhow::Result<ConfiguredCertificate> {
        let shown = Mutex::new((files.written(), Arc::new(files.read()?)));
        Ok(ConfiguredCertificate {
            files,
            shown,
            looks: Throttle::default(),
        })
    }
}

impl ResolvesServerCert for ConfiguredCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        if self.looks.now() {
            let written = self.files.written();
            if written != shown.0 {
                shown.0 = written;
                match self.files.read() {
                    Ok(key) => {
                        shown.1 = Arc::new(key);
                        tracing::info!(file = %self.files.certificate.display(), "loaded a new certificate for the \
                            HTTP API");
                    }
                    Err(error) => tracing::error!(
                        "cannot load the new certificate for the HTTP API, keeping the old one: {error:#}"
                    ),
                }
            }
        }
        Some(Arc::clone(&shown.1))
    }
}

impl Files {
    fn written(&self) -> Written {
        let written = |path: &Path| {
            std::fs::metadata(path)
                .ok()
                .map(|file| (file.ino(), file.ctime(), file.ctime_nsec()))
        };
        [written(&self.certificate), written(&self.key)]
    }

    fn read(&self) -> anyhow::Result<CertifiedKey> {
        let (certificate, key) = (self.certificate.display(), self.key.display());
        let text = read(&self.certificate)?;
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(text.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|error| anyhow::anyhow!("{certificate} is not valid PEM: {error}"))?;
        anyhow::ensure!(!chain.is_empty(), "{certificate} contains no PEM certificate");
        let secret = PrivateKeyDer::from_pem_slice(read(&self.key)?.as_bytes())
            .map_err(|error| anyhow::anyhow!("{key} contains no unencrypted PEM key: {error}"))?;
        let shown = CertifiedKey::from_der(chain, secret, &provider());
        shown.map_err(|error| anyhow::anyhow!("{key} is not the key of {certificate}: {error}"))
    }
}

fn read(path: &Path) -> anyhow::Result<String> {
    palyra_host::text::read(path).map_err(|error| anyhow::anyhow!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use palyra_pki::{Root, TrustDomain};

    use super::*;

    fn files(folder: &Path) -> Files {
        Files {
            certificate: folder.join("tls.crt"),
            key: folder.join("tls.key"),
        }
    }

    fn write(files: &Files, cluster: &str) -> Vec<u8> {
        let domain = TrustDomain::for_cluster(cluster).unwrap();
        let made = Root::create(
            cluster,
            &domain,
            palyra_platform::wall_ms(),
            &mut palyra_platform::fill_random,
        )
        .unwrap();
        // Add a byte order mark and CRLF line endings, as a Windows editor does.
        let saved = |pem: String| format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        std::fs::write(
            &files.certificate,
            saved(palyra_pki::layout::certificates_to_pem(&[made.der()])),
        )
        .unwrap();
        std::fs::write(&files.key, saved(made.key().to_pem().to_string())).unwrap();
        made.der().to_vec()
    }

    #[test]
    fn certificate_loader_accepts_windows_pem_and_rejects_a_mismatched_key() {
        let folder = tempfile::tempdir().unwrap();
        let files = files(folder.path());
        assert!(
            ConfiguredCertificate::load(files.clone())
                .unwrap_err()
                .to_string()
                .contains("cannot read")
        );
        let der = write(&files, "01JD7ZB2C4D6E8F0G1H3J5K7M8");
        let read = files.read().unwrap();
        assert_eq!(read.cert[0].as_ref(), der);

        let key = std::fs::read(&files.key).unwrap();
        write(&files, "01JD7ZB2C4D6E8F0G1H3J5K7M9");
        std::fs::write(&files.key, key).unwrap();
        let error = files.read().unwrap_err().to_string();
        assert!(error.contains("is not the key of"), "{error}");
    }
}
