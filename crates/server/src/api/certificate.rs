//! What the API shows to those who connect: the operator's own certificate, or the replica's.
//!
//! Programs that trust the cluster's root need neither files nor care. A browser wants a name and an authority that it
//! knows, so the files of one may be named in the configuration. Invariants: files that were replaced are shown from
//! the next second on; ones that can't be read or don't belong together change nothing, and are logged once.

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

use crate::listener::Throttle;

/// Protocols that the API speaks, best first.
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Where an own certificate is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Files {
    /// The certificate, followed by those of its authorities; PEM.
    pub(crate) certificate: PathBuf,
    /// Its key; PEM.
    pub(crate) key: PathBuf,
}

/// TLS of the API, which asks nobody for a certificate.
pub(crate) fn config(replica: &Arc<SharedIdentity>, own: Option<Files>) -> anyhow::Result<Arc<ServerConfig>> {
    let resolver: Arc<dyn ResolvesServerCert> = match own {
        Some(files) => Arc::new(Own::load(files)?),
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

/// Inode and change time of the files. The modification time would miss a `chmod` and a copy that keeps times.
type Written = [Option<(u64, i64, i64)>; 2];

/// An own certificate that is read again when its files change.
#[derive(Debug)]
struct Own {
    files: Files,
    shown: Mutex<(Written, Arc<CertifiedKey>)>,
    looks: Throttle,
}

impl Own {
    fn load(files: Files) -> anyhow::Result<Own> {
        let shown = Mutex::new((files.written(), Arc::new(files.read()?)));
        Ok(Own {
            files,
            shown,
            looks: Throttle::default(),
        })
    }
}

impl ResolvesServerCert for Own {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        if self.looks.now() {
            let written = self.files.written();
            if written != shown.0 {
                shown.0 = written;
                match self.files.read() {
                    Ok(key) => {
                        shown.1 = Arc::new(key);
                        tracing::info!(file = %self.files.certificate.display(), "the API shows a new certificate");
                    }
                    Err(error) => tracing::error!("the API still shows its old certificate: {error:#}"),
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
            .map_err(|error| anyhow::anyhow!("{certificate} is no PEM: {error}"))?;
        anyhow::ensure!(!chain.is_empty(), "{certificate} holds no certificate in PEM");
        let secret = PrivateKeyDer::from_pem_slice(read(&self.key)?.as_bytes())
            .map_err(|error| anyhow::anyhow!("{key} holds no key in PEM without a password: {error}"))?;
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
        // As a text editor on Windows leaves them.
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
    fn files_of_editors_are_read_and_wrong_pairs_refused() {
        let folder = tempfile::tempdir().unwrap();
        let files = files(folder.path());
        assert!(
            Own::load(files.clone())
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
