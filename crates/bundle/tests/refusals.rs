//! One test for each check between a cluster and a machine's disk. `jepsen mutants --level bundle` disables each check
//! in turn, and requires its test to fail.

use std::fs;

use palyra_bundle::{Head, Manifest, State, Store, Trust, check_files, code, unpack};
use tar::EntryType;

use crate::kit::{Key, armor, entry, file, honest, install, manifest, tar, verified};

fn bytes() -> Vec<u8> {
    honest(&[("a", "one")]).0.encode()
}

/// Returns the error code, or `ok`.
fn verdict(list: &str, manifest: Vec<u8>, signatures: &[String]) -> &'static str {
    let head = Head::new(manifest, signatures.to_vec());
    head.and_then(|head| Trust::parse(list).unwrap().verify(&head))
        .map_or_else(|error| error.code, |_| "ok")
}

/// Signs and unpacks. Returns the error, and checks that nothing is left in or beside the directory.
fn refusal(manifest: &Manifest, archive: &[u8]) -> palyra_bundle::Error {
    let parent = tempfile::tempdir().unwrap();
    let result = verified(manifest).and_then(|ok| unpack(&ok, "any", archive, &parent.path().join("new")));
    assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0, "{result:?}");
    result.unwrap_err()
}

#[test]
fn untrusted_key_is_refused() {
    let (author, cluster) = (Key::new(1), Key::new(2));
    let (good, foreign) = (author.sign(&bytes()), cluster.sign(&bytes()));
    let list = author.entry("hello");
    assert_eq!(
        verdict(&list, bytes(), std::slice::from_ref(&foreign)),
        code::UNTRUSTED
    );
    assert_eq!(verdict(&list, bytes(), &[]), code::UNTRUSTED);
    assert_eq!(verdict("", bytes(), std::slice::from_ref(&good)), code::UNTRUSTED);
    assert_eq!(verdict(&list, bytes(), &[foreign, "junk".to_owned(), good]), "ok");
}

#[test]
fn key_signs_only_its_names() {
    let key = Key::new(1);
    for (name, expected) in [
        ("other", code::NAME),
        ("hell", code::NAME),
        ("hello-*", code::NAME),
        ("Hello", "ok"),
        ("he*", "ok"),
        ("*", "ok"),
    ] {
        assert_eq!(
            verdict(&key.entry(name), bytes(), &[key.sign(&bytes())]),
            expected,
            "{name}"
        );
    }
}

#[test]
fn name_needs_enough_distinct_keys() {
    let keys = [1, 2, 3].map(Key::new);
    let [a, b, c] = [0, 1, 2].map(|at| keys[at].sign(&bytes()));
    let entries = [
        keys[0].entry("hello"),
        keys[0].entry("*"),
        keys[1].entry("hello"),
        keys[2].entry("other"),
    ];
    let list = entries.concat() + "[signatures]\nhello = 1\n\"h*\" = 2\n";
    assert_eq!(verdict(&list, bytes(), std::slice::from_ref(&a)), code::TOO_FEW);
    assert_eq!(
        verdict(&list, bytes(), &[a.clone(), a.replace('\n', "\r\n")]),
        code::TOO_FEW
    );
    assert_eq!(verdict(&list, bytes(), &[a.clone(), c]), code::TOO_FEW);
    assert_eq!(verdict(&list, bytes(), &[a, b]), "ok");
}

#[test]
fn signature_for_another_purpose_is_refused() {
    let key = Key::new(1);
    for namespace in ["git", "file", "", "palyra-bundle2"] {
        let signature = armor(&key.raw(namespace, &bytes()));
        assert_eq!(
            verdict(&key.entry("hello"), bytes(), &[signature]),
            code::SIGNATURE
        );
    }
}

#[test]
fn each_altered_byte_of_the_manifest_is_refused() {
    let (key, original) = (Key::new(1), bytes());
    let (list, signatures) = (key.entry("*"), [key.sign(&original)]);
    for at in 0..original.len() {
        let mut altered = original.clone();
        altered[at] ^= 1;
        assert_eq!(verdict(&list, altered, &signatures), code::SIGNATURE, "byte {at}");
    }
}

#[test]
fn altered_archive_is_refused() {
    let (manifest, archive) = honest(&[("a", "one")]);
    // The path, the content, the padding, and the end marker.
    for at in [0, 513, 600, archive.len() - 1] {
        let mut altered = archive.clone();
        altered[at] ^= 1;
        assert_eq!(refusal(&manifest, &altered).code, code::ALTERED, "byte {at}");
    }
    assert_eq!(
        refusal(&manifest, &archive[..archive.len() - 1]).code,
        code::ALTERED
    );
    assert_eq!(
        refusal(&manifest, &[&archive[..], &[0]].concat()).code,
        code::ALTERED
    );
}

#[test]
fn altered_file_is_refused_in_the_archive_and_on_disk() {
    let archive = tar(&[file("a", "onf")]);
    assert_eq!(
        refusal(&manifest(&[("a", "one")], &archive), &archive).code,
        code::ALTERED
    );

    let (manifest, archive) = honest(&[("d/a", "one")]);
    let dir = tempfile::tempdir().unwrap();
    unpack(
        &verified(&manifest).unwrap(),
        "linux-x86_64",
        archive.as_slice(),
        dir.path(),
    )
    .unwrap();
    fs::write(dir.path().join("cache"), "written by the program").unwrap();
    check_files(&manifest, "any", dir.path()).unwrap();
    fs::write(dir.path().join("d/a"), "onf").unwrap();
    assert_eq!(
        check_files(&manifest, "any", dir.path()).unwrap_err().code,
        code::ALTERED
    );
    fs::remove_dir_all(dir.path().join("d")).unwrap();
    assert_eq!(
        check_files(&manifest, "any", dir.path()).unwrap_err().code,
        code::ALTERED
    );
}

#[test]
fn unsafe_path_is_refused_even_if_signed() {
    // Every path stays inside this test's temporary directories, also if a check is disabled.
    let outside = tempfile::tempdir().unwrap();
    let absolute = outside.path().join("a").display().to_string();
    let single = [
        "../a",
        "d/../../a",
        &absolute,
        "./a",
        "d//a",
        "d/",
        "",
        "..\\a",
        "C:a",
        "a:stream",
        "NUL",
        "d/com1.txt",
        "aux .c",
        "LPT\u{b9}",
        "a.",
        "a ",
        "a\nb",
        ".palyra-head",
        ".Palyra-capabilities.toml",
    ];
    let pairs = [
        ["a", "a"],
        ["a", "A"],
        ["d/a", "D/b"],
        ["a", "a/b"],
        ["\u{e9}", "\u{c9}"],
    ];
    let cases = single
        .iter()
        .map(std::slice::from_ref)
        .chain(pairs.iter().map(|pair| &pair[..]));
    for paths in cases {
        let files: Vec<_> = paths.iter().map(|path| (*path, "one")).collect();
        let (manifest, archive) = honest(&files);
        assert_eq!(refusal(&manifest, &archive).code, code::UNSAFE, "{paths:?}");
    }
    verified(
        &honest(&[
            ("console.txt", ""),
            ("com10", ""),
            (".config/a b", ""),
            ("..a", ""),
        ])
        .0,
    )
    .unwrap();
}

#[test]
fn archive_entry_must_be_a_listed_regular_file() {
    let of_kind = |kind| vec![entry("a", kind, 0o644, b"one")];
    for (entries, cause) in [
        (of_kind(EntryType::Symlink), "is a link"),
        (of_kind(EntryType::Link), "is a link"),
        (of_kind(EntryType::Char), "not a regular file"),
        (of_kind(EntryType::Fifo), "not a regular file"),
        (of_kind(EntryType::Directory), "not a regular file"),
        (of_kind(EntryType::XHeader), "not a regular file"),
        (of_kind(EntryType::GNULongName), "not a regular file"),
        (of_kind(EntryType::GNUSparse), "not a regular file"),
        (vec![entry("a", EntryType::Regular, 0o4644, b"one")], "mode 4644"),
        (vec![file("a", "one and more")], "has 12 bytes, not 3"),
        (vec![file("a", "one"), file("a", "one")], "twice"),
        (vec![file("a", "one"), file("../b", "one")], "not in the manifest"),
        (vec![], "lacks"),
    ] {
        let archive = tar(&entries);
        let error = refusal(&manifest(&[("a", "one")], &archive), &archive);
        assert!(error.message.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn endless_archive_is_not_read_to_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let verified = verified(&honest(&[("a", "one")]).0).unwrap();
    assert_eq!(
        unpack(&verified, "any", std::io::repeat(0), dir.path())
            .unwrap_err()
            .code,
        code::ALTERED
    );
}

#[test]
fn old_version_cannot_be_replayed() {
    let dir = tempfile::tempdir().unwrap();
    for version in ["1", "2", "3", "2"] {
        install(dir.path(), version, "one").unwrap();
    }
    assert_eq!(install(dir.path(), "1", "one").unwrap_err().code, code::OLDER);
    assert_eq!(install(dir.path(), "2.5", "one").unwrap_err().code, code::OLDER);
    Store::at(dir.path()).update("hello", State::remove).unwrap();
    assert_eq!(install(dir.path(), "2", "one").unwrap_err().code, code::OLDER);
}

#[test]
fn version_cannot_get_other_contents() {
    let dir = tempfile::tempdir().unwrap();
    install(dir.path(), "1", "one").unwrap();
    assert_eq!(install(dir.path(), "1", "two").unwrap_err().code, code::REUSED);
}
