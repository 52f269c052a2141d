//! The cryptography behind every TLS configuration: docs/design/decisions/crypto-provider.md.

use std::sync::{Arc, OnceLock};

use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, kx_group};

/// Returns the shared aws-lc-rs crypto provider. It is not installed as the process-wide default.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(aws_lc_rs::default_provider())))
}

/// Returns the provider for the clients of a cluster, whose ClientHello must fit into QUIC's first packet.
///
/// It has no post-quantum group and no P-384, because a server chooses those whenever a client lists them.
pub fn cluster_client_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1],
        ..aws_lc_rs::default_provider()
    })
}
