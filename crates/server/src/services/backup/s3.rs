//! [`Bucket`] is a client for an S3-compatible store. It signs requests with Signature Version 4.
//!
//! At most one part of a file is in memory, the signature covers every byte sent, and every wait has a timeout.

#[cfg(test)]
pub(super) mod mock;
mod reply;

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use aws_lc_rs::{digest, hmac};
use axum::body::{Body, to_bytes};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::StreamExt as _;
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, header};
use md5::{Digest as _, Md5};
use palyra_control::{ReceiverRoute, Versions};
use palyra_state::allowlist::Target;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use zeroize::Zeroizing;

use crate::net::outbound::{self, Client, Trust};
use reply::{Fault, first, objects};

/// The part size for multipart uploads. S3 requires at least 5 MiB.
const PART: u64 = 8 << 20;
/// S3's limit on parts per upload. Files above 78 GiB use larger parts instead.
const PARTS_MAX: u64 = 10_000;
/// The maximum response size, enough for a page of 1,000 keys of maximum length.
const ANSWER_MAX: usize = 8 << 20;
/// The maximum number of pages in a listing, in case a store never returns a last page.
const PAGES_MAX: usize = 1_000;
/// The timeout for a response from the store.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest tolerated upload rate in bytes per second. Used to extend the timeout for large bodies.
const SLOWEST_RATE: u64 = 64 << 10;
/// The timeout for completing a multipart upload, which can take minutes.
const JOINING: Duration = Duration::from_secs(600);
/// Attempts per request, spread over 8 to 16 seconds. There are several because one failed part fails the whole upload.
const ATTEMPTS: u32 = 6;
/// The maximum delay before the first retry. It doubles with each further retry.
const BACKOFF: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 500 });
/// The longest `Retry-After` that is honoured. It equals the maximum backoff of the AWS SDKs.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// The location of a bucket and its credentials. Empty fields use defaults.
#[derive(Clone, Copy, Default)]
pub(crate) struct Settings<'a> {
    /// The store's URL. Default: the AWS endpoint of the region.
    pub(crate) endpoint: &'a str,
    /// The bucket's region. Default: `us-east-1`, which stores without regions expect.
    pub(crate) region: &'a str,
    pub(crate) bucket: &'a str,
    pub(crate) access_key: &'a str,
    pub(crate) secret_key: &'a str,
    pub(crate) session_token: &'a str,
    /// Puts the bucket into the host name instead of the path.
    pub(crate) virtual_host: bool,
    /// PEM certificates to trust in addition to the system's CAs.
    pub(crate) ca: &'a str,
}

/// A client for one S3 bucket.
pub(crate) struct Bucket {
    client: Client,
    /// The scheme and host, or `None` for AWS, whose host depends on the region.
    endpoint: Option<(&'static str, Authority)>,
    /// The bucket's region. It is updated if the store reports a different region.
    region: Mutex<String>,
    name: String,
    virtual_host: bool,
    access_key: String,
    secret_key: Zeroizing<String>,
    session_token: Zeroizing<String>,
    attempts: u32,
    /// The rules that the store's addresses must pass; `None` allows any address.
    route: Option<ReceiverRoute>,
    /// Further headers of each request, such as those that ask for encryption.
    headers: Vec<(String, Zeroizing<String>)>,
}

/// The query parameters of a request, before percent-encoding.
type Query<'a> = &'a [(&'a str, &'a str)];

/// A request that can be signed and sent more than once.
struct Call<'a> {
    method: Method,
    path: &'a str,
    query: Query<'a>,
    body: Bytes,
    sha256: String,
    md5: Option<String>,
}

impl<'a> Call<'a> {
    fn new(method: Method, path: &'a str, query: Query<'a>) -> Call<'a> {
        Call {
            method,
            path,
            query,
            body: Bytes::new(),
            sha256: sha256(b""),
            md5: None,
        }
    }

    async fn with_body(mut self, body: Bytes) -> Result<Call<'a>> {
        self.body = body.clone();
        let digests = move || (sha256(&body), Some(STANDARD.encode(Md5::digest(&body))));
        (self.sha256, self.md5) = tokio::task::spawn_blocking(digests).await?;
        Ok(self)
    }
}

impl Bucket {
    /// Validates the settings and creates the client, without sending a request.
    pub(crate) fn new(settings: Settings<'_>) -> Result<Bucket> {
        let [endpoint, region, bucket, access_key, secret_key, session_token] = [
            settings.endpoint,
            settings.region,
            settings.bucket,
            settings.access_key,
            settings.secret_key,
            settings.session_token,
        ]
        .map(str::trim);
        let region = if region.is_empty() { "us-east-1" } else { region };
        for (what, name) in [("region", region), ("bucket", bucket)] {
            ensure!(
                is_name(name),
                "{name:?} is not a valid {what}; use letters, digits, '.', '-' and '_'"
            );
        }
        ensure!(
            !access_key.is_empty() && !secret_key.is_empty(),
            "the access key or the secret key is empty"
        );
        ensure!(
            session_token.bytes().all(|byte| byte.is_ascii_graphic()),
            "the session token must be one word of ASCII characters"
        );
        // Do not include the endpoint in the message: a malformed URL may contain a password.
        let form = "write the endpoint as https://HOST[:PORT] or http://HOST[:PORT], without a path";
        let endpoint = match endpoint {
            "" => None,
            url => Some(origin(url).context(form)?),
        };
        if settings.virtual_host {
            let host = endpoint.as_ref().map_or("", |(_, authority)| authority.host());
            ensure!(
                host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_err(),
                "--s3-virtual-host needs an endpoint with a host name, not {host}"
            );
            ensure!(
                !bucket.contains(|one: char| one.is_ascii_uppercase() || one == '_'),
                "the bucket {bucket:?} cannot be part of a host name; leave out --s3-virtual-host"
            );
        }
        let mut trust =
            Trust::system("give the CA's certificate, or the store's self-signed one, with --s3-ca FILE");
        if !settings.ca.is_empty() {
            let is_plain = endpoint.as_ref().is_some_and(|(scheme, _)| *scheme == "http");
            ensure!(!is_plain, "--s3-ca has no effect with an http:// endpoint");
            trust = trust.and(outbound::certificates(settings.ca).context("--s3-ca")?);
        }
        Ok(Bucket {
            client: Client::new(trust)?,
            endpoint,
            region: Mutex::new(region.to_owned()),
            name: bucket.to_owned(),
            virtual_host: settings.virtual_host,
            access_key: access_key.to_owned(),
            secret_key: Zeroizing::new(secret_key.to_owned()),
            session_token: Zeroizing::new(session_token.to_owned()),
            attempts: ATTEMPTS,
            route: None,
            headers: Vec::new(),
        })
    }

    /// Limits the total retry backoff to about three seconds, for interactive use.
    pub(crate) fn hurry(&mut self) {
        self.attempts = 4;
    }

    /// Stores an object with one attempt, and connects only to addresses that `route` allows.
    pub(crate) async fn put_once(
        mut self,
        route: ReceiverRoute,
        headers: Vec<(String, Zeroizing<String>)>,
        key: &str,
        bytes: Bytes,
    ) -> Result<()> {
        (self.attempts, self.route, self.headers) = (1, Some(route), headers);
        self.put_whole(&self.path(key)?, bytes).await
    }

    /// Stores an object with one request.
    pub(crate) async fn put_bytes(&self, key: &str, bytes: Bytes) -> Result<()> {
        let stored = async { self.put_whole(&self.path(key)?, bytes).await };
        stored.await.with_context(|| self.failed("write", key))
    }

    /// Uploads a file. The object is created completely or not at all.
    pub(crate) async fn put(&self, key: &str, file: &Path) -> Result<()> {
        let stored = async {
            let path = self.path(key)?;
            let mut source = File::open(file)
                .await
                .with_context(|| file.display().to_string())?;
            let size = source.metadata().await?.len();
            if size <= PART {
                return self.put_whole(&path, read_part(&mut source, size).await?).await;
            }
            let begun = self
                .send(&Call::new(Method::POST, &path, &[("uploads", "")]))
                .await?;
            let upload = first(begun.body(), "UploadId").context("the store returned no UploadId")?;
            let sent = self.put_parts(&path, &upload, &mut source, size).await;
            if sent.is_err() {
                // Abort the upload, because the store would keep charging for its parts. Ignore any error from the
                // abort.
                let _ = self
                    .send(&Call::new(Method::DELETE, &path, &[("uploadId", &upload)]))
                    .await;
            }
            sent
        };
        stored.await.with_context(|| self.failed("write", key))
    }

    async fn put_whole(&self, path: &str, bytes: Bytes) -> Result<()> {
        let call = Call::new(Method::PUT, path, &[]).with_body(bytes).await?;
        self.send(&call).await.map(drop)
    }

    async fn put_parts(&self, path: &str, upload: &str, source: &mut File, size: u64) -> Result<()> {
        let length = PART.max(size.div_ceil(PARTS_MAX));
        let mut parts = String::new();
        for index in 0..size.div_ceil(length) {
            let part = read_part(source, length.min(size - index * length)).await?;
            let number = (index + 1).to_string();
            let query = [("partNumber", number.as_str()), ("uploadId", upload)];
            let call = Call::new(Method::PUT, path, &query).with_body(part).await?;
            let answer = self.send(&call).await?;
            let tag = answer
                .headers()
                .get(header::ETAG)
                .context("the store returned no ETag")?
                .to_str()?;
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>");
        }
        let list = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let query = [("uploadId", upload)];
        let call = &Call::new(Method::POST, path, &query)
            .with_body(list.into())
            .await?;
        self.retry(|| async move {
            // The store sends status 200 before it assembles the parts, so check the body for a failure.
            let (head, body) = text(self.attempt(call).await?, JOINING).await?.into_parts();
            if body.contains("<CompleteMultipartUploadResult") {
                return Ok(());
            }
            let mut fault = Fault::of(StatusCode::OK, &head.headers, &body);
            // A body without an error code must have been truncated, so retry.
            fault.is_transient |= first(&body, "Code").is_none();
            Err(fault)
        })
        .await
    }

    /// Downloads an object to a file, created with mode 0600. A failed download leaves no file.
    pub(crate) async fn get(&self, key: &str, file: &Path) -> Result<()> {
        let fetched = async {
            let path = self.path(key)?;
            let call = &Call::new(Method::GET, &path, &[]);
            self.retry(|| async move { download(self.attempt(call).await?.into_body(), file).await })
                .await
        };
        let fetched = fetched.await;
        if fetched.is_err() {
            let _ = tokio::fs::remove_file(file).await;
        }
        fetched.with_context(|| self.failed("read", key))
    }

    /// Returns an object's bytes. Stops reading once it has `limit` of them.
    pub(crate) async fn get_start(&self, key: &str, limit: usize) -> Result<Vec<u8>> {
        let path = self.path(key)?;
        let call = &Call::new(Method::GET, &path, &[]);
        let fetched = self.retry(|| async move {
            let mut chunks = self.attempt(call).await?.into_body().into_data_stream();
            let mut bytes = Vec::new();
            while bytes.len() < limit
                && let Some(chunk) = within(TIMEOUT, async { Ok(chunks.next().await.transpose()?) }).await?
            {
                bytes.extend_from_slice(&chunk);
            }
            Ok(bytes)
        });
        fetched.await.with_context(|| self.failed("read", key))
    }

    /// Returns all keys that start with `prefix`, sorted and including the prefix.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<String>> {
        Ok(self.list_after(prefix, "").await?.into_keys().collect())
    }

    /// Like [`Bucket::list`], but asks only for the keys that sort after `after`, and adds their versions.
    pub(crate) async fn list_after(&self, prefix: &str, after: &str) -> Result<Versions> {
        let listed = async {
            let path = format!("/{}", if self.virtual_host { "" } else { &self.name });
            let mut keys = Versions::new();
            let mut token = None::<String>;
            for _ in 0..PAGES_MAX {
                let mut query = vec![("list-type", "2"), ("prefix", prefix)];
                if token.is_none() && after > prefix {
                    query.push(("start-after", after));
                }
                query.extend(token.as_deref().map(|token| ("continuation-token", token)));
                let page = self
                    .send(&Call::new(Method::GET, &path, &query))
                    .await?
                    .into_body();
                ensure!(
                    page.contains("<ListBucketResult"),
                    "the response is not a bucket listing; is this the port of the S3 API?"
                );
                keys.extend(objects(&page));
                if first(&page, "IsTruncated").as_deref() != Some("true") {
                    return Ok(keys);
                }
                token = Some(
                    first(&page, "NextContinuationToken")
                        .context("the store returned no continuation token")?,
                );
            }
            Err(anyhow!("it has more than {PAGES_MAX} pages; use a longer prefix"))
        };
        listed.await.with_context(|| self.failed("list", prefix))
    }

    /// Deletes an object. Succeeds if the object does not exist.
    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        let deleted = self.send(&Call::new(Method::DELETE, &self.path(key)?, &[])).await;
        deleted.map(drop).with_context(|| self.failed("delete", key))
    }

    fn failed(&self, verb: &str, key: &str) -> String {
        format!("cannot {verb} s3://{}/{key} at {}", self.name, self.host().1)
    }

    /// Returns an object's URL path. Rejects keys with an empty, `.` or `..` segment, which could address another
    /// object.
    pub(crate) fn path(&self, key: &str) -> Result<String> {
        let is_plain = key.split('/').all(|part| !matches!(part, "" | "." | ".."));
        ensure!(is_plain, "the key {key:?} has a segment that is empty, . or ..");
        let key = encode(key).replace("%2F", "/");
        Ok(match self.virtual_host {
            true => format!("/{key}"),
            false => format!("/{}/{key}", self.name),
        })
    }

    fn region(&self) -> String {
        self.region.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The scheme and the host that requests go to.
    fn host(&self) -> (&'static str, String) {
        let region = self.region();
        let (scheme, host) = match &self.endpoint {
            Some((scheme, authority)) => (*scheme, authority.to_string()),
            None if region.starts_with("cn-") => ("https", format!("s3.{region}.amazonaws.com.cn")),
            None => ("https", format!("s3.{region}.amazonaws.com")),
        };
        match self.virtual_host {
            true => (scheme, format!("{}.{host}", self.name)),
            false => (scheme, host),
        }
    }

    /// Sends a request with retries, and reads the whole successful response.
    async fn send(&self, call: &Call<'_>) -> Result<Response<String>> {
        self.retry(|| async move { text(self.attempt(call).await?, TIMEOUT).await })
            .await
    }

    /// Retries `attempt` after transient errors, with exponential backoff and jitter. If the store reports a different
    /// region, switches to that region once.
    async fn retry<T, F>(&self, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T, Fault>>,
    {
        let (mut failed, mut has_moved) = (0, false);
        loop {
            let fault = match Box::pin(attempt()).await {
                Ok(value) => return Ok(value),
                Err(fault) => fault,
            };
            if let Some(region) = fault
                .region
                .filter(|region| !has_moved && *region != self.region())
            {
                *self.region.lock().unwrap_or_else(PoisonError::into_inner) = region;
                has_moved = true;
                continue;
            }
            failed += 1;
            if !fault.is_transient || failed == self.attempts {
                return Err(fault.error);
            }
            let mut jitter = [0];
            palyra_platform::fill_random(&mut jitter);
            let pause = BACKOFF * (1 << (failed - 1)) * (256 + u32::from(jitter[0])) / 512;
            tokio::time::sleep(pause.max(fault.retry_after.min(PAUSE_MAX))).await;
        }
    }

    /// Sends a request once, and returns the response if its status is a success.
    async fn attempt(&self, call: &Call<'_>) -> Result<Response<Body>, Fault> {
        let limit = TIMEOUT + Duration::from_secs(call.body.len() as u64 / SLOWEST_RATE);
        let request = self.signed(call, jiff::Timestamp::now())?;
        let answer = within(limit, self.transmit(request)).await?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        let (head, body) = answer.into_parts();
        let xml = text(Response::new(body), TIMEOUT).await.unwrap_or_default();
        Err(Fault::of(head.status, &head.headers, xml.body()))
    }

    async fn transmit(&self, request: Request<Bytes>) -> Result<Response<Body>> {
        let Some(route) = &self.route else {
            return self.client.send(request).await;
        };
        // The host changes if the store names another region.
        let (scheme, host) = self.host();
        let target =
            Target::from_url(&format!("{scheme}://{host}")).map_err(|denial| anyhow!(denial.message))?;
        crate::services::providers::send_on(&self.client, route, &target, request).await
    }

    fn signed(&self, call: &Call<'_>, now: jiff::Timestamp) -> Result<Request<Bytes>> {
        let Call {
            method,
            path,
            sha256: hash,
            ..
        } = call;
        let mut pairs = call.query.to_vec();
        pairs.sort_unstable();
        let pairs: Vec<String> = pairs
            .iter()
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        let (query, (scheme, host)) = (pairs.join("&"), self.host());
        let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{scheme}://{host}{path}?{query}").trim_end_matches('?'))
            .header(header::CONTENT_LENGTH, call.body.len());
        let (mut names, mut headers) = (Vec::new(), String::new());
        let mut signed = vec![
            ("content-md5", call.md5.as_deref().unwrap_or_default()),
            ("host", &host),
            ("x-amz-content-sha256", hash),
            ("x-amz-date", &time),
            ("x-amz-security-token", &self.session_token),
        ];
        signed.extend(
            self.headers
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str())),
        );
        // The signature requires the headers in sorted order.
        signed.sort_unstable();
        for (name, value) in signed {
            if !value.is_empty() {
                names.push(name);
                headers += &format!("{name}:{value}\n");
                request = request.header(name, value);
            }
        }
        let names = names.join(";");
        let canonical = format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{hash}");
        let scope = format!("{}/{}/s3/aws4_request", &time[..8], self.region());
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
            "AWS4-HMAC-SHA256 Credential={}/{scope},SignedHeaders={names},Signature={}",
            self.access_key,
            hex::encode(hmac::sign(&key, statement.as_bytes()))
        );
        Ok(request
            .header(header::AUTHORIZATION, authorization)
            .body(call.body.clone())?)
    }
}

fn is_name(name: &str) -> bool {
    name.starts_with(char::is_alphanumeric) && encode(name) == name
}

/// Parses an endpoint URL without a path. Drops the default port, because stores verify signatures without it.
fn origin(url: &str) -> Option<(&'static str, Authority)> {
    let url = palyra_host::url::Parts::of(url);
    let (scheme, usual) = match url.scheme_or("https") {
        "https" => ("https", ":443"),
        "http" => ("http", ":80"),
        _ => return None,
    };
    let host = url.server.strip_suffix(usual).unwrap_or(url.server);
    let authority: Authority = host.to_ascii_lowercase().parse().ok()?;
    let port_is_valid = authority.port().is_some() || authority.host() == authority.as_str();
    (url.is_origin() && port_is_valid).then_some((scheme, authority))
}

/// Runs a network operation with a timeout. All failures count as transient.
async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T, Fault> {
    let done = tokio::time::timeout(limit, work).await;
    done.unwrap_or_else(|_| Err(anyhow!("no answer within {} s", limit.as_secs())))
        .map_err(Fault::transient)
}

async fn read_part(file: &mut File, length: u64) -> Result<Bytes> {
    let mut part = vec![0; usize::try_from(length)?];
    file.read_exact(&mut part).await?;
    Ok(part.into())
}

async fn download(body: Body, path: &Path) -> Result<(), Fault> {
    let unwritten = |error| anyhow::Error::new(error).context(path.display().to_string());
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(path).await.map_err(unwritten)?;
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = within(TIMEOUT, async { Ok(chunks.next().await.transpose()?) }).await? {
        file.write_all(&chunk).await.map_err(unwritten)?;
    }
    file.flush().await.map_err(unwritten)?;
    Ok(file.sync_all().await.map_err(unwritten)?)
}

async fn text(answer: Response<Body>, limit: Duration) -> Result<Response<String>, Fault> {
    let (head, body) = answer.into_parts();
    let body = within(limit, async { Ok(to_bytes(body, ANSWER_MAX).await?) }).await?;
    Ok(Response::from_parts(
        head,
        String::from_utf8_lossy(&body).into_owned(),
    ))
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
