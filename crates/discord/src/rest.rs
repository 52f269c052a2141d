//! Discord's HTTP API ([`Rest`]), with its rate limits, and the TLS connections that the gateway also uses.
//!
//! Discord bans an address after 10,000 refused requests in ten minutes. So requests of one kind to one channel go one
//! at a time, each waits for the limits that the previous response reported, and a refused bot token stops the program.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, USER_AGENT};
use hyper::http::response::Parts;
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use palyra_client::{Class, Error};
use palyra_host::proxy::Proxies;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::config::{self, Config};
use crate::{Backoff, locked, log, text};

/// The time between two requests of the bot. Discord allows 50 a second.
const SPACING: Duration = Duration::from_millis(25);
/// How long a direct connection may take before the proxy is tried.
const DIRECT_WAIT: Duration = Duration::from_secs(3);
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_MAX: usize = 8 << 20;
const AGENT: &str = concat!("DiscordBot (palyra-discord, ", env!("CARGO_PKG_VERSION"), ")");
/// The message flag that stops Discord from showing previews of links.
const SUPPRESS_EMBEDS: u32 = 1 << 2;

pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Answer<T = Value> = Result<T, Failure>;

/// A request that Discord refused or did not answer.
pub(crate) struct Failure {
    /// The HTTP status, or 0 without a response.
    pub(crate) status: u16,
    /// Discord's error code, or 0.
    pub(crate) code: u64,
    message: String,
}

impl Failure {
    pub(crate) fn is_temporary(&self) -> bool {
        self.status == 0 || self.status >= 500
    }

    /// Describes the failure of the step `what`. `next` is the remedy if Discord refused it.
    pub(crate) fn explain(&self, what: &str, next: &str) -> Error {
        let message = format!("cannot {what}: {self}");
        if self.is_temporary() {
            return Error::local(
                Class::Unreachable,
                message,
                "check this machine's network, then try again",
            );
        }
        Error::local(Class::Denied, message, next)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.status {
            0 => write!(f, "no response from Discord: {}", self.message),
            status => write!(
                f,
                "Discord responded with {status} (code {}): {}",
                self.code, self.message
            ),
        }
    }
}

/// Returns the body of a message that notifies nobody and previews no link. `buttons` has a label, style and id each.
pub(crate) fn message(content: &str, buttons: &[(&str, u8, String)]) -> Value {
    let button =
        |it: &(&str, u8, String)| json!({"type": 2, "label": it.0, "style": it.1, "custom_id": it.2});
    let row = json!({"type": 1, "components": buttons.iter().map(button).collect::<Vec<_>>()});
    let rows = if buttons.is_empty() { vec![] } else { vec![row] };
    debug_assert!(text::length(content) <= text::MESSAGE_MAX);
    json!({"content": content, "components": rows, "allowed_mentions": {"parse": []}, "flags": SUPPRESS_EMBEDS})
}

/// Returns a JSON string, or "" for any other value.
pub(crate) fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a JSON array, or none for any other value.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn token_refused() -> Error {
    let next = "reset the token on the Bot page of Discord's Developer Portal, and save it in bot_token_file";
    Error::local(Class::Denied, "Discord refused the bot's token", next)
}

pub(crate) struct Rest {
    api: String,
    pub(crate) token: String,
    tls: TlsConnector,
    proxies: Proxies,
    /// The earliest time of the bot's next request.
    next: Mutex<Instant>,
    /// The same for each method and channel. A request holds its lock until the response arrives.
    routes: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Instant>>>>,
}

impl Rest {
    pub(crate) fn new(config: &Config) -> crate::Result<Rest> {
        let saved = config::read(&config.bot_token_file)?;
        let token = saved.trim().trim_matches(['"', '\'']).trim_start_matches("Bot ");
        if token.is_empty() || token.starts_with("palyra_") || !token.bytes().all(|it| it.is_ascii_graphic())
        {
            let message = format!("{} does not hold a bot's token", config.bot_token_file.display());
            return Err(Error::local(Class::Invalid, message, token_refused().next));
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let tls = ClientConfig::builder_with_provider(palyra_pki::tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::local(Class::Internal, format!("no TLS: {error}"), ""))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Rest {
            api: config.api.clone(),
            token: token.to_owned(),
            tls: Arc::new(tls).into(),
            proxies: Proxies::read(&|name| std::env::var(name).ok()),
            next: Mutex::new(Instant::now()),
            routes: Mutex::default(),
        })
    }

    /// Connects to the host of `uri`, always with TLS. Like an agent, it uses the proxy that the variables name only if
    /// a direct connection fails, because they may be meant for other programs.
    pub(crate) async fn connect(&self, uri: &Uri) -> Result<TlsStream<TcpStream>, Cause> {
        let bracketed = uri.host().ok_or("the address has no host")?;
        let (host, port) = (bracketed.trim_matches(['[', ']']), uri.port_u16().unwrap_or(443));
        let name = host.to_ascii_lowercase();
        let direct = TcpStream::connect((host, port));
        let socket = match self
            .proxies
            .choose(true, &name, host.parse().ok(), port)
            .transpose()
        {
            None => direct.await?,
            Some(proxy) => match tokio::time::timeout(DIRECT_WAIT, direct).await {
                Ok(Ok(socket)) => socket,
                _ => proxy?.tunnel(&format!("{bracketed}:{port}")).await?,
            },
        };
        socket.set_nodelay(true)?;
        Ok(self
            .tls
            .connect(ServerName::try_from(host.to_owned())?, socket)
            .await?)
    }

    async fn exchange(
        &self,
        method: &str,
        path: &str,
        body: &Value,
        as_bot: bool,
    ) -> Result<(Parts, Value), Cause> {
        let uri: Uri = format!("{}{path}", self.api).parse()?;
        let mut request = Request::builder()
            .method(method)
            .uri(uri.path_and_query().map_or("/", |it| it.as_str()))
            .header(HOST, uri.authority().map_or("", |it| it.as_str()))
            .header(USER_AGENT, AGENT);
        if as_bot {
            request = request.header(
                AUTHORIZATION,
                HeaderValue::try_from(format!("Bot {}", self.token))?,
            );
        }
        let request = match body {
            Value::Null => request
                .header("content-length", 0)
                .body(Full::<Bytes>::default())?,
            _ => request
                .header(CONTENT_TYPE, "application/json")
                .body(body.to_string().into())?,
        };
        let socket = TokioIo::new(self.connect(&uri).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(socket).await?;
        tokio::spawn(timeout(TIMEOUT, connection));
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_MAX).collect().await?.to_bytes();
        Ok((head, serde_json::from_slice(&body).unwrap_or_default()))
    }

    fn route(&self, method: &str, path: &str) -> Arc<tokio::sync::Mutex<Instant>> {
        // A webhook's limit belongs to its id and token together.
        let depth = if path.starts_with("/webhooks/") { 4 } else { 3 };
        let key = path
            .split('/')
            .take(depth)
            .chain([method])
            .collect::<Vec<_>>()
            .join("/");
        let (mut routes, now) = (locked(&self.routes), Instant::now());
        routes.retain(|_, it| Arc::strong_count(it) > 1 || it.try_lock().is_ok_and(|next| *next > now));
        routes.entry(key).or_insert_with(|| Arc::new(now.into())).clone()
    }

    /// Waits for the bot's global limit. A 429 can extend the wait meanwhile.
    async fn take_turn(&self) {
        loop {
            let next = *locked(&self.next);
            if next <= Instant::now() {
                *locked(&self.next) = Instant::now() + SPACING;
                return;
            }
            sleep_until(next).await;
        }
    }

    /// Sends a request, and repeats it only after a rate limit.
    pub(crate) async fn once(&self, method: &str, path: &str, body: &Value) -> Answer {
        // Replies to an interaction carry its token in the path, and are exempt from the global limit.
        let as_bot = !path.starts_with("/interactions/") && !path.starts_with("/webhooks/");
        let route = self.route(method, path);
        let mut next = route.lock().await;
        loop {
            sleep_until(*next).await;
            if as_bot {
                self.take_turn().await;
            }
            let sent = timeout(TIMEOUT, Box::pin(self.exchange(method, path, body, as_bot))).await;
            let (head, answer) = sent
                .unwrap_or_else(|late| Err(late.into()))
                .map_err(|cause| Failure {
                    status: 0,
                    code: 0,
                    message: cause.to_string(),
                })?;
            let number = |name: &str| head.headers.get(name)?.to_str().ok()?.parse::<f64>().ok();
            let after = |seconds: Option<f64>| {
                let seconds = seconds.filter(|it| it.is_finite()).unwrap_or(5.0);
                Instant::now() + Duration::from_secs_f64(seconds.clamp(0.05, 86_400.0))
            };
            if number("x-ratelimit-remaining").is_some_and(|left| left < 1.0) {
                *next = after(number("x-ratelimit-reset-after"));
            }
            match head.status.as_u16() {
                200..300 => return Ok(answer),
                401 if as_bot => crate::exit(&token_refused()),
                429 => {
                    *next = after(answer["retry_after"].as_f64().or_else(|| number("retry-after")));
                    // A ban of the address has no JSON body.
                    if answer["global"] != false {
                        let mut global = locked(&self.next);
                        *global = (*next).max(*global);
                    }
                    log(&format!(
                        "Discord's rate limit: waiting {:.1?}",
                        *next - Instant::now()
                    ));
                }
                status => {
                    let (code, message) = (
                        answer["code"].as_u64().unwrap_or(0),
                        string(&answer["message"]).to_owned(),
                    );
                    return Err(Failure {
                        status,
                        code,
                        message,
                    });
                }
            }
        }
    }

    pub(crate) async fn get(&self, path: &str) -> Answer {
        self.once("GET", path, &Value::Null).await
    }

    /// Sends a request that is safe to repeat, until Discord accepts or refuses it.
    pub(crate) async fn call(&self, method: &str, path: &str, body: &Value) -> Answer {
        let mut backoff = Backoff::default();
        loop {
            match self.once(method, path, body).await {
                Err(failure) if failure.is_temporary() => backoff.wait(&failure.to_string()).await,
                answer => return answer,
            }
        }
    }
}
