//! [`Parts`]: splits a URL as people type it (RFC 3986, appendix B). Callers decide which parts they accept.
//!
//! Apply does not use this module, because its result must never change: see `palyra_types::allowlist`.

/// The parts of `[SCHEME://][USER@]SERVER[/PATH][?QUERY][#FRAGMENT]`. Nothing is decoded or checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parts<'a> {
    /// The scheme in lower case.
    pub scheme: Option<String>,
    /// Everything after the scheme and its `://`.
    pub rest: &'a str,
    /// `USER` or `USER:PASSWORD`.
    pub user: Option<&'a str>,
    /// `HOST` or `HOST:PORT`.
    pub server: &'a str,
    /// The path with its first `/`, or empty.
    pub path: &'a str,
    /// The query with its `?`, or empty.
    pub query: &'a str,
    /// The fragment with its `#`, or empty.
    pub fragment: &'a str,
}

impl<'a> Parts<'a> {
    /// Splits any text. A backslash ends the server, as it does in browsers.
    #[must_use]
    pub fn of(text: &'a str) -> Parts<'a> {
        let is_scheme = |name: &str| {
            name.chars()
                .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        };
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme, rest)) if is_scheme(scheme) => (Some(scheme.to_ascii_lowercase()), rest),
            _ => (None, text),
        };
        let before = |text: &'a str, marks: &[char]| text.split_at(text.find(marks).unwrap_or(text.len()));
        let (start, fragment) = before(rest, &['#']);
        let (start, query) = before(start, &['?']);
        let (authority, path) = before(start, &['/', '\\']);
        let (user, server) = authority
            .rsplit_once('@')
            .map_or((None, authority), |(user, server)| (Some(user), server));
        Parts {
            scheme,
            rest,
            user,
            server,
            path,
            query,
            fragment,
        }
    }

    /// The scheme, or `default` if the text has none.
    #[must_use]
    pub fn scheme_or(&self, default: &'static str) -> &str {
        self.scheme.as_deref().unwrap_or(default)
    }

    /// The path, the query and the fragment.
    #[must_use]
    pub fn tail(&self) -> String {
        [self.path, self.query, self.fragment].concat()
    }

    /// Whether the URL names only a server: it has no user, and at most slashes follow.
    #[must_use]
    pub fn is_origin(&self) -> bool {
        self.user.is_none() && self.tail().bytes().all(|byte| byte == b'/')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_ends_at_the_last_at_sign_before_the_path() {
        let parts = Parts::of("HTTPS://ann:p@ss@[::1]:8/a@b?c=x://y#d?");
        assert_eq!(
            (parts.scheme_or(""), parts.user, parts.server),
            ("https", Some("ann:p@ss"), "[::1]:8")
        );
        assert_eq!(
            (parts.path, parts.query, parts.fragment),
            ("/a@b", "?c=x://y", "#d?")
        );
        assert_eq!(Parts::of("a/?b=x://y").scheme, None);
    }

    #[test]
    fn parts_of_every_short_text_add_up_to_the_text() {
        let pieces = ["", "a", "://", "@", "/", "?", "#", "ü"];
        for number in 0..8usize.pow(5) {
            let text = String::from_iter((0..5).map(|place| pieces[number >> (3 * place) & 7]));
            let parts = Parts::of(&text);
            let scheme = parts
                .scheme
                .as_ref()
                .map(|name| format!("{name}://"))
                .unwrap_or_default();
            let user = parts.user.map(|name| format!("{name}@")).unwrap_or_default();
            assert_eq!(format!("{scheme}{user}{}{}", parts.server, parts.tail()), text);
            assert!(!parts.server.contains(['/', '?', '#', '@']), "{text}");
        }
    }
}
