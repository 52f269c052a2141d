//! What `-l` and `--label` select by: the selectors of kubectl, over the labels that nodes have.
//!
//! | written | a node matches when its label |
//! |---|---|
//! | `role=web`, `role==web` | is that |
//! | `role!=web` | is something else, or missing |
//! | `role in (web, db)` | is one of these |
//! | `role notin (web, db)` | is none of these, or missing |
//! | `role`, `!role` | is there, is missing |
//!
//! A comma means *and*. Labels here may have any text: a backslash takes the meaning from the sign behind it, and is
//! itself before anything else.
//! Invariant: a selector, written out, reads as itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};

/// Which nodes are meant. The one without requirements means all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    requirements: Vec<Requirement>,
}

/// What is asked of one label.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    test: Test,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Test {
    Present,
    Absent,
    In(BTreeSet<String>),
    NotIn(BTreeSet<String>),
}

impl Requirement {
    fn matches(&self, value: Option<&str>) -> bool {
        match &self.test {
            Test::Present => value.is_some(),
            Test::Absent => value.is_none(),
            Test::In(values) => value.is_some_and(|value| values.contains(value)),
            Test::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
        }
    }
}

impl Selector {
    /// Reads a selector.
    ///
    /// # Errors
    /// Says what is wrong, and how it is written.
    pub fn parse(text: &str) -> Result<Selector, String> {
        let mut rest = Rest(characters(text));
        let mut requirements = Vec::new();
        loop {
            requirements.push(rest.requirement()?);
            if rest.0.is_empty() {
                return Ok(Selector { requirements });
            }
            // The comma.
            rest.0.remove(0);
        }
    }

    /// Adds what another one asks.
    #[must_use]
    pub fn and(mut self, other: Selector) -> Selector {
        self.requirements.extend(other.requirements);
        self
    }

    /// Whether it asks for nothing, and so means all.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Whether a node with these labels is meant.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_with(|key| labels.get(key).map(String::as_str))
    }

    /// [`Selector::matches`] for labels that are not in a map: `value_of` looks one up.
    pub fn matches_with<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.requirements
            .iter()
            .all(|asked| asked.matches(value_of(&asked.key)))
    }

    /// The labels that it asks for by name and value: all nodes that are meant have them. Where a label is to have two
    /// values at once, one of them.
    #[must_use]
    pub fn equalities(&self) -> BTreeMap<String, String> {
        let mut all = BTreeMap::new();
        for asked in &self.requirements {
            if let Test::In(values) = &asked.test
                && let (1, Some(value)) = (values.len(), values.first())
            {
                all.insert(asked.key.clone(), value.clone());
            }
        }
        all
    }

    /// The labels that it names, when it asks for nothing but names with a value each.
    #[must_use]
    pub fn as_labels(&self) -> Option<BTreeMap<String, String>> {
        let plain = |asked: &Requirement| matches!(&asked.test, Test::In(values) if values.len() == 1);
        let labels = self.equalities();
        (self.requirements.iter().all(plain) && self.matches(&labels)).then_some(labels)
    }
}

impl From<BTreeMap<String, String>> for Selector {
    /// Who has all of these labels.
    fn from(labels: BTreeMap<String, String>) -> Selector {
        let requirements = labels.into_iter().map(|(key, value)| Requirement {
            key,
            test: Test::In(BTreeSet::from([value])),
        });
        Selector {
            requirements: requirements.collect(),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, asked) in self.requirements.iter().enumerate() {
            if at > 0 {
                f.write_str(",")?;
            }
            let key = Plain(&asked.key);
            match &asked.test {
                Test::Present => write!(f, "{key}")?,
                Test::Absent => write!(f, "!{key}")?,
                Test::In(values) if values.len() == 1 => write!(f, "{key}={}", Set(values))?,
                Test::NotIn(values) if values.len() == 1 => write!(f, "{key}!={}", Set(values))?,
                Test::In(values) => write!(f, "{key} in ({})", Set(values))?,
                Test::NotIn(values) => write!(f, "{key} notin ({})", Set(values))?,
            }
        }
        Ok(())
    }
}

/// A name or a value as it is written.
struct Plain<'a>(&'a str);

impl fmt::Display for Plain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            if is_sign(c) {
                f.write_char('\\')?;
            }
            f.write_char(c)?;
        }
        Ok(())
    }
}

struct Set<'a>(&'a BTreeSet<String>);

impl fmt::Display for Set<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, value) in self.0.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            write!(f, "{comma}{}", Plain(value))?;
        }
        Ok(())
    }
}

/// Whether a character means something in a selector.
fn is_sign(c: char) -> bool {
    c.is_whitespace() || "\\,()=!<>".contains(c)
}

/// A character, and whether it has its meaning: one behind a backslash has none.
type Character = (char, bool);

fn characters(text: &str) -> Vec<Character> {
    let mut all = Vec::new();
    let mut given = text.chars().peekable();
    while let Some(c) = given.next() {
        let freed = if c == '\\' {
            given.next_if(|next| is_sign(*next))
        } else {
            None
        };
        all.push(freed.map_or((c, c != '\\'), |sign| (sign, false)));
    }
    all
}

/// A text without the white space around it.
fn trimmed(mut text: &[Character]) -> &[Character] {
    let is_space = |(c, means): &Character| *means && c.is_whitespace();
    while let Some((_, rest)) = text.split_first().filter(|(first, _)| is_space(first)) {
        text = rest;
    }
    while let Some((_, rest)) = text.split_last().filter(|(last, _)| is_space(last)) {
        text = rest;
    }
    text
}

fn told(text: &[Character]) -> String {
    trimmed(text).iter().map(|(c, _)| *c).collect()
}

/// The name of a label.
fn key(text: &[Character]) -> Result<String, String> {
    let text = trimmed(text);
    let shown = told(text);
    if shown.is_empty() {
        return Err(
            "a label has no name; write role=web, role!=web, role or !role, with commas between".to_owned(),
        );
    }
    match text.iter().find(|(c, means)| *means && "!<>)".contains(*c)) {
        Some((c, _)) => Err(format!(
            "{shown:?} has a {c:?} in it; put a backslash before it if it is part of the name"
        )),
        None => Ok(shown),
    }
}

/// What is left to read.
struct Rest(Vec<Character>);

impl Rest {
    /// Takes everything before the first of `ends` that has its meaning.
    fn until(&mut self, ends: &str) -> Vec<Character> {
        let end = self.0.iter().position(|(c, means)| *means && ends.contains(*c));
        let rest = self.0.split_off(end.unwrap_or(self.0.len()));
        std::mem::replace(&mut self.0, rest)
    }

    /// Takes one requirement, up to its comma.
    fn requirement(&mut self) -> Result<Requirement, String> {
        let mut head = self.until(",=(");
        match self.0.first() {
            Some(('=', _)) => {
                self.0.remove(0);
                let differs = head.last() == Some(&('!', true));
                if differs {
                    head.pop();
                } else if self.0.first() == Some(&('=', true)) {
                    self.0.remove(0);
                }
                let value = BTreeSet::from([told(&self.until(","))]);
                let test = if differs {
                    Test::NotIn(value)
                } else {
                    Test::In(value)
                };
                Ok(Requirement {
                    key: key(&head)?,
                    test,
                })
            }
            Some(('(', _)) => self.set(&head),
            _ => match trimmed(&head).split_first() {
                Some((('!', true), name)) => Ok(Requirement {
                    key: one_word(name)?,
                    test: Test::Absent,
                }),
                _ => Ok(Requirement {
                    key: one_word(&head)?,
                    test: Test::Present,
                }),
            },
        }
    }

    /// The values of `in` and `notin`, behind their name and word.
    fn set(&mut self, head: &[Character]) -> Result<Requirement, String> {
        let said = told(head);
        let wrong =
            || format!("{said:?} before a bracket; write: role in (web, db), or: role notin (web, db)");
        let head = trimmed(head);
        let space = head.iter().rposition(|(c, means)| *means && c.is_whitespace());
        let (name, word) = head.split_at(space.ok_or_else(wrong)?);
        let word = told(word);
        if word != "in" && word != "notin" {
            return Err(wrong());
        }
        self.0.remove(0);
        let inside = self.until(")");
        if self.0.is_empty() {
            return Err(format!("the bracket behind {word:?} is not closed"));
        }
        self.0.remove(0);
        if !told(&self.until(",")).is_empty() {
            return Err(format!(
                "there is something between the values of {word:?} and the comma"
            ));
        }
        let values = inside.split(|(c, means)| *means && *c == ',').map(told).collect();
        let test = if word == "in" {
            Test::In(values)
        } else {
            Test::NotIn(values)
        };
        Ok(Requirement {
            key: key(name)?,
            test,
        })
    }
}

/// The name of a label that stands alone: two words are more likely a forgotten sign.
fn one_word(text: &[Character]) -> Result<String, String> {
    let text = trimmed(text);
    if text.iter().any(|(c, means)| *means && c.is_whitespace()) {
        return Err(format!("{:?} is no name of a label; write: role=web", told(text)));
    }
    key(text)
}
