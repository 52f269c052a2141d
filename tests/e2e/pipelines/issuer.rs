//! [`Issuer`]: a mock OIDC issuer on loopback, with the claims that GitHub and GitLab document.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

pub(super) const COMMIT: &str = "9fceb02d0ae598e95dc970b74767f19372d61af8";

pub(super) struct Issuer {
    pub(super) url: String,
    /// Its self-signed certificate, in PEM.
    pub(super) certificate: String,
    /// How often its keys were fetched.
    pub(super) fetches: AtomicUsize,
    pub(super) is_down: AtomicBool,
    /// The id of its only key, and that key.
    key: Mutex<(String, RsaKeyPair)>,
}

pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

pub(super) fn now() -> u64 {
    palyra_client::wall_ms() / 1_000
}

/// Returns `claims` with the fields of `changes` in place of its own.
pub(super) fn changed(mut claims: Value, changes: &Value) -> Value {
    claims
        .as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    claims
}

fn new_key() -> (String, RsaKeyPair) {
    (
        palyra_client::new_ulid(),
        RsaKeyPair::generate(KeySize::Rsa2048).unwrap(),
    )
}

impl Issuer {
    pub(super) fn start() -> Arc<Issuer> {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let private = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let tls = ServerConfig::builder_with_provider(palyra_pki::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], private.into());
        let tls = Arc::new(tls.unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let issuer = Arc::new(Issuer {
            url: format!("https://{}", listener.local_addr().unwrap()),
            certificate: palyra_pki::layout::certificates_to_pem(&[own.cert.der()]),
            fetches: AtomicUsize::new(0),
            is_down: AtomicBool::new(false),
            key: Mutex::new(new_key()),
        });
        let serving = Arc::clone(&issuer);
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let connection = ServerConnection::new(Arc::clone(&tls)).unwrap();
                let _ = serving.serve(StreamOwned::new(connection, socket));
            }
        });
        issuer
    }

    fn serve(&self, mut stream: StreamOwned<ServerConnection, TcpStream>) -> std::io::Result<()> {
        let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let (status, body) = match self.document(&head) {
            Some(document) => (200, document.to_string()),
            None => (403, String::new()),
        };
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        )?;
        stream.flush()
    }

    fn document(&self, head: &[String]) -> Option<Value> {
        let path = head.first()?.split(' ').nth(1)?;
        if self.is_down.load(SeqCst) {
            return None;
        }
        if path == "/.well-known/openid-configuration" {
            return Some(json!({ "issuer": self.url, "jwks_uri": format!("{}/keys", self.url) }));
        }
        if path == "/keys" {
            self.fetches.fetch_add(1, SeqCst);
            let (id, key) = &*self.key.lock().unwrap();
            let public = RsaPublicKeyComponents::<Vec<u8>>::from(key.public_key());
            let key = json!({ "kty": "RSA", "kid": id, "n": encode(public.n), "e": encode(public.e) });
            return Some(json!({ "keys": [key] }));
        }
        // The endpoint of GitHub's runner.
        let audience = path.strip_prefix("/token?api-version=2.0&audience=")?;
        let audience = audience.replace("%3A", ":").replace("%2F", "/");
        head.iter()
            .find(|line| line.eq_ignore_ascii_case("authorization: Bearer runner"))?;
        Some(json!({ "value": self.sign(&self.github(&audience)) }))
    }

    pub(super) fn rotate_key(&self) {
        *self.key.lock().unwrap() = new_key();
    }

    pub(super) fn sign(&self, claims: &Value) -> String {
        let (id, key) = &*self.key.lock().unwrap();
        let header = json!({ "typ": "JWT", "alg": "RS256", "kid": id });
        let signed = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        let mut signature = [0; 256];
        let random = aws_lc_rs::rand::SystemRandom::new();
        key.sign(&RSA_PKCS1_SHA256, &random, signed.as_bytes(), &mut signature)
            .unwrap();
        format!("{signed}.{}", encode(signature))
    }

    fn standard(&self, audience: &str) -> Value {
        json!({
            "iss": self.url, "aud": audience, "jti": palyra_client::new_ulid(), "sha": COMMIT,
            "iat": now(), "nbf": now() - 5, "exp": now() + 300,
        })
    }

    pub(super) fn github(&self, audience: &str) -> Value {
        let own = json!({
            "sub": "repo:acme/shop:ref:refs/heads/main", "repository": "acme/shop", "repository_id": "4711",
            "repository_owner": "acme", "ref": "refs/heads/main", "ref_type": "branch", "event_name": "push",
        });
        changed(self.standard(audience), &own)
    }

    pub(super) fn gitlab(&self, audience: &str) -> Value {
        let own = json!({
            "sub": "project_path:acme/till:ref_type:branch:ref:main", "project_path": "acme/till",
            "project_id": "815", "ref": "main", "ref_type": "branch", "ref_path": "refs/heads/main",
            "ref_protected": "true", "pipeline_source": "push", "runner_id": 7,
        });
        changed(self.standard(audience), &own)
    }
}
