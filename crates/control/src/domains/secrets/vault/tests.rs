//! Tests the validation, sealing and unsealing of secrets.

use palyra_pki::Keyring;
use palyra_state::{MemRead, tables};
use prost::Message as _;

use super::*;

fn key(byte: u8) -> Kek {
    Kek::from_bytes(&[byte; 32]).unwrap()
}

fn set(value: &str, hosts: &str, header: &str) -> Result<SetSecret, Error> {
    let request = wire::SetSecretRequest {
        name: "git".to_owned(),
        value: value.to_owned(),
        hosts: hosts.split(',').map(str::to_owned).collect(),
        header: header.to_owned(),
        ..Default::default()
    };
    seal(&key(1), request, input::value(value, false)?)
}

#[test]
fn secret_value_and_lease_seeds_are_unchanged_by_a_rekey() {
    let hosts = " API.Example.com.,api.example.com,[2001:DB8:0::1]";
    let set = set("\u{feff}canary\r\n", hosts, "Cookie:  id={}; v=1 ").unwrap();
    let version = Version {
        number: 1,
        binding: set.binding,
        key_sealed: set.key_sealed,
        ..Default::default()
    };
    let secret = Secret {
        name: set.name,
        current: 1,
        versions: vec![version],
        ..Default::default()
    };
    let link = key(2).wrap(Purpose::Predecessor, &[], &key(1), &mut platform::fill_random);
    let keks = vault::Keks {
        current: key(2).id(),
        predecessors: vec![link.unwrap().into()],
        seed_sealed: set.seed_sealed,
        ..Default::default()
    };
    let value = tables::Blob {
        bytes: set.value_sealed,
    };
    let view = MemRead::from_iter([
        (tables::KEKS.key(()), keks.encode_to_vec().into()),
        (
            tables::SECRET_VALUES.key((0u64, 1u64)),
            value.encode_to_vec().into(),
        ),
    ]);
    let [old, new, behind] = [1, 2, 3].map(|byte| HeldKeks::new(key(byte), Keyring::default()));
    for held in [&old, &new] {
        let opened = open(held, &view, &secret).unwrap();
        assert_eq!(opened.hosts, ["2001:db8::1", "api.example.com"]);
        assert_eq!(
            [opened.header, opened.prefix, opened.suffix],
            ["Cookie", "id=", "; v=1"]
        );
        assert_eq!(*opened.value, b"canary");
    }
    assert!(open(&behind, &view, &secret).is_err_and(|error| error.is_retryable()));
    let seed = |held, lease| seed(held, &view, Id::from_bytes([lease; 16])).unwrap();
    assert_eq!(seed(&old, 1), seed(&new, 1));
    assert_ne!(seed(&old, 1), seed(&old, 2));
}

#[test]
fn error_for_invalid_secret_input_does_not_echo_the_input() {
    let refused = |wanted: &str, result: Result<SetSecret, Error>| {
        let error = result.unwrap_err();
        assert!(
            matches!(error, Error::Invalid { field, .. } if field == wanted),
            "{error}"
        );
        assert!(!format!("{error:?}").contains("canary"));
    };
    let longest = "x".repeat(limits::SECRET_VALUE);
    set(&longest, "a", "K: {}").unwrap();
    for value in [" \n", "canary\r\nX: y", "canary\0", "canaryü", &(longest + "x")] {
        refused("value", set(value, "a", "K: {}"));
    }
    for host in [
        "",
        "*.a",
        ".a",
        "a..b",
        "a:443",
        "https://canary@a",
        "ü.a",
        "127.1",
        "0x7f",
    ] {
        refused("hosts", set("v", host, "K: {}"));
    }
    for header in [
        "K: canary",
        "K: {}{}",
        ": {}",
        "A B: {}",
        "K: {}\nX: y",
        "HOST: {}",
        "Proxy-A: {}",
    ] {
        refused("header", set("v", "a", header));
    }
}
