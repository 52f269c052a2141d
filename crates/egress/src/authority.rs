//! A lease's certificates: its CA for the tool's bundle, and a cached leaf for each decrypted host.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use palyra_pki::interception::LeaseAuthority;
use palyra_types::allowlist::Host;
use rustls::ServerConfig;

use crate::Terms;
use crate::lease::{Shared, lock};

fn derive(lease: &Shared, terms: &Terms) -> Result<LeaseAuthority, String> {
    let seed = terms
        .authority_seed
        .as_ref()
        .ok_or("the lease has secrets but no authority")?;
    LeaseAuthority::derive(seed, &lease.id).map_err(|error| error.to_string())
}

fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

pub(crate) fn pem(lease: &Shared) -> Result<Option<String>, String> {
    let terms = lease.terms();
    let mut hosts: Vec<&str> = terms
        .secrets
        .iter()
        .flat_map(|secret| &secret.hosts)
        .map(String::as_str)
        .collect();
    hosts.sort_unstable();
    hosts.dedup();
    if hosts.is_empty() {
        return Ok(None);
    }
    let pem = derive(lease, &terms)?.certificate_pem(&hosts, now_ms());
    pem.map(Some).map_err(|error| error.to_string())
}

pub(crate) fn server_config(lease: &Shared, terms: &Terms, host: &Host) -> Result<Arc<ServerConfig>, String> {
    let mut leaves = lock(&lease.leaves);
    if let Some(config) = leaves.get(host) {
        return Ok(Arc::clone(config));
    }
    let mut config = derive(lease, terms)?
        .server_config(host.as_str(), now_ms())
        .map_err(|error| error.to_string())?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    Ok(Arc::clone(leaves.entry(host.clone()).or_insert(Arc::new(config))))
}
