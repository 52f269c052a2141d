//! [`Code`], and the `refusals!` macro that declares each code in one row.
//!
//! A row holds the number, the name, the [`Class`], the message and the next step. In the texts, `{0}` is the first
//! argument, `{0@}` shows it as a time and `{0~}` as a duration.
//!
//! Some texts are stored in the replicated state, where replicas of different releases must write the same bytes. So
//! never edit a released message, or a next step that is listed in `tests/golden/noted.txt`. To change what users see,
//! append `displayed "message"` or `displayed "message", "next step"` to the row.

use std::fmt;

use super::{CORE, Class};
use crate::extras::EXTRAS;

/// The reason for a refusal. Codes are never renumbered or reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Code(pub(crate) i32);

/// The definition of one error code, as declared in a row of `refusals!`.
pub(crate) struct Refusal {
    pub(crate) code: Code,
    pub(crate) name: &'static str,
    pub(crate) class: Class,
    /// The message and suggested next step as they are stored in the replicated state.
    pub(crate) stored: [&'static str; 2],
    /// The message and the next step for people, if they differ from the stored ones.
    pub(crate) displayed: Option<[&'static str; 2]>,
}

/// Declares a constant of [`Code`] for each row, and lists the rows in `REFUSALS`. Numbers must ascend.
macro_rules! refusals {
    (@displayed $stored_next:literal) => { None };
    (@displayed $stored_next:literal $message:literal) => { Some([$message, $stored_next]) };
    (@displayed $stored_next:literal $message:literal $next:literal) => { Some([$message, $next]) };
    ($(
        $number:literal $name:ident $class:ident: $message:literal, $next:literal
        $(, displayed $new_message:literal $(, $new_next:literal)?)?;
    )*) => {
        #[allow(non_upper_case_globals, reason = "codes are used like the variants of an enum")]
        impl crate::Code {
            $(#[doc = $message] pub const $name: Self = Self($number);)*
        }

        pub(super) const REFUSALS: &[crate::reject::Refusal] = &[$(crate::reject::Refusal {
            code: crate::Code::$name,
            name: stringify!($name),
            class: crate::Class::$class,
            stored: [$message, $next],
            displayed: refusals!(@displayed $next $($new_message $($new_next)?)?),
        }),*];
    };
}
pub(crate) use refusals;

/// The error code definitions, with one slice for each use of the `refusals!` macro.
fn groups() -> impl Iterator<Item = &'static [Refusal]> {
    CORE.iter()
        .copied()
        .chain(EXTRAS.iter().map(|extra| extra.refusals))
}

/// The definition of the error code with this number; `None` if only a newer release knows it.
pub(super) fn find(number: i32) -> Option<&'static Refusal> {
    groups().find_map(|rows| rows.get(rows.binary_search_by_key(&number, |row| row.code.0).ok()?))
}

impl Code {
    /// Every code.
    pub fn all() -> impl Iterator<Item = Code> {
        groups().flatten().map(|row| row.code)
    }

    /// The code with this number, if this version knows it.
    #[must_use]
    pub fn from_number(number: i32) -> Option<Code> {
        find(number).map(|row| row.code)
    }

    /// The code's number: 403 for `E0403`.
    #[must_use]
    pub fn number(self) -> i32 {
        self.0
    }

    /// The kind of refusal.
    #[must_use]
    pub fn class(self) -> Class {
        self.row().class
    }

    /// The number of arguments that the stored texts use.
    pub(super) fn arguments(self) -> usize {
        let texts = self.row().stored.concat();
        let is_used = |at: &usize| {
            let has = |form: &&str| texts.contains(&format!("{{{at}{form}}}"));
            ["", "@", "~"].iter().any(has)
        };
        (0..10).take_while(is_used).count()
    }

    pub(super) fn row(self) -> &'static Refusal {
        find(self.0).unwrap_or_else(|| unreachable!("{self} is not listed in `CORE` or `EXTRAS`"))
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "E{:04}", self.0)
    }
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.row().name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_code_has_a_unique_number() {
        assert!(groups().all(|rows| rows.is_sorted_by_key(|row| row.code)));
        for row in groups().flatten() {
            assert_eq!(row.code.row().name, row.name, "{} is used twice", row.code);
        }
    }
}
