//! [`Report`]: the fact `state.NAME`, with which a machine describes one bundle to the cluster.
//!
//! The fact is a list of words such as `kept=1.4`. Readers ignore the words that they do not know, so a text must not
//! have a space, and has `+` in its place.

use std::collections::BTreeSet;
use std::fmt;

use crate::{Condition, Version};

/// How many hex characters of a manifest's digest a machine reports. All its bundles must fit into one report.
const DIGEST_CHARS: usize = 20;

/// A machine's report on one bundle, apart from its version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The [`Report::short_digest`] of the manifest of the last healthy version. Agents before 0.5 report none.
    pub digest: String,
    /// The digest of that version's settings and secrets.
    pub config: String,
    /// The kept version.
    pub kept: Option<Version>,
    /// The highest version that the machine has had.
    pub highest: Option<Version>,
    /// Whether a file or a unit differs from what was installed.
    pub is_altered: bool,
    /// The sources of the secrets whose values the machine has.
    pub secrets: BTreeSet<String>,
    /// Whether the bundle works. `None` if nothing is installed, or if the agent is older than 0.5.
    pub condition: Option<Condition>,
    /// Why it is not working. It has nothing of a service's output.
    pub cause: String,
    /// The step that the machine keeps retrying, or else the file or unit that differs. Empty if there is neither.
    pub problem: String,
}

impl Report {
    /// The part of a manifest's hex digest that a report has.
    #[must_use]
    pub fn short_digest(digest: &str) -> &str {
        digest.get(..DIGEST_CHARS).unwrap_or(digest)
    }

    /// Reads a fact, and ignores the words that it does not know.
    #[must_use]
    pub fn parse(text: &str) -> Report {
        let mut report = Report::default();
        for word in text.split(' ') {
            match word.split_once('=').unwrap_or((word, "")) {
                ("digest", digest) => digest.clone_into(&mut report.digest),
                ("config", digest) => digest.clone_into(&mut report.config),
                ("kept", version) => report.kept = version.parse().ok(),
                ("highest", version) => report.highest = version.parse().ok(),
                ("altered", _) => report.is_altered = true,
                ("secret", source) => {
                    report.secrets.insert(source.to_owned());
                }
                ("health", condition) => report.condition = Some(Condition::parse(condition)),
                ("cause", cause) => report.cause = decode(cause),
                ("problem", problem) => report.problem = decode(problem),
                _ => {}
            }
        }
        report
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = Vec::new();
        words.extend(self.highest.iter().map(|version| format!("highest={version}")));
        words.extend(self.kept.iter().map(|version| format!("kept={version}")));
        words.extend(word("config", &self.config));
        if self.is_altered {
            words.push("altered".to_owned());
        }
        words.extend(self.secrets.iter().map(|source| format!("secret={source}")));
        words.extend(word("digest", &self.digest));
        words.extend(word("health", self.condition.map_or("", Condition::as_str)));
        words.extend(word("cause", &encode(&self.cause)));
        words.extend(word("problem", &encode(&self.problem)));
        f.write_str(&words.join(" "))
    }
}

fn word(name: &str, value: &str) -> Option<String> {
    (!value.is_empty()).then(|| format!("{name}={value}"))
}

fn encode(text: &str) -> String {
    text.replace('%', "%25").replace('+', "%2B").replace(' ', "+")
}

fn decode(word: &str) -> String {
    word.replace('+', " ").replace("%2B", "+").replace("%25", "%")
}
