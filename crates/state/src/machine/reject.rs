//! [`Reject`]: the refusal of a command. Each has a stable [`Code`] with a [`Class`], a message and a next step.
//!
//! A refusal is stored for retries as a code and arguments, never as text, so two versions that word a message
//! differently still write the same bytes. `docs/errors/` has a page for each code, and a test compares them.

mod access;
mod ca;
mod cluster;
mod code;
mod dispatch;
mod files;
mod identity;
mod keys;
mod labels;
mod pairing;
mod requests;
mod rollouts;
mod runs;
mod secrets;
mod workers;

pub use code::Code;
pub(crate) use code::{Refusal, refusals};

use std::fmt;

use time::OffsetDateTime;
use time::macros::format_description;

use crate::check::cut;
use crate::ids::Fingerprint;
use crate::read::Read;
use crate::{duration, limits};

/// The refusals of the core domains. Each extra domain declares its own.
const CORE: &[&[Refusal]] = &[
    cluster::REFUSALS,
    access::REFUSALS,
    identity::REFUSALS,
    pairing::REFUSALS,
    keys::REFUSALS,
    dispatch::REFUSALS,
    ca::REFUSALS,
    workers::REFUSALS,
    runs::REFUSALS,
    requests::REFUSALS,
    secrets::REFUSALS,
    rollouts::REFUSALS,
    labels::REFUSALS,
    files::REFUSALS,
];

/// A deterministic refusal.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[prost(skip_debug)]
pub struct Reject {
    /// The number of the code. The default, [`Code::NoCluster`], is not encoded.
    #[prost(int32, tag = "1", default = "101")]
    number: i32,
    /// The values for the message's placeholders, in order.
    #[prost(string, repeated, tag = "2")]
    pub args: Vec<String>,
}

/// The category of a refusal, which servers and the CLI map to gRPC statuses and exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Class {
    /// The object does not exist.
    NotFound,
    /// The object already exists, or a concurrent change came first.
    Conflict,
    /// The state does not allow the command yet.
    Precondition,
    /// The actor is not permitted to do this.
    Denied,
    /// The request is malformed.
    Invalid,
    /// A limit is reached.
    Exhausted,
    /// The object or request has expired.
    Expired,
}

named!(Class);

/// The lists whose [`Code::TooMany`] counts the cluster's records, so that a smaller request does not help.
const CLUSTER_LISTS: [&str; 7] = [
    "budgets",
    "objects in sets",
    "projects",
    "providers",
    "proxies",
    "receivers",
    "schedules",
];

impl Reject {
    /// Creates a refusal. Each argument is truncated to `limits::REJECT_ARG` bytes and has its control characters
    /// replaced, because even invalid input is stored and printed.
    #[must_use]
    pub fn new<const N: usize>(code: Code, args: [&dyn fmt::Display; N]) -> Reject {
        debug_assert_eq!(N, code.arguments(), "{code:?}");
        Reject {
            number: code.0,
            args: args.iter().map(|arg| shown(&arg.to_string())).collect(),
        }
    }

    /// The refusal's code. A code from a later version, which an upgraded leader may return, maps to
    /// [`Code::NoCluster`].
    #[must_use]
    pub fn kind(&self) -> Code {
        Code::from_number(self.number).unwrap_or(Code::NoCluster)
    }

    /// The stable code as text, such as `E0403`, even if it is from a later version.
    #[must_use]
    pub fn code(&self) -> String {
        format!("E{:04}", self.number)
    }

    /// The refusal's category.
    #[must_use]
    pub fn class(&self) -> Class {
        self.text().0
    }

    /// The message for people, which names the object and the cause.
    #[must_use]
    pub fn message(&self) -> String {
        self.fill(self.displayed().map_or(self.text().1, |[message, _]| message))
    }

    /// The message in its originally released wording. It is stored in the state, so it must be equal in all releases.
    pub fn stored_message(&self) -> String {
        self.fill(self.text().1)
    }

    fn displayed(&self) -> Option<[&'static str; 2]> {
        code::find(self.number)?.displayed
    }

    /// The suggested next step, often a command to run.
    #[must_use]
    pub fn next(&self) -> String {
        let list = self.args.first().and_then(|arg| arg.strip_prefix("the list of "));
        if self.number == Code::TooMany.0 && list.is_some_and(|list| CLUSTER_LISTS.contains(&list)) {
            return "remove some that are not needed; this limit is for the whole cluster".to_owned();
        }
        self.fill(self.displayed().map_or(self.text().2, |[_, next]| next))
    }

    /// The code, message and next step as stored in a worker's record. The text must match the first release exactly,
    /// because replicas of that release may hold the same state.
    pub(crate) fn noted(&self) -> String {
        let (message, next) = (self.stored_message(), self.fill(self.text().2));
        format!("{}: {message}; {next}", self.code()).replace("policy set -f FILE", "policy set")
    }

    /// Adds the token's or session's name to a [`Code::RoleTooLow`] error, if the operator's own role would have been
    /// enough. This is for display only, so stored errors do not change.
    #[must_use]
    pub fn naming_credential(mut self, r: &dyn Read, shown: Fingerprint) -> Reject {
        let (Code::RoleTooLow, [_, _, needed]) = (self.kind(), self.args.as_slice()) else {
            return self;
        };
        let needed = crate::access::Role::parse(needed);
        let is_the_limit = |token: &crate::access::Token| {
            crate::access::operator(r, &token.operator).is_some_and(|owner| Some(owner.role()) >= needed)
        };
        if let Some(token) = crate::access::token(r, shown).filter(is_the_limit) {
            let noun = if token.is_browser() { "session" } else { "token" };
            self.args[0] = token.operator;
            self.args.extend([noun.to_owned(), token.name]);
        }
        self
    }

    fn text(&self) -> (Class, &'static str, &'static str) {
        const LIMITED: &str = "the {3} {4} of {0} has the role {1}, and this needs {2}";
        let is_role = self.number == Code::RoleTooLow.0;
        match code::find(self.number) {
            Some(_) if is_role && self.args.get(3).is_some_and(|noun| noun == "session") => (
                Class::Denied,
                LIMITED,
                "sign in again with that role: `palyra console --role {2}`",
            ),
            Some(_) if is_role && self.args.len() > 3 => (
                Class::Denied,
                LIMITED,
                "if the token is in PALYRA_TOKEN, run `unset PALYRA_TOKEN` to act with your own role; \
                 otherwise use a token made with `--role {2}`",
            ),
            Some(row) => (row.class, row.stored[0], row.stored[1]),
            None => (
                Class::Precondition,
                "a replica of a later version refused it, for a reason that is not known here",
                "look the code up in that version's manual, or ask the replica that leads",
            ),
        }
    }

    fn fill(&self, template: &str) -> String {
        let mut text = String::with_capacity(template.len());
        // A placeholder is a number in braces, with `@` for a time or `~` for a duration. Substitute in one pass,
        // because an argument may contain braces too.
        for (at, piece) in template.split(['{', '}']).enumerate() {
            let number = piece.trim_end_matches(['@', '~']);
            let arg = number
                .parse()
                .ok()
                .and_then(|number: usize| self.args.get(number));
            match arg {
                _ if at % 2 == 0 => text.push_str(piece),
                Some(ms) if piece.ends_with('~') => text.push_str(&ms.parse().map_or(ms.clone(), duration)),
                Some(ms) if piece != number => text.push_str(&date(ms)),
                Some(arg) => text.push_str(arg),
                None => text.push('…'),
            }
        }
        text
    }
}

/// Formats milliseconds since the Unix epoch as a UTC date and time.
fn date(ms: &str) -> String {
    let form = format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");
    let seconds = ms.parse::<i64>().map(|ms| ms / 1_000);
    let moment = seconds
        .ok()
        .and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    let date = moment.and_then(|moment| moment.format(form).ok());
    date.unwrap_or_else(|| ms.to_owned())
}

fn shown(arg: &str) -> String {
    let plain = |symbol: char| if symbol.is_control() { '\u{fffd}' } else { symbol };
    cut(
        arg.chars().take(limits::REJECT_ARG).map(plain).collect(),
        limits::REJECT_ARG,
    )
}

impl fmt::Display for Reject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.code(), self.message(), self.next())
    }
}

impl fmt::Debug for Reject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reject({} {:?})", self.code(), self.args)
    }
}

impl std::error::Error for Reject {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_error_messages_never_change() {
        for line in include_str!("../../tests/golden/messages.txt").lines() {
            let code = Code::all()
                .find(|code| line.starts_with(&code.to_string()))
                .unwrap();
            let hint = "apply may store this message: reword it with `displayed` in its row";
            assert_eq!(format!("{code} {}", code.row().stored[0]), line, "{hint}");
        }
    }

    #[test]
    fn error_shows_readable_durations_but_stores_milliseconds() {
        let reject = Reject::new(Code::BadDeadline, [&(30 * limits::DAY), &limits::DAY]);
        assert_eq!(reject.message(), "a deadline of 30d is over the limit of 24h");
        assert_eq!(
            reject.stored_message(),
            "a deadline of 2592000000 ms is over the limit of 86400000"
        );
        assert_eq!(
            [0, 600, 90_000, 120_000].map(duration),
            ["0ms", "600ms", "90s", "2m"]
        );
    }

    #[test]
    fn error_texts_stored_in_worker_records_never_change() {
        for line in include_str!("../../tests/golden/noted.txt").lines() {
            let code = Code::all().find(|code| line.starts_with(&code.to_string()));
            let kept = Reject {
                number: code.unwrap().0,
                args: ["A", "B", "C", "D"].map(str::to_owned).to_vec(),
            };
            assert_eq!(kept.noted(), line);
        }
    }
}
