//! Tests which paths are tried, in which order, and how their failures are reported.

use palyra_pki::layout::NODE_PORT;

use super::race::Race;
use super::*;
use crate::connect::{ConnectErrorKind, unreachable};

fn address(text: &str) -> Address {
    text.parse().unwrap()
}

/// Returns the settings of a node that knows the replica `r1`, with these variables.
fn node(variables: &[(&str, &str)]) -> Settings {
    let alternatives = Alternatives {
        public: Some(address("lb:443")),
        http: Some(address("r1:7440")),
    };
    Settings {
        variables: Proxies::read(&|name| Some(variables.iter().find(|(key, _)| *key == name)?.1.to_owned())),
        listeners: [(address("r1:7441"), alternatives)].into(),
        ..Settings::default()
    }
}

fn listed(settings: &Settings, to: &str, offset: u16) -> Vec<String> {
    let paths = settings.paths(&address(to), offset, false);
    paths.iter().map(Path::to_string).collect()
}

const PROXIED: [(&str, &str); 1] = [("HTTPS_PROXY", "me:canary@p:3128")];
const DIRECT: [&str; 3] = ["tcp to r1:7441", "tcp to lb:443", "websocket to lb:443"];
const THROUGH: [&str; 3] = [
    "proxy to r1:7441",
    "proxy to lb:443",
    "websocket to lb:443 through the proxy",
];

#[test]
fn proxy_from_a_variable_comes_after_tcp_and_a_named_one_before() {
    let mut settings = node(&PROXIED);
    assert_eq!(
        listed(&settings, "r1:7441", NODE_PORT),
        [&DIRECT[..2], &THROUGH, &DIRECT[2..]].concat()
    );
    settings.option = NamedProxy::parse("--proxy", "me:canary@q:1").ok();
    assert_eq!(
        listed(&settings, "r1:7441", NODE_PORT),
        [THROUGH, DIRECT].concat()
    );
    assert!(!format!("{settings:?}").contains("canary"));
    settings.option = NamedProxy::parse("--proxy", " None").ok();
    assert_eq!(listed(&settings, "r1:7441", NODE_PORT), DIRECT);
}

#[test]
fn no_proxy_applies_to_every_proxy_and_loopback_only_to_the_variable() {
    let mut settings = node(&[PROXIED[0], ("no_proxy", ".corp.test, 10.0.0.0/8,r1")]);
    let is_proxied = |settings: &Settings, to| settings.why_no_proxy(&address(to)).is_none();
    let hosts = [
        "lb:443",
        "r1:7441",
        "a.corp.test:1",
        "10.1.2.3:1",
        "localhost:1",
        "[::1]:1",
    ];
    assert_eq!(
        hosts.map(|to| is_proxied(&settings, to)),
        [true, false, false, false, false, false]
    );
    settings.configured = NamedProxy::parse("proxy", "q:1").ok();
    assert_eq!(
        hosts.map(|to| is_proxied(&settings, to)),
        [true, false, false, false, true, true]
    );
}

#[test]
fn websocket_goes_to_the_public_port_or_else_to_the_http_port() {
    let mut settings = Settings::default();
    for (to, offset, expected) in [
        ("r1:443", ENROL_PORT, Some("websocket to r1:443")),
        ("r1:7442", ENROL_PORT, Some("websocket to r1:7440")),
        ("127.0.0.1:7442", ENROL_PORT, None),
        ("r1:443", HTTP_PORT, None),
    ] {
        assert_eq!(listed(&settings, to, offset)[1..], *expected.as_slice(), "{to}");
    }
    settings.websocket_only = Some(true);
    assert_eq!(
        listed(&settings, "127.0.0.1:7441", NODE_PORT),
        ["websocket to 127.0.0.1:7440"]
    );
}

#[test]
fn address_through_which_the_node_paired_leads_to_every_listener() {
    let mut settings = node(&[]);
    settings.entries = vec![address("old:443"), address("nat:7442")];
    let paths = listed(&settings, "r1:7441", NODE_PORT);
    assert_eq!(paths[2..4], ["tcp to old:443", "tcp to nat:7441"]);
    assert_eq!(paths[5..], ["websocket to old:443", "websocket to nat:7440"]);
}

/// Returns a race to `to` whose first paths have failed like this.
fn failed(settings: &Settings, to: &str, failures: &[(ConnectErrorKind, &str)]) -> Race {
    let mut race = Race::new(settings, &address(to), NODE_PORT);
    for (index, (kind, cause)) in failures.iter().enumerate() {
        let mut error = unreachable(to, (*cause).to_owned());
        error.kind = *kind;
        race.failures[index] = Some(error.into());
    }
    race
}

const DOWN: (ConnectErrorKind, &str) = (ConnectErrorKind::Unreachable, "connection refused");
const WRONG: (ConnectErrorKind, &str) = (ConnectErrorKind::WrongServer, "another issuer");

#[test]
fn way_that_worked_is_tried_first_and_keeps_the_causes_of_the_others() {
    let mut settings = node(&PROXIED);
    let denied = (ConnectErrorKind::Unreachable, "403");
    let taken = failed(&settings, "r1:7441", &[DOWN, DOWN, denied]).taken(3);
    assert_eq!(taken.to_string(), "proxy to lb:443 through p:3128");
    settings.last = Some(taken.clone());
    let again = failed(&settings, "r1:7441", &[]);
    assert_eq!(again.order(false), [3, 2, 0, 1, 4, 5]);
    assert_eq!(
        again.order(true),
        [2, 3, 0, 1, 4, 5],
        "a stream needs its own replica"
    );
    assert_eq!(again.taken(3), taken);
    assert_eq!(taken.failures[2].1, "proxy to r1:7441: 403");
    assert!(again.taken(0).is_best && again.taken(0).failures.is_empty());
}

#[test]
fn wrong_certificate_is_final_only_where_no_proxy_can_have_shown_it() {
    let (direct, proxied) = (Settings::default(), node(&PROXIED));
    let gateway = (
        ConnectErrorKind::Unreachable,
        "the WebSocket was answered with status 502",
    );
    for (settings, to, failures, kind) in [
        (&direct, "r1:7441", &[WRONG, DOWN][..], WRONG.0),
        (&direct, "lb:443", &[WRONG, gateway], DOWN.0),
        (&proxied, "r1:7441", &[DOWN, WRONG, WRONG, WRONG, DOWN], DOWN.0),
        (&proxied, "r1:7441", &[DOWN, DOWN, DOWN, DOWN, WRONG], WRONG.0),
    ] {
        assert_eq!(
            failed(settings, to, failures).error().error.kind,
            kind,
            "{failures:?}"
        );
    }
}

#[test]
fn error_names_other_ways_only_if_they_add_something() {
    let cause = |settings, failures| failed(settings, "r1:7441", failures).error().error.cause;
    let (direct, proxied) = (Settings::default(), node(&PROXIED));
    let silent = (ConnectErrorKind::Unreachable, "no connection within 2000 ms");
    let denied = (ConnectErrorKind::Unreachable, "407");
    let (few, many) = ([DOWN, silent], [DOWN, DOWN, denied, denied]);
    assert_eq!(cause(&direct, &few[..]), "connection refused");
    assert_eq!(
        cause(&proxied, &many[..]),
        "connection refused; proxy to r1:7441: 407"
    );
}
