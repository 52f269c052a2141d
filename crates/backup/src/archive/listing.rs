//! The names of a cluster's backups and segments, and the [`Listing`] of them.
//!
//! Each name starts with the last log index in the file. So clock changes cannot reorder the names, and a store can
//! list only the files that reach a given index.

/// The number of digits of an index in a name.
const DIGITS: usize = 20;

/// The start of the names of a cluster's backups and segments.
#[must_use]
pub fn name_prefix(cluster_id: &str) -> String {
    format!("palyra-{cluster_id}-")
}

/// A text that sorts just before the names of the files that reach `index`.
#[must_use]
pub fn name_start(cluster_id: &str, index: u64) -> String {
    format!("{}{index:0DIGITS$}", name_prefix(cluster_id))
}

/// The name of a scheduled backup.
#[must_use]
pub fn backup_name(cluster_id: &str, index: u64) -> String {
    format!("{}.backup", name_start(cluster_id, index))
}

/// Returns the cluster's id and the index in the name of a scheduled backup.
#[must_use]
pub fn parse_backup_name(name: &str) -> Option<(&str, u64)> {
    let (cluster_id, index) = name
        .strip_prefix("palyra-")?
        .strip_suffix(".backup")?
        .split_once('-')?;
    Some((cluster_id, parse_index(index)?))
}

fn parse_index(text: &str) -> Option<u64> {
    let is_number = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|index| is_number && *index < u64::MAX)
}

/// The log indexes of a segment's first and last entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the type's comment describes both fields")]
pub struct Span {
    pub first: u64,
    pub last: u64,
}

impl Span {
    /// The name of the segment's file.
    #[must_use]
    pub fn name(self, cluster_id: &str) -> String {
        format!(
            "{}-from-{:0DIGITS$}.log",
            name_start(cluster_id, self.last),
            self.first
        )
    }

    fn parse(name: &str, prefix: &str) -> Option<Span> {
        let (last, first) = name
            .strip_prefix(prefix)?
            .strip_suffix(".log")?
            .split_once("-from-")?;
        let span = Span {
            first: parse_index(first)?,
            last: parse_index(last)?,
        };
        (span.first <= span.last).then_some(span)
    }
}

/// One cluster's files in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The cluster's id.
    pub cluster_id: String,
    /// The log indexes of the backups, in rising order.
    pub backups: Vec<u64>,
    /// The segments, in the order of their first entries.
    pub segments: Vec<Span>,
}

/// The outcome of applying one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The entries are applied, and the state has the segment's hash.
    Verified,
    /// The entries are applied, and the segment has no hash.
    Unverified,
    /// The replay has reached the time that was asked for, at this index.
    Stopped(u64),
    /// Nothing was applied. The cause is displayed after the file's name.
    Unusable(String),
}

/// The outcome of a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replayed {
    /// The index of the last applied entry.
    pub index: u64,
    /// Whether the replay ended with [`Step::Stopped`].
    pub was_stopped: bool,
    /// Why entries are lost, and which.
    pub problem: Option<String>,
}

impl Listing {
    /// Finds the cluster's backups and segments among `names`.
    #[must_use]
    pub fn new(cluster_id: &str, names: &[String]) -> Listing {
        let prefix = name_prefix(cluster_id);
        let mut listing = Listing {
            cluster_id: cluster_id.to_owned(),
            ..Listing::default()
        };
        for name in names {
            match parse_backup_name(name) {
                Some((owner, index)) if owner == cluster_id => listing.backups.push(index),
                _ => listing.segments.extend(Span::parse(name, &prefix)),
            }
        }
        listing.backups.sort_unstable();
        listing.segments.sort_unstable();
        listing
    }

    /// The segments that continue a state at `index` without a gap.
    #[must_use]
    pub fn chain(&self, mut index: u64) -> Vec<Span> {
        let mut chain = Vec::new();
        for span in &self.segments {
            if span.first <= index + 1 && span.last > index {
                chain.push(*span);
                index = span.last;
            }
        }
        chain
    }

    /// The index that a state at `index` can reach.
    #[must_use]
    pub fn reach(&self, index: u64) -> u64 {
        self.chain(index).last().map_or(index, |span| span.last)
    }

    /// The highest index in any file; 0 if there is none.
    #[must_use]
    pub fn end(&self) -> u64 {
        let ends = self.segments.iter().map(|span| span.last);
        ends.chain(self.backups.iter().copied()).max().unwrap_or(0)
    }

    /// Passes `apply` the segments that continue a state at `index`. If one is unusable, an overlapping one is tried.
    ///
    /// # Errors
    /// Any error of `apply`.
    pub fn replay<E>(
        &self,
        mut index: u64,
        apply: &mut dyn FnMut(Span) -> Result<Step, E>,
    ) -> Result<Replayed, E> {
        let mut verified = index;
        let mut damage = None;
        for span in &self.segments {
            if span.first > index + 1 || span.last <= index {
                continue;
            }
            match apply(*span)? {
                Step::Verified => {
                    index = span.last;
                    verified = index;
                }
                Step::Unverified => index = span.last,
                Step::Unusable(cause) => damage = Some((*span, cause)),
                Step::Stopped(index) => {
                    return Ok(Replayed {
                        index,
                        was_stopped: true,
                        problem: None,
                    });
                }
            }
        }
        let mut problems = Vec::new();
        if index < self.end() {
            problems.push(self.describe_loss(index, damage));
        } else if verified < index {
            problems.push(format!(
                "the cluster had entries after {index} that are not in the archive"
            ));
        }
        if verified < index {
            problems.push(format!(
                "the state hash could be checked only up to entry {verified}"
            ));
        }
        Ok(Replayed {
            index,
            was_stopped: false,
            problem: (!problems.is_empty()).then(|| problems.join("; ")),
        })
    }

    fn describe_loss(&self, index: u64, damage: Option<(Span, String)>) -> String {
        let next = index + 1;
        let cause = match damage.filter(|(span, _)| span.last > index) {
            Some((span, cause)) => format!("{} {cause}", span.name(&self.cluster_id)),
            None => format!("no segment has entry {next}"),
        };
        let loss = format!("entries {next} to {} are lost, because {cause}", self.end());
        match self.backups.last().filter(|newest| **newest > index) {
            Some(newest) => format!(
                "{loss}; {} is newer, so restore that instead",
                backup_name(&self.cluster_id, *newest)
            ),
            None => loss,
        }
    }
}
