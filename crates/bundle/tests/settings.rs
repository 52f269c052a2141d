//! The settings and secrets of a bundle: their rules, their place in the store, and the machine's report.

use std::fs;

use palyra_bundle::{Config, Failure, Files, Manifest, Report, Rule, Rules, Store, code, secret_of, source};
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use crate::kit::{seeded, verified};
use crate::trials::{golden, with_service};

const RULES: &str = r#"
    greeting = { type = "string", default = "Welcome", description = "The first line" }
    port = { min = 1024, max = 65535 }
    mode = { one_of = ["shop", "kiosk"], default = "shop" }
    site = { pattern = "[a-z]+", default = "lab" }
    debug = { type = "boolean", default = false }
"#;
const BRNO: &str = "brno@7.1";

fn manifest(version: &str) -> Manifest {
    Manifest {
        version: version.parse().unwrap(),
        settings: toml::from_str(RULES).unwrap(),
        ..with_service(|service| service.secrets.push("password".to_owned()))
    }
}

fn config(settings: &[(&str, &str)], secrets: &[(&str, &str)]) -> Config {
    let map = |pairs: &[(&str, &str)]| {
        pairs
            .iter()
            .map(|(a, b)| (a.to_string(), b.to_string()))
            .collect()
    };
    Config {
        settings: map(settings),
        secrets: map(secrets),
    }
}

fn on_port(port: &str) -> Config {
    config(&[("port", port), ("greeting", "Ahoj")], &[("password", BRNO)])
}

fn install(store: &Store, manifest: &Manifest, config: Option<Config>) -> Result<bool, &'static str> {
    let new = verified(manifest).unwrap();
    let staged = store.stage(&new, "linux", Files::Contents(&mut &b"one"[..]), config);
    let copy = staged.map_err(|error| error.code)?;
    let is_rewritten = store.seal(&new, &copy).unwrap();
    store.update("hello", |state| state.install(copy, true)).unwrap();
    Ok(is_rewritten)
}

/// A store in which version 1 has passed its trial, on port 8090.
fn configured() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path());
    install(&store, &manifest("1"), Some(on_port("8090"))).unwrap();
    store.update("hello", |state| state.end_trial(None)).unwrap();
    (dir, store)
}

/// The settings that the running version reads.
fn settings(store: &Store) -> Value {
    let path = store.current("hello").unwrap().unwrap().settings_file();
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

#[test]
fn rule_returns_an_allowed_value_in_its_type() {
    for (rule, given, expected) in [
        ("type = 'string'", json!(5), Some(json!("5"))),
        ("type = 'string'", json!("a\nb"), None),
        ("type = 'string'", json!("x".repeat(1025)), None),
        ("type = 'string'", json!(["a"]), None),
        ("type = 'integer'", json!("-5"), Some(json!(-5))),
        ("type = 'integer'", json!("5.5"), None),
        ("type = 'boolean'", json!("Yes"), Some(json!(true))),
        ("type = 'boolean'", json!(false), Some(json!(false))),
        ("type = 'boolean'", json!("1"), None),
        ("min = 1\nmax = 9", json!("9"), Some(json!(9))),
        ("min = 1\nmax = 9", json!(10), None),
        ("min = 1\nmax = 9", json!(0), None),
        ("one_of = ['a', '1']", json!(1), Some(json!("1"))),
        ("one_of = ['a', '1']", json!("b"), None),
        ("pattern = 'a|b'", json!("b"), Some(json!("b"))),
        ("pattern = 'a|b'", json!("ab"), None),
        ("pattern = '.*'", json!("-x"), None),
        ("pattern = '.*'\ntype = 'string'", json!("-x"), Some(json!("-x"))),
    ] {
        assert_eq!(
            toml::from_str::<Rule>(rule).unwrap().accept(&given).ok(),
            expected,
            "{rule}: {given}"
        );
    }
}

#[test]
fn manifest_with_an_invalid_rule_or_credential_is_refused() {
    for rules in [
        "a = {}",
        "a = { min = 1 }",
        "a = { min = 2, max = 1 }",
        "a = { one_of = [] }",
        "a = { pattern = 'a)|(b' }",
        "a = { type = 'boolean', pattern = 'a' }",
        "a = { min = 1, max = 2, default = 3 }",
        "'a b' = { type = 'string' }",
    ] {
        let settings: Rules = toml::from_str(rules).unwrap();
        assert!(
            Manifest::parse(
                &Manifest {
                    settings,
                    ..manifest("1")
                }
                .encode()
            )
            .is_err(),
            "{rules}"
        );
    }
    for name in ["../key", "a\nUser=root", "a:b", ""] {
        let manifest = with_service(|service| service.secrets.push(name.to_owned()));
        assert!(Manifest::parse(&manifest.encode()).is_err(), "{name:?}");
    }
}

#[test]
fn store_refuses_a_configuration_that_the_manifest_does_not_declare() {
    let (dir, store) = configured();
    let port = ("port", "8090");
    let state = || fs::read(dir.path().join("hello/state.json")).unwrap();
    let before = state();
    for unfit in [
        config(&[], &[]),
        config(&[("port", "80")], &[]),
        config(&[port, ("shell", "sh")], &[]),
        config(&[port], &[("other", BRNO)]),
        config(&[port], &[("password", "../brno@7.1")]),
    ] {
        assert_eq!(
            install(&store, &manifest("2"), Some(unfit.clone())),
            Err(code::UNFIT),
            "{unfit:?}"
        );
    }
    assert_eq!(state(), before);
}

#[test]
fn failed_trial_restores_the_earlier_settings() {
    let (dir, store) = configured();
    let before = (settings(&store), store.state("hello").unwrap().report());
    let expected = json!({"debug": false, "greeting": "Ahoj", "mode": "shop", "port": 8090, "site": "lab"});
    assert_eq!(
        (&before.0, &before.1.config),
        (&expected, &on_port("8090").digest())
    );
    for version in ["1", "2"] {
        install(&store, &manifest(version), Some(on_port("9000"))).unwrap();
        // A restart deletes the files that nothing names.
        assert_eq!(settings(&Store::open(dir.path()))["port"], 9000);
        assert_eq!(
            store.state("hello").unwrap().report(),
            before.1,
            "a trial proves nothing yet"
        );
        store
            .update("hello", |state| state.end_trial(Some(Failure::cancelled())))
            .unwrap();
        assert_eq!(
            (
                settings(&Store::open(dir.path())),
                store.state("hello").unwrap().report()
            ),
            before
        );
    }
}

#[test]
fn changed_settings_file_is_noticed_and_repaired_without_a_trial() {
    let (_dir, store) = configured();
    let current = store.current("hello").unwrap().unwrap();
    assert_eq!(install(&store, &manifest("1"), Some(on_port("8090"))), Ok(false));
    fs::write(current.settings_file(), "{}").unwrap();
    assert_eq!(current.check_contents("linux").unwrap_err().code, code::ALTERED);
    assert_eq!(install(&store, &manifest("1"), Some(on_port("8090"))), Ok(true));
    assert_eq!(
        (
            current.check_contents("linux"),
            store.state("hello").unwrap().tried()
        ),
        (Ok(()), None)
    );
}

#[test]
fn manual_install_carries_over_what_the_new_version_declares() {
    let (_dir, store) = configured();
    let mut smaller = manifest("3");
    smaller.settings.0.remove("greeting");
    smaller.services[0].secrets.clear();
    for (manifest, expected) in [
        (manifest("2"), on_port("8090")),
        (smaller, config(&[("port", "8090")], &[])),
    ] {
        install(&store, &manifest, None).unwrap();
        store.update("hello", |state| state.end_trial(None)).unwrap();
        let current = store.current("hello").unwrap().unwrap();
        assert_eq!((current.version, current.config), (manifest.version, expected));
        assert_eq!(settings(&store)["port"], 8090);
    }
}

#[test]
fn forget_removes_a_secret_from_the_trial_and_from_the_version_to_go_back_to() {
    let (dir, store) = configured();
    install(&store, &manifest("2"), None).unwrap();
    store
        .update("hello", |state| state.forget(&["brno@7.2".to_owned()].into()))
        .unwrap();
    assert_eq!(
        store.state("hello").unwrap().report().secrets,
        [BRNO.to_owned()].into()
    );
    store
        .update("hello", |state| state.forget(&[BRNO.to_owned()].into()))
        .unwrap();
    assert!(
        !fs::read_to_string(dir.path().join("hello/state.json"))
            .unwrap()
            .contains(BRNO)
    );
    assert_eq!(settings(&store)["port"], 8090);
    store
        .update("hello", |state| state.end_trial(Some(Failure::cancelled())))
        .unwrap();
    assert_eq!(settings(&store)["port"], 8090);
}

#[test]
fn manifest_and_state_with_a_configuration_keep_their_bytes() {
    let (dir, store) = configured();
    let bytes = manifest("1").encode();
    assert_eq!(Manifest::parse(&bytes).unwrap().oldest_agent(), Some("0.4.0"));
    golden("settings.json", &bytes);
    golden(
        "configured.json",
        &fs::read(dir.path().join("hello/state.json")).unwrap(),
    );
    // The cluster compares this digest with its own, so neighbouring releases must compute the same one.
    assert_eq!(
        store.state("hello").unwrap().report().to_string(),
        format!(
            "highest=1 config=f69d6b2546ee63adcf8f secret=brno@7.1 digest={}",
            &palyra_bundle::digest(&bytes)[..20]
        )
    );
}

proptest! {
    #![proptest_config(seeded(200))]

    #[test]
    fn report_survives_its_text_and_unknown_words(
        (config, is_altered) in ("[0-9a-f]{0,20}", any::<bool>()),
        versions in vec(option::of(select(vec!["1", "4.2.0-rc.1", "2026.01.05+b7"])), 2),
        secrets in btree_set(("[a-z][a-z0-9._-]{0,40}", any::<u64>(), any::<u64>()), 0..3),
        noise in "\\PC{0,40}",
        (cause, problem) in ("( |%|\\+|25|2B|altered|=){0,8}", "\\PC{0,40}"),
        condition in option::of(select(palyra_bundle::Condition::ALL.to_vec())),
    ) {
        for (name, serial, version) in &secrets {
            let source = source(name, *serial, *version);
            prop_assert_eq!(secret_of(&source), Some((name.as_str(), *serial)));
        }
        let [kept, highest] = [0, 1].map(|at| versions[at].map(|text| text.parse().unwrap()));
        let secrets = secrets.iter().map(|(name, serial, version)| source(name, *serial, *version)).collect();
        let digest = config.clone();
        let report = Report { digest, config, kept, highest, is_altered, secrets, condition, cause, problem };
        prop_assert_eq!(&Report::parse(&format!("later={} {report}", noise.replace(' ', ""))), &report);
        let any = Report::parse(&noise);
        prop_assert_eq!(Report::parse(&any.to_string()), any);
    }

    #[test]
    fn accepted_source_is_one_plain_file_name(
        mut parts in Just(vec!["a", "@", "7", ".", "1"]),
        (at, part) in (0..6_usize, select(vec!["/", "../", "\\", ":", " ", "\n", "\0", "%", "@", "b", "2"])),
    ) {
        parts.insert(at, part);
        let text = parts.concat();
        prop_assert!(secret_of(&text).is_none() || ["b", "2"].contains(&part), "{text:?}");
    }
}
