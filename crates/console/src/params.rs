//! The names and values of a query or a form.

use std::fmt;

/// Names and values in their order; a name may come several times. Empty values are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Params(Vec<(String, String)>);

impl Params {
    /// Reads a query, or the body of a form.
    pub fn parse(encoded: &[u8]) -> Params {
        let pairs = form_urlencoded::parse(encoded);
        pairs.fold(Params::default(), |all, (name, value)| {
            all.and(&name, value.trim())
        })
    }

    /// One name with its value.
    pub fn of(name: &str, value: impl fmt::Display) -> Params {
        Params::default().and(name, value)
    }

    /// The first value of a name; empty when there is none.
    pub fn get(&self, name: &str) -> &str {
        self.pairs().find(|pair| pair.0 == name).map_or("", |pair| pair.1)
    }

    /// All names and values.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// With one more value.
    #[must_use]
    pub fn and(mut self, name: &str, value: impl fmt::Display) -> Params {
        let value = value.to_string();
        if !value.is_empty() {
            self.0.push((name.to_owned(), value));
        }
        self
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

    /// With this value in place of those that the name had.
    pub(crate) fn with(&self, name: &str, value: impl fmt::Display) -> Params {
        self.without(&[name]).and(name, value)
    }

    /// The address of a page with these as its query.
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
