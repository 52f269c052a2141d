//! The client against published signatures, a scripted store and SeaweedFS.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use super::*;

/// The examples "GET Bucket Lifecycle" and "List Objects" of the S3 API reference. Nothing is sent.
#[test]
fn signatures_are_the_published_ones() {
    let (host, secret) = (
        "http://examplebucket.s3.amazonaws.com",
        "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
    );
    let bucket = Bucket::new(host, "", "examplebucket", "AKIAIOSFODNN7EXAMPLE", secret).unwrap();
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
            &Method::GET,
            "/",
            query,
            &sha256(b""),
            "2013-05-24T00:00:00Z".parse().unwrap(),
        );
        let told = request.headers_ref().unwrap()["authorization"].to_str().unwrap();
        assert!(told.ends_with(signature), "{told}");
    }
}

#[test]
fn endpoints_and_keys_that_mean_something_else_are_refused() {
    let new = |endpoint| Bucket::new(endpoint, "", "b", "a", "s");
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
    assert_eq!(bucket.authority, "h");
    for key in ["", "/a", "a/../b"] {
        assert!(bucket.path(key).is_err(), "{key}");
    }
}

/// A store that gives these answers in order, and the requests that it has got.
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
    (Bucket::new(&endpoint, "", "b", "a", "s").unwrap(), requests)
}

#[tokio::test]
async fn a_listing_follows_its_pages_through_a_busy_moment() {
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

#[tokio::test]
async fn an_upload_that_fails_under_status_200_is_aborted() {
    let (bucket, requests) = scripted(&[
        (200, "<UploadId>u</UploadId>"),
        (200, ""),
        (200, ""),
        (
            200,
            "<Error><Code>InternalError</Code><Message>No room</Message></Error>",
        ),
        (204, ""),
    ])
    .await;
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(PART + 1).unwrap();
    let error = bucket.put("k", file.path()).await.unwrap_err();
    assert!(
        format!("{error:#}").ends_with("InternalError: No room"),
        "{error:#}"
    );
    assert_eq!(requests.lock().unwrap()[4], "DELETE /b/k?uploadId=u");
}

#[tokio::test]
#[ignore = "installs and starts SeaweedFS; ./tests/run --full runs it"]
async fn files_come_back_from_a_real_store() {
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
    let bucket = Bucket::new(endpoint, "", "files", "palyra", "palyra-secret").unwrap();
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
    let wrong = Bucket::new(endpoint, "", "files", "palyra", "wrong").unwrap();
    for (outcome, code) in [
        (bucket.get(keys[2], &got).await, "NoSuchKey"),
        (wrong.put("k", &sent).await, "SignatureDoesNotMatch"),
    ] {
        let told = format!("{:#}", outcome.unwrap_err());
        assert!(told.contains(code), "{told}");
    }
}
