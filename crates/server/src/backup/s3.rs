//! A bucket of an S3-compatible store: path-style requests, signed with Signature Version 4.
//!
//! Invariants: at most one part of a file is in memory; the signature covers each byte that is sent; every wait ends.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use aws_lc_rs::{digest, hmac};
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use futures::StreamExt as _;
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, Uri, header};
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use zeroize::Zeroizing;

use crate::outbound::{Client, Trust};

/// S3 wants parts of at least 5 MiB.
const PART: u64 = 8 << 20;
/// S3 takes no more parts; those of a file above 78 GiB grow instead.
const PARTS_MAX: u64 = 10_000;
/// A page of 1,000 keys of the greatest length fits.
const ANSWER_MAX: usize = 8 << 20;
/// The limit ends a listing whose store never names a last page.
const PAGES_MAX: usize = 1_000;
/// A store may be silent for this long.
const PATIENCE: Duration = Duration::from_secs(30);
/// A request gets a second more for so many bytes of its body.
const SLOWEST_RATE: u64 = 64 << 10;
/// A store may take minutes to join the parts of an upload.
const JOINING: Duration = Duration::from_secs(600);
/// The pauses before a request is sent again: stores shed load with 503.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(2)];
const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";

/// A bucket, and the credentials for it.
pub(crate) struct Bucket {
    client: Client,
    scheme: &'static str,
    authority: Authority,
    region: String,
    name: String,
    access_key: String,
    secret_key: Zeroizing<String>,
}

/// The parameters of a request, not encoded.
type Query<'a> = &'a [(&'a str, &'a str)];

impl Bucket {
    /// Checks the arguments, and sends nothing. An empty `endpoint` is that of AWS in `region`; an empty region is
    /// `us-east-1`, which stores without regions expect.
    pub(crate) fn new(
        endpoint: &str,
        region: &str,
        bucket: &str,
        access_key: &str,
        secret_key: &str,
    ) -> Result<Bucket> {
        let [endpoint, region, bucket, access_key, secret_key] =
            [endpoint, region, bucket, access_key, secret_key].map(str::trim);
        let region = if region.is_empty() { "us-east-1" } else { region };
        for (what, name) in [("region", region), ("bucket", bucket)] {
            let is_name = name.starts_with(char::is_alphanumeric) && encode(name) == name;
            ensure!(
                is_name,
                "{name:?} is no {what}; use letters, digits, '.', '-' and '_'"
            );
        }
        ensure!(
            !access_key.is_empty() && !secret_key.is_empty(),
            "the access key or the secret key is empty"
        );
        let url = match endpoint {
            "" if region.starts_with("cn-") => format!("https://s3.{region}.amazonaws.com.cn"),
            "" => format!("https://s3.{region}.amazonaws.com"),
            url if url.contains("://") => url.to_ascii_lowercase(),
            host => format!("https://{host}"),
        };
        // The message leaves the endpoint out, because a wrong one may hold a password.
        let (is_https, authority) =
            origin(&url).context("write the endpoint as https://HOST[:PORT] or http://HOST[:PORT]")?;
        let advice = "add the store's CA certificate to SSL_CERT_FILE of palyrad";
        Ok(Bucket {
            client: Client::new(Trust::system(advice))?,
            scheme: if is_https { "https" } else { "http" },
            authority,
            region: region.to_owned(),
            name: bucket.to_owned(),
            access_key: access_key.to_owned(),
            secret_key: Zeroizing::new(secret_key.to_owned()),
        })
    }

    /// Stores a file. The object appears whole or not at all.
    pub(crate) async fn put(&self, key: &str, file: &Path) -> Result<()> {
        let stored = async {
            let path = self.path(key)?;
            let mut source = File::open(file)
                .await
                .with_context(|| file.display().to_string())?;
            let size = source.metadata().await?.len();
            if size <= PART {
                let whole = read_part(&mut source, size).await?;
                return self.send(Method::PUT, &path, &[], whole).await.map(drop);
            }
            let begun = self
                .send(Method::POST, &path, &[("uploads", "")], Bytes::new())
                .await?;
            let upload =
                first(&text(begun, PATIENCE).await?, "UploadId").context("the store names no UploadId")?;
            let sent = self.put_parts(&path, &upload, &mut source, size).await;
            if sent.is_err() {
                // The store bills the parts of an upload until it is aborted. The first error is the one to tell.
                let _ = self
                    .send(Method::DELETE, &path, &[("uploadId", &upload)], Bytes::new())
                    .await;
            }
            sent
        };
        stored.await.with_context(|| self.failed("write", key))
    }

    async fn put_parts(&self, path: &str, upload: &str, source: &mut File, size: u64) -> Result<()> {
        let length = PART.max(size.div_ceil(PARTS_MAX));
        let mut parts = String::new();
        for index in 0..size.div_ceil(length) {
            let part = read_part(source, length.min(size - index * length)).await?;
            let number = (index + 1).to_string();
            let query = [("partNumber", number.as_str()), ("uploadId", upload)];
            let answer = self.send(Method::PUT, path, &query, part).await?;
            let tag = answer
                .headers()
                .get(header::ETAG)
                .context("the store names no ETag")?
                .to_str()?;
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>");
        }
        let list = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let answer = self
            .send(Method::POST, path, &[("uploadId", upload)], list.into())
            .await?;
        // The status is sent before the parts are joined, so only the body tells a failure.
        let told = text(answer, JOINING).await?;
        ensure!(
            told.contains("<CompleteMultipartUploadResult"),
            refusal(StatusCode::OK, &told)
        );
        Ok(())
    }

    /// Writes an object into a file, a new one with mode 0600. A download that breaks off leaves no file.
    pub(crate) async fn get(&self, key: &str, file: &Path) -> Result<()> {
        let fetched = async {
            let answer = self
                .send(Method::GET, &self.path(key)?, &[], Bytes::new())
                .await?;
            let target = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(file)
                .await;
            let target = target.with_context(|| file.display().to_string())?;
            let written = download(answer.into_body(), target).await;
            if written.is_err() {
                let _ = tokio::fs::remove_file(file).await;
            }
            written
        };
        fetched.await.with_context(|| self.failed("read", key))
    }

    /// All keys that begin with `prefix`, whole and sorted.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<String>> {
        let listed = async {
            let path = format!("/{}", self.name);
            let (mut keys, mut token) = (Vec::new(), None::<String>);
            for _ in 0..PAGES_MAX {
                let mut query = vec![("list-type", "2"), ("prefix", prefix)];
                query.extend(token.as_deref().map(|token| ("continuation-token", token)));
                let page = text(
                    self.send(Method::GET, &path, &query, Bytes::new()).await?,
                    PATIENCE,
                )
                .await?;
                ensure!(
                    page.contains("<ListBucketResult"),
                    "the answer is no listing; is this the port of the S3 API?"
                );
                keys.extend(elements(&page, "Key"));
                if first(&page, "IsTruncated").as_deref() != Some("true") {
                    keys.sort();
                    return Ok(keys);
                }
                token = Some(first(&page, "NextContinuationToken").context("the store names no next page")?);
            }
            Err(anyhow!("it has more than {PAGES_MAX} pages; use a longer prefix"))
        };
        listed.await.with_context(|| self.failed("list", prefix))
    }

    /// Deletes an object. S3 makes no error of one that is absent.
    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        let deleted = self
            .send(Method::DELETE, &self.path(key)?, &[], Bytes::new())
            .await;
        deleted.map(drop).with_context(|| self.failed("delete", key))
    }

    fn failed(&self, verb: &str, key: &str) -> String {
        format!("cannot {verb} s3://{}/{key} at {}", self.name, self.authority)
    }

    /// The path of an object. An empty key would mean the bucket, and some stores resolve dots.
    fn path(&self, key: &str) -> Result<String> {
        let is_plain = key.split('/').all(|part| !matches!(part, "" | "." | ".."));
        ensure!(is_plain, "the key {key:?} has a part that is empty, . or ..");
        Ok(format!("/{}/{}", self.name, encode(key).replace("%2F", "/")))
    }

    /// A successful response. Failures of the network and of the store itself are retried.
    async fn send(
        &self,
        method: Method,
        path: &str,
        query: Query<'_>,
        body: Bytes,
    ) -> Result<Response<Body>> {
        let limit = PATIENCE + Duration::from_secs(body.len() as u64 / SLOWEST_RATE);
        let hashed = body.clone();
        let hash = tokio::task::spawn_blocking(move || sha256(&hashed)).await?;
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let request = self
                .signed(&method, path, query, &hash, jiff::Timestamp::now())
                .header(header::CONTENT_LENGTH, body.len())
                .body(body.clone())?;
            let sent = self.client.send(request);
            let error = match within(limit, sent).await.flatten() {
                Ok(answer) if answer.status().is_success() => return Ok(answer),
                Ok(answer) => {
                    let status = answer.status();
                    let error = refusal(status, &text(answer, PATIENCE).await.unwrap_or_default());
                    ensure!(
                        status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS,
                        error
                    );
                    error
                }
                Err(error) => error,
            };
            tokio::time::sleep(pauses.next().ok_or(error)?).await;
        }
    }

    /// The head of a request whose body has the SHA-256 `hash`.
    fn signed(
        &self,
        method: &Method,
        path: &str,
        query: Query<'_>,
        hash: &str,
        now: jiff::Timestamp,
    ) -> http::request::Builder {
        let mut pairs = query.to_vec();
        pairs.sort_unstable();
        let pairs: Vec<String> = pairs
            .iter()
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        let query = pairs.join("&");
        let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        let headers = format!(
            "host:{}\nx-amz-content-sha256:{hash}\nx-amz-date:{time}\n",
            self.authority
        );
        let canonical = format!("{method}\n{path}\n{query}\n{headers}\n{SIGNED_HEADERS}\n{hash}");
        let scope = format!("{}/{}/s3/aws4_request", &time[..8], self.region);
        let statement = format!(
            "AWS4-HMAC-SHA256\n{time}\n{scope}\n{}",
            sha256(canonical.as_bytes())
        );
        let secret = Zeroizing::new([b"AWS4", self.secret_key.as_bytes()].concat());
        let key = scope
            .split('/')
            .fold(hmac::Key::new(hmac::HMAC_SHA256, &secret), |key, part| {
                hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref())
            });
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope},SignedHeaders={SIGNED_HEADERS},Signature={}",
            self.access_key,
            hex::encode(hmac::sign(&key, statement.as_bytes()))
        );
        Request::builder()
            .method(method)
            .uri(format!("{}://{}{path}?{query}", self.scheme, self.authority).trim_end_matches('?'))
            .header("x-amz-content-sha256", hash)
            .header("x-amz-date", time)
            .header(header::AUTHORIZATION, authorization)
    }
}

/// Whether a URL of a host alone has TLS, and the host. Stores verify signatures without the scheme's usual port.
fn origin(url: &str) -> Option<(bool, Authority)> {
    let url: Uri = url.parse().ok()?;
    let (is_https, usual) = match url.scheme_str()? {
        "https" => (true, ":443"),
        "http" => (false, ":80"),
        _ => return None,
    };
    let host = url.authority()?.as_str();
    let is_plain = !host.contains('@') && url.path() == "/" && url.query().is_none();
    let port_is_valid = url.port().is_some() || url.host() == Some(host);
    let authority = host.strip_suffix(usual).unwrap_or(host).parse().ok()?;
    (is_plain && port_is_valid).then_some((is_https, authority))
}

async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T> {
    tokio::time::timeout(limit, work)
        .await
        .map_err(|_| anyhow!("no answer within {} s", limit.as_secs()))
}

async fn read_part(file: &mut File, length: u64) -> Result<Bytes> {
    let mut part = vec![0; usize::try_from(length)?];
    file.read_exact(&mut part).await?;
    Ok(part.into())
}

async fn download(body: Body, mut file: File) -> Result<()> {
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = within(PATIENCE, chunks.next()).await? {
        file.write_all(&chunk?).await?;
    }
    file.flush().await?;
    Ok(file.sync_all().await?)
}

async fn text(answer: Response<Body>, limit: Duration) -> Result<String> {
    let body = within(limit, to_bytes(answer.into_body(), ANSWER_MAX)).await??;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

fn refusal(status: StatusCode, xml: &str) -> anyhow::Error {
    let told = ["Code", "Message"]
        .into_iter()
        .filter_map(|name| first(xml, name));
    let told = told.fold(status.to_string(), |all, part| format!("{all}: {part:.300}"));
    anyhow!("the store answers {}", told.replace(char::is_control, " "))
}

fn first(xml: &str, name: &str) -> Option<String> {
    elements(xml, name).into_iter().next()
}

/// The texts of all elements of a name. The elements read here have neither attributes nor children.
fn elements(xml: &str, name: &str) -> Vec<String> {
    xml.split(&format!("<{name}>"))
        .skip(1)
        .filter_map(|rest| Some(unescape(rest.split_once('<')?.0)))
        .collect()
}

fn unescape(text: &str) -> String {
    let entity = |name: &str| match name {
        "amp" => Some('&'),
        "lt" => Some('<'),
        "gt" => Some('>'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        _ => char::from_u32(match name.strip_prefix("#x") {
            Some(digits) => u32::from_str_radix(digits, 16).ok()?,
            None => name.strip_prefix('#')?.parse().ok()?,
        }),
    };
    let mut pieces = text.split('&');
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let known = piece
            .split_once(';')
            .and_then(|(name, rest)| Some((entity(name)?, rest)));
        let (character, rest) = known.unwrap_or(('&', piece));
        plain.push(character);
        plain.push_str(rest);
    }
    plain
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
fn encode(text: &str) -> String {
    let one = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(one).collect()
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

#[cfg(test)]
mod tests;
