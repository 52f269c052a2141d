//! The layout of a replica's data directory: file names, the contexts for sealing its keys, and the initial
//! configuration file.
//!
//! `palyra cluster init` and `palyrad join` both use this module, so they create the same layout. It does no I/O.
//!
//! ```text
//! palyrad.toml               configuration
//! kek.key                    the cluster's key encryption key (KEK); mode 0600
//! kek.next                   additional KEKs during a rekey; mode 0600
//! tls/authority.key.sealed   the key of this replica's intermediate CA, PKCS#8, sealed with the KEK
//! tls/authority.pem          the intermediate CA's certificate, signed by the root CA
//! tls/root.pem               the cluster's root certificates
//! genesis.pb                 the cluster's first log entry; only on the first replica, until it is committed
//! tls/keys/                  sealed keys of this replica's other intermediate CAs, named by public key hash
//! peers.cache                the last known addresses of the other replicas; disposable
//! palyrad.lock               held by the running process
//! started                    empty marker; once it exists, the replica refuses to start without db/
//! db/                        RocksDB: log, votes and state
//! ```

/// The configuration file.
pub const CONFIG: &str = "palyrad.toml";
/// The cluster's key encryption key; mode 0600.
pub const KEK: &str = "kek.key";
/// The file with the extra keys of an unfinished rekey, in the format of [`crate::Keyring::to_text`]; mode 0600.
pub const KEK_NEXT: &str = "kek.next";
/// The directory for certificates and sealed keys; mode 0700.
pub const TLS_DIR: &str = "tls";
/// The file with the intermediate CA's encrypted key; mode 0600. [`authority_context`] gives its encryption context.
pub const AUTHORITY_KEY: &str = "tls/authority.key.sealed";
/// The certificate of the replica's intermediate CA, PEM.
pub const AUTHORITY_CERT: &str = "tls/authority.pem";
/// The cluster's root certificate, PEM.
pub const ROOT_CERT: &str = "tls/root.pem";
/// The directory for keys of the replica's other intermediate CAs, sealed like [`AUTHORITY_KEY`]; mode 0700.
pub const KEYS_DIR: &str = "tls/keys";
/// The file with the cluster's first log entry. It is removed once that entry is committed.
pub const GENESIS: &str = "genesis.pb";
/// The cache of the other replicas' last known addresses.
pub const PEERS: &str = "peers.cache";
/// The lock file held by the running process.
pub const LOCK: &str = "palyrad.lock";
/// A marker file for a replica that has run. Such a replica has voted, so it must not start without its [`DB`].
pub const STARTED: &str = "started";
/// The database directory.
pub const DB: &str = "db";
/// Label of the PEM blocks in [`AUTHORITY_CERT`] and [`ROOT_CERT`].
pub const CERTIFICATE_LABEL: &str = "CERTIFICATE";

/// Offset of the port of the HTTP API from the base port.
pub const HTTP_PORT: u16 = 0;
/// Offset of the gRPC port for nodes and operators from the base port.
pub const NODE_PORT: u16 = 1;
/// Offset of the enrolment port from the base port.
pub const ENROL_PORT: u16 = 2;
/// Offset of the QUIC port for nodes (UDP) from the base port.
pub const QUIC_PORT: u16 = 3;
/// Offset of the port for other replicas from the base port.
pub const PEERS_PORT: u16 = 4;
/// Offset of the metrics and health port from the base port.
pub const METRICS_PORT: u16 = 5;
/// Base port when none is given.
pub const BASE_PORT: u16 = 7440;

/// Returns a port's offset from its base port, if it is in a conventional range: base port 7440, or 7450 to 7490 for
/// more replicas on one machine.
pub fn usual_offset(port: u16) -> Option<u16> {
    (BASE_PORT..BASE_PORT + 60).contains(&port).then_some(port % 10)
}

/// Returns the context (authenticated data) for encrypting the root CA's key with [`crate::Purpose::RootKey`].
pub fn root_context(cluster_id: &str) -> Vec<u8> {
    cluster_id.as_bytes().to_vec()
}

/// Returns the context for encrypting a replica's intermediate CA key with [`crate::Purpose::ReplicaKey`].
pub fn authority_context(cluster_id: &str, replica_id: u64) -> Vec<u8> {
    format!("{cluster_id}/replica/{replica_id}/authority").into_bytes()
}

/// One or more certificates (DER) as PEM blocks.
pub fn certificates_to_pem<C: AsRef<[u8]>>(ders: &[C]) -> String {
    ders.iter()
        .map(|der| pem::encode(&pem::Pem::new(CERTIFICATE_LABEL, der.as_ref().to_vec())))
        .collect()
}

/// A list of revoked certificates (DER) as a PEM block.
pub fn crl_to_pem(der: &[u8]) -> String {
    pem::encode(&pem::Pem::new("X509 CRL", der.to_vec()))
}

/// Parses the certificates in PEM text to DER, skipping other blocks. Returns `None` for malformed PEM.
pub fn certificates_from_pem(text: &str) -> Option<Vec<Vec<u8>>> {
    let blocks = pem::parse_many(text).ok()?;
    Some(
        blocks
            .into_iter()
            .filter(|block| block.tag() == CERTIFICATE_LABEL)
            .map(pem::Pem::into_contents)
            .collect(),
    )
}

/// The values for a new replica's configuration file.
#[derive(Debug, Clone)]
pub struct NewConfig<'a> {
    /// The cluster's id.
    pub cluster_id: &'a str,
    /// The cluster's trust domain.
    pub trust_domain: &'a str,
    /// The replica's id.
    pub replica_id: u64,
    /// The replica's name.
    pub name: &'a str,
    /// The address that the replica listens on.
    pub listen_host: &'a str,
    /// The first of the replica's six ports.
    pub base_port: u16,
    /// The host name or address that clients and peers use to reach the replica.
    pub advertise_host: &'a str,
}

/// Formats `host:port` for the port `base_port + offset`, with brackets around an IPv6 address.
pub fn address(host: &str, base_port: u16, offset: u16) -> String {
    let port = base_port.saturating_add(offset);
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Renders the [`CONFIG`] file for a new replica. It sets only the per-replica values and shows some defaults.
pub fn render_config(new: &NewConfig<'_>) -> String {
    format!(
        "# One replica of a Palyra cluster. `palyrad check-config --config FILE` checks this file;\n\
         # docs/reference/configuration.md explains every key.\n\
         \n\
         [replica]\n\
         id = {id}\n\
         name = {name}\n\
         cluster_id = {cluster}\n\
         trust_domain = {domain}\n\
         # data_dir = \".\"   # relative to this file\n\
         \n\
         [listen]\n\
         host = {listen}\n\
         base_port = {port}   # +1 nodes and operators, +2 enrolment, +3 QUIC (UDP), +4 replicas, +5 metrics\n\
         \n\
         [advertise]\n\
         host = {advertise}\n\
         \n\
         [log]\n\
         level = \"info\"\n\
         format = \"text\"   # or json\n",
        id = new.replica_id,
        name = quoted(new.name),
        cluster = quoted(new.cluster_id),
        domain = quoted(new.trust_domain),
        listen = quoted(new.listen_host),
        port = new.base_port,
        advertise = quoted(new.advertise_host),
    )
}

/// Quotes and escapes text as a TOML basic string.
fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => out.push_str(&format!("\\u{:04X}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toml_strings_are_quoted_and_escaped() {
        assert_eq!(quoted("r1"), "\"r1\"");
        assert_eq!(quoted("a\"b\\c\nd"), "\"a\\\"b\\\\c\\u000Ad\"");
    }

    #[test]
    fn ipv6_addresses_are_formatted_with_brackets() {
        assert_eq!(address("127.0.0.1", 7440, NODE_PORT), "127.0.0.1:7441");
        assert_eq!(address("::1", 7440, PEERS_PORT), "[::1]:7444");
        assert_eq!(address("[::1]", 7440, PEERS_PORT), "[::1]:7444");
        assert_eq!(address("host.example", 65535, METRICS_PORT), "host.example:65535");
    }

    #[test]
    fn certificates_round_trip_through_pem() {
        let ders = vec![vec![1u8, 2, 3], vec![4; 200]];
        assert_eq!(certificates_from_pem(&certificates_to_pem(&ders)), Some(ders));
        assert_eq!(certificates_from_pem("no pem"), Some(vec![]));
    }
}
