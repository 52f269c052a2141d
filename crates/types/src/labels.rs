//! Label selectors for `-l` and `--label`, with kubectl's syntax. See [`Selector`].
//!
//! | syntax | a node matches if the label |
//! |---|---|
//! | `role=web`, `role==web` | has that value |
//! | `role!=web` | has another value, or is missing |
//! | `role in (web, db)` | has one of these values |
//! | `role notin (web, db)` | has none of these values, or is missing |
//! | `role`, `!role` | is present, is missing |
//! | `cpus>2`, `app<=1.4` | is a number, size or version on that side |
//!
//! A comma means *and*. Labels may contain any text: a backslash escapes a following special character, and is literal
//! before anything else. Invariant: formatting a selector and parsing it again gives the same selector.
//!
//! A name that starts with `fact.` means a fact. `fact.address` has several values: `=` and `in` match if one of the
//! node's addresses is the given address or lies in the given network, and `!=` and `notin` match if none does.
//!
//! `bundle.NAME` is short for `fact.bundle.NAME`, the installed version of a bundle. A label may have the same name,
//! because release 0.1 allowed it, and then the label counts.

mod changes;
mod compare;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::net::IpAddr;

use crate::{Version, facts, quote};
use compare::Comparison;

pub use changes::Changes;

/// Selects nodes by their labels. An empty selector matches every node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    requirements: Vec<Requirement>,
}

/// A condition on one label.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    test: Test,
    /// Whether equal versions match in any spelling. Selectors that apply builds from a map compare text.
    is_version: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Test {
    Present,
    Absent,
    In(BTreeSet<String>),
    NotIn(BTreeSet<String>),
    Compare(Comparison, String),
}

impl Requirement {
    fn new(key: String, test: Test) -> Requirement {
        let name = key.strip_prefix(facts::PREFIX).unwrap_or(&key);
        let is_version = name.starts_with(facts::BUNDLE) || key == "fact.agent_version";
        Requirement {
            key,
            test,
            is_version,
        }
    }

    fn matches(&self, value: Option<&str>) -> bool {
        match &self.test {
            Test::Present => value.is_some(),
            Test::Absent => value.is_none(),
            Test::In(values) => value.is_some_and(|value| self.is_among(value, values)),
            Test::NotIn(values) => value.is_none_or(|value| !self.is_among(value, values)),
            Test::Compare(comparison, bound) => {
                value.is_some_and(|value| comparison.holds(&self.key, value, bound))
            }
        }
    }

    /// The name of the fact that the requirement is about, if it is about one.
    fn fact(&self) -> Option<&str> {
        facts::named(&self.key)
    }

    /// The name of the fact that decides the requirement on a node that has no label of this name.
    fn fact_or_bundle(&self) -> Option<&str> {
        let bundle = || self.key.starts_with(facts::BUNDLE).then_some(self.key.as_str());
        self.fact().or_else(bundle).or_else(|| facts::added(&self.key))
    }

    /// Like [`Requirement::matches`], for the value of a fact. One of a machine's MAC addresses is enough.
    fn matches_fact(&self, name: &str, value: Option<&str>) -> bool {
        let (facts::MAC, Some(all), Test::In(asked) | Test::NotIn(asked)) = (name, value, &self.test) else {
            return self.matches(value);
        };
        let digits = |address: &str| address.replace([':', '-', '.'], "").to_ascii_lowercase();
        let is_asked = |own: &str| asked.iter().any(|address| digits(address) == digits(own));
        all.split(' ').any(is_asked) == matches!(self.test, Test::In(_))
    }

    fn is_among(&self, value: &str, values: &BTreeSet<String>) -> bool {
        if self.fact() != Some(facts::ADDRESS) {
            let version = self.is_version.then(|| value.parse::<Version>().ok()).flatten();
            let is_equal = |version| values.iter().any(|other| other.parse().as_ref() == Ok(&version));
            return values.contains(value) || version.is_some_and(is_equal);
        }
        let mut networks = values.iter().filter_map(|text| Network::parse(text));
        let addresses = || value.split(' ').filter_map(|text| text.parse().ok());
        networks.any(|network| addresses().any(|address| network.contains(address)))
    }

    /// Rejects a misspelt fact or address, because with `!=` it would select every node.
    fn check(self) -> Result<Requirement, String> {
        let Some(fact) = self.fact() else { return Ok(self) };
        if let (facts::ADDRESS, Test::In(values) | Test::NotIn(values)) = (fact, &self.test)
            && let Some(wrong) = values.iter().find(|text| Network::parse(text).is_none())
        {
            return Err(format!(
                "{} is not an IP address or network; write fact.address=10.1.2.3 or fact.address=10.1.0.0/16",
                quote(wrong)
            ));
        }
        if let (true, Test::In(values) | Test::NotIn(values)) = (fact.starts_with(facts::CHECK), &self.test)
            && let Some(wrong) = values.iter().find(|text| facts::Health::parse(text).is_none())
        {
            return Err(format!(
                "{} is not the state of a check; write ok, warning, critical or unknown",
                quote(wrong)
            ));
        }
        Ok(self)
    }
}

/// An IP network. A single address is a network without host bits.
#[derive(Clone, Copy, Debug)]
pub struct Network {
    address: IpAddr,
    host_bits: u32,
}

impl Network {
    /// Parses `10.0.0.0/8`, `fd00::/8` or a single address.
    #[must_use]
    pub fn parse(text: &str) -> Option<Network> {
        let (address, length) = match text.split_once('/') {
            Some((address, length)) => (address, Some(length.parse::<u32>().ok()?)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().ok()?;
        let bits: u32 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits = bits.checked_sub(length.unwrap_or(bits))?;
        Some(Network { address, host_bits })
    }

    /// Whether the network contains the address. An IPv4 address is never in an IPv6 network.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let differing = match (self.address, address) {
            (IpAddr::V4(one), IpAddr::V4(other)) => u128::from(one.to_bits() ^ other.to_bits()),
            (IpAddr::V6(one), IpAddr::V6(other)) => one.to_bits() ^ other.to_bits(),
            _ => return false,
        };
        differing.checked_shr(self.host_bits).unwrap_or(0) == 0
    }
}

impl Selector {
    /// Parses a selector.
    ///
    /// # Errors
    /// A message that describes the mistake and the correct syntax.
    pub fn parse(text: &str) -> Result<Selector, String> {
        let selector = Selector::parse_any_name(text)?;
        let refusal = selector.unknown_facts().next().map(|(_, refusal)| refusal);
        refusal.map_or(Ok(selector), Err)
    }

    /// Like [`Selector::parse`], but takes an unknown `fact.NAME` for a label, which a node may claim.
    ///
    /// # Errors
    /// A message that describes the mistake and the correct syntax.
    pub fn parse_any_name(text: &str) -> Result<Selector, String> {
        Selector::read(Rest(characters(text), true))
    }

    /// For each `fact.NAME` that is no fact: a selector for the nodes with such a label, and the message if none has.
    pub fn unknown_facts(&self) -> impl Iterator<Item = (Selector, String)> {
        let unknown = self
            .requirements
            .iter()
            .filter(|it| it.fact_or_bundle().is_none());
        unknown.filter_map(|it| {
            let fact = it.key.strip_prefix(facts::PREFIX)?;
            let mut known = [&facts::NAMES[..], &facts::ADDED_NAMES].concat();
            known.sort_unstable();
            let known = known.join(", ");
            let requirements = vec![Requirement::new(it.key.clone(), Test::Present)];
            Some((
                Selector { requirements },
                format!("there is no fact {}; the facts are: {known}", quote(fact)),
            ))
        })
    }

    /// Parses the selector of a stored record, which an earlier release may have accepted with a condition inside an
    /// excluded value. An empty text selects every node; `None` if the text is invalid.
    #[must_use]
    pub fn stored(text: &str) -> Option<Selector> {
        match text {
            "" => Some(Selector::default()),
            _ => Selector::read(Rest(characters(text), false)).ok(),
        }
    }

    fn read(mut rest: Rest) -> Result<Selector, String> {
        let mut requirements = Vec::new();
        loop {
            requirements.push(rest.requirement()?.check()?);
            if rest.0.is_empty() {
                return Ok(Selector { requirements });
            }
            // Skip the comma.
            rest.0.remove(0);
        }
    }

    /// Adds the requirements of another selector.
    #[must_use]
    pub fn and(mut self, other: Selector) -> Selector {
        self.requirements.extend(other.requirements);
        self
    }

    /// Whether the selector is empty, and so matches every node.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.requirements.is_empty()
    }

    /// The names of the facts that the selector uses, without the prefix.
    pub fn facts(&self) -> impl Iterator<Item = &str> {
        self.requirements.iter().filter_map(Requirement::fact_or_bundle)
    }

    /// Whether a node satisfies the selector. `label` returns the value of a label, given its name. `read_facts`
    /// returns the facts by their names without the prefix, and is called only if the result depends on them.
    pub fn matches_node<'a>(
        &self,
        label: impl Fn(&str) -> Option<&'a str>,
        read_facts: impl FnOnce() -> BTreeMap<String, String>,
    ) -> bool {
        let is_of_label = |asked: &&Requirement| {
            asked.fact().is_none() && (asked.fact_or_bundle().is_none() || label(&asked.key).is_some())
        };
        let mut of_labels = self.requirements.iter().filter(is_of_label);
        if !of_labels.all(|asked| asked.matches(label(&asked.key))) {
            return false;
        }
        let known = std::cell::LazyCell::new(read_facts);
        self.requirements.iter().all(|asked| {
            let holds = |fact: &str| asked.matches_fact(fact, known.get(fact).map(String::as_str));
            is_of_label(&asked) || asked.fact_or_bundle().is_none_or(holds)
        })
    }

    /// Whether these labels satisfy the selector.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_with(|key| labels.get(key).map(String::as_str))
    }

    /// Whether a node's labels satisfy the selector. `value_of` returns the value of a label, given its name.
    pub fn matches_with<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.requirements
            .iter()
            .all(|asked| asked.matches(value_of(&asked.key)))
    }

    /// Whether the selector has `<`, `<=`, `>` or `>=`, which releases before 0.4 cannot parse.
    #[must_use]
    pub fn has_comparison(&self) -> bool {
        self.requirements
            .iter()
            .any(|it| matches!(it.test, Test::Compare(..)))
    }

    /// Explains a comparison whose result for a node with these labels and facts may surprise.
    #[must_use]
    pub fn doubt(&self, labels: &BTreeMap<String, String>) -> Option<String> {
        self.requirements.iter().find_map(|asked| match &asked.test {
            Test::Compare(comparison, bound) => comparison.doubt(&asked.key, labels.get(&asked.key)?, bound),
            _ => None,
        })
    }

    /// Each value that the selector excludes, as a selector for the nodes that have it. If no node matches that one,
    /// the exclusion is probably misspelt.
    #[must_use]
    pub fn exclusions(&self) -> Vec<Selector> {
        let tests = |asked: &Requirement| match &asked.test {
            Test::Absent => vec![Test::Present],
            Test::NotIn(values) => values.iter().map(|it| Test::In([it.clone()].into())).collect(),
            _ => Vec::new(),
        };
        let selectors = self.requirements.iter().flat_map(|asked| {
            let opposite = |test| Selector {
                requirements: vec![Requirement {
                    test,
                    ..asked.clone()
                }],
            };
            tests(asked).into_iter().map(opposite)
        });
        selectors.collect()
    }

    /// The labels that the selector requires to have one exact text (`name=value`). If it requires two different
    /// values for one label, only one is returned.
    #[must_use]
    pub fn equalities(&self) -> BTreeMap<String, String> {
        self.single_values(|asked| !asked.is_version)
    }

    fn single_values(&self, is_wanted: fn(&&Requirement) -> bool) -> BTreeMap<String, String> {
        let mut all = BTreeMap::new();
        for asked in self.requirements.iter().filter(is_wanted) {
            if let Test::In(values) = &asked.test
                && let (1, Some(value)) = (values.len(), values.first())
            {
                all.insert(asked.key.clone(), value.clone());
            }
        }
        all
    }

    /// The selector as a label map, if it consists only of compatible `name=value` requirements.
    #[must_use]
    pub fn as_labels(&self) -> Option<BTreeMap<String, String>> {
        let labels = self.single_values(|_| true);
        let is_kept = |asked: &Requirement| match (&asked.test, labels.get(&asked.key)) {
            (Test::In(values), Some(value)) => values.len() == 1 && values.contains(value),
            _ => false,
        };
        self.requirements.iter().all(is_kept).then_some(labels)
    }
}

impl From<BTreeMap<String, String>> for Selector {
    /// A selector that requires all of these labels.
    fn from(labels: BTreeMap<String, String>) -> Selector {
        let requirements = labels.into_iter().map(|(key, value)| Requirement {
            key,
            test: Test::In(BTreeSet::from([value])),
            is_version: false,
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
                Test::Compare(comparison, bound) => {
                    write!(f, "{key}{}{}", comparison.as_str(), Plain(bound))?
                }
            }
        }
        Ok(())
    }
}

/// Displays a label name or value with its special characters escaped.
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

/// Whether a character is special in selector syntax.
fn is_sign(c: char) -> bool {
    c.is_whitespace() || "\\,()=!<>".contains(c)
}

/// A character, and a flag that is true if the character is not escaped.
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

/// Strips leading and trailing unescaped white space.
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

/// Parses a label name.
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
            "{} has a '{c}' in it; put a backslash before it if it is part of the name",
            quote(&shown)
        )),
        None => Ok(shown),
    }
}

/// The input that remains to be parsed, and whether someone has just typed it.
struct Rest(Vec<Character>, bool);

impl Rest {
    /// Consumes everything before the first unescaped character in `ends`.
    fn until(&mut self, ends: &str) -> Vec<Character> {
        let end = self.0.iter().position(|(c, means)| *means && ends.contains(*c));
        let rest = self.0.split_off(end.unwrap_or(self.0.len()));
        std::mem::replace(&mut self.0, rest)
    }

    /// Consumes one requirement, up to the next comma.
    fn requirement(&mut self) -> Result<Requirement, String> {
        let mut head = self.until(",=(<>");
        match self.0.first() {
            Some(('=', _)) => {
                self.0.remove(0);
                if head.pop_if(|last| *last == ('!', true)).is_some() {
                    let (key, value) = (key(&head)?, excluded(&self.until(","), self.1)?);
                    return Ok(Requirement::new(key, Test::NotIn([value].into())));
                }
                self.skip('=');
                Ok(Requirement::new(
                    key(&head)?,
                    Test::In([told(&self.until(","))].into()),
                ))
            }
            Some(('(', _)) => self.set(&head),
            Some(('<' | '>', _)) => self.comparison(key(&head)?),
            _ => match trimmed(&head).split_first() {
                Some((('!', true), name)) => Ok(Requirement::new(one_word(name)?, Test::Absent)),
                _ => Ok(Requirement::new(one_word(&head)?, Test::Present)),
            },
        }
    }

    /// Consumes this unescaped character, if it is next.
    fn skip(&mut self, sign: char) -> bool {
        let is_next = self.0.first() == Some(&(sign, true));
        self.0.drain(..usize::from(is_next));
        is_next
    }

    /// Parses the operator and the bound of a comparison.
    fn comparison(&mut self, key: String) -> Result<Requirement, String> {
        let comparison = Comparison {
            side: if self.0.remove(0).0 == '<' {
                Ordering::Less
            } else {
                Ordering::Greater
            },
            or_equal: self.skip('='),
        };
        let (operator, bound) = (comparison.as_str(), told(&self.until(",")));
        if compare::order(&key, &bound, &bound).is_none() {
            return Err(format!(
                "{key}{operator} needs a whole number, a size or a version, such as 4, 8GiB or 1.4.2, not {}; \
                 put a backslash before a sign that is part of a name",
                quote(&bound)
            ));
        }
        if key == "fact.memory" && bound.parse::<u32>().is_ok_and(|bytes| bytes < 1 << 20) {
            return Err(format!("{key}{operator}{bound} needs a unit, as in {bound}GiB"));
        }
        Ok(Requirement::new(key, Test::Compare(comparison, bound)))
    }

    /// Parses the value list of `in` or `notin`. `head` holds the label name and that keyword.
    fn set(&mut self, head: &[Character]) -> Result<Requirement, String> {
        let said = quote(&told(head));
        let wrong = || format!("{said} before a bracket; write: role in (web, db), or: role notin (web, db)");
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
            return Err(format!("the bracket behind \"{word}\" is not closed"));
        }
        self.0.remove(0);
        if !told(&self.until(",")).is_empty() {
            return Err(format!(
                "there is something between the values of \"{word}\" and the comma"
            ));
        }
        let values = inside.split(|(c, means)| *means && *c == ',');
        let test = match word.as_str() {
            "in" => Test::In(values.map(told).collect()),
            _ => Test::NotIn(values.map(|it| excluded(it, self.1)).collect::<Result<_, _>>()?),
        };
        Ok(Requirement::new(key(name)?, test))
    }
}

/// Parses an excluded value. One that contains another condition is rejected, because it would exclude no node.
fn excluded(text: &[Character], is_typed: bool) -> Result<String, String> {
    let (text, value) = (trimmed(text), told(text));
    let later_words = text
        .iter()
        .skip_while(|(c, means)| !(*means && (c.is_whitespace() || ";&".contains(*c))));
    let mut signs = text.iter().take(1).chain(later_words);
    let has_set =
        text.contains(&('(', true)) && [" in(", " in (", " notin"].iter().any(|it| value.contains(it));
    if is_typed && (has_set || signs.any(|(c, means)| *means && "=!<>".contains(*c))) {
        return Err(format!(
            "the value {} contains another condition; separate conditions with commas, as in \
             site!=brno,role=till, or put a backslash before a sign that is part of the value",
            quote(&value)
        ));
    }
    Ok(value)
}

/// Parses a bare label name. Two words are rejected, since the user probably forgot an operator.
fn one_word(text: &[Character]) -> Result<String, String> {
    let text = trimmed(text);
    if text.iter().any(|(c, means)| *means && c.is_whitespace()) {
        return Err(format!(
            "{} is no name of a label; write: role=web",
            quote(&told(text))
        ));
    }
    key(text)
}
