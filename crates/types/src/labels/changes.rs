//! [`Changes`]: the syntax in which people set and remove labels, `site=oslo` and `site-`.

use std::collections::{BTreeMap, BTreeSet};

/// Labels to set and labels to remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The labels to add or replace.
    pub set: BTreeMap<String, String>,
    /// The names of the labels to remove.
    pub remove: BTreeSet<String>,
}

impl Changes {
    /// Whether a word has the form of a change, rather than that of a node's name.
    #[must_use]
    pub fn is_change(word: &str) -> bool {
        word.contains('=') || word.trim_end().ends_with('-')
    }

    /// Parses words such as `site=oslo`, `site-` and `site=oslo,role-`. If any part between commas is not a change, the
    /// commas belong to a value.
    ///
    /// # Errors
    /// A message that names the wrong word and shows the syntax.
    pub fn parse<'a>(words: impl IntoIterator<Item = &'a str>) -> Result<Changes, String> {
        let mut changes = Changes::default();
        for word in words {
            let parts = word.split(',').filter(|part| !part.trim().is_empty());
            if parts.clone().all(Changes::is_change) {
                parts.into_iter().try_for_each(|part| changes.add(part))?;
            } else {
                changes.add(word)?;
            }
        }
        Ok(changes)
    }

    /// Parses one line of text. White space separates changes, unless it is part of a value.
    ///
    /// # Errors
    /// As for [`Changes::parse`].
    pub fn parse_line(line: &str) -> Result<Changes, String> {
        let is_whole = |word: &str| Changes::is_change(word.trim_matches(',')) && !word.starts_with('=');
        if line.split_whitespace().all(is_whole) {
            Changes::parse(line.split_whitespace())
        } else {
            Changes::parse([line])
        }
    }

    fn add(&mut self, change: &str) -> Result<(), String> {
        let change = change.trim();
        let (name, value) = match change.split_once('=') {
            Some((name, value)) => (name.trim(), Some(value.trim())),
            None => (change.strip_suffix('-').unwrap_or_default().trim(), None),
        };
        // Reject the operators of selectors, which would otherwise become part of a name or value.
        if name.is_empty() || name.ends_with('!') || value.is_some_and(|value| value.starts_with('=')) {
            return Err(format!(
                "{} is not a label change; write NAME=VALUE to set a label, or NAME- to remove one",
                crate::quote(change)
            ));
        }
        let conflicts = match value {
            Some(value) => {
                let before = self.set.insert(name.to_owned(), value.to_owned());
                before.is_some_and(|before| before != value) || self.remove.contains(name)
            }
            None => {
                self.remove.insert(name.to_owned());
                self.set.contains_key(name)
            }
        };
        if conflicts {
            return Err(format!(
                "the label {} is given twice, with different values",
                crate::quote(name)
            ));
        }
        Ok(())
    }
}
