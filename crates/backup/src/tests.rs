//! Tests that backups round-trip exactly, and that modified files are rejected.

use std::fs;

use palyra_pki::{Kek, Keyring, Root, TrustDomain, layout};

use crate::file::CHUNK;
use crate::{Error, Manifest, Part, Reader, Writer};

fn ring(byte: u8) -> Keyring {
    let mut ring = Keyring::default();
    ring.add(&Kek::from_bytes(&[byte; 32]).unwrap());
    ring
}

fn backup(parts: &[(&str, &[u8])]) -> Vec<u8> {
    let top = tempfile::tempdir().unwrap();
    let dir = top.path().join("db");
    fs::create_dir(&dir).unwrap();
    let domain = TrustDomain::new("test.internal").unwrap();
    let root = Root::create(
        "01JD7Z8QK3M5N7P9R1S3T5V7X9",
        &domain,
        1 << 40,
        &mut |bytes: &mut [u8]| bytes.fill(9),
    )
    .unwrap();
    let kek = ring(1).keys()[0].clone();
    let mut manifest = Manifest {
        kek_id: kek.id(),
        root: layout::certificates_to_pem(&[root.der()]),
        ..Manifest::default()
    };
    for (name, bytes) in parts {
        fs::write(dir.join(name), bytes).unwrap();
        manifest.parts.push(Part {
            name: (*name).to_owned(),
            size: bytes.len() as u64,
        });
    }
    let writer = Writer::new(&manifest).unwrap();
    let (size, mut file) = (writer.size(), Vec::new());
    writer
        .write(&dir, &kek, &root, &mut |piece| {
            std::io::Write::write_all(&mut file, &piece)
        })
        .unwrap();
    assert_eq!(file.len() as u64, size);
    file
}

fn verify(file: &[u8]) -> Result<Vec<u8>, Error> {
    Reader::new(file)?.verify(&mut |_| {})
}

fn unpack(file: &[u8], key: u8) -> Result<tempfile::TempDir, Error> {
    let dir = tempfile::tempdir().unwrap();
    Reader::new(file)?.unpack(&ring(key), dir.path(), &mut |_| {})?;
    Ok(dir)
}

#[test]
fn backup_files_of_any_size_round_trip_only_with_the_right_key() {
    let long = b"plain text".repeat(60_000);
    let parts = [
        ("empty", &long[..0]),
        ("exact", &long[..CHUNK as usize]),
        ("long", &long),
    ];
    let file = backup(&parts);
    assert!(!file.windows(10).any(|window| window == b"plain text"));
    let dir = unpack(&file, 1).unwrap();
    for (name, bytes) in parts {
        assert!(fs::read(dir.path().join(name)).unwrap() == bytes, "{name}");
    }
    assert!(matches!(unpack(&file, 2), Err(Error::WrongKey(_))));
}

#[test]
fn backup_with_a_changed_missing_or_added_byte_fails_verification() {
    let file = backup(&[("a", b"first"), ("b", b"second")]);
    verify(&file).unwrap();
    for at in 0..file.len() {
        let mut changed = file.clone();
        changed[at] ^= 1;
        assert!(verify(&changed).is_err(), "byte {at}");
        assert!(verify(&file[..at]).is_err(), "{at} bytes");
    }
    assert!(verify(&[&file[..], &[0]].concat()).is_err());
}

#[test]
fn backup_with_swapped_chunks_fails_to_decrypt() {
    let mut file = backup(&[("a", b"1111"), ("b", b"2222")]);
    let end = file.len() - 73;
    file[end - 40..end].rotate_left(20);
    assert!(matches!(
        unpack(&file, 1),
        Err(Error::Damaged("bytes of it were changed"))
    ));
}

#[test]
fn file_name_in_a_backup_cannot_escape_the_target_directory() {
    assert!(matches!(
        verify(&backup(&[("../outside", b"x")])),
        Err(Error::Damaged(_))
    ));
}
