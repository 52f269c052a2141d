//! Tests of the OIDC code exchange against a mock identity provider on loopback.

use std::convert::Infallible;

use aws_lc_rs::signature::{self, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use axum::body::{Body, to_bytes};
use http::{Request, Response};
use hyper_util::rt::TokioIo;
use rcgen::{CertificateParams, KeyPair};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

const SECRET: &str = "canary-0123456789";
const WITH_SECRET: &str = "client_secret_file = 'DIR/secret'";

/// Returns the mock provider's response status and body. Records the token request's credentials and form in `seen`.
async fn respond(request: Request<Body>, claims: &Value, seen: &Mutex<String>) -> (u16, Value) {
    let (issuer, key) = (
        claims["iss"].as_str().unwrap(),
        Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap(),
    );
    let body = match request.uri().path() {
        "/keys" => json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key()) }] }),
        "/user" => json!({ "sub": "7" }),
        "/token" if claims["refuse"].is_object() => return (401, claims["refuse"].clone()),
        "/token" => {
            let authorization = format!("{:?}", request.headers().get("authorization"));
            let form = to_bytes(request.into_body(), 1 << 16).await.unwrap();
            *seen.lock().await = format!("{authorization} {}", str::from_utf8(&form).unwrap());
            let text = format!("{}.{}", encode(r#"{"alg":"EdDSA"}"#), encode(claims.to_string()));
            json!({ "access_token": "a", "id_token": format!("{text}.{}", encode(key.sign(text.as_bytes()))) })
        }
        _ => json!({
            "issuer": issuer,
            "authorization_endpoint": issuer,
            "token_endpoint": format!("{issuer}/token"),
            "jwks_uri": format!("{issuer}/keys"),
            "userinfo_endpoint": format!("{issuer}/user"),
            "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"],
        }),
    };
    (200, body)
}

/// Signs in with these configuration keys and extra claims. Returns the groups and the token request.
async fn sign_in(keys: &str, extra: Value, client_key: &str) -> (Result<Vec<String>, SignInError>, String) {
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["127.0.0.1".to_owned()])
        .unwrap()
        .self_signed(&key)
        .unwrap();
    let tls = rustls::ServerConfig::builder_with_provider(palyra_pki::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            key.serialize_der().try_into().unwrap(),
        );
    let tls = TlsAcceptor::from(Arc::new(tls.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let issuer = format!("https://{}", listener.local_addr().unwrap());
    let mut claims =
        json!({ "iss": issuer, "aud": "us", "nonce": "n", "sub": "7", "iat": 0, "exp": 1e12, "email": "e" });
    claims
        .as_object_mut()
        .unwrap()
        .extend(extra.as_object().unwrap().clone());
    let seen = Mutex::default();
    let service = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async {
        let (status, body) = respond(request.map(Body::new), &claims, &seen).await;
        Ok::<_, Infallible>(Response::builder().status(status).body(body.to_string()).unwrap())
    });
    let serving = async {
        loop {
            let stream = tls.accept(listener.accept().await.unwrap().0).await.unwrap();
            let mut server = hyper::server::conn::http1::Builder::new();
            let _ = server
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), &service)
                .await;
        }
    };

    let directory = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("ca", certificate.pem().as_str()),
        ("secret", SECRET),
        ("key", client_key),
    ] {
        std::fs::write(directory.path().join(name), text).unwrap();
    }
    let config = format!("issuer = '{issuer}'\nclient_id = 'us'\nca_file = 'DIR/ca'\n{keys}");
    let config = config.replace("DIR", directory.path().to_str().unwrap());
    let provider = Provider::new(toml::from_str(&config).unwrap()).unwrap();
    let flow = serde_json::from_str(FLOW).unwrap();
    let query = Params::of("code", "c");
    let outcome = tokio::select! {
        outcome = provider.redeem(&flow, &query) => outcome,
        () = serving => unreachable!(),
    };
    let seen = seen.lock().await.clone();
    (outcome.map(|(_, groups)| groups), seen)
}

const FLOW: &str = r#"{"verifier":"v","nonce":"n","redirect_uri":"https://r","next":"nodes"}"#;

#[test]
fn serialised_oidc_sign_in_state_is_stable_across_releases() {
    let flow: Flow = serde_json::from_str(FLOW).unwrap();
    assert_eq!(serde_json::to_string(&flow).unwrap(), FLOW);
}

#[tokio::test]
async fn sign_in_fails_if_the_provider_omits_groups_because_there_are_too_many() {
    let reference = json!({ "_claim_names": { "groups": "src1" }, "roles": ["ops"] });
    for claims in [reference.clone(), json!({ "hasgroups": true })] {
        let error = sign_in("", claims, "").await.0.unwrap_err();
        assert!(error.to_string().contains("too many groups"), "{error}");
    }
    assert_eq!(
        sign_in("groups_claim = 'roles'", reference, "").await.0.unwrap(),
        ["ops"]
    );
    assert!(sign_in("", json!({}), "").await.0.unwrap().is_empty());
}

#[tokio::test]
async fn unverified_email_grants_no_role() {
    let keys = "groups_claim = 'email'\nname_claim = 'sub'";
    assert_eq!(
        sign_in(keys, json!({ "email_verified": true }), "")
            .await
            .0
            .unwrap(),
        ["e"]
    );
    assert!(
        sign_in(keys, json!({ "email_verified": false }), "")
            .await
            .0
            .is_err()
    );
}

#[test]
fn error_for_a_user_without_a_role_lists_the_users_groups() {
    let error = SignInError::NoRole {
        login: "ann".to_owned(),
        claim: "groups".to_owned(),
        groups: (0..25).map(|number| format!("/g{number}")).collect(),
    };
    let text = error.to_string();
    assert!(
        text.contains(r#""groups" has "/g0", "/g1""#) && text.contains("and 5 more"),
        "{text}"
    );
}

#[tokio::test]
async fn oidc_provider_error_is_shown_with_the_client_secret_redacted() {
    let description = format!("AADSTS7000222: The secret '{SECRET}' has expired.");
    let refuse = json!({ "refuse": { "error": "invalid_client", "error_description": description } });
    let error = sign_in(WITH_SECRET, refuse, "").await.0.unwrap_err().to_string();
    assert!(
        error.contains("invalid_client AADSTS7000222: The secret [redacted] has"),
        "{error}"
    );
}

#[tokio::test]
async fn configured_client_auth_method_overrides_oidc_discovery() {
    for (method, is_basic) in [("", true), ("client_auth_method = 'client_secret_post'", false)] {
        let (_, seen) = sign_in(&format!("{WITH_SECRET}\n{method}"), json!({}), "").await;
        assert_eq!(
            (seen.contains("Basic "), seen.contains(SECRET)),
            (is_basic, !is_basic),
            "{seen}"
        );
    }
}

#[tokio::test]
async fn oidc_client_assertion_is_signed_with_the_configured_private_key() {
    let kinds: [(_, &'static dyn signature::VerificationAlgorithm, _); 2] = [
        (
            &rcgen::PKCS_RSA_SHA256,
            &signature::RSA_PKCS1_2048_8192_SHA256,
            "RS256",
        ),
        (
            &rcgen::PKCS_ECDSA_P256_SHA256,
            &signature::ECDSA_P256_SHA256_FIXED,
            "ES256",
        ),
    ];
    for (kind, algorithm, name) in kinds {
        let key = KeyPair::generate_for(kind).unwrap();
        let keys = "client_key_file = 'DIR/key'\nclient_key_id = 'k1'";
        let (_, seen) = sign_in(keys, json!({}), &key.serialize_pem()).await;
        let assertion = seen
            .split('&')
            .find_map(|pair| pair.strip_prefix("client_assertion="))
            .unwrap();
        let parts: Vec<_> = assertion
            .split('.')
            .map(|part| BASE64_URL_SAFE_NO_PAD.decode(part).unwrap())
            .collect();
        let signed = assertion.rsplit_once('.').unwrap().0;
        UnparsedPublicKey::new(algorithm, key.public_key_raw())
            .verify(signed.as_bytes(), &parts[2])
            .unwrap();
        let [header, claims]: [Value; 2] = [0, 1].map(|at| serde_json::from_slice(&parts[at]).unwrap());
        assert_eq!(
            [&header["alg"], &header["kid"], &claims["iss"], &claims["sub"]],
            [name, "k1", "us", "us"]
        );
        assert!(claims["aud"].as_str().unwrap().ends_with("/token"));
    }
}
