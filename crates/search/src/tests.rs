//! Tests the index against hand-built journals.

use std::time::Instant;

use palyra_state::{Cursor, Digest, Id, MemRead, Row, Writes, meta, tables};

use crate::{Index, Query};

struct Fixture {
    state: MemRead,
    index: Index,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with_limit(1 << 30)
    }

    fn with_limit(max_bytes: u64) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        Fixture {
            state: MemRead::new(),
            index: Index::open(dir.path(), max_bytes).unwrap(),
            dir,
        }
    }

    fn put(&mut self, key: Vec<u8>, value: &impl prost::Message) {
        self.state
            .absorb(&Writes::from([(key, Some(value.encode_to_vec().into()))]));
    }

    fn delete(&mut self, key: Vec<u8>) {
        self.state.absorb(&Writes::from([(key, None)]));
    }

    /// Appends the row of a job that has this result.
    fn finish(&mut self, result: String) -> Id {
        let id = self.say("dispatch.finished", "state", "succeeded");
        self.put(
            tables::DISPATCHES.key(id),
            &palyra_state::dispatch::Dispatch::default(),
        );
        self.put(tables::RESULTS.key(id), &tables::Blob { bytes: result.into() });
        id
    }

    fn bytes_on_disk(&self) -> u64 {
        let files = self.dir.path().read_dir().unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
    }

    /// Appends a row, and returns its subject.
    fn say(&mut self, action: &str, name: &str, value: &str) -> Id {
        let mut meta = meta(&self.state);
        meta.journal_last.index += 1;
        let hash = Digest::of(format!("{} {value}", meta.journal_last.index).as_bytes());
        let id = Id::from_slice(&hash.to_bytes()[..16]).unwrap();
        let row = Row {
            index: meta.journal_last.index,
            actor: "operator/ann".to_owned(),
            action: action.to_owned(),
            subject: id.to_string(),
            detail: [(name.to_owned(), value.to_owned())].into(),
            hash,
            ..Row::default()
        };
        self.put(tables::JOURNAL.key((row.index, 0u32)), &row);
        self.put(tables::META.key(()), &meta);
        id
    }

    fn hits(&mut self, text: &str, is_viewer: bool, before: Option<u64>) -> Vec<crate::Hit> {
        while !self.index.follow(&self.state).unwrap() {}
        let before = before.map(|index| Cursor { index, ordinal: 0 });
        self.index
            .find(&self.state, &Query::parse(text).unwrap(), is_viewer, before, 50)
            .unwrap()
    }

    fn find(&mut self, text: &str) -> Vec<u64> {
        self.hits(text, false, None)
            .iter()
            .map(|hit| hit.row.index)
            .collect()
    }
}

#[test]
fn search_finds_words_phrases_and_prefixes_newest_first() {
    let mut it = Fixture::new();
    for reason in ["disk full in Plzeň", "full disk on web-1", "stolen OR lost"] {
        it.say("node.cordoned", "reason", reason);
    }
    for (text, rows) in [
        ("DISK full", &[2, 1][..]),
        ("“disk full”", &[1]),
        ("plzen", &[1]),
        ("web-1", &[2]),
        ("sto*", &[3]),
        ("sto", &[]),
        ("disk OR lost", &[]),
        ("ann node.cordoned", &[3, 2, 1]),
    ] {
        assert_eq!(it.find(text), rows, "{text}");
    }
    assert_eq!(it.hits("disk", false, Some(2))[0].row.index, 1);
    assert!(it.hits("disk", false, Some(1)).is_empty());
}

#[test]
fn search_by_a_viewer_cannot_match_hidden_text_even_with_query_syntax() {
    let mut it = Fixture::new();
    it.say("pairing.attempt", "source", "secret");
    assert_eq!(it.find("pairing secret"), [1]);
    assert!(it.hits("pairing", true, None)[0].row.detail.is_empty());
    let pieces = [
        "\"", ")", "(", " OR ", " hidden:", "*", "\0", "^", " NOT ", "{", "'", "Ⅷ", " ",
    ];
    for number in 0..pieces.len().pow(3) {
        let [a, b, c] = [0, 1, 2].map(|place| pieces[number / pieces.len().pow(place) % pieces.len()]);
        assert!(
            it.hits(&format!("pairing{a}{b}secret{c}"), true, None).is_empty(),
            "{a}{b}{c}"
        );
    }
}

#[test]
fn search_ignores_escape_sequences_in_job_output() {
    let mut it = Fixture::new();
    let id = it.say("dispatch.finished", "state", "failed");
    it.put(
        tables::RESULTS.key(id),
        &tables::Blob {
            bytes: r#"{"said":"one\nfan stopped"}"#.into(),
        },
    );
    it.put(
        tables::LOG_TAILS.key(id),
        &tables::Blob {
            bytes: "\x1b[31mERROR\x1b[0m too hot".into(),
        },
    );
    assert_eq!(it.hits("fan", true, None)[0].excerpt, "fan stopped");
    assert_eq!(it.hits("error", true, None)[0].excerpt, "ERROR too hot");
}

#[test]
fn search_does_not_return_rows_that_are_gone_from_the_journal() {
    let mut it = Fixture::new();
    for _ in 0..2 {
        it.say("node.cordoned", "reason", "early");
    }
    assert_eq!(it.find("early"), [2, 1]);
    it.delete(tables::JOURNAL.key((1u64, 0u32)));
    it.say("node.cordoned", "reason", "early");
    assert_eq!(it.find("early"), [3, 2]);
    it.state = MemRead::new();
    for _ in 0..3 {
        it.say("node.cordoned", "reason", "other");
    }
    assert_eq!((it.find("early"), it.find("other")), (vec![], vec![3, 2, 1]));
}

#[test]
fn search_covers_only_the_start_of_a_result_until_the_job_is_deleted() {
    let mut it = Fixture::new();
    // Write more rows than the background sweep checks in one batch.
    for _ in 0..4_000 {
        it.say("node.cordoned", "reason", "filler");
    }
    let id = it.finish(format!("\"first\\nsecond {} last\"", "filler ".repeat(3_000)));
    assert_eq!((it.find("second"), it.find("last")), (vec![4_001], vec![]));
    it.delete(tables::DISPATCHES.key(id));
    it.delete(tables::RESULTS.key(id));
    assert_eq!((it.find("second"), it.find("succeeded")), (vec![], vec![4_001]));
}

#[test]
fn search_finds_a_renamed_device_only_by_its_new_name() {
    use palyra_state::identity::{Ban, Device};
    let (mut it, id) = (Fixture::new(), Id::from_bytes([7; 16]));
    let device = |name: &str| Device {
        name: name.to_owned(),
        ..Device::default()
    };
    it.put(tables::DEVICES.key(id), &device("shop"));
    it.say("dispatch.submitted", "device", &id.to_string());
    assert_eq!(it.find("shop"), [1]);
    it.put(tables::DEVICES.key(id), &device("store"));
    it.say("identity.device_renamed", "device", &id.to_string());
    assert_eq!((it.find("shop"), it.find("store")), (vec![], vec![2, 1]));
    it.delete(tables::DEVICES.key(id));
    it.put(
        tables::BANS.key(id),
        &Ban {
            name: "store".to_owned(),
            ..Ban::default()
        },
    );
    it.say("identity.device_removed", "device", &id.to_string());
    let mut later = Fixture {
        state: it.state.clone(),
        ..Fixture::new()
    };
    assert_eq!(
        (it.find("store"), later.find("store")),
        (vec![3, 2, 1], vec![3, 2, 1])
    );
}

#[test]
fn search_index_drops_old_rows_to_stay_below_its_size_limit() {
    const LIMIT: u64 = 8 << 20;
    let mut it = Fixture::with_limit(LIMIT);
    let word = |job: u32, number: u32| Digest::of(&(job * 1_000 + number).to_be_bytes()).to_string();
    for job in 0..600 {
        it.finish((0..250).map(|number| word(job, number) + " ").collect());
    }
    assert_eq!(it.index.truncated_before(&it.state).unwrap(), None);
    while !it.index.follow(&it.state).unwrap() {
        assert!(it.bytes_on_disk() <= LIMIT, "{}", it.bytes_on_disk());
    }
    assert_eq!(
        (it.find(&word(0, 7)), it.find(&word(599, 7))),
        (vec![], vec![600])
    );
    assert!(it.index.truncated_before(&it.state).unwrap().is_some());
}

/// Prints the figures of docs/guides/search.md. PALYRA_SEARCH_ROWS sets the size.
#[test]
fn queries_find_rows_in_large_index() {
    let (mut it, rows) = (
        Fixture::new(),
        std::env::var("PALYRA_SEARCH_ROWS").map_or(5_000, |rows| rows.parse().unwrap()),
    );
    let reason = |n: usize| {
        format!(
            "disk {} percent full on host{} at site{} since {n}",
            n % 100,
            n % 4_999,
            n % 7
        )
    };
    let ids: Vec<Id> = (0..rows)
        .map(|n| it.say("node.cordoned", "reason", &reason(n)))
        .collect();
    let begun = Instant::now();
    assert_eq!(it.find("disk").len(), 50);
    let bytes = it.bytes_on_disk();
    println!(
        "{rows} rows: built in {:.1?}, {} MiB",
        begun.elapsed(),
        bytes >> 20
    );
    for kind in ["id", "frequent", "two words", "phrase", "beginning"] {
        let timed = |n: usize| {
            let text = match kind {
                "id" => ids[n].to_string(),
                "frequent" => "disk".to_owned(),
                "two words" => format!("host{} site{}", n % 4_999, n % 7),
                "phrase" => format!("\"disk {} percent\"", n % 100),
                _ => format!("host{}*", n % 89 + 10),
            };
            let begun = Instant::now();
            assert!(!it.find(&text).is_empty(), "{text}");
            begun.elapsed()
        };
        let mut times: Vec<_> = (0..200).map(|n| n * 104_729 % rows).map(timed).collect();
        times.sort();
        println!("{kind}: median {:.1?}, p99 {:.1?}", times[100], times[197]);
    }
}

#[test]
fn search_does_not_index_the_output_of_a_service() {
    let mut fixture = Fixture::new();
    let id = fixture.finish(r#"{"name":"shop","service_output":"sesame"}"#.to_owned());
    let job = palyra_state::dispatch::Dispatch {
        capability: palyra_state::names::INSTALL.to_owned(),
        ..Default::default()
    };
    fixture.put(tables::DISPATCHES.key(id), &job);
    assert_eq!(fixture.find("shop"), [1]);
    assert!(fixture.find("sesame").is_empty());
}
