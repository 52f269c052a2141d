//! Reads the proxy variables (`HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY`, `NO_PROXY`) and opens `CONNECT` tunnels.
//!
//! Loopback is never proxied. If a variable is invalid, its requests fail instead of bypassing the proxy. Error
//! messages never quote a variable's value, because it may contain a password.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{StatusCode, Uri};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Origin;

/// The timeout for a proxy to resolve a name and connect to it.
const TUNNEL: Duration = Duration::from_secs(10);
/// The maximum size of the response head to a `CONNECT`, which is normally a few lines.
const HEAD_MAX: usize = 16 << 10;

/// An HTTP proxy.
#[derive(Clone, PartialEq)]
pub(super) struct Proxy {
    variable: String,
    pub(super) origin: Origin,
    /// The value of `Proxy-Authorization`.
    pub(super) authorization: Option<String>,
}

impl std::fmt::Display for Proxy {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "the proxy {} ({})", self.origin, self.variable)
    }
}

impl Proxy {
    /// Parses `[http://][USER[:PASSWORD]@]HOST[:PORT][/]`.
    fn parse(variable: &str, value: &str) -> Option<Proxy> {
        let (scheme, rest) = value.split_once("://").unwrap_or(("http", value));
        let (user, server) = rest
            .rsplit_once('@')
            .map_or((None, rest), |(user, server)| (Some(user), server));
        let server = server.trim_end_matches('/');
        let url: Uri = format!("http://{server}").parse().ok()?;
        let origin = Origin::of(&url).ok()?;
        let is_valid = scheme.eq_ignore_ascii_case("http")
            && url.authority()?.as_str() == server
            && (url.port_u16().is_some() || url.host() == Some(server))
            && !origin.host.is_empty();
        let authorization = user.map(|user| {
            let (name, password) = user.split_once(':').unwrap_or((user, ""));
            let pair = format!("{}:{}", percent_decode(name), percent_decode(password));
            format!("Basic {}", STANDARD.encode(pair))
        });
        is_valid.then(|| Proxy {
            variable: variable.to_owned(),
            origin,
            authorization,
        })
    }

    /// Turns a connection to this proxy into a tunnel to `target`, which is `HOST:PORT`.
    pub(super) async fn tunnel(&self, socket: &mut TcpStream, target: &str) -> Result<()> {
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        if let Some(credentials) = &self.authorization {
            request += &format!("Proxy-Authorization: {credentials}\r\n");
        }
        request += "\r\n";
        let exchange = async {
            socket.write_all(request.as_bytes()).await?;
            // Read one byte at a time, so that no tunnel data after the response headers is consumed.
            let mut head = Vec::new();
            while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
                ensure!(head.len() < HEAD_MAX, "the response is too long");
                head.push(socket.read_u8().await?);
            }
            let status = head.strip_prefix(b"HTTP/1.").and_then(|rest| rest.get(2..5));
            Ok(StatusCode::from_bytes(
                status.context("the response is not HTTP")?,
            )?)
        };
        let status = timeout(TUNNEL, exchange)
            .await
            .unwrap_or_else(|_| Err(anyhow!("no answer within {} s", TUNNEL.as_secs())))
            .with_context(|| format!("{self} did not open a tunnel to {target}"))?;
        ensure!(status.is_success(), self.refusal(status, target));
        Ok(())
    }

    /// Builds the error for a request to `target` that this proxy refused with `status`.
    pub(super) fn refusal(&self, status: StatusCode, target: &str) -> anyhow::Error {
        let advice = if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            format!("set {} to http://USER:PASSWORD@{}", self.variable, self.origin)
        } else {
            "check that the proxy allows and reaches that address, or add the host to NO_PROXY".to_owned()
        };
        anyhow!("{self} returned {status} for {target}; {advice}")
    }
}

fn percent_decode(text: &str) -> String {
    // Escape `+`, `&` and `=`, which the form decoder would otherwise interpret.
    let text = text.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    form_urlencoded::parse(text.as_bytes())
        .map(|(decoded, _)| decoded)
        .collect()
}

/// The proxy variables, each with its name and value.
pub(super) struct Proxies {
    https: Option<(String, String)>,
    http: Option<(String, String)>,
    /// The entries of `NO_PROXY`, in lower case.
    exceptions: Vec<String>,
}

impl Proxies {
    /// Reads the proxy variables. As in curl, lower-case names take precedence. An empty variable counts as unset.
    pub(super) fn read(environment: &dyn Fn(&str) -> Option<String>) -> Proxies {
        let get = |name: &str| {
            [name.to_owned(), name.to_ascii_uppercase()]
                .into_iter()
                .filter_map(|name| Some((name.clone(), environment(&name)?.trim().to_owned())))
                .find(|(_, value)| !value.is_empty())
        };
        let (_, exceptions) = get("no_proxy").unwrap_or_default();
        Proxies {
            https: get("https_proxy").or_else(|| get("all_proxy")),
            http: get("http_proxy").or_else(|| get("all_proxy")),
            exceptions: exceptions
                .split([',', ' ', '\t', '\n'])
                .filter(|entry| !entry.is_empty())
                .map(str::to_ascii_lowercase)
                .collect(),
        }
    }

    /// Returns the proxy to use for `origin`, if any. `address` is set if the caller has resolved the host name.
    pub(super) fn choose(&self, origin: &Origin, address: Option<SocketAddr>) -> Result<Option<Proxy>> {
        let Some((variable, value)) = (if origin.is_https { &self.https } else { &self.http }) else {
            return Ok(None);
        };
        let host = origin.host.trim_end_matches('.');
        let ip = address.map(|address| address.ip()).or_else(|| host.parse().ok());
        let ip = ip.map(|ip| ip.to_canonical());
        let is_direct = is_under(host, "localhost")
            || ip.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified())
            || self
                .exceptions
                .iter()
                .any(|entry| exempts(entry, host, ip, origin.port));
        if is_direct {
            return Ok(None);
        }
        Proxy::parse(variable, value).map(Some).with_context(|| {
            format!(
                "{variable} must be http://[USER:PASSWORD@]HOST:PORT (SOCKS and https:// proxies are not \
                 supported); correct it and restart palyrad, or add {host} to NO_PROXY"
            )
        })
    }
}

fn is_under(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Returns whether a `NO_PROXY` entry matches the host. An entry is `*`, a CIDR range, or a host or domain with an
/// optional port.
fn exempts(entry: &str, host: &str, ip: Option<IpAddr>, port: u16) -> bool {
    let address = |text: &str| text.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    if let Some((network, length)) = entry.split_once('/') {
        let common_bits = match (address(network), ip) {
            (Some(IpAddr::V4(a)), Some(IpAddr::V4(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (Some(IpAddr::V6(a)), Some(IpAddr::V6(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => return false,
        };
        return length.parse().is_ok_and(|length: u32| length <= common_bits);
    }
    let name = match entry.rsplit_once(':') {
        Some((name, listed)) if address(entry).is_none() => {
            if listed.parse() != Ok(port) {
                return false;
            }
            name
        }
        _ => entry,
    };
    match address(name) {
        Some(listed) => ip == Some(listed.to_canonical()),
        None if name == "*" => true,
        None => {
            let domain = name.trim_start_matches('*').trim_matches('.');
            address(host).is_none() && is_under(host, domain)
        }
    }
}
