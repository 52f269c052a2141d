//! Tests of the S3 client against AWS's example signatures, a scripted store, a strict mock and SeaweedFS.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use http::Uri;

use super::mock::{BUCKET, Mock};
use super::*;

fn at(endpoint: &str) -> Settings<'_> {
    Settings {
        endpoint,
        bucket: BUCKET,
        access_key: "a",
        secret_key: "s",
        ..Settings::default()
    }
}

/// Uses the examples "GET Bucket Lifecycle" and "List Objects" from the S3 API reference. No request is sent.
#[test]
fn s3_request_signatures_match_the_aws_examples() {
    let (host, secret) = (
        "http://s3.amazonaws.com",
        "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
    );
    let bucket = Bucket::new(Settings {
        bucket: "examplebucket",
        secret_key: secret,
        virtual_host: true,
        ..at(host)
    })
    .unwrap();
    for (query, signature) in [
        (
            &[("lifecycle", "")][..],
            "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543",
        ),
        (
            &[("prefix", "J"), ("max-keys", "2")],
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
        ),
    ] {
        let request = bucket.signed(
            &Call::new(Method::GET, "/", query),
            "2013-05-24T00:00:00Z".parse().unwrap(),
        );
        let told = request.unwrap().headers()["authorization"]
            .to_str()
            .unwrap()
            .to_owned();
        assert!(told.ends_with(signature), "{told}");
    }
}

#[test]
fn malformed_s3_endpoints_and_object_keys_are_rejected() {
    let new = |endpoint| Bucket::new(at(endpoint));
    for endpoint in [
        "ftp://h",
        "http://h/b",
        "http://a:s@h",
        "http://h:99999",
        "http://",
    ] {
        assert!(new(endpoint).is_err(), "{endpoint}");
    }
    let bucket = new(" HTTP://H:80/\n").unwrap();
    assert_eq!(bucket.host().1, "h");
    for key in ["", "/a", "a/../b"] {
        assert!(bucket.path(key).is_err(), "{key}");
    }
}

/// Starts a store that returns the given responses in order. Returns a client and the log of received requests.
async fn scripted(answers: &'static [(u16, &str)]) -> (Bucket, Arc<Mutex<Vec<String>>>) {
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", socket.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let store = axum::Router::new().fallback(move |method: Method, uri: Uri, body: Body| async move {
        to_bytes(body, usize::MAX).await.unwrap();
        let mut seen = seen.lock().unwrap();
        let (status, text) = answers[seen.len()];
        seen.push(format!("{method} {uri}"));
        (StatusCode::from_u16(status).unwrap(), [("etag", "t")], text)
    });
    tokio::spawn(axum::serve(socket, store).into_future());
    (Bucket::new(at(&endpoint)).unwrap(), requests)
}

#[tokio::test]
async fn s3_listing_fetches_all_pages_despite_a_503_response() {
    let (bucket, requests) = scripted(&[
        (
            200,
            "<ListBucketResult><Key>a&amp;lt;</Key><IsTruncated>true</IsTruncated>\
             <NextContinuationToken>x/=</NextContinuationToken>",
        ),
        (503, ""),
        (200, "<ListBucketResult><Key>b&#34;&#x41;</Key>"),
    ])
    .await;
    assert_eq!(bucket.list("").await.unwrap(), ["a&lt;", "b\"A"]);
    assert!(requests.lock().unwrap()[2].contains("continuation-token=x%2F%3D&"));
}

#[test]
fn version_of_an_object_is_its_size_and_tag_in_any_order() {
    let page = "<Contents><ETag>&quot;x&quot;</ETag><Key>a</Key><Size>1</Size></Contents>\
                <Contents><Key>b</Key><Size>2</Size><ETag>y</ETag></Contents>";
    let found = Vec::from_iter(super::objects(page).map(|(key, version)| format!("{key}: {version}")));
    assert_eq!(found, ["a: 1 \"x\"", "b: 2 y"]);
}

#[tokio::test]
async fn s3_upload_is_aborted_if_a_200_response_contains_an_error() {
    let (bucket, requests) = scripted(&[
        (200, "<UploadId>u</UploadId>"),
        (200, ""),
        (200, ""),
        (
            200,
            "<Error><Code>InvalidPart</Code><Message>No room</Message></Error>",
        ),
        (204, ""),
    ])
    .await;
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(PART + 1).unwrap();
    let error = bucket.put("k", file.path()).await.unwrap_err();
    assert!(
        format!("{error:#}").ends_with("InvalidPart: No room"),
        "{error:#}"
    );
    assert_eq!(requests.lock().unwrap()[4], "DELETE /127/k?uploadId=u");
}

#[tokio::test]
async fn upload_is_retried_after_transient_errors() {
    let (bucket, requests) = scripted(&[
        (200, "<UploadId>u</UploadId>"),
        (400, "<Error><Code>RequestTimeout</Code></Error>"),
        (503, ""),
        (500, ""),
        (429, ""),
        (200, ""),
        (200, ""),
        (200, "<Error><Code>InternalError</Code></Error>"),
        (200, " "),
        (200, "<CompleteMultipartUploadResult/>"),
        (501, ""),
    ])
    .await;
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(PART + 1).unwrap();
    bucket.put("k", file.path()).await.unwrap();
    bucket.delete("k").await.unwrap_err();
    assert_eq!(requests.lock().unwrap().len(), 11);
}

/// Writes, lists, reads and deletes an object of `size` bytes. Returns the error, or "ok".
async fn round_trip(settings: Settings<'_>, size: u64) -> String {
    let dir = tempfile::tempdir().unwrap();
    let (sent, got) = (dir.path().join("sent"), dir.path().join("got"));
    std::fs::write(&sent, vec![7; size as usize]).unwrap();
    let done = async {
        let bucket = Bucket::new(settings)?;
        bucket.put("p/k", &sent).await?;
        assert_eq!(bucket.list("p/").await?, ["p/k"]);
        bucket.get("p/k", &got).await?;
        assert!(std::fs::read(&got)? == std::fs::read(&sent)?);
        bucket.delete("p/k").await
    };
    done.await
        .map_or_else(|error| format!("{error:#}"), |()| "ok".to_owned())
}

#[track_caller]
fn says(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

#[tokio::test]
async fn uploads_succeed_on_a_bucket_with_object_lock() {
    let store = Mock::start(None).await;
    for size in [1, PART + 1] {
        assert_eq!(round_trip(at(&store.endpoint()), size).await, "ok");
    }
}

#[tokio::test]
async fn virtual_host_addressing_puts_bucket_in_host_name() {
    let store = Mock::start(None).await;
    store.state().virtual_host = true;
    let (by_address, by_name) = (store.endpoint(), format!("http://0.0.1:{}", store.port));
    let hosted = |endpoint| Settings {
        virtual_host: true,
        ..at(endpoint)
    };
    says(&round_trip(at(&by_address), 1).await, "try --s3-virtual-host");
    says(
        &round_trip(hosted(&by_address), 1).await,
        "needs an endpoint with a host name",
    );
    assert_eq!(round_trip(hosted(&by_name), 1).await, "ok");
}

#[tokio::test]
async fn s3_requests_include_the_session_token() {
    let store = Mock::start(None).await;
    let (endpoint, session_token) = (store.endpoint(), "token/+=");
    store.state().session_token = Some(session_token);
    says(&round_trip(at(&endpoint), 1).await, "InvalidAccessKeyId");
    assert_eq!(
        round_trip(
            Settings {
                session_token,
                ..at(&endpoint)
            },
            1
        )
        .await,
        "ok"
    );
}

#[tokio::test]
async fn s3_client_follows_only_one_region_redirect() {
    let store = Mock::start(None).await;
    store.state().region = Some("eu-west-1");
    assert_eq!(round_trip(at(&store.endpoint()), 1).await, "ok");
    let moved = "<Error><Code>PermanentRedirect</Code><Region>eu-west-1</Region></Error>";
    let (bucket, _) = scripted(vec![(301, moved); 2].leak()).await;
    says(
        &format!("{:#}", bucket.delete("k").await.unwrap_err()),
        "--s3-region eu-west-1",
    );
}

#[tokio::test]
async fn s3_client_trusts_a_configured_ca_or_self_signed_certificate() {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    let (ca_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let mut server = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let mut authority = server.clone();
    server.distinguished_name.push(rcgen::DnType::CommonName, "store");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = authority.self_signed(&ca_key).unwrap();
    let issued = server
        .signed_by(&key, &Issuer::from_params(&authority, &ca_key))
        .unwrap();
    for (certificate, key) in [(&issued, &key), (&ca, &ca_key)] {
        let config = rustls::ServerConfig::builder_with_provider(palyra_pki::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                key.serialize_der().try_into().unwrap(),
            );
        let store = Mock::start(Some(Arc::new(config.unwrap()).into())).await;
        let endpoint = format!("127.0.0.1:{}", store.port);
        says(&round_trip(at(&endpoint), 1).await, "--s3-ca FILE");
        assert_eq!(
            round_trip(
                Settings {
                    ca: &ca.pem(),
                    ..at(&endpoint)
                },
                1
            )
            .await,
            "ok"
        );
    }
    let plain = format!("127.0.0.1:{}", Mock::start(None).await.port);
    says(&round_trip(at(&plain), 1).await, &format!("use http://{plain}"));
}

#[tokio::test]
#[ignore = "installs and starts SeaweedFS; ./tests/run --full runs it"]
async fn files_can_be_uploaded_to_and_downloaded_from_seaweedfs() {
    let dir = tempfile::tempdir().unwrap();
    let script =
        ". cluster/lib.sh; . tests/lib.sh; at=$(own_ports 23640); start_s3 $at files && echo $at && cat";
    let mut store = Command::new("bash")
        .args(["-c", script])
        .current_dir("../..")
        .env("PALYRA_CLUSTER_DIR", dir.path().join("store"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    match BufReader::new(store.stdout.take().unwrap()).lines().next() {
        Some(port) => round_trips(&format!("http://127.0.0.1:{}", port.unwrap()), dir.path()).await,
        None => std::io::stdout()
            .write_all(b"skipped: S3: SeaweedFS does not start here\n")
            .unwrap(),
    }
    store.wait().unwrap();
}

async fn round_trips(endpoint: &str, dir: &Path) {
    let with = |secret_key| {
        Bucket::new(Settings {
            bucket: "files",
            access_key: "palyra",
            secret_key,
            ..at(endpoint)
        })
        .unwrap()
    };
    let bucket = with("palyra-secret");
    let (sent, got) = (dir.join("sent"), dir.join("got"));
    let keys = ["p/empty", "p/large", "p/ä +&<%'?#=:"];
    for (key, size) in keys.into_iter().zip([0, 2 * PART + 1, 1_000]) {
        let content: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
        std::fs::write(&sent, &content).unwrap();
        bucket.put(key, &sent).await.unwrap();
        bucket.get(key, &got).await.unwrap();
        assert!(std::fs::read(&got).unwrap() == content, "{key}");
    }
    bucket.put("other", &sent).await.unwrap();
    assert_eq!(bucket.list("p/").await.unwrap(), keys);
    bucket.delete(keys[2]).await.unwrap();
    let wrong = with("wrong");
    for (outcome, code) in [
        (bucket.get(keys[2], &got).await, "NoSuchKey"),
        (wrong.put("k", &sent).await, "SignatureDoesNotMatch"),
    ] {
        let told = format!("{:#}", outcome.unwrap_err());
        assert!(told.contains(code), "{told}");
    }
}
