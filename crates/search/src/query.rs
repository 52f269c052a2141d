//! What a user types: words, "phrases in quotes", and beginnings with a `*`.

/// Bytes of a query.
const TEXT_MAX: usize = 512;
/// Words and phrases of a query.
const TERMS_MAX: usize = 16;
/// Characters before a `*`. A shorter beginning matches most ids, whose lists would all be merged in memory.
const PREFIX_MIN: usize = 3;
/// Characters of an excerpt, and how many of them precede the word.
const EXCERPT: (usize, usize) = (160, 40);

/// Terms that must all occur.
#[derive(Clone, Debug)]
pub struct Query(Vec<String>);

impl Query {
    /// Reads a query.
    ///
    /// # Errors
    /// The cause.
    pub fn parse(text: &str) -> Result<Query, String> {
        let text = text.replace(char::is_control, " ").replace("\"*", "*\"");
        let mut terms = Vec::new();
        for (at, part) in text.split(['"', '“', '”', '„']).enumerate() {
            if at % 2 == 1 {
                terms.push(part.trim())
            } else {
                terms.extend(part.split_whitespace())
            }
        }
        terms.retain(|term| term.contains(char::is_alphanumeric));
        let is_short = |term: &str| {
            let mut words = term
                .rsplit(|one: char| !one.is_alphanumeric())
                .filter(|word| !word.is_empty());
            words.next().is_some_and(|last| last.chars().count() < PREFIX_MIN)
        };
        if text.len() > TEXT_MAX || terms.len() > TERMS_MAX {
            Err(format!("it has more than {TERMS_MAX} words or {TEXT_MAX} bytes"))
        } else if terms.is_empty() {
            Err("it has no letter or digit".to_owned())
        } else if terms.iter().any(|term| term.ends_with('*') && is_short(term)) {
            Err(format!("a * needs {PREFIX_MIN} letters or digits before it"))
        } else {
            Ok(Query(terms.into_iter().map(str::to_owned).collect()))
        }
    }

    /// The expression for FTS5. No term holds a quote.
    pub(crate) fn expression(&self, is_viewer: bool) -> String {
        let quoted = |term: &String| format!("\"{term}\"{}", if term.ends_with('*') { "*" } else { "" });
        let all = self.0.iter().map(quoted).collect::<Vec<_>>().join(" AND ");
        if is_viewer {
            format!("shown : ({all})")
        } else {
            all
        }
    }

    /// The part of the first line of `output` that has a term; empty when none has.
    pub(crate) fn excerpt(&self, output: &str) -> String {
        let terms: Vec<_> = self
            .0
            .iter()
            .map(|term| term.trim_end_matches('*').to_lowercase())
            .collect();
        let around = |line: &str, terms: &[String]| {
            let lower = line.to_lowercase();
            let before = lower[..terms.iter().find_map(|term| lower.find(term))?]
                .chars()
                .count();
            Some(
                line.chars()
                    .skip(before.saturating_sub(EXCERPT.1))
                    .take(EXCERPT.0)
                    .collect(),
            )
        };
        // The words of a phrase may have other signs between them in the output.
        let first_words: Vec<_> = terms
            .iter()
            .filter_map(|term| term.split(' ').next())
            .map(str::to_owned)
            .collect();
        [terms, first_words]
            .iter()
            .find_map(|terms| output.lines().find_map(|line| around(line, terms)))
            .unwrap_or_default()
    }
}
