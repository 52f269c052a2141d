//! Parses a search [`Query`]: words, "quoted phrases", and prefixes that end in `*`.

/// Maximum length of a query in bytes.
const TEXT_MAX: usize = 512;
/// Maximum number of words and phrases in a query.
const TERMS_MAX: usize = 16;
/// Minimum characters before a `*`. A shorter prefix matches most ids, and merging them would use too much memory.
const PREFIX_MIN: usize = 3;
/// The length of an excerpt in characters, and how many of them precede the match.
const EXCERPT: (usize, usize) = (160, 40);

/// A parsed search query. A row matches if it contains all the terms.
#[derive(Clone, Debug)]
pub struct Query(Vec<String>);

impl Query {
    /// Parses a query.
    ///
    /// # Errors
    /// A message that says why the query is invalid.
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

    /// Builds the FTS5 match expression. Quoting is safe because no term contains a quote.
    pub(crate) fn expression(&self, is_viewer: bool) -> String {
        let quoted = |term: &String| format!("\"{term}\"{}", if term.ends_with('*') { "*" } else { "" });
        let all = self.0.iter().map(quoted).collect::<Vec<_>>().join(" AND ");
        if is_viewer {
            format!("shown : ({all})")
        } else {
            all
        }
    }

    /// Returns the text around the first match in `output`, or an empty string if there is none.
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
        // Fall back to a phrase's first word, because punctuation may separate its words in the output.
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
