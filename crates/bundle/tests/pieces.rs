//! Rebuilding an archive from an installed version and the pieces that it lacks.

use std::fs;
use std::io::Read;

use palyra_bundle::pieces::{Index, Plan};
use palyra_bundle::{Bundle, Files, Installed, Result, Store, digest};
use proptest::collection::vec;
use proptest::prelude::*;
use tar::{Builder, Header};

use crate::kit::{Author, granted, seeded};

/// Text that compresses to about half its size.
fn text(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let letters = (0..length).map(|_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        b'a' + (state >> 60) as u8
    });
    letters.collect()
}

/// A tar file with a hundred files that all have this time.
fn layer(time: u64) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for number in 1..=100 {
        let content = text(number, 6_000 + number as usize);
        let mut header = Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mtime(time);
        builder
            .append_data(&mut header, format!("lib/{number}.py"), &*content)
            .unwrap();
    }
    builder.into_inner().unwrap()
}

struct Version {
    bundle: Bundle,
    archive: Vec<u8>,
    _author: Author,
}

impl Version {
    fn of(config: &str, files: &[(&str, &[u8])]) -> Version {
        let author = Author::with(files);
        let bundle = author.pack(config);
        let mut archive = Vec::new();
        bundle.archive("any").unwrap().read_to_end(&mut archive).unwrap();
        Version {
            bundle,
            archive,
            _author: author,
        }
    }

    fn index(&self) -> Option<Index> {
        let last = |length: u64| &self.archive[self.archive.len() - length as usize..];
        Index::decode(last(Index::size_in(
            last(Index::TAIL),
            self.archive.len() as u64,
        )?))
    }

    fn install(&self, store: &Store, files: Files<'_>) -> Installed {
        store
            .install(&granted(self.bundle.head(), "").unwrap(), "any", files, None)
            .unwrap()
    }

    /// Installs this version with the help of `index`, and returns the share of the archive that it has fetched.
    fn upgrade(&self, store: &Store, index: Index) -> Result<f64> {
        let manifest = self.bundle.head().manifest();
        let plan = Plan::new(&manifest.archives[0], index, &store.copies("hello"), "any");
        let mut fetched = Vec::new();
        for range in plan.ranges() {
            fetched.extend(
                self.archive
                    .get(range.start as usize..range.end as usize)
                    .unwrap_or_default(),
            );
        }
        let mut stream = Vec::new();
        plan.rebuild(&mut fetched.as_slice(), &mut stream)?;
        self.install(store, Files::Rebuilt(&mut stream.as_slice()))
            .check_contents("any")
            .unwrap();
        Ok(fetched.len() as f64 / self.archive.len() as f64)
    }
}

fn store_with(old: &Version) -> (tempfile::TempDir, Store, Installed) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::at(dir.path());
    let installed = old.install(&store, Files::Archive(&mut old.archive.as_slice()));
    (dir, store, installed)
}

#[test]
fn inserted_line_and_renamed_file_cost_a_few_pieces() {
    for compress in ["", "compress = false"] {
        let big = text(1, 2_000_000);
        let old = Version::of(
            &format!("version = 1\n{compress}"),
            &[("big", &big), ("empty", b"")],
        );
        let edited = [&big[..700_000], b"one more line\n", &big[700_000..]].concat();
        let new = Version::of(
            &format!("version = 2\n{compress}"),
            &[("lib/big", &edited), ("empty", b"")],
        );
        let (_dir, store, _) = store_with(&old);
        let share = new.upgrade(&store, new.index().unwrap()).unwrap();
        assert!(share > 0.0 && share < 0.15, "{share}");
        let estimate = new.index().unwrap().lacking(&[&old.index().unwrap()]);
        assert_eq!(estimate as f64 / new.archive.len() as f64, share);
    }
}

#[test]
fn layer_with_new_times_costs_only_its_headers() {
    let old = Version::of("version = 1", &[("old.tar", &layer(1))]);
    let new = Version::of("version = 2", &[("new.tar", &layer(2))]);
    let (_dir, store, _) = store_with(&old);
    let share = new.upgrade(&store, new.index().unwrap()).unwrap();
    assert!(share < 0.05, "{share}");
}

#[test]
fn damaged_file_costs_more_pieces_and_wrong_index_is_noticed() {
    let files: [(&str, &[u8]); 2] = [("a", &text(1, 300_000)), ("b", &text(2, 300_000))];
    let old = Version::of("version = 1", &files);
    let new = Version::of("version = 2", &files);
    let other = Version::of("version = 2", &[("a", &text(3, 600_000))]);
    let (_dir, store, installed) = store_with(&old);
    assert!(new.upgrade(&store, other.index().unwrap()).is_err());
    fs::write(installed.dir.join("a"), text(4, 100)).unwrap();
    let share = new.upgrade(&store, new.index().unwrap()).unwrap();
    assert!(share > 0.4 && share < 0.6, "{share}");
}

#[test]
fn archive_is_an_ordinary_gzip_file_and_a_small_one_has_no_index() {
    let content = text(1, 400_000);
    let large = Version::of("version = 1", &[("a", &content)]);
    let mut stream = Vec::new();
    flate2::read::MultiGzDecoder::new(large.archive.as_slice())
        .read_to_end(&mut stream)
        .unwrap();
    assert_eq!(stream[512..512 + content.len()], content);
    assert!(Version::of("version = 1", &[("a", b"small")]).index().is_none());
}

/// An agent cuts its files as the release that packs the next version does. Without compression, the archive depends
/// only on the cuts and on the encoding of the index.
#[test]
fn cuts_and_index_keep_their_format() {
    let version = Version::of(
        "version = 1\ncompress = false",
        &[("a", &text(1, 500_000)), ("b.tar", &layer(1))],
    );
    assert_eq!(
        digest(&version.archive),
        "a5670a282e772195dea7d29302531fa4aab0c318a74808e889abebca8debd367"
    );
}

proptest! {
    #![proptest_config(seeded(256))]

    #[test]
    fn any_bytes_are_an_index_or_are_refused(entries in vec(any::<u8>(), 0..64), size in any::<u64>()) {
        let contents = [&entries[..], b"pieces-1"].concat();
        let mut member = Vec::new();
        let mut encoder = flate2::read::GzEncoder::new(contents.as_slice(), flate2::Compression::none());
        encoder.read_to_end(&mut member).unwrap();
        if let Some(index) = Index::decode(&member) {
            prop_assert!(index.lacking(&[]) <= (entries.len() as u64 / 7) << 18);
        }
        let tail = [&b"pieces-1"[..], &entries[..entries.len().min(8)]].concat();
        prop_assert!(Index::size_in(&tail, size).is_none_or(|length| length < size.min(5 << 20)));
    }
}
