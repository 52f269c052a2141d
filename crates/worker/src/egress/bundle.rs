//! Sets up a tool to use the egress proxy: environment variables, and a CA bundle that includes the lease's CA.

use std::io::{self, Write as _};
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::listener::{HOST, PORT};
use crate::sandbox::directory;
use crate::warden::spec::Spec;

/// The file names of the CA bundle in the tool's directory.
pub(crate) const PEM: &str = ".palyra-ca.pem";
const KEYSTORE: &str = ".palyra-ca.jks";
/// The system's bundle on Debian and Alpine, Fedora, and openSUSE.
pub(crate) const SYSTEM: [&str; 3] = [
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "var/lib/ca-certificates/ca-bundle.pem",
];
/// Variables that point programs with a built-in CA list to the lease's bundle.
const BUNDLE_VARIABLES: [&str; 10] = [
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "CURL_CA_BUNDLE",
    "DENO_CERT",
    "GIT_SSL_CAINFO",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "NODE_EXTRA_CA_CERTS",
    "PIP_CERT",
    "REQUESTS_CA_BUNDLE",
    "SSL_CERT_FILE",
];

/// Writes a bundle of the system's CAs and the lease's CA into the tool's directory.
pub(crate) fn write(spec: &Spec, authority: &str) -> io::Result<()> {
    let root = directory::open_dir(spec.image.as_deref().unwrap_or(Path::new("/")))?;
    // Do not follow symlinks in an image, because they could point to any file on the host.
    let read = |path: &&str| match &spec.image {
        Some(_) => directory::open_below(&root, Path::new(path))
            .and_then(io::read_to_string)
            .ok(),
        None => std::fs::read_to_string(Path::new("/").join(path)).ok(),
    };
    let pem = format!(
        "{authority}\n{}",
        SYSTEM.iter().find_map(read).unwrap_or_default()
    );
    directory::create(&spec.tool_dir.join(KEYSTORE), 0o444)?.write_all(&keystore(&pem))?;
    directory::create(&spec.tool_dir.join(PEM), 0o444)?.write_all(pem.as_bytes())?;
    // `create` made the directory private, so make it readable again for the tool's user.
    directory::make(&spec.tool_dir, 0o755)
}

/// Encodes the certificates as a Java keystore (JKS). The checksum is omitted: Java checks it only with a password.
fn keystore(pem: &str) -> Vec<u8> {
    const MAGIC: u32 = 0xFEED_FEED;
    const VERSION: u32 = 2;
    const TRUSTED_CERTIFICATE: u32 = 2;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
    let text = |text: &str| [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat();
    let mut store = [MAGIC, VERSION, certificates.len() as u32]
        .map(u32::to_be_bytes)
        .concat();
    for (alias, der) in certificates.iter().enumerate() {
        let created = 0u64;
        store.extend(TRUSTED_CERTIFICATE.to_be_bytes());
        store.extend(text(&alias.to_string()));
        store.extend(created.to_be_bytes());
        store.extend(text("X.509"));
        store.extend((der.len() as u32).to_be_bytes());
        store.extend(der.iter());
    }
    store
}

/// The environment for a tool that uses the proxy. `tool_dir` is the tool's directory inside the sandbox.
pub(crate) fn environment(spec: &Spec, tool_dir: &Path) -> Vec<(String, String)> {
    let Some(egress) = &spec.egress else {
        return Vec::new();
    };
    let url = format!("http://{HOST}:{PORT}");
    let mut all = vec![("NODE_USE_ENV_PROXY".to_owned(), "1".to_owned())];
    all.push(("PALYRA_EGRESS_PROXY".to_owned(), format!("{HOST}:{PORT}")));
    let proxies = ["http_proxy", "https_proxy", "all_proxy", "grpc_proxy"].map(|name| (name, url.as_str()));
    // Bypass the proxy for loopback, where a tool's own servers run. A denial there would quarantine the worker.
    for (name, value) in proxies
        .into_iter()
        .chain([("no_proxy", "localhost,127.0.0.1,::1")])
    {
        all.extend([name.to_owned(), name.to_uppercase()].map(|name| (name, value.to_owned())));
    }
    let mut java = ["http", "https"]
        .map(|scheme| format!("-D{scheme}.proxyHost={HOST} -D{scheme}.proxyPort={PORT}"))
        .to_vec();
    if egress.has_bundle {
        all.extend(BUNDLE_VARIABLES.map(|name| (name.to_owned(), tool_dir.join(PEM).display().to_string())));
        java.push(format!(
            "-Djavax.net.ssl.trustStore=\"{}\"",
            tool_dir.join(KEYSTORE).display()
        ));
    }
    let options = "JAVA_TOOL_OPTIONS";
    java.extend(
        spec.env
            .iter()
            .filter(|(name, _)| name == options)
            .map(|(_, own)| own.clone()),
    );
    all.push((options.to_owned(), java.join(" ")));
    all
}
