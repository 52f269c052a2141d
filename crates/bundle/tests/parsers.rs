//! The parsers of versions, lists of keys, manifests, signatures and archives: examples and seeded properties.

use std::io::Write;

use palyra_bundle::{
    Head, Manifest, NAMESPACE, Signature, Trust, Version, check_files, check_path, code, unpack,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use crate::kit::{Key, armor, honest, manifest, seeded, verified};

#[test]
fn versions_are_ordered_as_in_semantic_versioning() {
    let parse = |text: &str| text.parse::<Version>();
    let rising = [
        "0.9",
        "1-2",
        "1-10",
        "1-alpha",
        "1-alpha.1",
        "1.0.0-beta",
        "1",
        "1.0.0.1",
        "1.2",
        "1.10",
        "2026.01.05",
    ];
    assert!(rising.map(|text| parse(text).unwrap()).is_sorted_by(|a, b| a < b));
    assert_eq!(parse("v1.4"), parse("1.4.0"));
    assert_eq!(parse("1.4+build-7.x").unwrap(), parse("1.4.0").unwrap());
    for wrong in [
        "",
        "1.",
        ".1",
        "1..2",
        "1-",
        "1-a..b",
        "+1",
        "1+",
        "1+a..b",
        "1+a+b",
        "1+a/b",
        "1-+a",
        "1.2.3.4.5",
        "1/..",
        " 1",
        "99999999999999999999",
    ] {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn list_of_keys_accepts_what_editors_save_and_explains_mistakes() {
    let key = Key::new(1);
    let entry = key.entry("hello");
    let pasted = entry.replace(&key.line(), &format!(" {} Alice at home ", key.line()));
    assert_eq!(
        Trust::parse(&format!("\u{feff}{}", pasted.replace('\n', "\r\n"))),
        Trust::parse(&entry)
    );
    assert_eq!(Trust::entry(&key.line().parse().unwrap(), "hello"), entry);
    for (text, cause) in [
        (key.line(), "line 1: a key needs a [[key]] entry"),
        (
            entry.replace("bundles", "bundle"),
            "line 3: unknown field `bundle`",
        ),
        (
            entry.replace("ssh-ed25519", "ssh-rsa"),
            "line 2: this is not a public key",
        ),
        (
            entry.replace(&key.line(), "-----BEGIN OPENSSH PRIVATE KEY-----"),
            "this is a private key",
        ),
        (key.entry("*-tools"), "neither a bundle name nor a prefix"),
        (format!("{entry}signatures = 2"), "unknown field `signatures`"),
        (
            format!("{entry}[signatures]\nhello = 0"),
            "line 5: \"hello\" must need 1 to 16",
        ),
        (format!("{entry}[signatures]\nhelo = 2"), "which no key may sign"),
    ] {
        let error = Trust::parse(&text).unwrap_err();
        assert!(
            error.code == code::TRUST && error.message.contains(cause),
            "{cause}: {error}"
        );
    }
}

#[test]
fn manifest_with_unknown_repeated_or_excessive_values_is_refused() {
    let text = String::from_utf8(honest(&[("a", "one")]).0.encode()).unwrap();
    for (old, new, cause) in [
        ("\"format\": 1", "\"format\": 4, \"more\": 1", "format 4"),
        ("\"format\": 1", "\"format\": 2", "need format 1"),
        ("\"1\"", "\"1+7\"", "need format 2"),
        (
            "\"format\": 1",
            "\"format\": 1, \"\\u001b\": 1",
            "unknown field `?`",
        ),
        (
            "\"format\": 1",
            "\"format\": 1, \"name\": \"other\"",
            "duplicate field",
        ),
        ("hello", "../hello", "not a bundle name"),
        ("hello", "nul", "Windows reserves"),
        ("\"any\"", "\"../any\"", "not a platform"),
        ("\"644\"", "\"4755\"", "unknown variant"),
        ("\"size\": 3", "\"size\": 18446744073709551615", "more than 4 GiB"),
    ] {
        let error = Manifest::parse(text.replace(old, new).as_bytes()).unwrap_err();
        assert!(
            error.code == code::MALFORMED && error.message.contains(cause),
            "{cause}: {error}"
        );
    }
}

type Edit = (Index, u8, u8);

fn edits() -> impl Strategy<Value = Vec<Edit>> {
    vec((any::<Index>(), 0..8u8, any::<u8>()), 1..4)
}

/// Replaces, inserts or removes bytes, or truncates.
fn edited(original: &[u8], edits: &[Edit]) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for (index, kind, byte) in edits {
        let at = index.index(bytes.len());
        match kind {
            0 => bytes.truncate(at + 1),
            1 => bytes.insert(at, *byte),
            2 if bytes.len() > 1 => drop(bytes.remove(at)),
            3 | 4 => bytes[at] ^= 1 << (byte % 7),
            _ => bytes[at] = *byte,
        }
    }
    bytes
}

proptest! {
    #![proptest_config(seeded(400))]

    #[test]
    fn accepted_path_has_only_plain_components(
        parts in vec(select(vec!["a", "B", ".", "..", "/", "/", "\\", ":", " ", "\0", "con"]), 0..6),
    ) {
        let path = parts.concat();
        if check_path(&path).is_ok() {
            let components = std::path::Path::new(&path).components();
            let plain = components.filter(|part| matches!(part, std::path::Component::Normal(_))).count();
            prop_assert_eq!(plain, path.split(['/', '\\', ':', '\0']).count());
        }
    }

    #[test]
    fn edited_manifest_is_refused_or_survives_a_round_trip(edits in edits()) {
        match Manifest::parse(&edited(&honest(&[("a", "one"), ("d/b", "")]).0.encode(), &edits)) {
            Ok(manifest) => prop_assert_eq!(Manifest::parse(&manifest.encode()), Ok(manifest)),
            Err(error) => prop_assert!(!error.message.contains(char::is_control)),
        }
    }

    #[test]
    fn edited_signature_never_verifies(edits in edits()) {
        let original = Key::new(1).raw(NAMESPACE, b"manifest");
        let bytes = edited(&original, &edits);
        let result = Signature::parse(&armor(&bytes)).and_then(|signature| signature.verify(b"manifest"));
        prop_assert_eq!(result.is_ok(), bytes == original);
        let _ = Signature::parse(&String::from_utf8_lossy(&edited(armor(&original).as_bytes(), &edits)));
    }

    #[test]
    fn edited_head_is_refused_or_has_the_signed_manifest(edits in edits()) {
        let original = verified(&honest(&[("a", "one")]).0).unwrap();
        prop_assert_eq!(&Head::decode(&original.head().encode()).unwrap(), original.head());
        let trust = Trust::parse(&Key::new(1).entry("*")).unwrap();
        let bytes = edited(&original.head().encode(), &edits);
        if let Ok(found) = Head::decode(&bytes).and_then(|head| trust.verify(&head)) {
            prop_assert_eq!(found.head().manifest_bytes(), original.head().manifest_bytes());
        }
    }

    /// The manifest has the digest of the edited archive, so the edits reach the parser.
    #[test]
    fn edited_archive_unpacks_to_the_listed_files_or_to_nothing(edits in edits(), gzip in 0..3) {
        let files = [("a", "one"), ("d/b", "two")];
        let compress = |bytes: &[u8]| {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(bytes).unwrap();
            encoder.finish().unwrap()
        };
        let plain = honest(&files).1;
        let archive = match gzip {
            0 => edited(&plain, &edits),
            1 => compress(&edited(&plain, &edits)),
            _ => edited(&compress(&plain), &edits),
        };
        let verified = verified(&manifest(&files, &archive)).unwrap();
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("new");
        let result = unpack(&verified, "any", archive.as_slice(), &dir);
        prop_assert_eq!(parent.path().read_dir().unwrap().count(), usize::from(result.is_ok()));
        match result {
            Ok(()) => prop_assert!(check_files(&verified, "any", &dir).is_ok() && dir.read_dir().unwrap().count() == 2),
            Err(error) => prop_assert_ne!(error.code, code::IO),
        }
    }
}
