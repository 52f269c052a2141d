//! [`Params`] holds the name-value pairs of a URL query or a form.

use std::fmt;

/// An ordered list of name-value pairs. A name may repeat. Empty values are dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Params(Vec<(String, String)>);

impl Params {
    /// In an API request, the name of a value that holds more fields as a JSON object, such as a list of messages.
    pub const JSON: &str = "{}";

    /// Parses a URL query or a form body.
    pub fn parse(encoded: &[u8]) -> Params {
        let pairs = form_urlencoded::parse(encoded);
        pairs.fold(Params::default(), |all, (name, value)| {
            all.and(&name, value.trim())
        })
    }

    /// Creates a list with a single pair.
    pub fn of(name: &str, value: impl fmt::Display) -> Params {
        Params::default().and(name, value)
    }

    /// Returns the first value of `name`, or an empty string if there is none.
    pub fn get(&self, name: &str) -> &str {
        self.pairs().find(|pair| pair.0 == name).map_or("", |pair| pair.1)
    }

    /// Iterates over all (name, value) pairs.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Appends a pair, unless the value is empty.
    #[must_use]
    pub fn and(mut self, name: &str, value: impl fmt::Display) -> Params {
        let value = value.to_string();
        if !value.is_empty() {
            self.0.push((name.to_owned(), value));
        }
        self
    }

    /// Returns a copy of a form's values that may be put into a URL: without the fields that hold a secret.
    #[must_use]
    pub fn without_secrets(&self) -> Params {
        self.without(&["secret_url"])
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    pub(crate) fn only(&self, names: &[&str]) -> Params {
        Params(
            self.0
                .iter()
                .filter(|pair| names.contains(&pair.0.as_str()))
                .cloned()
                .collect(),
        )
    }

    pub(crate) fn without(&self, names: &[&str]) -> Params {
        Params(
            self.0
                .iter()
                .filter(|pair| !names.contains(&pair.0.as_str()))
                .cloned()
                .collect(),
        )
    }

    /// Returns a copy in which `value` replaces all values of `name`.
    pub(crate) fn with(&self, name: &str, value: impl fmt::Display) -> Params {
        self.without(&[name]).and(name, value)
    }

    /// Returns the URL of `page` with these parameters as its query.
    pub fn at(&self, page: &str) -> String {
        if self.0.is_empty() {
            page.to_owned()
        } else {
            format!("{page}?{self}")
        }
    }
}

impl fmt::Display for Params {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            &form_urlencoded::Serializer::new(String::new())
                .extend_pairs(&self.0)
                .finish(),
        )
    }
}
