//! Probes against local servers, and the parsing of their addresses.

use super::*;
use crate::{Action, Capability};

fn load(keys: &str) -> Result<Capability, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("capabilities.toml");
    std::fs::write(&path, format!("[[check]]\nname = 'app'\n{keys}")).unwrap();
    let mut all = crate::load(&[path]).map_err(|error| error.message)?;
    Ok(all.pop().unwrap())
}

#[test]
fn probe_accepts_the_usual_spellings() {
    for (keys, shown) in [
        ("tcp = 6379", "127.0.0.1:6379"),
        ("tcp = 'localhost:6379'", "localhost:6379"),
        ("tcp = '[::1]:6379'", "[::1]:6379"),
        ("http = 'HTTP://localhost?token=1'", "http://localhost:80/"),
        ("http = 'https://[::1]/a@b'", "https://[::1]:443/a@b"),
    ] {
        let check = load(keys).unwrap();
        assert_eq!(check.name, "check:app");
        assert_eq!(check.timeout.as_secs(), 5);
        assert_eq!(check.every.unwrap().as_secs(), 30);
        assert!(
            matches!(check.action, Action::Probe(probe) if probe.to_string() == shown),
            "{keys}"
        );
    }
}

#[test]
fn probe_refuses_keys_and_urls_that_cannot_take_effect() {
    for (keys, cause) in [
        ("tcp = 1\nuser = 'root'", "remove `user`"),
        ("tcp = 1\nargs = ['a']", "remove `args`"),
        ("tcp = 1\nprogram = 'true'", "remove `program`"),
        ("tcp = 1\nbuiltin = 'disk'", "remove `builtin`"),
        ("tcp = 1\nhttp = 'http://localhost'", "not both"),
        ("tcp = 1\nevery = '1s'", "`every`"),
        ("tcp = 65536", "not an address"),
        ("tcp = 'redis://:hunter2@localhost:1'", "no URL"),
        ("tcp = '{{ settings.port }}'", "only a bundle"),
        ("http = 'localhost:80'", "must be a URL"),
        ("http = 'http://me:hunter2@localhost'", "password"),
        ("http = 'http://localhost/a b?hunter2'", "percent-encoded"),
        ("http = 'http://{{ settings.host }}:80'", "only the port"),
        ("http = 'http://{{ settings.host }}/'", "not valid"),
        ("http = 'http://localhost:8{{ settings.port }}'", "only the port"),
        ("http = 'http://localhost/{{ settings.path }}'", "only the port"),
    ] {
        let error = load(keys).unwrap_err();
        assert!(
            error.contains(cause) && !error.contains("hunter2"),
            "{keys}: {error}"
        );
    }
}

fn resolved(mut probe: Probe, value: Option<&str>) -> Probe {
    let rules = Rules::decode(r#"{"port": {"pattern": ".*", "default": "8090"}}"#);
    let mut config = Config::default();
    config
        .settings
        .extend(value.map(|text| ("port".to_owned(), text.to_owned())));
    probe.resolve(&rules, &config);
    probe
}

#[test]
fn port_comes_from_the_setting_or_its_default() {
    let probe = Probe::tcp("{{settings.port}}").unwrap();
    assert_eq!(resolved(probe.clone(), None).to_string(), "127.0.0.1:8090");
    assert_eq!(resolved(probe.clone(), Some("81")).to_string(), "127.0.0.1:81");
    for value in ["0", "65536", "80@other", "80/admin", ""] {
        assert!(resolved(probe.clone(), Some(value)).address().is_err(), "{value}");
    }
}

fn random_text(state: &mut u64) -> String {
    let pieces = Vec::from_iter("a|[::1]|:|:80|81|/|?|#|@| |\r\n|é|%|{{|}}|:{{ settings.port }}".split('|'));
    let mut next = || {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(*state >> 40).unwrap()
    };
    (0..next() % 6).map(|_| pieces[next() % pieces.len()]).collect()
}

#[test]
fn random_urls_and_settings_cannot_change_the_host_or_add_to_the_request() {
    let mut accepted = 0;
    for seed in 0..20_000 {
        let mut state = seed;
        let text = random_text(&mut state);
        if let Ok(probe) = Probe::tcp(&text) {
            assert_eq!(Probe::tcp(&probe.to_string()), Ok(probe), "seed {seed}");
        }
        let Ok(probe) = Probe::http(&format!("http://{text}")) else {
            continue;
        };
        accepted += 1;
        let sent = format!("{}{}", probe.address, probe.request.as_ref().unwrap().target);
        assert!(sent.bytes().all(|byte| byte.is_ascii_graphic()), "seed {seed}");
        assert!(!probe.to_string().contains('?'), "seed {seed}");
        let after = resolved(probe.clone(), Some(&random_text(&mut state)));
        assert_eq!(after.address.host(), probe.address.host(), "seed {seed}");
        assert_eq!(after.request, probe.request, "seed {seed}");
    }
    assert!(accepted > 200, "{accepted}");
}
