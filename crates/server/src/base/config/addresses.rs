//! Computes and validates the [`Addresses`] that a replica listens on and advertises.
//!
//! After the configuration is loaded, every address is in the canonical form of [`Address`]. Addresses that other
//! machines cannot connect to are never advertised.

use std::io::{Error, ErrorKind};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use palyra_pki::address::read_host;
use palyra_pki::ca::HostNames;
use palyra_pki::{Address, AddressError, layout};

use super::{Config, OFF, Problem};

/// The addresses of a replica's listeners, as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Addresses {
    /// The address for nodes and operators.
    pub(crate) node: String,
    /// The address for enrolment.
    pub(crate) enrol: String,
    /// The address for other replicas.
    pub(crate) peers: String,
    /// The address for metrics and health checks.
    pub(crate) metrics: String,
    /// The QUIC address for nodes, or empty if QUIC is off.
    pub(crate) quic: String,
    /// The address of the HTTP API, or empty if the API is off.
    pub(crate) http: String,
    /// The public address, or empty if there is none.
    pub(crate) public: String,
}

impl Config {
    /// Normalises all configured hosts and addresses.
    pub(super) fn read_addresses(&mut self) -> Result<(), Problem> {
        let (listen, told) = (&mut self.listen, &mut self.advertise);
        let hosts = [
            ("listen.host", Some(&mut listen.host)),
            ("advertise.host", told.host.as_mut()),
        ];
        for (key, host) in hosts {
            if let Some(host) = host {
                *host = read_host(host).map_err(|error| (key, error.told()))?;
            }
        }
        let addresses = [
            ("listen.node", &mut listen.node, layout::NODE_PORT),
            ("listen.enrol", &mut listen.enrol, layout::ENROL_PORT),
            ("listen.peers", &mut listen.peers, layout::PEERS_PORT),
            ("listen.metrics", &mut listen.metrics, layout::METRICS_PORT),
            ("listen.quic", &mut listen.quic, layout::QUIC_PORT),
            ("listen.http", &mut listen.http, layout::HTTP_PORT),
            ("advertise.node", &mut told.node, layout::NODE_PORT),
            ("advertise.enrol", &mut told.enrol, layout::ENROL_PORT),
            ("advertise.peers", &mut told.peers, layout::PEERS_PORT),
            ("advertise.metrics", &mut told.metrics, layout::METRICS_PORT),
            ("advertise.quic", &mut told.quic, layout::QUIC_PORT),
            ("advertise.http", &mut told.http, layout::HTTP_PORT),
        ];
        for (key, address, offset) in addresses {
            let may_be_off = matches!(key, "listen.quic" | "listen.http");
            if let Some(text) = address
                && !(may_be_off && text == OFF)
            {
                let usual = listen.base_port.saturating_add(offset);
                *text = with_port(text, usual).map_err(|why| (key, why))?;
            }
        }
        for (key, address) in [
            ("listen.public", &mut listen.public),
            ("advertise.public", &mut told.public),
        ] {
            if let Some(text) = address.as_mut().filter(|text| text.as_str() != OFF) {
                *text = with_port(text, 443).map_err(|why| (key, why))?;
            }
        }
        Ok(())
    }

    /// Rejects advertised addresses that other machines cannot connect to.
    pub(super) fn check_reachable(&self) -> Result<(), Problem> {
        let told = self.advertised_addresses();
        for text in [&told.node, &told.enrol, &told.peers, &told.quic] {
            let Ok(address) = text.parse::<Address>() else {
                continue;
            };
            if !is_reachable(&address) {
                let next = "set it to a name or address at which other machines can reach this one";
                return Err((
                    "advertise.host",
                    format!("other machines cannot connect to {text}; {next}"),
                ));
            }
        }
        Ok(())
    }

    /// Rejects a configuration in which two listeners have the same address.
    pub(super) fn check_listeners(&self) -> Result<(), Problem> {
        let listens = self.listen_addresses();
        let mut seen: Vec<&String> = Vec::new();
        for address in [
            &listens.node,
            &listens.enrol,
            &listens.peers,
            &listens.metrics,
            &listens.http,
        ] {
            if seen.contains(&address) {
                return Err(("listen.base_port", format!("{address} is used by two listeners")));
            }
            seen.push(address);
        }
        Ok(())
    }

    /// Returns the addresses that the listeners bind to.
    pub(crate) fn listen_addresses(&self) -> Addresses {
        let listen = &self.listen;
        let pick = |own: &Option<String>, host: &str, offset| {
            own.clone()
                .unwrap_or_else(|| layout::address(host, listen.base_port, offset))
        };
        let mut addresses = Addresses {
            node: pick(&listen.node, &listen.host, layout::NODE_PORT),
            enrol: pick(&listen.enrol, &listen.host, layout::ENROL_PORT),
            peers: pick(&listen.peers, &listen.host, layout::PEERS_PORT),
            metrics: pick(&listen.metrics, "127.0.0.1", layout::METRICS_PORT),
            quic: match listen.quic.as_deref() {
                Some(OFF) => String::new(),
                _ => pick(&listen.quic, &listen.host, layout::QUIC_PORT),
            },
            http: match listen.http.as_deref() {
                Some(OFF) => String::new(),
                _ => pick(&listen.http, &listen.host, layout::HTTP_PORT),
            },
            public: listen.public.clone().filter(|it| it != OFF).unwrap_or_default(),
        };
        let others = [
            &addresses.node,
            &addresses.enrol,
            &addresses.peers,
            &addresses.metrics,
        ];
        // An older configuration may give the base port to another listener. Turn the HTTP API off in that case.
        if listen.http.is_none() && others.contains(&&addresses.http) {
            addresses.http = String::new();
        }
        addresses
    }

    /// Returns the advertised addresses: the configured address if set, else the advertised host with the listen port.
    pub(crate) fn advertised_addresses(&self) -> Addresses {
        let listens = self.listen_addresses();
        let host = self.advertise.host.as_deref();
        let pick = |own: &Option<String>, listen: &str| match (own, host, listen.parse::<Address>()) {
            (Some(own), _, _) => own.clone(),
            (None, Some(host), Ok(listen)) => layout::address(host, listen.port(), 0),
            (None, _, _) => listen.to_owned(),
        };
        Addresses {
            node: pick(&self.advertise.node, &listens.node),
            enrol: pick(&self.advertise.enrol, &listens.enrol),
            peers: pick(&self.advertise.peers, &listens.peers),
            metrics: self
                .advertise
                .metrics
                .clone()
                .unwrap_or_else(|| listens.metrics.clone()),
            quic: match listens.quic.as_str() {
                "" => String::new(),
                listen => pick(&self.advertise.quic, listen),
            },
            http: match listens.http.as_str() {
                "" => String::new(),
                listen => pick(&self.advertise.http, listen),
            },
            // Without a public port, the address is that of a proxy in front of the HTTP listener.
            public: match (self.advertise.public.clone(), listens.public.parse::<Address>()) {
                (Some(own), _) if own == OFF => String::new(),
                (Some(own), _) => own,
                (None, Ok(listen)) if host.is_none() && is_unspecified(&listen) => {
                    layout::address(&self.listen.host, listen.port(), 0)
                }
                (None, Ok(_)) => pick(&None, &listens.public),
                (None, Err(_)) => String::new(),
            },
        }
    }

    /// The names and addresses that the replica's certificate carries.
    pub(crate) fn host_names(&self) -> HostNames {
        let (listens, told) = (self.listen_addresses(), self.advertised_addresses());
        let addresses = [
            &listens.node,
            &listens.enrol,
            &listens.peers,
            &told.node,
            &told.enrol,
            &told.peers,
            &listens.quic,
            &told.quic,
            &listens.http,
            &told.public,
        ];
        let addresses = addresses
            .into_iter()
            .filter_map(|address| address.parse::<Address>().ok());
        HostNames::from_hosts(addresses.map(|address| address.plain_host().to_owned()))
    }
}

/// Whether the address stands for all interfaces.
pub(super) fn is_unspecified(address: &Address) -> bool {
    address.host().parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

/// Whether other machines can use the address. An IPv6 zone names a local interface, so it means nothing to them.
pub(super) fn is_reachable(address: &Address) -> bool {
    !is_unspecified(address) && address.host() == address.plain_host()
}

/// Normalises an address. Rejects an address without a port, because a bare word is usually a typo (`of` for `off`).
/// The error suggests the default port.
fn with_port(text: &str, usual: u16) -> Result<String, String> {
    let meant = Address::read(text, usual).map_err(|error| error.told())?;
    match text.parse::<Address>() {
        Ok(address) => Ok(address.to_string()),
        Err(_) => Err(format!("{text:?} has no port; write {meant}")),
    }
}

/// Resolves `address` and returns the first result.
pub(crate) fn resolve(address: &str) -> std::io::Result<SocketAddr> {
    let none = || Error::new(ErrorKind::NotFound, "the name has no address");
    let address: Address = address
        .parse()
        .map_err(|error: AddressError| Error::new(ErrorKind::InvalidInput, error.told()))?;
    (address.host(), address.port())
        .to_socket_addrs()?
        .next()
        .ok_or_else(none)
}
