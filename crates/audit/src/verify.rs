//! [`Verifier`] checks the lines of an export, in any order and with any duplicates.
//!
//! Each row must match its hash, each batch's rows must link its first hash to its last, and the batches must follow
//! each other from the first one. Trimming interrupts that chain, so each class's own chain is checked too. The hashes
//! have no key: only a comparison of the last hash with the cluster proves that the whole export was not rewritten.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound::{Excluded, Included, Unbounded};

use palyra_state::journal::{self, Class};
use palyra_state::{Digest, Row};
use serde::Serialize;

use crate::line::{Gap, Header, Line, Position, RowLine};

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A line is not a line of an export.
    Unreadable,
    /// A line is not as the cluster wrote it.
    Altered,
    /// Rows or batches that the cluster sent are not in the input.
    Missing,
    /// The cluster trimmed rows before it sent them, and reported that.
    Trimmed,
    /// Lines belong to another cluster.
    OtherCluster,
}

/// One reason why an export is not complete and intact.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The kind of problem.
    pub kind: Kind,
    /// The file in which it shows.
    pub file: String,
    /// The line in that file, from 1.
    pub line: usize,
    /// For absent rows: they come after this cursor.
    pub after: Option<Position>,
    /// For absent rows: none comes after this cursor.
    pub through: Option<Position>,
    /// The problem as a sentence.
    pub message: String,
}

/// The result of a verification. The export is intact if there are batches and no findings.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The id of the cluster whose lines were checked; empty if there are none.
    pub cluster: String,
    /// The number of different batches.
    pub batches: u64,
    /// The number of different rows.
    pub rows: u64,
    /// The number of rows that were read more than once.
    pub duplicates: u64,
    /// The cursor after which the first batch begins.
    pub start: Option<Position>,
    /// The cursor and time in milliseconds of the first row.
    pub first: Option<(Position, u64)>,
    /// The cursor and time of the last row.
    pub last: Option<(Position, u64)>,
    /// The hash of the last row.
    pub head: Option<Digest>,
    /// The hash over the chains of all audit classes, if the export started at the oldest row.
    pub audit_head: Option<Digest>,
    /// Before this row, the journal was already trimmed when the export was created.
    pub thinned_before: Option<(Position, u64)>,
    /// The problems.
    pub findings: Vec<Finding>,
}

/// Limits a verification to a part of the input.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Ignore the lines of all other clusters. Default: check the cluster with the most rows, and report the others.
    pub cluster: Option<String>,
    /// Check only the rows after this cursor, in whole batches.
    pub after: Option<Position>,
}

/// A file's number and a line's number.
type Place = (usize, usize);

/// The part of a row that is kept after its hash is checked.
struct Link {
    prev_hash: Digest,
    hash: Digest,
    at_ms: u64,
    /// An index into [`Verifier::classes`].
    class: usize,
    place: Place,
}

/// The lines of one cluster. Batches are keyed by their export and number.
#[derive(Default)]
struct Lines {
    first_place: Place,
    rows: BTreeMap<Position, Link>,
    /// The rows that set an export. Unlike a header's `export`, they are part of the hash chain.
    exports: Vec<Position>,
    duplicates: u64,
    headers: BTreeMap<(u64, u64), (Header, Place)>,
    gaps: BTreeMap<(u64, u64), Vec<Gap>>,
    altered: Vec<(Place, String)>,
}

/// Collects the lines of an export, and then checks them. It keeps about 150 bytes for each row.
#[derive(Default)]
pub struct Verifier {
    files: Vec<String>,
    classes: Vec<String>,
    clusters: BTreeMap<String, Lines>,
    unreadable: Vec<(Place, String)>,
}

impl Verifier {
    /// Reads the text of one file.
    pub fn add_file(&mut self, name: &str, text: &str) {
        self.add_file_with(name, text, &mut |_, _| ());
    }

    /// Also passes each row that matches its hash to `on_row`, with the id of its cluster.
    pub(crate) fn add_file_with(&mut self, name: &str, text: &str, on_row: &mut dyn FnMut(&str, Row)) {
        let file = self.files.len();
        self.files.push(name.to_owned());
        let (mut first_error, mut errors) = (None, 0);
        for (number, text) in (1..).zip(text.lines()) {
            // Files that were joined have a byte order mark in the middle.
            let text = text.trim_matches(|one: char| one.is_whitespace() || one == '\u{feff}');
            match serde_json::from_str(text) {
                Ok(line) => self.add_line(line, (file, number), on_row),
                Err(_) if text.is_empty() => {}
                Err(error) => {
                    first_error.get_or_insert((number, error));
                    errors += 1;
                }
            }
        }
        if let Some((number, error)) = first_error {
            let cause = error.to_string();
            let cause = String::from_iter(cause.split(" at line ").take(1).flat_map(str::chars).take(200));
            let more = match errors - 1 {
                0 => String::new(),
                more => format!("; nor are {more} more lines of this file"),
            };
            let message = format!("this is not a line of an audit export ({cause}){more}");
            self.unreadable.push(((file, number), message));
        }
    }

    fn lines_of(&mut self, cluster: &str, first_place: Place) -> &mut Lines {
        let new = || Lines {
            first_place,
            ..Lines::default()
        };
        self.clusters.entry(cluster.to_owned()).or_insert_with(new)
    }

    fn add_line(&mut self, line: Line, place: Place, on_row: &mut dyn FnMut(&str, Row)) {
        match line {
            Line::Row(row) => self.add_row(row, place, on_row),
            Line::Gap(gap) => {
                let gaps = &mut self.lines_of(&gap.cluster, place).gaps;
                gaps.entry((gap.export, gap.batch)).or_default().push(gap);
            }
            Line::Batch(header) => {
                let (lines, number) = (self.lines_of(&header.cluster, place), header.batch);
                let problem = match lines.headers.entry((header.export, number)) {
                    _ if header.last <= header.after => "ends before it starts",
                    Entry::Occupied(known) if known.get().0 != header => "differs from another copy of it",
                    entry => {
                        entry.or_insert((header, place));
                        return;
                    }
                };
                lines
                    .altered
                    .push((place, format!("the header of batch {number} {problem}")));
            }
            Line::Notice { .. } | Line::Unknown => {}
        }
    }

    fn add_row(&mut self, row: RowLine, place: Place, on_row: &mut dyn FnMut(&str, Row)) {
        let class = self.classes.iter().position(|name| *name == row.class);
        let class = class.unwrap_or_else(|| {
            self.classes.push(row.class.clone());
            self.classes.len() - 1
        });
        let lines = self.lines_of(&row.cluster, place);
        let (cursor, prev_hash, hash) = (row.cursor, row.prev_hash.0, row.hash.0);
        lines.exports.extend(row.sets_export().then_some(cursor));
        let cluster = row.cluster.clone();
        let checked = row.checked();
        let at_ms = checked.as_ref().map(|row| row.at_ms);
        if let Some(row) = checked {
            on_row(&cluster, row);
        } else {
            let message = format!("row {cursor} was altered: its contents do not match its hash");
            lines.altered.push((place, message));
        }
        match lines.rows.entry(cursor) {
            // An altered row stays in the chain, so that it is not also reported as missing.
            Entry::Vacant(entry) => {
                entry.insert(Link {
                    prev_hash,
                    hash,
                    at_ms: at_ms.unwrap_or(0),
                    class,
                    place,
                });
            }
            Entry::Occupied(known) if (known.get().hash, known.get().class) == (hash, class) => {
                lines.duplicates += 1;
            }
            Entry::Occupied(_) if at_ms.is_none() => {}
            Entry::Occupied(_) => {
                let message = format!("row {cursor} differs from another row with the same cursor");
                lines.altered.push((place, message));
            }
        }
    }

    /// Checks the lines that were read.
    #[must_use]
    pub fn finish(&self, selection: &Selection) -> Report {
        let is_wanted = |id: &str| (selection.cluster.as_ref()).is_none_or(|it| it.eq_ignore_ascii_case(id));
        let wanted = self.clusters.iter().filter(|(id, _)| is_wanted(id));
        let chosen = wanted.clone().max_by_key(|(_, lines)| lines.rows.len());
        let none = Lines::default();
        let (cluster, lines) = chosen.map_or(("", &none), |(id, lines)| (id.as_str(), lines));
        let mut check = Check {
            input: self,
            lines,
            start: selection.after.unwrap_or_default(),
            chains: BTreeMap::new(),
            report: Report {
                cluster: cluster.to_owned(),
                duplicates: lines.duplicates,
                ..Report::default()
            },
        };
        for (kind, all) in [
            (Kind::Unreadable, &self.unreadable),
            (Kind::Altered, &lines.altered),
        ] {
            for (place, message) in all {
                check.found(kind, *place, None, message.clone());
            }
        }
        for (id, other) in wanted.filter(|(id, _)| *id != cluster) {
            let (id, count) = (String::from_iter(id.chars().take(32)), other.rows.len());
            let message = format!(
                "lines of the cluster {id} start here, with {count} of its rows; a restore begins a new cluster, \
                 so verify each with --cluster ID"
            );
            check.found(Kind::OtherCluster, other.first_place, None, message);
        }
        check.batches();
        check.report
    }
}

/// The state of the walk through one cluster's batches.
struct Check<'a> {
    input: &'a Verifier,
    lines: &'a Lines,
    /// Rows that were trimmed up to this cursor are no problem.
    start: Position,
    /// The chain hash of each export and class, after the last batch that listed it.
    chains: BTreeMap<(u64, &'a str), Digest>,
    report: Report,
}

impl<'a> Check<'a> {
    fn found(&mut self, kind: Kind, place: Place, range: Option<(Position, Position)>, message: String) {
        self.report.findings.push(Finding {
            kind,
            file: self.input.files[place.0].clone(),
            line: place.1,
            after: range.map(|range| range.0),
            through: range.map(|range| range.1),
            message,
        });
    }

    fn rows(
        &self,
        after: Position,
        last: Position,
    ) -> impl Iterator<Item = (&'a Position, &'a Link)> + use<'a> {
        let lines: &'a Lines = self.lines;
        lines.rows.range((Excluded(after), Included(last)))
    }

    /// Checks that the batches cover one range without a gap, and checks each of them.
    fn batches(&mut self) {
        let (lines, start) = (self.lines, self.start);
        let mut headers = Vec::from_iter(lines.headers.values().filter(|it| it.0.last > start));
        headers.sort_by_key(|(header, _)| (header.after, !header.first));
        // The batch that reaches furthest. Exports of one cluster may overlap.
        let mut reached: Option<&Header> = None;
        for (header, place) in &headers {
            match reached {
                None if header.first => self.outside(start, Some(header.after)),
                None if header.after <= start => {}
                _ => self.follows(reached, header, *place),
            }
            self.batch(header, *place);
            reached = reached.filter(|known| known.last >= header.last).or(Some(header));
        }
        let Some(((first, _), last)) = headers.first().zip(reached) else {
            return self.outside(start, None);
        };
        self.outside(last.last, None);
        for (cursor, link) in self.rows(first.after, last.last) {
            self.report.rows += 1;
            self.report.first.get_or_insert((*cursor, link.at_ms));
            (self.report.last, self.report.head) = (Some((*cursor, link.at_ms)), Some(link.hash));
        }
        self.report.batches = headers.len() as u64;
        self.report.start = Some(first.after);
        if first.after == Position::default() && first.export == last.export {
            let audit = Class::ALL.into_iter().filter(|class| *class != Class::Routine);
            let head = |class: Class| self.chains.get(&(last.export, class.as_str())).copied();
            let heads = Vec::from_iter(audit.flat_map(|class| head(class).unwrap_or_default().to_bytes()));
            self.report.audit_head = Some(Digest::of(&heads));
        }
    }

    /// Reports rows after `after`, up to `last` or the end, which no batch holds.
    fn outside(&mut self, after: Position, last: Option<Position>) {
        let lines = self.lines;
        let found = lines.rows.range((Excluded(after), Unbounded)).next();
        if let Some((cursor, link)) = found.filter(|(cursor, _)| last.is_none_or(|last| **cursor <= last)) {
            let message = format!("the header of the batch with row {cursor} is missing");
            self.found(Kind::Missing, link.place, None, message);
        }
    }

    /// Checks that a batch starts within those before it.
    fn follows(&mut self, previous: Option<&Header>, header: &Header, place: Place) {
        let (after, number) = (previous.map_or(self.start, |it| it.last), header.batch);
        if let Some(previous) = previous.filter(|_| header.after <= after) {
            let row = self.lines.rows.get(&header.after).map(|link| link.hash);
            let expected = if header.after == after {
                Some(previous.last_hash.0)
            } else {
                row
            };
            if expected.is_some_and(|hash| hash != header.after_hash.0) {
                let message = format!(
                    "batch {number} does not continue the hash chain at row {}",
                    header.after
                );
                self.found(Kind::Altered, place, None, message);
            }
            return;
        }
        let absent = match previous.filter(|it| it.export == header.export && it.batch < number) {
            Some(it) if number - it.batch == 2 => format!("batch {} is missing", number - 1),
            Some(it) if number - it.batch > 2 => {
                format!("batches {} to {} are missing", it.batch + 1, number - 1)
            }
            _ if header.first => "no export covers the time before this batch".to_owned(),
            _ => format!("the batches before batch {number} are missing"),
        };
        let message = match previous {
            Some(_) => format!("{absent}: the rows after {after} up to {}", header.after),
            None => format!(
                "{absent}: the rows up to {0}; if they have expired, add --after {0}",
                header.after
            ),
        };
        self.found(Kind::Missing, place, Some((after, header.after)), message);
        self.chains.retain(|(export, _), _| *export != header.export);
    }

    /// Checks that a batch's rows link its first hash to its last, except where it has a gap marker.
    fn batch(&mut self, header: &'a Header, place: Place) {
        let lines = self.lines;
        let gaps = lines
            .gaps
            .get(&(header.export, header.batch))
            .map_or(&[][..], Vec::as_slice);
        let (mut previous, mut trimmed) = ((header.after, header.after_hash.0, place), None);
        let (mut count, before) = (0, self.report.findings.len());
        let rows = self
            .rows(header.after, header.last)
            .map(|(cursor, link)| (*cursor, Some(link)));
        for (cursor, link) in rows.chain([(header.last, None)]) {
            let (after, here) = (previous.0, link.map_or(previous.2, |link| link.place));
            let is_linked = link.map_or(header.last_hash.0, |link| link.prev_hash) == previous.1;
            if let Some(link) = link {
                (previous, count) = ((cursor, link.hash, link.place), count + 1);
            }
            if is_linked {
                continue;
            }
            if !gaps.iter().any(|gap| gap.after <= after && cursor <= gap.through) {
                let message = match link {
                    Some(_) => format!("rows between {after} and {cursor} are missing or were replaced"),
                    None => format!("the rows after {after} up to {cursor} are missing or were replaced"),
                };
                self.found(Kind::Missing, here, Some((after, cursor)), message);
            } else if (lines.exports.iter()).any(|set| cursor <= *set && set.index <= header.export) {
                let next = lines
                    .rows
                    .range(cursor..)
                    .next()
                    .map(|(cursor, link)| (*cursor, link.at_ms));
                self.report.thinned_before = self.report.thinned_before.max(next);
            } else if cursor > self.start {
                trimmed = Some((trimmed.map_or(after, |(after, _)| after), cursor));
            }
        }
        let is_linked = self.report.findings.len() == before;
        if let Some((after, through)) = trimmed {
            let message = if through.index <= header.export {
                format!(
                    "rows between {after} and {through} are absent, and no later row creates the export; \
                     if it is still sending older rows, verify again later"
                )
            } else {
                format!("the cluster trimmed rows between {after} and {through} before it sent them")
            };
            self.found(Kind::Trimmed, place, trimmed, message);
        }
        let lost = gaps.iter().map(|gap| gap.lost).max().unwrap_or(0);
        let is_thinned = count < header.rows && header.rows - count <= lost;
        self.classes(header, place, is_linked, is_thinned);
    }

    /// Checks the chain of each class. `is_thinned`: a marker explains why the batch has fewer rows than it counts.
    fn classes(&mut self, header: &'a Header, place: Place, is_linked: bool, is_thinned: bool) {
        let (input, number, range) = (self.input, header.batch, Some((header.after, header.last)));
        let mut computed =
            BTreeMap::from_iter(header.chains.iter().map(|(name, it)| (name.as_str(), it[0].0)));
        for (_, link) in self.rows(header.after, header.last) {
            let chain = computed.entry(input.classes[link.class].as_str()).or_default();
            *chain = journal::extend(*chain, link.hash);
        }
        for (class, chain) in computed {
            let listed = header
                .chains
                .get(class)
                .map(|[before, after]| (before.0, after.0));
            let known = listed.and_then(|(_, after)| self.chains.insert((header.export, class), after));
            let is_whole = listed.is_some_and(|(_, after)| after == chain);
            let has_jumped = known
                .zip(listed)
                .is_some_and(|(known, (before, _))| known != before);
            let shown = String::from_iter(class.chars().take(32));
            if !is_whole && !is_thinned && is_linked {
                let message = format!(
                    "a row of the class {shown} was removed, added or relabelled after {} up to {}",
                    header.after, header.last
                );
                self.found(Kind::Missing, place, range, message);
            } else if class != Class::Routine.as_str()
                && (has_jumped || (!is_whole && is_thinned && header.after >= self.start))
            {
                let message =
                    format!("rows of the class {shown} were trimmed before batch {number} was sent");
                self.found(Kind::Trimmed, place, None, message);
            }
        }
    }
}
