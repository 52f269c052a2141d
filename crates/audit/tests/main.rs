//! Exports random journals that are trimmed on the way, then damages the files, and checks what the verifier reports.
#![allow(clippy::unwrap_used)]

mod later;

use std::collections::{BTreeMap, BTreeSet};

use palyra_audit::{Kind, Position, Report, Selection, Verifier, next_batch, render};
use palyra_state::journal::{self, Class, extend, row_hash};
use palyra_state::notify::{Message, Receiver};
use palyra_state::tables::{CLUSTER, JOURNAL, JOURNAL_LEDGERS, RECEIVER_MEMOS};
use palyra_state::{Cursor, Digest, Id, MemRead, Row, cluster};
use serde_json::{Value, json};

const SEEDS: u64 = 40;
const ACTIONS: [&str; 4] = [
    "dispatch.submitted",
    "node.attached",
    "secret.set",
    "access.denied",
];
const TEXTS: [&str; 4] = [
    "",
    "plain",
    "\"quoted\"\r\nsecond line",
    "žluťoučký \u{2028} \u{feff} 🐎",
];

/// A seeded generator (SplitMix64).
struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 33) as usize % limit
    }
}

/// The lines of each file, by its name.
type Files = BTreeMap<String, Vec<String>>;

/// A journal with its ledgers, and one export.
#[derive(Default)]
struct World {
    state: MemRead,
    last: Row,
    export: Receiver,
    trimmed: Vec<Row>,
    files: Files,
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World::default();
        let cluster = cluster::Cluster {
            cluster_id: Id::from_key(&seed.to_be_bytes()),
            ..Default::default()
        };
        world.put(CLUSTER.key(()), &cluster);
        world
    }

    fn put(&mut self, key: Vec<u8>, value: &impl prost::Message) {
        self.state
            .absorb(&[(key, Some(value.encode_to_vec().into()))].into());
    }

    fn append(&mut self, action: &str, text: &str) {
        self.append_with(action, text, ("reason", text));
    }

    fn append_with(&mut self, action: &str, subject: &str, (name, value): (&str, &str)) {
        let index = self.last.index + 1;
        let mut row = Row {
            index,
            at_ms: 1_700_000_000_000 + index * 250,
            action: action.to_owned(),
            subject: subject.to_owned(),
            detail: [(name.to_owned(), value.to_owned())].into(),
            prev_hash: self.last.hash,
            ..Row::default()
        };
        if action == "receiver.set" {
            row.detail.insert("format".to_owned(), "journal".to_owned());
        }
        row.hash = row_hash(&row);
        let class = Class::of(action);
        let mut ledger = journal::ledger(&self.state, class).unwrap_or_default();
        ledger.head = extend(ledger.head, row.hash);
        self.put(JOURNAL_LEDGERS.key(class as u32), &ledger);
        self.put(JOURNAL.key((index, 0u32)), &row);
        self.last = row;
    }

    fn append_some(&mut self, dice: &mut Dice) {
        for _ in 0..=dice.below(8) {
            self.append(ACTIONS[dice.below(4)], TEXTS[dice.below(4)]);
        }
    }

    /// Removes the oldest rows of a class, as retention does. The newest row of the journal stays.
    fn trim(&mut self, dice: &mut Dice) {
        let class = [Class::Routine, Class::Routine, Class::Denial][dice.below(3)];
        let mut rows = journal::held_after(&self.state, Cursor::default(), usize::MAX);
        rows.pop();
        for row in rows
            .into_iter()
            .filter(|row| Class::of(&row.action) == class)
            .take(dice.below(9))
        {
            let mut ledger = journal::ledger(&self.state, class).unwrap();
            (ledger.start, ledger.trimmed) = (extend(ledger.start, row.hash), row.cursor());
            self.put(JOURNAL_LEDGERS.key(class as u32), &ledger);
            self.state
                .absorb(&[(JOURNAL.key((row.index, 0u32)), None)].into());
            self.trimmed.push(row);
        }
    }

    fn create_export(&mut self) {
        self.append("receiver.set", "export");
        self.export.serial = self.last.index;
    }

    fn commit(&mut self) -> Option<Message> {
        let mut command = next_batch(&self.state, &self.export, u64::MAX)?;
        for change in command.memo {
            let key = RECEIVER_MEMOS.key((self.export.serial, change.key.as_str()));
            self.put(key, &change.value.unwrap());
        }
        let sequence = self.export.enqueued + 1;
        (self.export.cursor, self.export.enqueued, self.export.acknowledged) =
            (command.cursor, sequence, sequence);
        command
            .messages
            .pop()
            .map(|message| Message { sequence, ..message })
    }

    fn send(&mut self, message: &Message) {
        let rendered = render(&self.state, &self.export, message);
        let lines = Vec::from_iter(rendered.body.lines().map(str::to_owned));
        let before = self.files.insert(rendered.name, lines.clone());
        assert!(
            before.is_none_or(|before| before == lines),
            "a retry overwrote other content"
        );
    }

    fn audit_head(&self) -> Digest {
        let audit = Class::ALL.into_iter().filter(|class| *class != Class::Routine);
        let head = |class| {
            journal::ledger(&self.state, class)
                .unwrap_or_default()
                .head
                .to_bytes()
        };
        Digest::of(&Vec::from_iter(audit.flat_map(head)))
    }
}

/// Exports a journal whose older rows may be trimmed. With `is_slow`, trimming goes on while rows wait to be sent.
fn exported(seed: u64, is_slow: bool) -> (World, Dice) {
    let (mut world, mut dice) = (World::new(seed), Dice(seed));
    for _ in 0..dice.below(4) {
        world.append_some(&mut dice);
        world.trim(&mut dice);
    }
    world.create_export();
    for _ in 0..4 + dice.below(4) {
        world.append_some(&mut dice);
        let trims_at = if is_slow { dice.below(6) } else { 9 };
        (trims_at == 0).then(|| world.trim(&mut dice));
        let message = world.commit().unwrap();
        if trims_at == 1 {
            world.append("secret.set", "");
            world.trim(&mut dice);
        }
        world.send(&message);
        (trims_at == 2).then(|| world.trim(&mut dice));
        world.send(&message);
    }
    world
        .commit()
        .into_iter()
        .for_each(|message| world.send(&message));
    (world, dice)
}

fn verify_part(files: &Files, selection: &Selection) -> Report {
    let mut verifier = Verifier::default();
    files
        .iter()
        .for_each(|(name, lines)| verifier.add_file(name, &lines.join("\n")));
    verifier.finish(selection)
}

fn verify(files: &Files) -> Report {
    verify_part(files, &Selection::default())
}

fn parsed(line: &str) -> Value {
    serde_json::from_str(line).unwrap()
}

fn position(value: &Value) -> Position {
    serde_json::from_value(value.clone()).unwrap()
}

/// Picks a line of the given type, and returns its file and its index.
fn pick(files: &Files, dice: &mut Dice, kind: &str) -> (String, usize) {
    let mut all = Vec::new();
    for (name, lines) in files {
        let found = (0..lines.len()).filter(|at| parsed(&lines[*at])["type"] == kind);
        all.extend(found.map(|at| (name.clone(), at)));
    }
    all.swap_remove(dice.below(all.len()))
}

#[test]
fn complete_export_is_intact_in_any_order_with_duplicates_and_added_fields() {
    for seed in 0..SEEDS {
        let (world, mut dice) = exported(seed, false);
        let mut mixed = Files::new();
        for line in world.files.values().flatten() {
            let mut collected = parsed(line);
            collected["source"] = json!({ "collector": [1.5, null] });
            for _ in 0..=dice.below(2) {
                let lines = mixed.entry(dice.below(3).to_string()).or_default();
                lines.insert(dice.below(lines.len() + 1), format!("\u{feff}{collected}\r"));
            }
        }
        for report in [verify(&world.files), verify(&mixed)] {
            assert!(report.findings.is_empty(), "seed {seed}: {:?}", report.findings);
            assert_eq!(report.rows, world.last.index - world.trimmed.len() as u64);
            assert_eq!(report.head, Some(world.last.hash));
            assert_eq!(report.audit_head, Some(world.audit_head()), "seed {seed}");
            assert_eq!(report.thinned_before.is_some(), !world.trimmed.is_empty());
        }
    }
}

#[test]
fn trimming_is_reported_exactly_when_an_unsent_row_was_lost() {
    let mut with_gap = 0;
    for seed in 0..4 * SEEDS {
        let (world, _) = exported(seed, true);
        let lines = world.files.values().flatten().map(|line| parsed(line));
        let sent = BTreeSet::from_iter(lines.filter_map(|line| line["cursor"]["index"].as_u64()));
        let (report, mut lost) = (verify(&world.files), world.trimmed.clone());
        lost.retain(|row| !sent.contains(&row.index));
        let findings = &report.findings;
        assert!(
            findings.iter().all(|it| it.kind == Kind::Trimmed),
            "seed {seed}: {findings:?}"
        );
        for row in lost.iter().filter(|row| row.index > world.export.serial) {
            let at = Some(row.cursor().into());
            assert!(
                findings.iter().any(|it| it.after < at && at <= it.through),
                "seed {seed}: {at:?}"
            );
            with_gap += 1;
        }
        let rest = Selection {
            after: findings.iter().filter_map(|it| it.through).max(),
            cluster: None,
        };
        assert!(
            verify_part(&world.files, &rest)
                .findings
                .iter()
                .all(|it| it.through.is_none())
        );
        assert!(
            findings.is_empty() || !lost.is_empty(),
            "seed {seed}: {findings:?}"
        );
    }
    assert!(with_gap > 10, "{with_gap}");
}

#[test]
fn export_that_starts_now_reports_rows_trimmed_before_its_first_batch() {
    for (is_trimmed, expected) in [(false, vec![]), (true, vec![Kind::Trimmed])] {
        let mut world = World::new(1);
        world.append("secret.set", "");
        world.export.cursor = world.last.cursor();
        world.create_export();
        world.export.created_at = world.last.at_ms;
        let created = JOURNAL.key((world.last.index, 0u32));
        world.append("dispatch.submitted", "");
        if is_trimmed {
            world.state.absorb(&[(created, None)].into());
        }
        let message = world.commit().unwrap();
        world.send(&message);
        let kinds = Vec::from_iter(verify(&world.files).findings.iter().map(|it| it.kind));
        assert_eq!(kinds, expected);
    }
}

#[test]
fn removed_batch_is_named_with_its_range_unless_it_was_the_last() {
    for seed in 0..SEEDS {
        let (World { mut files, .. }, mut dice) = exported(seed, false);
        let (name, _) = pick(&files, &mut dice, "batch");
        let header = parsed(&files.remove(&name).unwrap()[0]);
        let (after, last, report) = (
            position(&header["after"]),
            position(&header["last"]),
            verify(&files),
        );
        let Some(next) = files.keys().find(|other| **other > name) else {
            assert!(report.findings.is_empty() && report.last.unwrap().0 == after);
            continue;
        };
        let [found] = &report.findings[..] else {
            panic!("seed {seed}: {:?}", report.findings);
        };
        assert_eq!((found.kind, &found.file, found.line), (Kind::Missing, next, 1));
        assert_eq!((found.after, found.through), (Some(after), Some(last)));
        let rest = Selection {
            after: Some(last),
            cluster: None,
        };
        assert!(verify_part(&files, &rest).findings.is_empty(), "seed {seed}");
    }
}

#[test]
fn removed_line_is_found_even_among_trimmed_rows() {
    for seed in 0..4 * SEEDS {
        let (World { mut files, .. }, mut dice) = exported(seed, false);
        let kind = ["row", "row", "row", "batch"][dice.below(4)];
        let (name, at) = pick(&files, &mut dice, kind);
        let removed = parsed(&files.get_mut(&name).unwrap().remove(at));
        let cursor = Some(position(&removed[if kind == "row" { "cursor" } else { "last" }]));
        let findings = verify(&files).findings;
        let found = findings.iter().find(|it| it.kind == Kind::Missing);
        let found = found.unwrap_or_else(|| panic!("seed {seed}: {removed}"));
        assert!(kind == "batch" || (found.file == name && found.after < cursor && cursor <= found.through));
    }
}

#[test]
fn removed_row_cannot_pass_as_older_than_the_export() {
    let mut world = World::new(1);
    world.create_export();
    for action in ["secret.set", "dispatch.submitted", "secret.set"] {
        world.append(action, "");
    }
    let message = world.commit().unwrap();
    world.send(&message);
    let lines = world.files.values_mut().next().unwrap();
    let mut header = parsed(&lines[0]);
    header["export"] = json!(1_000);
    let gap = json!({
        "type": "gap", "cluster": header["cluster"], "export": 1_000, "batch": 1,
        "after": header["after"], "through": header["last"], "lost": 1,
    });
    assert_eq!(parsed(&lines[3])["class"], "routine");
    (lines[0], lines[3]) = (header.to_string(), gap.to_string());
    let kinds = Vec::from_iter(verify(&world.files).findings.iter().map(|it| it.kind));
    assert_eq!(kinds, [Kind::Trimmed]);
}

#[test]
fn altered_row_is_named_by_file_and_line() {
    let changes = [
        ("at", json!("2020-01-01T00:00:00.000Z")),
        ("actor", json!("operator/other")),
        ("action", json!("secret.removed")),
        ("subject", json!("other")),
        ("request_id", json!("01J00000000000000000000007")),
        ("detail", json!({})),
        ("cursor", json!({ "index": 1, "ordinal": 7 })),
        ("prev_hash", json!("11".repeat(32))),
        ("hash", json!("11".repeat(32))),
        ("class", json!("stream")),
    ];
    for seed in 0..SEEDS {
        let (World { mut files, .. }, mut dice) = exported(seed, false);
        let ((name, at), (field, value)) = (pick(&files, &mut dice, "row"), &changes[seed as usize % 10]);
        let mut row = parsed(&files[&name][at]);
        row[field] = value.clone();
        files.get_mut(&name).unwrap()[at] = row.to_string();
        let found = verify(&files).findings.swap_remove(0);
        assert_eq!(found.file, name, "seed {seed}");
        assert!(
            *field == "class" || (found.kind, found.line) == (Kind::Altered, at + 1),
            "{found:?}"
        );
    }
}

#[test]
fn rows_of_another_cluster_are_found_even_with_this_clusters_id() {
    for seed in 0..SEEDS {
        let (World { mut files, .. }, mut dice) = exported(seed, false);
        let (own, other) = (verify(&files), exported(seed + SEEDS, false).0.files);
        let foreign = other.values().flatten().next_back().unwrap();
        files.insert("foreign".to_owned(), vec![String::new(), foreign.clone()]);
        let found = verify(&files).findings.swap_remove(0);
        assert_eq!(
            (found.kind, found.file.as_str(), found.line),
            (Kind::OtherCluster, "foreign", 2)
        );
        let selection = Selection {
            cluster: Some(own.cluster.to_lowercase()),
            after: None,
        };
        assert!(verify_part(&files, &selection).findings.is_empty());
        let mut disguised = parsed(foreign);
        disguised["cluster"] = own.cluster.into();
        files.insert(["0", "z"][dice.below(2)].to_owned(), vec![disguised.to_string()]);
        assert!(
            !verify_part(&files, &selection).findings.is_empty(),
            "seed {seed}"
        );
    }
}

#[test]
fn damaged_text_never_panics_and_never_changes_a_passing_result() {
    for seed in 0..4 * SEEDS {
        let (World { mut files, .. }, mut dice) = exported(seed, false);
        let (whole, kind) = (verify(&files), ["row", "batch"][dice.below(2)]);
        let (name, at) = pick(&files, &mut dice, kind);
        let line = &mut files.get_mut(&name).unwrap()[at];
        let start = line.floor_char_boundary(dice.below(line.len()));
        let end = line.ceil_char_boundary((start + dice.below(3)).min(line.len()));
        line.replace_range(
            start..end,
            ["", "0", "9", "99999999999", "\"", "}", "\n"][dice.below(7)],
        );
        let report = verify(&files);
        assert!(!report.findings.is_empty() || (report.rows, report.head) == (whole.rows, whole.head));
    }
}

/// Exports are kept for years, so every later release must verify these lines.
#[test]
fn stored_export_still_verifies() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden.jsonl");
    let mut verifier = Verifier::default();
    verifier.add_file(path, &std::fs::read_to_string(path).unwrap());
    let report = verifier.finish(&Selection::default());
    assert!(report.findings.is_empty() && report.batches > 1, "{report:?}");
}

#[test]
fn rows_that_sending_causes_start_no_batch() {
    let (mut world, _) = exported(1, false);
    assert!(world.commit().is_none());
    world.append("receiver.failing", "");
    world.append("receiver.recovered", "");
    assert!(world.commit().is_none());
    world.append("secret.set", "");
    let message = world.commit().unwrap();
    world.send(&message);
    assert_eq!(verify(&world.files).head, Some(world.last.hash));
}

#[test]
fn backlog_is_split_into_batches_of_bounded_size() {
    let mut world = World::new(1);
    world.create_export();
    (0..1_500).for_each(|_| world.append("secret.set", ""));
    (0..300).for_each(|_| world.append("secret.set", &"\u{1}".repeat(512)));
    while let Some(message) = world.commit() {
        world.send(&message);
    }
    let size = |lines: &Vec<String>| lines.iter().map(String::len).sum::<usize>();
    assert!(
        world
            .files
            .values()
            .all(|lines| lines.len() <= 1_001 && size(lines) < 600_000)
    );
    let report = verify(&world.files);
    assert!(report.findings.is_empty() && report.rows == 1_801);
}
