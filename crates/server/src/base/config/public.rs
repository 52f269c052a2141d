//! Checks the settings of the public port and of the PROXY protocol.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use palyra_pki::Address;
use palyra_state::labels::Network;

use super::addresses::{is_reachable, is_unspecified};
use super::{Config, Problem};

impl Config {
    /// Returns the networks whose PROXY header is believed.
    pub(crate) fn proxies(&self) -> Vec<Network> {
        let listed = self.listen.proxy_protocol_from.iter();
        listed.filter_map(|text| network(text)).collect()
    }

    /// Rejects settings that cannot work.
    pub(super) fn check_public(&self) -> Result<(), Problem> {
        let mut listed = self.listen.proxy_protocol_from.iter();
        if let Some(wrong) = listed.find(|text| network(text).is_none()) {
            let cause =
                format!("{wrong:?} is not an address or a network; write 10.0.0.5, 10.0.0.0/24 or fd00::/64");
            return Err(("listen.proxy_protocol_from", cause));
        }
        let (listens, told) = (self.listen_addresses(), self.advertised_addresses());
        let others = [
            ("node", &listens.node, &told.node),
            ("enrol", &listens.enrol, &told.enrol),
            ("peers", &listens.peers, &told.peers),
            ("metrics", &listens.metrics, &told.metrics),
            ("http", &listens.http, &String::new()),
        ];
        let public = &told.public;
        for (name, listen, advertised) in others {
            if overlap(listen, &listens.public) {
                let cause = format!("listen.{name} already uses {listen}; give the public port another port");
                return Err(("listen.public", cause));
            }
            if !public.is_empty() && advertised == public {
                let cause =
                    format!("advertise.{name} is {public} too; that listener needs an address of its own");
                return Err(("advertise.public", cause));
            }
        }
        if public.is_empty() {
            return Ok(());
        }
        let cause = if !public.parse().is_ok_and(|address| is_reachable(&address)) {
            format!("other machines cannot connect to {public}; set the name and port that they should use")
        } else if listens.public.is_empty() && listens.http.is_empty() {
            "nothing serves this address; set listen.public, or turn listen.http on for a proxy".to_owned()
        } else {
            return Ok(());
        };
        Err(("advertise.public", cause))
    }

    /// Describes settings that are valid, but often not what was meant.
    pub(crate) fn public_warnings(&self) -> Vec<&'static str> {
        let (listens, told) = (self.listen_addresses(), self.advertised_addresses());
        let ends: [[IpAddr; 2]; 2] = [
            [Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::BROADCAST.into()],
            [
                Ipv6Addr::UNSPECIFIED.into(),
                Ipv6Addr::from_bits(u128::MAX).into(),
            ],
        ];
        let is_everyone = |network: &Network| {
            ends.iter()
                .any(|ends| ends.iter().all(|end| network.contains(*end)))
        };
        let is_loopback = |text: &str| ip_of(text).is_some_and(|ip| ip.is_loopback());
        let warnings = [
            (
                self.proxies().iter().any(is_everyone),
                "listen.proxy_protocol_from lets every client choose its own source address; list only your load \
                 balancers",
            ),
            (
                !listens.public.is_empty() && listens.http.is_empty(),
                "listen.http is off, so the public port serves no HTTPS and no WebSocket for nodes behind proxies \
                 that inspect TLS",
            ),
            (
                listens.public.is_empty() && !told.public.is_empty(),
                "advertise.public is set without listen.public, so it must be a proxy that terminates TLS and passes \
                 WebSockets to the HTTP listener",
            ),
            (
                is_loopback(&told.public) && !is_loopback(&listens.public) && self.advertise.public.is_none(),
                "the public port is advertised with a loopback address; set advertise.public to the name and port \
                 that nodes should use",
            ),
        ];
        let warnings = warnings.into_iter();
        warnings
            .filter_map(|(applies, text)| applies.then_some(text))
            .collect()
    }
}

/// Parses a network. Sources are compared as IPv4 addresses, so a mapped network would match none and is rejected.
fn network(text: &str) -> Option<Network> {
    let text = text.trim().replace(['[', ']'], "");
    let first: IpAddr = text.split('/').next()?.parse().ok()?;
    Network::parse(&text).filter(|_| first == first.to_canonical())
}

fn ip_of(address: &str) -> Option<IpAddr> {
    address.parse::<Address>().ok()?.host().parse().ok()
}

/// Whether two listeners would need the same TCP port.
fn overlap(one: &str, other: &str) -> bool {
    let (Ok(one), Ok(other)) = (one.parse::<Address>(), other.parse::<Address>()) else {
        return false;
    };
    one.port() == other.port()
        && (one.host() == other.host() || is_unspecified(&one) || is_unspecified(&other))
}

#[cfg(test)]
mod tests {
    use super::super::environment::tests::config;

    #[test]
    fn public_address_defaults_to_the_advertised_host() {
        for (variables, expected) in [
            (&[][..], ""),
            (&["LISTEN_PUBLIC=off"], ""),
            (&["LISTEN_PUBLIC=127.0.0.1:443", "ADVERTISE_PUBLIC=off"], ""),
            (
                &["LISTEN_PUBLIC=0.0.0.0:443", "LISTEN_HOST=10.0.0.1"],
                "10.0.0.1:443",
            ),
            (
                &["LISTEN_PUBLIC=[::]:443", "ADVERTISE_HOST=r1.example"],
                "r1.example:443",
            ),
            (
                &["LISTEN_PUBLIC=0.0.0.0:8443", "ADVERTISE_PUBLIC=Fleet.Example:443"],
                "fleet.example:443",
            ),
        ] {
            let config = config("", variables).unwrap();
            assert_eq!(config.advertised_addresses().public, expected);
            assert_eq!(config.public_warnings(), [""; 0], "{variables:?}");
        }
    }

    #[test]
    fn public_settings_that_cannot_work_are_refused_or_warned_about() {
        for (variables, expected) in [
            (&["LISTEN_PUBLIC=0.0.0.0:7444"][..], "listen.peers already uses"),
            (&["LISTEN_PUBLIC=fleet.example"], "write fleet.example:443"),
            (&["ADVERTISE_PUBLIC=0.0.0.0:443"], "cannot connect"),
            (
                &["ADVERTISE_PUBLIC=a.example:443", "LISTEN_HTTP=off"],
                "nothing serves",
            ),
            (
                &["ADVERTISE_PUBLIC=a.example:443", "ADVERTISE_ENROL=a.example:443"],
                "advertise.enrol is",
            ),
            (
                &["LISTEN_PROXY_PROTOCOL_FROM=10.0.0.0/8, lb.example"],
                "\"lb.example\" is not",
            ),
            (
                &["LISTEN_PROXY_PROTOCOL_FROM=::ffff:10.0.0.1"],
                "is not an address",
            ),
        ] {
            let error = config("", variables).unwrap_err().0;
            assert!(error.contains(expected), "{error}");
        }
        for (variables, expected) in [
            (&["LISTEN_PROXY_PROTOCOL_FROM=::/0"][..], "every client"),
            (
                &["LISTEN_PUBLIC=127.0.0.1:443", "LISTEN_HTTP=off"],
                "no WebSocket",
            ),
            (&["ADVERTISE_PUBLIC=a.example:443"], "terminates TLS"),
            (&["LISTEN_PUBLIC=0.0.0.0:443"], "loopback"),
        ] {
            let warnings = config("", variables).unwrap().public_warnings();
            assert!(
                warnings.len() == 1 && warnings[0].contains(expected),
                "{warnings:?}"
            );
        }
    }
}
