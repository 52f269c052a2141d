//! The built-in tool `http.fetch`: one GET request through the egress proxy, with its redirects.
//!
//! The tool sends absolute URLs to the proxy in plain HTTP. The proxy resolves names, does TLS and adds secrets.
//!
//! Invariants: every redirect is a new request, which the proxy checks; the caller's headers go only to the first
//! origin; time and memory are bounded, whatever the server sends.

mod charset;
mod html;
mod markup;
mod style;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};

use super::url::{self, Url};
use crate::egress::listener::{HOST, PORT};
use crate::output::text::plain;

/// The default and maximum size of a body, in bytes.
const BODY_MAX: usize = 512 << 10;
/// How much text the result contains, in bytes. JSON can make it six times as long, and a result holds 256 KiB.
const EXCERPT_MAX: usize = 32 << 10;
const REDIRECTS_MAX: usize = 10;
const HEADERS_MAX: usize = 16;
/// The most headers in a response. The proxy forwards up to 500.
const RESPONSE_HEADERS_MAX: usize = 512;
/// The content encodings that change a body. Servers also put other words there, such as `UTF-8` or `none`.
const ENCODINGS: &str = "gzip x-gzip br zstd deflate compress x-compress dcb dcz aes128gcm";
/// The default and maximum time for all requests together, in seconds.
const TIMEOUT_S: u64 = 30;
const TIMEOUT_MAX_S: u64 = 300;
/// Request headers that belong to the tool or the proxy.
const RESERVED: &str =
    "accept-encoding connection content-length expect host keep-alive te transfer-encoding upgrade";

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
struct Params {
    url: String,
    #[serde(default)]
    text: bool,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    max_bytes: Option<usize>,
    timeout_s: Option<u64>,
}

/// The run's result; see docs/reference/builtin-tools.md.
#[derive(Debug, Default, Serialize)]
struct Fetched {
    status: u16,
    url: String,
    redirects: Vec<String>,
    content_type: String,
    bytes: usize,
    truncated: bool,
    file: &'static str,
    body: Option<String>,
    body_truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

/// Runs the tool inside the sandbox.
pub(crate) fn run() -> ExitCode {
    let fetched = || -> Result<String, String> {
        let params = std::io::read_to_string(std::io::stdin()).map_err(|error| error.to_string())?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let fetched = runtime.block_on(fetch(&params, &format!("{HOST}:{PORT}"), Path::new("out")))?;
        serde_json::to_string(&fetched).map_err(|error| error.to_string())
    };
    match fetched() {
        Ok(result) => {
            println!("{result}");
            ExitCode::SUCCESS
        }
        Err(message) => super::fail(&message),
    }
}

/// Fetches what `params` ask for through `proxy`, and writes the body into the directory `out`.
async fn fetch(params: &str, proxy: &str, out: &Path) -> Result<Fetched, String> {
    let params: Params = serde_json::from_str(params).map_err(|error| {
        format!(r#"invalid parameters: {error}. Example: --params '{{"url":"https://example.com"}}'"#)
    })?;
    let mut url = Url::parse(&params.url).map_err(|why| format!("invalid url: {why}"))?;
    let headers = request_headers(&params.headers)?;
    let (most, seconds) = (
        params.max_bytes.unwrap_or(BODY_MAX),
        params.timeout_s.unwrap_or(TIMEOUT_S),
    );
    if !(1..=BODY_MAX).contains(&most) {
        return Err(format!("max_bytes = {most} must be between 1 and {BODY_MAX}"));
    }
    if !(1..=TIMEOUT_MAX_S).contains(&seconds) {
        return Err(format!(
            "timeout_s = {seconds} must be between 1 and {TIMEOUT_MAX_S}"
        ));
    }
    let mut fetched = Fetched::default();
    let download = async {
        let response = follow(proxy, &mut url, headers, &mut fetched.redirects).await?;
        fetched.status = response.status().as_u16();
        fetched.content_type = header_text(&response, "content-type");
        let body = read_body(response, most, &mut fetched).await;
        body.map_err(|why| format!("the response of {} is unusable: {why}", url.site()))
    };
    let body = tokio::time::timeout(Duration::from_secs(seconds), download).await;
    let body = body.map_err(|_| {
        let site = url.site();
        format!(
            "{site} did not finish its response within {seconds} s; timeout_s allows up to {TIMEOUT_MAX_S}"
        )
    })??;
    (fetched.url, fetched.bytes) = (url.to_string(), body.len());
    store(&body, params.text.then_some(&url), out, &mut fetched)?;
    Ok(fetched)
}

fn request_headers(given: &BTreeMap<String, String>) -> Result<HeaderMap, String> {
    if given.len() > HEADERS_MAX {
        return Err(format!("headers may have at most {HEADERS_MAX} entries"));
    }
    let mut headers = HeaderMap::new();
    for (typed, value) in given {
        let name = HeaderName::try_from(typed).map_err(|_| format!("{typed:?} is not a header name"))?;
        if RESERVED.split(' ').any(|reserved| name == reserved) || name.as_str().starts_with("proxy-") {
            return Err(format!(
                "the header {typed} cannot be set: remove it from headers"
            ));
        }
        let value = HeaderValue::try_from(value.trim());
        headers.append(
            name,
            value.map_err(|_| format!("the header {typed} has a control character"))?,
        );
    }
    Ok(headers)
}

/// Returns the first response that is not a redirect. `url` becomes its URL, and `redirects` gets the earlier ones.
async fn follow(
    proxy: &str,
    url: &mut Url,
    mut headers: HeaderMap,
    redirects: &mut Vec<String>,
) -> Result<Response<Incoming>, String> {
    loop {
        let response = get(proxy, url, headers.clone()).await;
        let response = response.map_err(|error| format!("no response from {}: {error}", url.site()))?;
        if let Some(why) = refusal(&response, url, !redirects.is_empty()) {
            return Err(why);
        }
        let is_redirect = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
        let Some(location) = response.headers().get(header::LOCATION).filter(|_| is_redirect) else {
            return Ok(response);
        };
        if redirects.len() == REDIRECTS_MAX {
            return Err(format!(
                "stopped after {REDIRECTS_MAX} redirects, the last at {}",
                url.site()
            ));
        }
        let next = match std::str::from_utf8(location.as_bytes()) {
            Ok(location) => url.join(location),
            Err(_) => url.join(&url::encode(location)),
        };
        let next = next.map_err(|why| format!("{} redirects to an unusable URL: {why}", url.site()))?;
        if next.origin != url.origin {
            headers.clear();
        }
        redirects.push(std::mem::replace(url, next).to_string());
    }
}

async fn get(
    proxy: &str,
    url: &Url,
    mut headers: HeaderMap,
) -> Result<Response<Incoming>, Box<dyn std::error::Error>> {
    let agent = concat!("palyra-fetch/", env!("CARGO_PKG_VERSION"));
    for (name, value) in [
        (header::HOST, url.authority().as_str()),
        (header::ACCEPT, "*/*"),
        (header::ACCEPT_ENCODING, "identity"),
        (header::USER_AGENT, agent),
    ] {
        headers.entry(name).or_insert(value.try_into()?);
    }
    let mut request = Request::get(url.resource()).body(String::new())?;
    *request.headers_mut() = headers;
    let socket = tokio::net::TcpStream::connect(proxy).await?;
    let mut builder = hyper::client::conn::http1::Builder::new();
    let (mut sender, connection) = builder
        .max_headers(RESPONSE_HEADERS_MAX)
        .handshake(TokioIo::new(socket))
        .await?;
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}

fn header_text(response: &Response<Incoming>, name: &str) -> String {
    let value = response.headers().get(name).map(HeaderValue::as_bytes);
    plain(String::from_utf8_lossy(value.unwrap_or_default()).trim(), 200)
}

/// Explains a response that the proxy made itself. A server cannot imitate one, because the proxy removes the
/// `palyra-egress-*` headers from every response that it forwards.
fn refusal(response: &Response<Incoming>, url: &Url, is_redirect: bool) -> Option<String> {
    let (site, code) = (url.site(), header_text(response, "palyra-egress-code"));
    let (verb, next) = match header_text(response, "palyra-egress-rule").as_str() {
        "" => return None,
        "proxy" => return Some("no egress proxy is reachable; see: palyra egress ls".to_owned()),
        "hosts" | "schemes" | "ports" => ("refused", format!("To allow it: palyra egress allow {site}")),
        "allow_private" => (
            "refused",
            format!("To allow it: palyra egress allow {site} --private=RANGE"),
        ),
        "dns" | "upstream" => ("could not reach", format!("See `palyra explain {code}`")),
        _ => ("refused", format!("See `palyra explain {code}`")),
    };
    // The reason phrase has the form `Forbidden (CODE: cause)`.
    let reason = response.extensions().get::<ReasonPhrase>();
    let reason = String::from_utf8_lossy(reason.map(ReasonPhrase::as_bytes).unwrap_or_default());
    let cause = reason.find(" (").map_or("", |start| &reason[start..]);
    let subject = if is_redirect { "the redirect to " } else { "" };
    Some(format!("the egress proxy {verb} {subject}{site}{cause}. {next}"))
}

/// Reads at most `most` bytes of the body, after decompression.
async fn read_body(
    response: Response<Incoming>,
    most: usize,
    fetched: &mut Fetched,
) -> Result<Vec<u8>, String> {
    let encoding = header_text(&response, "content-encoding").to_ascii_lowercase();
    let names = encoding.split(',').map(str::trim);
    let encoding = Vec::from_iter(names.filter(|name| markup::is_in(ENCODINGS, name))).join(", ");
    let is_gzip = matches!(encoding.as_str(), "gzip" | "x-gzip");
    // A gzip stream can be endless and still produce nothing, so its own size is limited too.
    let limit = if is_gzip { 2 * BODY_MAX } else { most };
    let (mut incoming, mut body) = (response.into_body(), Vec::new());
    while body.len() <= limit
        && let Some(frame) = incoming.frame().await
    {
        let frame = frame.map_err(|_| format!("it broke off after {} bytes", body.len()))?;
        body.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    fetched.truncated = body.len() > limit;
    if is_gzip && !body.is_empty() {
        let packed = std::mem::take(&mut body);
        let mut decoder = flate2::read::MultiGzDecoder::new(&packed[..]).take(most as u64 + 1);
        match decoder.read_to_end(&mut body) {
            Err(error) if !fetched.truncated => return Err(format!("its gzip data is damaged: {error}")),
            _ => fetched.truncated |= body.len() > most,
        }
    } else if !is_gzip && !encoding.is_empty() {
        fetched.note = Some(format!("the content encoding {encoding} is not supported"));
    }
    body.truncate(most);
    Ok(body)
}

/// Writes the output files, and puts the start of the text into the result. With `base`, HTML becomes readable text.
fn store(body: &[u8], base: Option<&Url>, out: &Path, fetched: &mut Fetched) -> Result<(), String> {
    let write = |name: &'static str, bytes: &[u8]| {
        let written = std::fs::write(out.join(name), bytes);
        written
            .map(|()| name)
            .map_err(|error| format!("cannot write out/{name}: {error}"))
    };
    fetched.file = write("body", body)?;
    if fetched.note.is_some() {
        return Ok(());
    }
    let content_type = fetched.content_type.to_ascii_lowercase();
    let mut notes = Vec::new();
    let mut text = match charset::decode(body, &content_type, fetched.truncated, &mut notes) {
        Ok(text) => text,
        Err(why) => {
            fetched.note = Some(why);
            return Ok(());
        }
    };
    if let Some(base) = base {
        if html::is_html(&content_type, &text) {
            text = html::to_text(&text, base, BODY_MAX, &mut notes);
        }
        fetched.truncated |= cut(&mut text, BODY_MAX);
        fetched.file = write("body.txt", text.as_bytes())?;
    }
    fetched.body_truncated = cut(&mut text, EXCERPT_MAX);
    fetched.body = Some(text);
    fetched.note = (!notes.is_empty()).then(|| notes.join(". "));
    Ok(())
}

/// Shortens `text` to at most `most` bytes. Returns whether it was longer.
fn cut(text: &mut String, most: usize) -> bool {
    let is_longer = text.len() > most;
    text.truncate(text.floor_char_boundary(most));
    is_longer
}
