//! Tests `http.fetch` against a scripted proxy. `tests/suites/egress` runs it in the sandbox, behind the real one.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc;

use super::*;

struct Exchange {
    result: Result<Fetched, String>,
    /// The heads of the requests that the proxy received.
    requests: Vec<String>,
    out: tempfile::TempDir,
}

/// Fetches through a proxy that sends these responses in turn, and then `filler` until the tool hangs up.
async fn exchange(params: &str, responses: Vec<Vec<u8>>, filler: &'static [u8]) -> Exchange {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = listener.local_addr().unwrap().to_string();
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for response in responses {
            let (mut socket, _) = listener.accept().unwrap();
            let lines = BufReader::new(&socket).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            sender.send(head.join("\n")).unwrap();
            let _ = socket.write_all(&response);
            while !filler.is_empty() && socket.write_all(filler).is_ok() {}
        }
    });
    let out = tempfile::tempdir().unwrap();
    let result = fetch(params, &proxy, out.path()).await;
    let requests = requests.try_iter().collect();
    Exchange {
        result,
        requests,
        out,
    }
}

fn response(head: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 {head}\n\n").replace('\n', "\r\n");
    [head.as_bytes(), body].concat()
}

fn redirect(to: &str) -> Vec<u8> {
    response(&format!("302 Found\nLocation: {to}"), b"")
}

const URL: &str = r#"{"url":"https://a.test/"}"#;

#[tokio::test]
async fn fetch_follows_redirects_and_drops_headers_at_another_origin() {
    let params = r#"{"url":"https://a.test/x/y#top","text":true,"headers":{"X-Key":"k"}}"#;
    let page = response("404 Not Found\nContent-Type: Text/HTML", b"<h1>Gone</h1>");
    let responses = vec![
        redirect("z"),
        redirect("//b.test"),
        redirect("https://a.test"),
        page,
    ];
    let Exchange {
        result,
        requests,
        out,
    } = exchange(params, responses, b"").await;
    let sent: Vec<_> = (requests.iter())
        .map(|head| (head.split(' ').nth(1).unwrap(), head.contains("x-key: k")))
        .collect();
    let expected = [
        ("https://a.test/x/y", true),
        ("https://a.test/x/z", true),
        ("https://b.test/", false),
        ("https://a.test/", false),
    ];
    assert_eq!(sent, expected);
    let fetched = result.unwrap();
    assert_eq!((fetched.status, fetched.redirects.len()), (404, 3));
    assert_eq!(
        (fetched.body.unwrap().as_str(), fetched.file),
        ("# Gone", "body.txt")
    );
    assert_eq!(std::fs::read(out.path().join("body")).unwrap(), b"<h1>Gone</h1>");
}

#[tokio::test]
async fn fetch_stops_at_redirect_loop_other_scheme_and_broken_body() {
    for (responses, cause) in [
        (vec![redirect("/"); 11], "after 10 redirects"),
        (vec![redirect("file:///etc/passwd")], "must begin with http"),
        (vec![response("200 OK\nContent-Length: 9", b"abc")], "broke off"),
        (
            vec![response("200 OK\nContent-Encoding: gzip", b"abc")],
            "gzip data is damaged",
        ),
    ] {
        let why = exchange(URL, responses, b"").await.result.unwrap_err();
        assert!(why.contains(cause), "{why}");
    }
}

#[tokio::test]
async fn fetch_truncates_endless_and_compressed_bodies() {
    let mut packer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packer.write_all(&vec![1; 2 * BODY_MAX]).unwrap();
    let packed = response("200 OK\nContent-Encoding: gzip", &packer.finish().unwrap());
    let chunked = response("200 OK\nTransfer-Encoding: chunked", b"");
    let cases: [(Vec<u8>, &[u8], bool); 4] = [
        (response("200 OK", b""), &[1; 4096], true),
        (chunked, b"20\r\n0123456789abcdef0123456789abcdef\r\n", true),
        (packed, b"", true),
        (response("200 OK", &vec![1; BODY_MAX]), b"", false),
    ];
    for (response, filler, truncated) in cases {
        let Exchange { result, out, .. } = exchange(URL, vec![response], filler).await;
        let fetched = result.unwrap();
        assert_eq!((fetched.truncated, fetched.body_truncated), (truncated, true));
        assert_eq!(std::fs::read(out.path().join("body")).unwrap().len(), BODY_MAX);
        let urls = (REDIRECTS_MAX + 1) * 4096;
        assert!(serde_json::to_vec(&fetched).unwrap().len() + urls < palyra_types::limits::RUN_RESULT);
    }
}

#[tokio::test]
async fn fetch_gives_up_on_a_silent_server() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = silent.local_addr().unwrap().to_string();
    let params = r#"{"url":"https://a.test/","timeout_s":1}"#;
    let why = fetch(params, &proxy, Path::new("unused")).await.unwrap_err();
    assert!(
        why.contains("https://a.test did not finish its response within 1 s"),
        "{why}"
    );
}

#[tokio::test]
async fn fetch_refuses_invalid_parameters_before_any_request() {
    let with = |more: &str| format!(r#"{{"url":"https://a.test/",{more}}}"#);
    for (params, cause) in [
        ("{}".to_owned(), "missing field `url`"),
        (r#"{"url":"a.test"}"#.to_owned(), "must begin with http"),
        (with(r#""method":"POST""#), "unknown field `method`"),
        (with(r#""max_bytes":524289"#), "max_bytes = 524289"),
        (with(r#""timeout_s":0"#), "timeout_s = 0"),
        (with(r#""headers":{"HOST":"b.test"}"#), "HOST cannot be set"),
        (with(r#""headers":{"A":"b\r\nHost: c"}"#), "control character"),
    ] {
        let why = exchange(&params, vec![], b"").await.result.unwrap_err();
        assert!(why.contains(cause), "{why}");
    }
}

#[tokio::test]
async fn fetch_ignores_false_content_encodings_and_notes_its_guesses() {
    let params = r#"{"url":"https://a.test/","text":true}"#;
    let guesses =
        "no character set is declared; windows-1252 is a guess. text that the page hides was left out";
    for (encoding, body, note) in [
        ("UTF-8", Some("Köln"), guesses),
        ("identity, none", Some("Köln"), guesses),
        ("UTF-8, br", None, "the content encoding br is not supported"),
    ] {
        let cookies = "Set-Cookie: a=b\n".repeat(150);
        let head = format!("200 OK\n{cookies}Content-Type: text/html\nContent-Encoding: {encoding}");
        let page = response(&head, b"K\xF6ln<p hidden>x");
        let fetched = exchange(params, vec![page], b"").await.result.unwrap();
        assert_eq!(
            (fetched.body.as_deref(), fetched.note.as_deref()),
            (body, Some(note))
        );
    }
}
