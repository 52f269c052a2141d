//! HTTP proxies: their URLs, the proxy variables, `NO_PROXY`, and `CONNECT` tunnels. Callers set the timeouts.
//!
//! Invariant: no message and no `Debug` output quotes a proxy's URL, because it may contain a password.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

#[cfg(test)]
mod tests;

/// The maximum size of the response head to a `CONNECT`, which is normally a few lines.
const HEAD_MAX: usize = 16 << 10;

/// An HTTP proxy.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    /// The variable, option or key that named the proxy.
    pub source: String,
    /// The host in lower case. An IPv6 address has no brackets.
    pub host: String,
    /// The port. Default: 80.
    pub port: u16,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<String>,
}

impl fmt::Display for Proxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the proxy {} ({})", self.address(), self.source)
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl Proxy {
    /// Parses `[http://][USER[:PASSWORD]@]HOST[:PORT][/]`. The user and the password may be percent-encoded.
    ///
    /// # Errors
    /// A message that names `source` and does not quote `value`.
    pub fn parse(source: &str, value: &str) -> Result<Proxy, String> {
        let value = value.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '"' | '\''));
        let url = crate::url::Parts::of(value);
        let wrong = |why: &str| format!("{source} must be http://[USER:PASSWORD@]HOST:PORT{why}");
        match url.scheme_or("http") {
            "http" => {}
            "https" => {
                return Err(wrong(
                    " (https:// proxies are not supported; most proxies take http://)",
                ));
            }
            socks if socks.starts_with("socks") => {
                return Err(wrong(
                    " (SOCKS is not supported; run a local relay such as Privoxy, and name that)",
                ));
            }
            _ => return Err(wrong("")),
        }
        // A proxy has no path, so an unescaped `/`, `?` or `#` can only be a part of the password.
        let (user, server) = url
            .rest
            .rsplit_once('@')
            .map_or((None, url.rest), |(user, server)| (Some(user), server));
        let (host, port) = host_and_port(server.trim_end_matches('/')).ok_or_else(|| wrong(""))?;
        let authorization = user.map(basic_authorization);
        Ok(Proxy {
            source: source.to_owned(),
            host,
            port,
            authorization,
        })
    }

    /// Returns `HOST:PORT`.
    #[must_use]
    pub fn address(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Returns the request for a tunnel to `target`, which is `HOST:PORT`.
    #[must_use]
    pub fn request(&self, target: &str) -> String {
        let credentials = self.authorization.as_ref();
        let header = credentials.map_or_else(String::new, |it| format!("Proxy-Authorization: {it}\r\n"));
        format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{header}\r\n")
    }

    /// Asks for a tunnel to `target` on a connection to the proxy, and consumes none of the tunnel's data.
    ///
    /// # Errors
    /// The connection fails, or the response is not HTTP.
    pub async fn ask(&self, socket: &mut TcpStream, target: &str) -> io::Result<Response> {
        socket.write_all(self.request(target).as_bytes()).await?;
        let mut head = Vec::new();
        loop {
            head.push(socket.read_u8().await?);
            if let Some(response) = Response::parse(&head)? {
                return Ok(response);
            }
        }
    }

    /// Connects to the proxy, and opens a tunnel to `target`, which is `HOST:PORT`.
    ///
    /// # Errors
    /// A message that names the proxy and the cause.
    pub async fn tunnel(&self, target: &str) -> io::Result<TcpStream> {
        let failed = |cause| io::Error::other(format!("{self} opened no tunnel to {target}: {cause}"));
        let mut socket = TcpStream::connect((&*self.host, self.port))
            .await
            .map_err(failed)?;
        let response = self.ask(&mut socket, target).await.map_err(failed)?;
        if (200..300).contains(&response.status) {
            return Ok(socket);
        }
        let (status, advice) = (response.status, self.advice(&response));
        Err(io::Error::other(format!(
            "{self} returned {status} for {target}; {advice}"
        )))
    }

    /// Returns what to do about `response`, which refused a request.
    #[must_use]
    pub fn advice(&self, response: &Response) -> String {
        match (response.status, response.only_scheme) {
            (407, Some(scheme)) => format!(
                "it requires {scheme}, and only Basic authentication is supported: run a local relay such as Px or \
                 Cntlm, and set {} to that",
                self.source
            ),
            (407, None) if self.authorization.is_some() => format!(
                "it refused the user or password: set {} to http://USER:PASSWORD@{}",
                self.source,
                self.address()
            ),
            (407, None) => format!("set {} to http://USER:PASSWORD@{}", self.source, self.address()),
            _ => {
                "check that the proxy allows and reaches that address, or add the host to NO_PROXY".to_owned()
            }
        }
    }
}

fn host_and_port(server: &str) -> Option<(String, u16)> {
    let (host, port) = match server.strip_prefix('[') {
        Some(rest) => rest
            .split_once(']')
            .filter(|(ip, _)| ip.parse::<Ipv6Addr>().is_ok())?,
        None => {
            let (host, port) = server.split_at(server.find(':').unwrap_or(server.len()));
            let is_name = host
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
            (is_name && host.contains(char::is_alphanumeric)).then_some((host, port))?
        }
    };
    let port = match port {
        "" => 80,
        port => port.strip_prefix(':')?.parse().ok().filter(|port| *port != 0)?,
    };
    Some((host.to_ascii_lowercase(), port))
}

/// The header value of Basic authentication, for the `USER[:PASSWORD]` of a URL. Both may be percent-encoded.
#[must_use]
pub fn basic_authorization(user: &str) -> String {
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let pair = Vec::from_iter(percent_decode_str(&format!("{name}:{password}")));
    format!("Basic {}", STANDARD.encode(pair))
}

/// A proxy's response to a `CONNECT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Response {
    /// The status code, from 100 to 999.
    pub status: u16,
    /// The authentication scheme that the proxy asks for, if it does not offer Basic.
    pub only_scheme: Option<&'static str>,
}

impl Response {
    /// Parses the bytes received so far, or returns `None` if more are needed. Read one byte at a time, so that no data
    /// of the tunnel is consumed.
    ///
    /// # Errors
    /// The response is not HTTP, or is too long.
    pub fn parse(head: &[u8]) -> io::Result<Option<Response>> {
        let not_http = || io::Error::other("the response is not HTTP");
        if head.iter().zip(b"HTTP/1.").any(|(got, wanted)| got != wanted) {
            return Err(not_http());
        }
        if head.len() > HEAD_MAX {
            return Err(io::Error::other("the response is too long"));
        }
        if !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
            return Ok(None);
        }
        let head = String::from_utf8_lossy(head).to_ascii_lowercase();
        let status = head.split_whitespace().nth(1).and_then(|code| code.parse().ok());
        let status = status
            .filter(|code| (100..1000).contains(code))
            .ok_or_else(not_http)?;
        let offers = |scheme: &str| {
            let lines = head
                .lines()
                .filter_map(|line| line.strip_prefix("proxy-authenticate:"));
            let mut challenges = lines.flat_map(|line| line.split(','));
            challenges.any(|it| it.trim_start().starts_with(&scheme.to_ascii_lowercase()))
        };
        let other = ["Negotiate", "NTLM", "Digest"].into_iter().find(|it| offers(it));
        let only_scheme = other.filter(|_| !offers("Basic"));
        Ok(Some(Response { status, only_scheme }))
    }
}

/// The proxy variables.
#[derive(Debug, Clone, Default)]
pub struct Proxies {
    /// The proxy for TLS connections, or why its variable is invalid.
    pub https: Option<Result<Proxy, String>>,
    /// The proxy for plain HTTP, or why its variable is invalid.
    pub http: Option<Result<Proxy, String>>,
    /// The entries of `NO_PROXY`, in lower case.
    exceptions: Vec<String>,
}

impl Proxies {
    /// Reads the proxy variables. As in curl, lower-case names take precedence. An empty variable counts as unset.
    pub fn read(environment: &dyn Fn(&str) -> Option<String>) -> Proxies {
        let get = |name: &str| {
            [name.to_owned(), name.to_ascii_uppercase()]
                .into_iter()
                .filter_map(|name| Some((name.clone(), environment(&name)?.trim().to_owned())))
                .find(|(_, value)| !value.is_empty())
        };
        let proxy = |name| {
            let (variable, value) = get(name).or_else(|| get("all_proxy"))?;
            Some(Proxy::parse(&variable, &value))
        };
        let (_, exceptions) = get("no_proxy").unwrap_or_default();
        Proxies {
            https: proxy("https_proxy"),
            http: proxy("http_proxy"),
            exceptions: exceptions
                .split([',', ';', ' ', '\t', '\r', '\n', '"', '\''])
                .filter(|entry| !entry.is_empty())
                .map(str::to_ascii_lowercase)
                .collect(),
        }
    }

    /// Returns the proxy for a connection, or `None` for a direct one. `ip` is as in [`Proxies::exempts`].
    ///
    /// # Errors
    /// The variable that applies is invalid. The connection must then fail, and not bypass the proxy.
    pub fn choose(
        &self,
        is_tls: bool,
        host: &str,
        ip: Option<IpAddr>,
        port: u16,
    ) -> Result<Option<Proxy>, String> {
        if is_loopback(host, ip) || self.exempts(host, ip, port) {
            return Ok(None);
        }
        if is_tls { &self.https } else { &self.http }.clone().transpose()
    }

    /// Returns whether `NO_PROXY` lists the host. `ip` is its address, if the host is one or the caller resolved it.
    #[must_use]
    pub fn exempts(&self, host: &str, ip: Option<IpAddr>, port: u16) -> bool {
        let (host, ip) = (host.trim_end_matches('.'), ip.map(|ip| ip.to_canonical()));
        self.exceptions.iter().any(|entry| exempts(entry, host, ip, port))
    }
}

/// Returns whether the host is this machine, which the proxy variables never apply to. `ip` is as in
/// [`Proxies::exempts`].
#[must_use]
pub fn is_loopback(host: &str, ip: Option<IpAddr>) -> bool {
    let ip = ip.map(|ip| ip.to_canonical());
    is_under(host.trim_end_matches('.'), "localhost")
        || ip.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified())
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
