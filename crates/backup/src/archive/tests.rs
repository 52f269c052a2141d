//! Tests of segments, and of choosing them.

use std::convert::Infallible;

use palyra_pki::{Kek, Keyring, Root, TrustDomain, layout};

use super::*;
use crate::{Error, Kind, Manifest, Part, Reader, Writer};

const CLUSTER: &str = "01JD7Z8QK3M5N7P9R1S3T5V7X9";

fn ring(byte: u8) -> Keyring {
    let mut ring = Keyring::default();
    ring.add(&Kek::from_bytes(&[byte; 32]).unwrap());
    ring
}

fn keys() -> (Manifest, Kek, Root) {
    let domain = TrustDomain::new("test.internal").unwrap();
    let root = Root::create(CLUSTER, &domain, 1 << 40, &mut |bytes: &mut [u8]| bytes.fill(9)).unwrap();
    let kek = ring(1).keys()[0].clone();
    let manifest = Manifest {
        cluster_id: CLUSTER.to_owned(),
        kek_id: kek.id(),
        root: layout::certificates_to_pem(&[root.der()]),
        ..Manifest::default()
    };
    (manifest, kek, root)
}

fn sample() -> (Segment, Vec<u8>) {
    let segment = Segment {
        first: 7,
        entries: vec![b"seven".to_vec(), Vec::new(), b"nine".to_vec()],
        state_hash: Some("hash".to_owned()),
    };
    let (manifest, kek, root) = keys();
    let file = segment.seal(manifest, &kek, &root).unwrap();
    (segment, file)
}

/// Returns a golden file. `UPDATE_EXPECT=1` creates a missing one from `new`, and never changes one.
fn golden(name: &str, new: &[u8]) -> Vec<u8> {
    let path = std::path::Path::new("golden").join(name);
    if std::env::var_os("UPDATE_EXPECT").is_some() && !path.exists() {
        std::fs::write(&path, new).unwrap();
    }
    std::fs::read(path).unwrap()
}

#[test]
fn golden_segment_and_copy_of_a_blob_still_open() {
    let (segment, file) = sample();
    let file = golden(&segment.span().name(CLUSTER), &file);
    assert_eq!(
        Segment::open(&file, CLUSTER, segment.span(), &ring(1)).unwrap(),
        segment
    );

    let (mut manifest, kek, root) = keys();
    manifest.kind = Kind::Blob;
    manifest.parts.push(Part {
        name: "blob".to_owned(),
        size: 5,
    });
    let mut file = Vec::new();
    Writer::new(&manifest)
        .unwrap()
        .write_part(&mut b"bytes".as_slice(), &kek, &root, &mut file)
        .unwrap();
    let file = golden("blob", &file);
    let mut bytes = Vec::new();
    Reader::new(file.as_slice())
        .unwrap()
        .decrypt(&ring(1), &mut bytes)
        .unwrap();
    assert_eq!(bytes, b"bytes");
}

#[test]
fn changed_cut_or_renamed_segment_is_refused() {
    let (segment, file) = sample();
    let open = |file: &[u8]| Segment::open(file, CLUSTER, segment.span(), &ring(1));
    assert_eq!(open(&file).unwrap(), segment);
    for at in 0..file.len() {
        let mut changed = file.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(open(&changed).is_err() && open(&file[..at]).is_err(), "{at}");
    }
    assert!(Segment::open(&file, "other", segment.span(), &ring(1)).is_err());
    assert!(Segment::open(&file, CLUSTER, Span { first: 8, last: 10 }, &ring(1)).is_err());
    assert!(matches!(
        Segment::open(&file, CLUSTER, segment.span(), &ring(2)),
        Err(Error::WrongKey(_))
    ));
}

/// Whatever the segments, a replay reaches the last entry that intact ones connect to, and reports any loss.
#[test]
fn replay_of_random_archives_stops_exactly_at_the_first_missing_entry() {
    let mut seed = 1u64;
    let mut below = |bound: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) % bound
    };
    for _ in 0..2_000 {
        let mut names = vec![
            backup_name("A", 3),
            backup_name("B", 99),
            "palyra-A-9-from-4.log".to_owned(),
        ];
        let mut intact = Vec::new();
        let mut end = 3;
        for _ in 0..below(8) {
            let first = 1 + below(12);
            let span = Span {
                first,
                last: first + below(6),
            };
            names.push(span.name("A"));
            end = end.max(span.last);
            intact.extend((below(4) != 0).then_some(span));
        }
        let is_intact = |index: &u64| intact.iter().any(|span| (span.first..=span.last).contains(index));
        let expected = (4..).take_while(is_intact).last().unwrap_or(3);
        let Ok(replayed) = Listing::new("A", &names).replay::<Infallible>(3, &mut |span| {
            Ok(if intact.contains(&span) {
                Step::Verified
            } else {
                Step::Unusable("is damaged".to_owned())
            })
        });
        assert_eq!(
            (replayed.index, replayed.problem.is_some()),
            (expected, expected < end),
            "{names:?}"
        );
    }
}

#[test]
fn newer_backup_or_last_segment_without_a_hash_shows_a_loss() {
    let mut names = vec![Span { first: 4, last: 5 }.name("A")];
    let problem = |names: &[String], step: Step| {
        let Ok(replayed) = Listing::new("A", names).replay::<Infallible>(3, &mut |_| Ok(step.clone()));
        replayed.problem.unwrap()
    };
    assert!(problem(&names, Step::Unverified).contains("checked only up to entry 3"));
    names.push(backup_name("A", 9));
    assert!(problem(&names, Step::Verified).starts_with("entries 6 to 9 are lost"));
}
