//! Tests of the `save` entry, and of the file in which saved data travel.

use std::io;

use palyra_bundle::saved::{Attributes, Entry, Packer, unpack};
use palyra_bundle::{Manifest, Scratch};
use proptest::prelude::*;

use crate::kit::{Author, seeded};

const KEY: [u8; 32] = [7; 32];

fn config(save: &str) -> String {
    format!("version = \"1\"\n[[service]]\nname = \"db\"\nprogram = \"sleep\"\nsave = {save}\n")
}

fn manifest() -> Manifest {
    let config = config(r#"{ paths = ["sales.db", "./receipts/"], method = "stop" }"#);
    Author::with(&[("readme", b"")])
        .pack(&config)
        .head()
        .manifest()
        .clone()
}

fn pack(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut packer = Packer::new(Vec::new(), &KEY).unwrap();
    for (path, content) in files {
        packer
            .file(path, content.len() as u64, Attributes::default(), &mut &**content)
            .unwrap();
    }
    packer.finish().unwrap()
}

fn read(copy: &[u8], key: &[u8; 32], manifest: &Manifest) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut files = Vec::new();
    unpack(copy, key, manifest, &mut |entry: Entry<'_>| {
        let mut bytes = Vec::new();
        entry.content.unwrap().read_to_end(&mut bytes)?;
        files.push((format!("{}:{}", entry.service, entry.names.join("/")), bytes));
        Ok(())
    })?;
    Ok(files)
}

#[test]
fn save_needs_inner_paths_and_exactly_one_way_to_copy_them() {
    let author = Author::with(&[("readme", b"")]);
    for (save, cause) in [
        (r#"{ paths = [], method = "stop" }"#, "needs 1 to 16"),
        (r#"{ paths = ["/var/lib/till"], method = "stop" }"#, "relative"),
        (r#"{ paths = ["../other"], method = "stop" }"#, "relative"),
        (r#"{ paths = ["*.db"], method = "stop" }"#, "pattern"),
        (r#"{ paths = [".", "a"], method = "lock" }"#, "overlaps"),
        (r#"{ paths = ["a"] }"#, "either"),
        (
            r#"{ paths = ["a"], method = "stop", command = ["true"] }"#,
            "either",
        ),
        (r#"{ paths = ["a"], command = ["./backup"] }"#, "./backup"),
    ] {
        let scratch = Scratch::beside(&author.0.path().join("out.bundle")).unwrap();
        let packed = author
            .read(&config(save))
            .and_then(|mut source| source.pack(&scratch));
        let message = packed.err().unwrap().message;
        assert!(message.contains(cause), "{save}: {message}");
    }
    assert_eq!(manifest().oldest_agent(), Some("0.5.0"));
}

#[test]
fn copy_of_format_1_still_opens() {
    let files = read(include_bytes!("golden/saved-data"), &KEY, &manifest()).unwrap();
    assert_eq!(files, [("db:sales.db".to_owned(), b"one sale".to_vec())]);
}

#[test]
fn copy_with_a_path_that_the_manifest_does_not_name_is_refused() {
    let manifest = manifest();
    read(&pack(&[("db/receipts/1/a.pdf", b"x")]), &KEY, &manifest).unwrap();
    for path in ["db/.profile", "db/sales.db.sh", "db", "other/sales.db"] {
        let error = read(&pack(&[(path, b"x")]), &KEY, &manifest).unwrap_err();
        assert!(error.to_string().contains("does not name"), "{path}: {error}");
    }
}

#[test]
fn file_that_changes_its_size_fails_the_copy() {
    for size in [2, 4] {
        let mut packer = Packer::new(Vec::new(), &KEY).unwrap();
        packer
            .file("db/sales.db", size, Attributes::default(), &mut &b"abc"[..])
            .unwrap_err();
    }
}

#[test]
fn only_the_whole_copy_opens_and_only_with_its_key() {
    let manifest = manifest();
    let content = Vec::from_iter(
        (0..5_000_u32).flat_map(|number| palyra_bundle::digest(&number.to_be_bytes()).into_bytes()),
    );
    let copy = pack(&[("db/sales.db", &content)]);
    assert_eq!(read(&copy, &KEY, &manifest).unwrap()[0].1, content);
    assert_ne!(copy, pack(&[("db/sales.db", &content)]));
    read(&copy, &[8; 32], &manifest).unwrap_err();
    read(&[&copy[..], b"x"].concat(), &KEY, &manifest).unwrap_err();
    // The header has 52 bytes, and each whole piece 64 KiB and a tag.
    for pieces in [1, 2] {
        read(&copy[..52 + pieces * 65_552], &KEY, &manifest).unwrap_err();
    }
    proptest!(seeded(32), |(at in 0..copy.len(), bit in 0..8_u8)| {
        let mut damaged = copy.clone();
        damaged[at] ^= 1_u8 << bit;
        prop_assert!(read(&damaged, &KEY, &manifest).is_err());
        prop_assert!(read(&copy[..at], &KEY, &manifest).is_err());
    });
}

#[test]
fn owners_survive_but_no_file_can_be_executed() {
    let saved = Attributes {
        user: 999,
        group: 70,
        mode: 0o6_575,
        modified: 5,
    };
    let mut packer = Packer::new(Vec::new(), &KEY).unwrap();
    packer.directory("db/receipts", saved).unwrap();
    packer.file("db/sales.db", 0, saved, &mut io::empty()).unwrap();
    let copy = packer.finish().unwrap();
    let mut found = Vec::new();
    unpack(&copy[..], &KEY, &manifest(), &mut |entry: Entry<'_>| {
        found.push(entry.attributes);
        Ok(())
    })
    .unwrap();
    assert_eq!(found, [0o775, 0o664].map(|mode| Attributes { mode, ..saved }));
}
