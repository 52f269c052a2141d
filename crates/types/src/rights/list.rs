//! [`AllowList`]: the value of `--allow`, such as `read,push=shop,deploy=shop`.

use std::collections::BTreeSet;
use std::fmt;

use super::{Object, Permission, Right, areas};
use crate::{Role, limits, names, quote};

/// The only rights that an operator or a token has. An entry that this release does not know allows nothing.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct AllowList {
    /// `RIGHT` or `RIGHT=OBJECT`, in order and without repeats.
    #[prost(string, repeated, tag = "1")]
    entries: Vec<String>,
}

impl AllowList {
    /// Parses lists whose entries are separated by commas. Returns `None` if there are no lists.
    ///
    /// # Errors
    /// The cause, for people. An empty entry is refused, because an unset variable must not lift a limit.
    pub fn parse<T: AsRef<str>>(lists: &[T]) -> Result<Option<AllowList>, String> {
        let bytes: usize = lists.iter().map(|list| list.as_ref().len()).sum();
        if bytes > limits::ALLOW_LIST_BYTES {
            let limit = limits::ALLOW_LIST_BYTES;
            return Err(format!("the list has {bytes} bytes, and the limit is {limit}"));
        }
        let typed = lists.iter().flat_map(|list| list.as_ref().split(','));
        let all: BTreeSet<String> = typed.map(normal_entry).collect::<Result<_, _>>()?;
        let is_implied = |entry: &String| {
            entry
                .split_once('=')
                .is_some_and(|(right, _)| all.contains(right))
        };
        let entries = Vec::from_iter(all.iter().filter(|entry| !is_implied(entry)).cloned());
        Ok((!entries.is_empty()).then_some(AllowList { entries }))
    }

    /// Whether [`AllowList::parse`] could have returned this list.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        AllowList::parse(&[self.to_string()]).is_ok_and(|parsed| parsed.as_ref() == Some(self))
    }

    /// The entries, as `RIGHT` or `RIGHT=OBJECT`.
    #[must_use]
    pub fn entries(&self) -> &[String] {
        &self.entries
    }

    /// Each right of the list, with its object or [`Object::All`].
    pub fn rights(&self) -> impl Iterator<Item = (Right, Object<'_>)> {
        self.entries
            .iter()
            .filter_map(|entry| match entry.split_once('=') {
                Some((right, name)) => Some((Right::parse(right)?, Object::Named(name))),
                None => Some((Right::parse(entry)?, Object::All)),
            })
    }

    /// Each entry as the permission that it gives.
    pub fn permissions(&self) -> impl Iterator<Item = Permission<'_>> {
        self.rights().map(|(right, object)| Permission {
            object,
            ..Permission::of(right)
        })
    }

    /// Whether the list has this right on this object.
    #[must_use]
    pub fn allows(&self, right: Right, object: Object<'_>) -> bool {
        self.entries.iter().any(|entry| {
            let Some(rest) = entry.strip_prefix(right.as_str()) else {
                return false;
            };
            match (rest.strip_prefix('='), object) {
                (None, _) => rest.is_empty(),
                (Some(_), Object::Any) => true,
                (Some(listed), Object::Named(name)) => listed == name,
                (Some(_), Object::All) => false,
            }
        })
    }

    /// The lowest role that has every right of the list.
    #[must_use]
    pub fn role(&self) -> Role {
        let roles = self.rights().map(|(right, _)| right.role());
        roles.max().unwrap_or(Role::Viewer)
    }
}

impl fmt::Display for AllowList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.entries.join(","))
    }
}

impl Right {
    /// Parses a right in any letter case, in the singular or the plural.
    ///
    /// # Errors
    /// The cause, which lists the rights.
    pub fn parse_typed(typed: &str) -> Result<Right, String> {
        let word = typed.trim_ascii().to_ascii_lowercase();
        let singular = word.strip_suffix('s').unwrap_or(&word);
        let found = Right::parse(singular).or_else(|| Right::parse(&format!("{singular}s")));
        found.ok_or_else(|| {
            let all = Right::ALL.map(Right::as_str).join(", ");
            format!("{} is not a right; the rights are {all}", quote(&word))
        })
    }

    /// Returns the name of an object of this right as it is stored.
    ///
    /// # Errors
    /// The cause, if the right has no objects or none can have this name.
    pub fn parse_object(self, typed: &str) -> Result<String, String> {
        let right = self.as_str();
        let Some(noun) = self.object_noun() else {
            return Err(format!("the right {right} cannot be limited to a name"));
        };
        // Machines choose the letter case of their capabilities and tools.
        let name = match self {
            Right::Jobs | Right::Runs => typed.trim_ascii().to_owned(),
            _ => typed.trim_ascii().to_ascii_lowercase(),
        };
        let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"*=,@".contains(&byte);
        if name.is_empty() {
            Err(format!("{right}= lacks the name of a {noun}"))
        } else if self == Right::Configure && !areas::ALL.contains(&name.as_str()) {
            let all = areas::ALL.join(", ");
            Err(format!("{} is not an area; the areas are {all}", quote(&name)))
        } else if !name.bytes().all(is_plain) || (self == Right::Connect && !names::is_port(&name)) {
            Err(format!(
                "{} is not the whole name of a {noun}; name one in each entry, or write {right} for all",
                quote(&name)
            ))
        } else {
            Ok(name)
        }
    }
}

fn normal_entry(typed: &str) -> Result<String, String> {
    let (word, object) = match typed.split_once('=') {
        Some((word, object)) => (word, Some(object)),
        None => (typed, None),
    };
    if word.trim_ascii().is_empty() {
        return Err("an entry is empty".to_owned());
    }
    let right = Right::parse_typed(word)?;
    if right == Right::Issue {
        return Err("the right issue can add an admin, so a list with it would limit nothing".to_owned());
    }
    match object {
        Some(object) => Ok(format!("{}={}", right.as_str(), right.parse_object(object)?)),
        None => Ok(right.as_str().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn list(text: &str) -> AllowList {
        AllowList::parse(&[text]).unwrap().unwrap()
    }

    #[test]
    fn typed_list_has_one_stored_form() {
        let typed = list(" Read, PUSH = Shop,deploy=shop,job=Echo,labels,deploy=shop\r\n");
        assert_eq!(typed.to_string(), "deploy=shop,jobs=Echo,label,push=shop,read");
        assert_eq!(list("deploy=shop,deploy").to_string(), "deploy");
    }

    #[test]
    fn list_with_a_mistake_is_refused() {
        let wrong = [
            "",
            "read,",
            "write",
            "read=x",
            "deploy=",
            "jobs=service.*",
            "push=shop@1.0",
            "issue",
        ];
        for text in wrong.into_iter().chain(["configure=all", "connect=80"]) {
            assert!(AllowList::parse(&[text]).is_err(), "{text:?}");
        }
    }

    #[test]
    fn named_entry_allows_only_that_object() {
        let allowed = list("deploy=shop,read");
        assert!(allowed.allows(Right::Deploy, Object::Named("shop")));
        assert!(allowed.allows(Right::Deploy, Object::Any));
        assert!(!allowed.allows(Right::Deploy, Object::Named("shop2")));
        assert!(!allowed.allows(Right::Deploy, Object::All));
        assert!(!allowed.allows(Right::Push, Object::Any));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::with_cases(256)
        })]

        #[test]
        fn parsed_list_parses_to_itself(text in "((?i:read|jobs?|push|connect)( ?= ?[a-cA.*=]{0,3})?,?){1,4}") {
            if let Ok(Some(parsed)) = AllowList::parse(&[text]) {
                prop_assert!(parsed.is_valid());
                prop_assert!(parsed.rights().all(|(right, object)| parsed.allows(right, object)));
            }
        }
    }
}
