//! The ways to reach a replica over TCP: directly, through an HTTP proxy, or inside a WebSocket.
//!
//! The [`Settings`] are process-wide, so that every connection of a program takes the same ways. They turn one address
//! into a list of [`Path`]s, which `race` tries in turn. [`Taken`] records the path that worked, and why the better
//! ones failed. See docs/design/decisions/ways.md.
//!
//! Invariants: every path carries the caller's unchanged TLS, so no path is trusted more than another; a name is never
//! resolved for a path through a proxy; no text from this module contains the proxy's password.

mod carrier;
mod race;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{LazyLock, Mutex, PoisonError};

use palyra_host::proxy::{Proxies, Proxy, is_loopback};
use palyra_pki::Address;
use palyra_pki::layout::{ENROL_PORT, HTTP_PORT, usual_offset};
use serde::{Deserialize, Serialize};

pub(crate) use carrier::Carrier;
pub use race::improve;
pub(crate) use race::{Dial, connect};

use crate::error::{Class, Error};

/// The error code for a proxy setting that cannot be used.
pub const E_BAD_PROXY: &str = "E2360";

static SETTINGS: LazyLock<Mutex<Settings>> = LazyLock::new(|| {
    Mutex::new(Settings {
        variables: Proxies::read(&|name| std::env::var(name).ok()),
        ..Settings::default()
    })
});

/// Reads or changes the settings of this process. At first they hold only the proxy variables.
pub fn settings<T>(access: impl FnOnce(&mut Settings) -> T) -> T {
    access(&mut SETTINGS.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Connects to a service that is not a replica: through the proxy that applies to it, or else directly.
pub(crate) async fn to_outside_service(address: &Address) -> Result<tokio::net::TcpStream, String> {
    let proxy = settings(|settings| settings.proxy_for(address).ok());
    let path = Path {
        way: if proxy.is_some() { Way::Proxy } else { Way::Tcp },
        address: address.clone(),
        proxy,
    };
    carrier::open(&path).await
}

/// A way to a replica. The order is that of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Way {
    /// A direct TCP connection.
    Tcp,
    /// A `CONNECT` tunnel through an HTTP proxy.
    Proxy,
    /// A WebSocket, directly or through an HTTP proxy.
    WebSocket,
}

impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Way::Tcp => "tcp",
            Way::Proxy => "proxy",
            Way::WebSocket => "websocket",
        })
    }
}

/// A proxy that an option or a file names. It overrides the proxy variables, except `NO_PROXY`.
#[derive(Clone)]
pub struct NamedProxy {
    text: String,
    /// `None` if the user asked for no proxy.
    proxy: Option<Proxy>,
}

impl NamedProxy {
    /// Parses a proxy's URL, or `none`. `source` names the option or key, for messages.
    ///
    /// # Errors
    /// [`E_BAD_PROXY`]. The message does not quote `text`.
    pub fn parse(source: &str, text: &str) -> Result<NamedProxy, Error> {
        let is_none = ["", "none", "direct", "off"].contains(&&*text.trim().to_ascii_lowercase());
        let proxy = (!is_none).then(|| Proxy::parse(source, text)).transpose();
        let next = "write it as http://proxy.example:3128, or write `none` for no proxy";
        Ok(NamedProxy {
            text: text.to_owned(),
            proxy: proxy.map_err(|why| Error::new(Class::Invalid, E_BAD_PROXY, why).with_next(next))?,
        })
    }

    /// Returns the text as given, which may contain a password.
    #[must_use]
    pub fn secret_text(&self) -> &str {
        &self.text
    }

    /// Returns the proxy, or `None` if the user asked for none.
    #[must_use]
    pub fn proxy(&self) -> Option<&Proxy> {
        self.proxy.as_ref()
    }
}

impl fmt::Debug for NamedProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.proxy.fmt(f)
    }
}

/// The other addresses of the replica that owns a listener.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Alternatives {
    /// Its public port, or a load balancer.
    pub public: Option<Address>,
    /// Its HTTP listener, which takes the WebSocket if there is no public address.
    pub http: Option<Address>,
}

/// How this process reaches replicas.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// The proxy variables. Their proxy is tried after a direct connection, and never for loopback.
    pub variables: Proxies,
    /// The value of `--proxy`. This proxy is tried before a direct connection.
    pub option: Option<NamedProxy>,
    /// The proxy from a file, which applies like `option` if that is not set.
    pub configured: Option<NamedProxy>,
    /// Whether to use no way but the WebSocket. `None` if the user did not choose.
    pub websocket_only: Option<bool>,
    /// The alternatives for each known listener.
    pub listeners: BTreeMap<Address, Alternatives>,
    /// Addresses that lead to some replica, such as the load balancer through which a node paired.
    pub entries: Vec<Address>,
    /// The last path that worked. Its way is tried first.
    pub last: Option<Taken>,
}

/// One way to one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Path {
    /// The way.
    pub way: Way,
    /// The address that is dialled, or that the proxy is asked for.
    pub address: Address,
    /// The proxy, or why its variable is invalid.
    proxy: Option<Result<Proxy, String>>,
}

impl Path {
    /// Returns the proxy's `HOST:PORT`, or an empty string.
    #[must_use]
    pub fn proxy(&self) -> String {
        self.proxy.iter().flatten().map(Proxy::address).collect()
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.way, self.address)?;
        match (self.way, &self.proxy) {
            (Way::WebSocket, Some(_)) => f.write_str(" through the proxy"),
            _ => Ok(()),
        }
    }
}

/// A path that worked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// The way.
    pub way: Way,
    /// The address that was reached.
    pub address: String,
    /// The proxy's `HOST:PORT`, or empty.
    pub proxy: String,
    /// Whether no path is preferred to this one.
    pub is_best: bool,
    /// Why the preferred paths failed, each with its way.
    pub failures: Vec<(Way, String)>,
}

impl Taken {
    fn has_way_of(&self, path: &Path) -> bool {
        self.way == path.way && self.proxy == path.proxy()
    }
}

impl fmt::Display for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.way, self.address)?;
        match self.proxy.as_str() {
            "" => Ok(()),
            proxy => write!(f, " through {proxy}"),
        }
    }
}

/// Returns the base port of a replica that has the listener with `offset` at `address`, if the port looks like one.
#[must_use]
pub fn base_port(address: &Address, offset: u16) -> Option<u16> {
    let port = address.port();
    (port > 1024 && port % 10 == offset && port < u16::MAX - 10).then(|| port - offset)
}

impl Settings {
    fn named(&self) -> Option<&NamedProxy> {
        self.option.as_ref().or(self.configured.as_ref())
    }

    /// Returns the proxy for `address`, or why there is none.
    fn proxy_for(&self, address: &Address) -> Result<Result<Proxy, String>, &'static str> {
        let (host, ip) = (address.plain_host(), address.plain_host().parse().ok());
        let proxy = match (self.named(), &self.variables.https) {
            (Some(named), _) => Ok(named.proxy.clone().ok_or("the proxy is set to none")?),
            (None, None) => return Err("no proxy is set: use HTTPS_PROXY or --proxy"),
            (None, Some(_)) if is_loopback(host, ip) => {
                return Err("HTTPS_PROXY does not apply to this machine");
            }
            (None, Some(proxy)) => proxy.clone(),
        };
        if self.variables.exempts(host, ip, address.port()) {
            return Err("NO_PROXY lists this host");
        }
        Ok(proxy)
    }

    /// Returns why no proxy is used for `address`, or `None` if one is.
    #[must_use]
    pub fn why_no_proxy(&self, address: &Address) -> Option<&'static str> {
        self.proxy_for(address).err()
    }

    /// Returns whether a proxy is preferred to a direct connection to `address`.
    #[must_use]
    pub fn prefers_proxy(&self, address: &Address) -> bool {
        self.named().is_some() && self.proxy_for(address).is_ok()
    }

    fn is_public(&self, address: &Address) -> bool {
        let mut publics = self.listeners.values().filter_map(|it| it.public.as_ref());
        publics.any(|public| public == address) || self.entries.contains(address)
    }

    /// Returns the addresses that may lead to the listener at `address`: for its own TLS, and for a WebSocket.
    fn targets(&self, address: &Address, offset: u16, is_eager: bool) -> (Vec<Address>, Vec<Address>) {
        // A replica on this machine that does not answer on its own port is down, or is only starting.
        let is_worthwhile = |http: &Address| {
            is_eager || self.prefers_proxy(http) || !is_loopback(http.host(), http.host().parse().ok())
        };
        let may_be_public = |address: &&Address| usual_offset(address.port()).is_none();
        let http_beside = |address: &Address, offset| base_port(address, offset).map(|base| address.at(base));
        let (mut plain, mut web) = (vec![address.clone()], Vec::new());
        let Some(known) = self.listeners.get(address) else {
            web.extend(Some(address).filter(may_be_public).cloned());
            web.extend(http_beside(address, offset).filter(is_worthwhile));
            return (plain, web);
        };
        plain.extend(known.public.clone());
        web.extend(known.public.clone().or(known.http.clone().filter(is_worthwhile)));
        for entry in &self.entries {
            let http = http_beside(entry, ENROL_PORT);
            plain.extend(http.iter().map(|http| http.at(http.port() + offset)));
            plain.extend(Some(entry).filter(may_be_public).cloned());
            web.extend(Some(entry).filter(may_be_public).cloned());
            web.extend(http.filter(is_worthwhile));
        }
        (plain, web)
    }

    /// Returns the paths to the listener at `address`, best first. `offset` is the listener's offset from the base
    /// port. With `is_complete`, the list includes the paths that the settings rule out or that are not worth a try.
    #[must_use]
    pub fn paths(&self, address: &Address, offset: u16, is_complete: bool) -> Vec<Path> {
        let only_web = self.websocket_only == Some(true) && offset != HTTP_PORT;
        let (plain, mut web) = self.targets(address, offset, is_complete || only_web);
        if offset == HTTP_PORT {
            // The WebSocket does not lead to the HTTP listener.
            web.clear();
        }
        let has_plain = is_complete || !only_web || web.is_empty();
        let mut paths = Vec::new();
        let mut add = |way, addresses: &[Address], is_proxied: bool| {
            for address in addresses {
                let proxy = self.proxy_for(address).ok().filter(|_| is_proxied);
                let address = address.clone();
                let path = Path { way, address, proxy };
                if path.proxy.is_some() == is_proxied && !paths.contains(&path) {
                    paths.push(path);
                }
            }
        };
        if has_plain {
            add(Way::Tcp, &plain, false);
            add(Way::Proxy, &plain, true);
        }
        add(Way::WebSocket, &web, true);
        add(Way::WebSocket, &web, false);
        paths.sort_by_key(|path| path.proxy.is_none() && self.prefers_proxy(&path.address));
        paths
    }
}
