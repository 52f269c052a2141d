//! Versions on trial in the store, and the rules for services in a manifest.

use std::fs;

use palyra_bundle::{Failure, Files, Head, Manifest, Service, Store, Trial, Trust, code};

use crate::kit::{Key, honest, verified};

fn on_trial(version: &str) -> Manifest {
    let trial = Trial {
        check: "up".to_owned(),
        start_within_ms: 60_000,
        healthy_for_ms: 30_000,
        restore_data: false,
        reaches_cluster: false,
    };
    Manifest {
        format: 2,
        version: version.parse().unwrap(),
        capabilities: "[[check]]\nname = 'up'\n".to_owned(),
        trial: Some(trial),
        ..honest(&[("serve", "one")]).0
    }
}

pub(crate) fn with_service(edit: impl FnOnce(&mut Service)) -> Manifest {
    let mut service = Service {
        name: "web".to_owned(),
        program: "python3".to_owned(),
        args: vec!["--quiet".to_owned()],
        env: [("PORT".to_owned(), "8090".to_owned())].into(),
        ..Service::default()
    };
    edit(&mut service);
    Manifest {
        services: vec![service],
        ..on_trial("1")
    }
}

fn install(store: &Store, version: &str) {
    let new = verified(&on_trial(version)).unwrap();
    store
        .install(&new, "linux", Files::Contents(&mut &b"one"[..]), None)
        .unwrap();
}

/// The current, the previous and the highest version.
fn versions(store: &Store) -> String {
    let [current, previous] = [store.current("hello"), store.previous("hello")]
        .map(|found| found.unwrap().map(|installed| installed.version));
    let all = [current, previous, store.highest("hello").unwrap()];
    all.map(|version| version.map_or("-".to_owned(), String::from))
        .join(" ")
}

#[test]
fn failed_versions_leave_no_trace() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path());
    for (version, passes, during, after) in [
        ("5", false, "5 - -", "- - -"),
        ("1", true, "1 - -", "1 - 1"),
        ("2", true, "2 1 1", "2 1 2"),
        ("4", false, "4 2 2", "2 1 2"),
        ("5", false, "5 2 2", "2 1 2"),
        ("3", true, "3 2 2", "3 2 3"),
    ] {
        install(&store, version);
        assert_eq!(versions(&Store::open(dir.path())), during);
        store
            .update("hello", |state| {
                state.end_trial((!passes).then(Failure::cancelled))
            })
            .unwrap();
        assert_eq!(versions(&store), after);
    }
    install(&store, "3");
    assert_eq!(
        store.state("hello").unwrap().tried(),
        None,
        "a repair has no trial"
    );
}

#[test]
fn trial_begins_three_times_and_keeps_its_job() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path());
    install(&store, "1");
    let failures = [Some("J1"), None, None, None]
        .map(|job| store.update("hello", |state| state.begin_trial(job)).unwrap());
    assert_eq!(
        failures.each_ref().map(Option::is_some),
        [false, false, false, true]
    );
    store
        .update("hello", |state| state.end_trial(failures[3].clone()))
        .unwrap();
    install(&store, "2");
    store
        .update("hello", |state| state.begin_trial(Some("J2")))
        .unwrap();
    golden(
        "trial.json",
        &fs::read(dir.path().join("hello/state.json")).unwrap(),
    );
}

pub(crate) fn golden(name: &str, bytes: &[u8]) {
    let path = format!("tests/golden/{name}");
    assert_eq!(
        fs::read_to_string(path).unwrap().trim_end(),
        String::from_utf8_lossy(bytes).trim_end()
    );
}

#[test]
fn service_cannot_add_a_line_to_its_unit() {
    golden("services.json", &with_service(|_| ()).encode());
    assert!(Manifest::parse(&with_service(|_| ()).encode()).is_ok());
    let edits: [fn(&mut Service, String); 6] = [
        |service, text| service.name = text,
        |service, text| service.program = text,
        |service, text| service.args.push(text),
        |service, text| service.groups.push(text),
        |service, text| drop(service.env.insert(text, String::new())),
        |service, text| drop(service.env.insert("A".to_owned(), text)),
    ];
    for (edit, end) in edits
        .iter()
        .flat_map(|edit| ['\n', '\r', '\0'].map(|end| (edit, end)))
    {
        let manifest = with_service(|service| edit(service, format!("a{end}User=root")));
        assert!(Manifest::parse(&manifest.encode()).is_err(), "{manifest:?}");
    }
    for program in ["./absent", "./serve", "it's"] {
        let manifest = with_service(|service| service.program = program.to_owned());
        assert!(Manifest::parse(&manifest.encode()).is_err(), "{program}");
    }
}

#[test]
fn only_an_explicit_grant_lets_a_key_sign_services() {
    let key = Key::new(1);
    for (group, grants, refusal) in [
        (None, "", Some(code::SERVICES)),
        (None, "root = true", Some(code::SERVICES)),
        (None, "services = true", None),
        (Some("disk"), "services = true", Some(code::ROOT)),
        (Some("disk"), "root = true", Some(code::SERVICES)),
        (Some("disk"), "root = true\nservices = true", None),
    ] {
        let manifest = with_service(|service| service.groups.extend(group.map(str::to_owned))).encode();
        let head = Head::new(manifest.clone(), vec![key.sign(&manifest)]).unwrap();
        // A grant for another name must not count.
        let list = format!(
            "{}services = true\n{}{grants}",
            key.entry("other"),
            key.entry("*")
        );
        let found = Trust::parse(&list)
            .unwrap()
            .verify(&head)
            .err()
            .map(|error| error.code);
        assert_eq!(found, refusal, "{group:?} {grants}");
    }
}
