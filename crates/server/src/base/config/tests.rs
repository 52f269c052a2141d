//! Tests of configuration parsing and its error messages.

use std::path::Path;
use std::time::Duration;

use palyra_pki::layout::{NewConfig, render_config};

use super::{Config, LogFormat, resolve};

fn fresh() -> String {
    render_config(&NewConfig {
        cluster_id: "01JD7Z8QK3M5N7P9R1S3T5V7X9",
        trust_domain: "palyra.01jd7z8q.internal",
        replica_id: 2,
        name: "r2",
        listen_host: "127.0.0.1",
        base_port: 7450,
        advertise_host: "r2.example",
    })
}

fn parse(text: &str) -> Result<Config, String> {
    Config::parse(text, Path::new("/d/palyrad.toml")).map_err(|error| error.to_string())
}

#[test]
fn configuration_written_by_cluster_init_is_valid() {
    let config = parse(&fresh()).unwrap();
    assert_eq!((config.replica.id, config.replica.name.as_str()), (2, "r2"));
    assert_eq!(config.replica.data_dir, Path::new("/d"));
    let listens = config.listen_addresses();
    assert_eq!(
        (listens.node.as_str(), listens.enrol.as_str()),
        ("127.0.0.1:7451", "127.0.0.1:7452")
    );
    assert_eq!(
        (listens.peers.as_str(), listens.metrics.as_str()),
        ("127.0.0.1:7454", "127.0.0.1:7455")
    );
    assert_eq!(config.advertised_addresses().node, "r2.example:7451");
    assert_eq!(
        (listens.quic.as_str(), config.advertised_addresses().quic.as_str()),
        ("127.0.0.1:7453", "r2.example:7453")
    );
    let without = parse(&fresh().replace("[listen]", "[listen]\nquic = \"off\"")).unwrap();
    assert_eq!(without.listen_addresses().quic, "");
    assert_eq!(without.advertised_addresses().quic, "");
    assert_eq!(config.advertised_addresses().metrics, "127.0.0.1:7455");
    let names = config.host_names();
    assert_eq!(names.dns, ["localhost", "r2.example"]);
    assert_eq!(names.ips, ["127.0.0.1".parse::<std::net::IpAddr>().unwrap()]);
    assert_eq!(config.timers.max_staleness.get(), Duration::from_secs(5));
    assert_eq!(config.log.format, LogFormat::Text);
}

#[test]
fn configuration_file_may_have_a_bom_and_crlf_but_must_be_utf8() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("palyrad.toml");
    let load = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        Config::load(&path).map_err(|error| error.to_string())
    };
    let marked = format!("\u{feff}{}", fresh().replace('\n', "\r\n"));
    assert_eq!(load(marked.as_bytes()).unwrap().replica.id, 2);
    let latin = [b"# M\xfcller\n", fresh().as_bytes()].concat();
    let refused = load(&latin).unwrap_err();
    assert!(
        refused.contains("(line 1), maybe in Latin-1; save it as UTF-8") && !refused.contains("cluster init"),
        "{refused}"
    );
}

#[test]
fn configuration_keys_from_released_versions_are_still_accepted() {
    let config = parse(include_str!("../../../tests/golden/palyrad.toml")).unwrap();
    assert_eq!(config.replica.data_dir, Path::new("/d/data"));
    assert_eq!(config.timers.lost_after.get(), Duration::from_secs(48 * 3_600));
}

#[test]
fn error_for_an_unknown_key_shows_its_line_and_suggests_a_valid_key() {
    let text = format!("{}\n[limits]\nconections = 100\n", fresh());
    let line = text.lines().count();
    assert_eq!(
        parse(&text).unwrap_err(),
        format!("/d/palyrad.toml:{line}: limits.conections: unknown key; did you mean `connections`?")
    );
    let error = parse(&format!("{}\n[limitz]\n", fresh())).unwrap_err();
    assert!(
        error.contains("limitz: unknown key; did you mean `limits`?"),
        "{error}"
    );
    let error = parse(&fresh().replace("[log]", "[log]\nzzzzzz = 1")).unwrap_err();
    assert!(
        error.contains("log.zzzzzz: unknown key; valid keys are level, format"),
        "{error}"
    );
}

#[test]
fn error_for_an_out_of_range_setting_shows_its_key_and_allowed_range() {
    let error = parse(&format!("{}\n[timers]\nhandshake = \"2h\"\n", fresh())).unwrap_err();
    assert!(
        error.contains("timers.handshake: \"2h\" is out of bounds; from 100ms to 1m"),
        "{error}"
    );
    let error = parse(&format!("{}\n[limits]\nmessage = \"1KiB\"\n", fresh())).unwrap_err();
    assert!(error.contains("limits.message"), "{error}");
    let error = parse(&fresh().replace("base_port = 7450", "base_port = 99999")).unwrap_err();
    assert!(error.contains("listen.base_port"), "{error}");
}

#[test]
fn inconsistent_or_invalid_settings_are_rejected() {
    for (addition, key) in [
        ("[raft]\nelection_min = \"200ms\"", "raft.election_min"),
        (
            "[raft]\nelection_min = \"2s\"\nelection_max = \"2s\"",
            "raft.election_max",
        ),
        (
            "[timers]\nheartbeat = \"10s\"\nheartbeat_timeout = \"11s\"",
            "timers.heartbeat_timeout",
        ),
        ("[timers]\ndrain = \"9s\"", "timers.drain"),
    ] {
        let error = parse(&format!("{}\n{addition}\n", fresh())).unwrap_err();
        let line = fresh().lines().count() + 1 + addition.lines().count();
        assert!(
            error.starts_with(&format!("/d/palyrad.toml:{line}: {key}: ")),
            "{error}"
        );
    }
    for (from, to, key) in [
        ("id = 2", "id = 0", "replica.id"),
        ("\"r2\"", "\"R 2\"", "replica.name"),
        ("01JD7Z8QK3M5N7P9R1S3T5V7X9", "nothing", "replica.cluster_id"),
        ("level = \"info\"", "level = \"loud!\"", "log.level"),
        ("base_port = 7450", "base_port = 65531", "listen.base_port"),
        (
            "[advertise]",
            "node = \"127.0.0.1:7452\"\n[advertise]",
            "listen.base_port",
        ),
        ("[advertise]", "node = \"nowhere\"\n[advertise]", "listen.node"),
        ("r2.example", "0.0.0.0", "advertise.host"),
    ] {
        let error = parse(&fresh().replacen(from, to, 1)).unwrap_err();
        assert!(error.contains(&format!(" {key}: ")), "{key}: {error}");
    }
}

#[test]
fn error_for_a_missing_configuration_file_suggests_cluster_init() {
    let error = Config::load(Path::new("/nowhere/palyrad.toml"))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("/nowhere/palyrad.toml") && error.contains("palyra cluster init"),
        "{error}"
    );
}

#[test]
fn configured_addresses_are_normalised_or_rejected_if_invalid() {
    let text = fresh().replace("\"127.0.0.1\"", "\"[::]\"").replace(
        "\"r2.example\"",
        "\"https://R2.example/\"\nnode = \"2001:db8::7:7451\"",
    );
    let config = parse(&text).unwrap();
    assert_eq!(config.listen_addresses().node, "[::]:7451");
    let told = config.advertised_addresses();
    assert_eq!(
        (told.node.as_str(), told.enrol.as_str()),
        ("[2001:db8::7]:7451", "r2.example:7452")
    );
    for (from, to, refused) in [
        (
            "\"127.0.0.1\"",
            "\"r2:7450\"",
            "listen.host: \"r2:7450\" is not a valid address",
        ),
        (
            "[listen]",
            "[listen]\nnode = \"r2\"",
            "listen.node: \"r2\" has no port; write r2:7451",
        ),
        (
            "[listen]",
            "[listen]\nquic = \"of\"",
            "listen.quic: \"of\" has no port",
        ),
        (
            "\"r2.example\"",
            "\"fe80::1%eth0\"",
            "advertise.host: other machines cannot connect to",
        ),
    ] {
        let error = parse(&fresh().replacen(from, to, 1)).unwrap_err();
        assert!(error.contains(refused), "{error}");
    }
}

#[test]
fn host_and_port_text_resolves_to_a_socket_address() {
    for (address, socket) in [("127.0.0.1:7441", "127.0.0.1:7441"), ("[::1]:7441", "[::1]:7441")] {
        assert_eq!(resolve(address).unwrap().to_string(), socket);
    }
    assert!(resolve("r2").unwrap_err().to_string().contains("write r2:7441"));
}
