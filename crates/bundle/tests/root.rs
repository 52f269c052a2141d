//! Which keys may act as root, and the root runner's way to copy a bundle.

use palyra_bundle::{AGENT, Files, Head, KEYS, Store, Trust, code};

use crate::kit::{Key, honest, verified};

#[test]
fn only_an_explicit_grant_lets_a_key_act_as_root() {
    let key = Key::new(1);
    let root = "root = true";
    for (name, entries, listed, grant, is_allowed) in [
        ("app", "[[capability]]\nuser = 'root'", "app", "", false),
        ("app", "[[check]]\nuser = 'nobody'", "*", "", false),
        (
            "app",
            "[[capability]]\nbuiltin = 'machine.reboot'",
            "*",
            "",
            false,
        ),
        ("app", "[[capability]]\nuser = 'root'", "*", root, true),
        (AGENT, "", "*", "", false),
        (AGENT, "", AGENT, "", true),
        (AGENT, "", "*", root, true),
        (KEYS, "", "*", root, false),
        (KEYS, "", KEYS, "", true),
    ] {
        let mut manifest = honest(&[]).0;
        (manifest.name, manifest.capabilities) = (name.to_owned(), entries.to_owned());
        let head = Head::new(manifest.encode(), vec![key.sign(&manifest.encode())]).unwrap();
        // A grant for another name must not count.
        let trust = Trust::parse(&format!(
            "{}{root}\n{}{grant}",
            key.entry("other"),
            key.entry(listed)
        ))
        .unwrap();
        let refusal = trust.verify_for_root(&head).err().map(|error| error.code);
        assert_eq!(
            refusal,
            (!is_allowed).then_some(code::ROOT),
            "{name} {listed} {grant}"
        );
        assert_eq!(
            trust.verify(&head).is_ok(),
            is_allowed || name == AGENT,
            "{name} {listed} {grant}"
        );
    }
}

#[test]
fn import_takes_only_the_signed_contents() {
    let dir = tempfile::tempdir().unwrap();
    let new = verified(&honest(&[("a", "one"), ("b/c", "two")]).0).unwrap();
    let import = |files: &str| {
        Store::at(dir.path()).install(&new, "linux", Files::Contents(&mut files.as_bytes()), None)
    };
    for altered in ["onetwO", "onetw", ""] {
        assert_eq!(import(altered).unwrap_err().code, code::ALTERED);
    }
    let installed = import("onetwo").unwrap();
    assert_eq!(std::fs::read(installed.dir.join("b/c")).unwrap(), b"two");
}
