//! [`Version`]: dotted numbers with an optional pre-release and build metadata, ordered as in Semantic Versioning.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The longest version, in bytes. A version must fit into a selector's value.
const LENGTH_MAX: usize = 48;

/// A version such as `3`, `1.4.2` or `2.0.0-rc.1`. Missing numbers count as 0, so `1.4` equals `1.4.0`.
/// Comparisons ignore build metadata, so `1.4+7` equals both.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Version {
    text: String,
    numbers: [u64; 4],
    pre_release: Vec<Identifier>,
}

/// A part of a pre-release. Numbers sort before words.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Identifier {
    Number(u64),
    Word(String),
}

impl Version {
    /// The version as written, without a leading `v`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the version is a pre-release. A `-` in the build metadata does not make it one.
    #[must_use]
    pub fn is_pre_release(&self) -> bool {
        !self.pre_release.is_empty()
    }

    /// Whether the version has build metadata.
    #[must_use]
    pub fn has_build(&self) -> bool {
        self.text.contains('+')
    }

    /// Whether the pre-release is a suffix of `git describe`, such as `-9-gabc1234` or `-dirty`.
    #[must_use]
    pub fn is_from_git(&self) -> bool {
        let parts: Vec<&str> = self
            .text
            .split('+')
            .take(1)
            .flat_map(|it| it.split('-'))
            .collect();
        let is_hash = |hex: &str| hex.len() >= 4 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_commit = |part: &&str| {
            part.split('.')
                .any(|it| it.strip_prefix('g').is_some_and(is_hash))
        };
        parts.contains(&"dirty") || parts.iter().any(is_commit)
    }

    fn parse(text: &str) -> Option<Version> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
        let is_part = |part: &str| !part.is_empty() && part.bytes().all(allowed);
        let (ordered, build) = text.split_once('+').unwrap_or((text, "0"));
        if text.len() > LENGTH_MAX || !is_part(ordered) || !build.split('.').all(is_part) {
            return None;
        }
        let (dotted, suffix) = ordered
            .split_once('-')
            .map_or((ordered, None), |(a, b)| (a, Some(b)));
        let mut numbers = [0; 4];
        for (at, part) in dotted.split('.').enumerate() {
            *numbers.get_mut(at)? = part.parse().ok()?;
        }
        let mut pre_release = Vec::new();
        for part in suffix.into_iter().flat_map(|suffix| suffix.split('.')) {
            pre_release.push(if part.bytes().all(|byte| byte.is_ascii_digit()) {
                Identifier::Number(part.parse().ok()?)
            } else {
                Identifier::Word(part.to_owned())
            });
        }
        Some(Version {
            text: text.to_owned(),
            numbers,
            pre_release,
        })
    }

    fn key(&self) -> ([u64; 4], bool, &[Identifier]) {
        (self.numbers, self.pre_release.is_empty(), &self.pre_release)
    }
}

impl FromStr for Version {
    type Err = String;

    fn from_str(text: &str) -> Result<Version, String> {
        Version::parse(text.strip_prefix(['v', 'V']).unwrap_or(text)).ok_or_else(|| {
            let text = crate::quote(text);
            format!("{text} is not a version: use one to four numbers, as in 3, 1.4.2 or 2.0.0-rc.1")
        })
    }
}

impl TryFrom<String> for Version {
    type Error = String;

    fn try_from(text: String) -> Result<Version, String> {
        text.parse()
    }
}

impl From<Version> for String {
    fn from(version: Version) -> String {
        version.text
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

impl Ord for Version {
    fn cmp(&self, other: &Version) -> Ordering {
        self.key().cmp(&other.key())
    }
}

impl PartialOrd for Version {
    fn partial_cmp(&self, other: &Version) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Version) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Version {}
