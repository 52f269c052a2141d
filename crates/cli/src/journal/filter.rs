//! Which rows of the journal a person means: what was done, to what, by whom, and when.
//!
//! Replicas search by all of it. Feeds, and replicas of older releases, know only a part of the filter, so
//! the same filter is applied to their rows here.

use std::collections::BTreeSet;

use clap::Args;
use palyra_client::ids::is_ulid;
use palyra_client::{Class, Client};
use palyra_proto::common::v1::{Page, Query};
use palyra_proto::journal::v1::{ListRowsRequest, ListRowsResponse, Row};
use palyra_proto::pairing::v1::ListCodesRequest;
use palyra_state::journal::audience::AUDIENCES;
use palyra_state::journal::{self, RELATED, has_prefix};

use crate::failure::{Failure, Result};
use crate::known::{self, Kind, Known};
use crate::output::clock::parse_moment;
use crate::output::note;
use crate::output::table::ID_MIN;
use crate::output::time::Moment;

/// How many ids are named when a part of one is that of several.
const NAMED: usize = 5;

/// Which rows are asked for, as it is typed.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub(super) struct Ask {
    /// Only rows with all of these words, in any case: in actor, action, subject or details
    #[arg(
        short,
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    search: String,
    /// Only actions with one of these prefixes, for example "node.,approval."; may be repeated
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    action: Vec<String>,
    /// Only audit rows: access, policy, secrets, certificates and membership
    #[arg(long, conflicts_with = "action")]
    audit: bool,
    /// Only rows about this device and its jobs, or this code, job or operator: its name, its id, or a part of that
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    subject: String,
    /// Only what this operator or node did, by name; `operator` means all operators
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    actor: String,
    /// Only rows from this time on: 2h, yesterday, 14:30, 2026-12-24, "2026-12-24 14:30"
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only rows before this time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<String>,
}

/// The same with names replaced by what rows hold.
#[derive(Debug, Default)]
pub(super) struct Filter {
    /// Prefixes of actions, separated by commas.
    action: String,
    subjects: BTreeSet<String>,
    actors: BTreeSet<String>,
    /// In lower case.
    text: String,
    since: Option<Moment>,
    until: Option<Moment>,
}

impl Ask {
    /// Whether a beginning is named, so that all rows from there on are wanted.
    pub(super) fn has_beginning(&self) -> bool {
        self.since.is_some()
    }

    /// What it means in this cluster.
    ///
    /// Errors: a time that is none; a part of several ids.
    pub(super) async fn resolve(self, client: &Client) -> Result<Filter> {
        let subjects = subjects(client, &self.subject).await?;
        Ok(Filter {
            subjects,
            actors: actors(client, &self.actor).await,
            since: moment("--since", self.since.as_deref())?,
            until: moment("--until", self.until.as_deref())?,
            action: prefixes(&self.action, self.audit),
            text: self.search.to_lowercase(),
        })
    }
}

impl Filter {
    /// Whether every row is meant.
    pub(super) fn is_all(&self) -> bool {
        self.action.is_empty()
            && self.text.is_empty()
            && self.subjects.is_empty()
            && self.actors.is_empty()
            && self.since.is_none()
            && self.until.is_none()
    }

    /// Whether the replica that gave this answer has ignored a part of the filter.
    pub(super) fn is_partly_applied(&self, answer: &ListRowsResponse) -> bool {
        !answer.filters_applied && (self.action.contains(',') || !self.subjects.is_empty())
    }

    /// The prefixes that a feed is asked for. Several match nothing at an older release, which may serve below level 5.
    pub(super) async fn prefix_for_feeds(&self, client: &Client) -> String {
        let is_known =
            !self.action.contains(',') || client.status().await.is_ok_and(|it| it.feature_level >= 5);
        if is_known {
            self.action.clone()
        } else {
            String::new()
        }
    }

    /// Whether this row is meant.
    pub(super) fn means(&self, row: &Row) -> bool {
        let (kind, name) = row.actor.split_once('/').unwrap_or((&row.actor, ""));
        let mut about = RELATED
            .iter()
            .filter_map(|name| row.detail.get(*name))
            .chain([&row.subject]);
        has_prefix(&row.action, &self.action)
            && (self.subjects.is_empty() || about.any(|one| self.subjects.contains(one)))
            && (self.actors.is_empty()
                || [&row.actor, kind, name]
                    .iter()
                    .any(|one| self.actors.contains(*one)))
            && self.since.is_none_or(|since| row.at_ms >= since.0)
            && self.until.is_none_or(|until| row.at_ms < until.0)
            && self.text.split_whitespace().all(|word| {
                let mut texts = [&row.actor, &row.action, &row.subject]
                    .into_iter()
                    .chain(row.detail.values());
                texts.any(|text| text.to_lowercase().contains(word))
            })
    }

    /// The request for one page of the rows that are meant, newest first.
    pub(super) fn request(&self, after: String, limit: u32, counts: bool) -> ListRowsRequest {
        ListRowsRequest {
            read: None,
            page: Some(Page { after, limit }),
            action_prefix: self.action.clone(),
            subject: self.subjects.iter().cloned().collect(),
            actor: self.actors.iter().cloned().collect(),
            query: Some(Query {
                text: self.text.clone(),
                since_ms: self.since.map_or(0, |since| since.0),
                until_ms: self.until.map_or(0, |until| until.0.max(1)),
                descending: true,
                counts,
                ..Query::default()
            }),
        }
    }
}

/// The prefixes as replicas take them. One that matches no action gets a warning only, since the cluster may be newer.
fn prefixes(given: &[String], audit: bool) -> String {
    let actions = || AUDIENCES.iter().map(|known| known.action);
    if audit {
        let audited = actions().filter(|action| journal::Class::of(action) != journal::Class::Routine);
        return audited.collect::<Vec<_>>().join(",");
    }
    for prefix in given
        .iter()
        .filter(|prefix| !actions().any(|action| has_prefix(action, prefix)))
    {
        let mut domains: Vec<&str> = actions().filter_map(|action| action.split('.').next()).collect();
        domains.dedup();
        note(&format!(
            "no known action begins with {prefix:?}; they begin with {}",
            domains.join(", ")
        ));
    }
    given.join(",")
}

fn moment(option: &str, text: Option<&str>) -> Result<Option<Moment>> {
    let read = text.map(parse_moment).transpose();
    read.map_err(|problem| {
        Failure::usage(
            format!("{option}: {problem}"),
            "palyra journal tail --since yesterday",
        )
    })
}

/// What rows call their actors when a person says `text`. Who cannot list devices still has the word itself.
async fn actors(client: &Client, text: &str) -> BTreeSet<String> {
    if text.is_empty() {
        return BTreeSet::new();
    }
    let devices = known::devices_like(client, text).await.unwrap_or_default();
    let mut all = called(&devices, text);
    all.insert(text.to_owned());
    all
}

/// The subjects that a person means with `text`; none when it is empty.
async fn subjects(client: &Client, text: &str) -> Result<BTreeSet<String>> {
    let upper = text.to_ascii_uppercase();
    if text.is_empty() {
        return Ok(BTreeSet::new());
    }
    if is_ulid(&upper) {
        return Ok(BTreeSet::from([upper]));
    }
    let mut known = codes(client).await;
    known.extend(known::devices_like(client, text).await.unwrap_or_default());
    known.extend(known::list(client, Kind::Pairing).await.unwrap_or_default());
    let mut all = called(&known, text);
    if all.is_empty() && may_be_part(text) {
        for kind in [Kind::Job, Kind::Run, Kind::Lease, Kind::Approval, Kind::Grant] {
            known.extend(known::list(client, kind).await.unwrap_or_default());
        }
        all.extend(part_of(&known, &upper)?);
    }
    // Operators and replicas are called so in the rows themselves.
    all.insert(text.to_owned());
    Ok(all)
}

/// Codes of each state, by their number.
async fn codes(client: &Client) -> Vec<Known> {
    let request = ListCodesRequest {
        all: true,
        ..ListCodesRequest::default()
    };
    let codes = client
        .list_codes(request)
        .await
        .map(|answer| answer.codes)
        .unwrap_or_default();
    let known = codes.into_iter().map(|code| Known {
        id: code.id,
        name: format!("C{}", code.number),
        about: String::new(),
    });
    known.collect()
}

fn called(known: &[Known], name: &str) -> BTreeSet<String> {
    let named = known.iter().filter(|one| one.name.eq_ignore_ascii_case(name));
    named.map(|one| one.id.clone()).collect()
}

fn may_be_part(text: &str) -> bool {
    text.len() >= ID_MIN && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// The one id that begins or ends so, if there is any.
fn part_of(known: &[Known], upper: &str) -> Result<Option<String>> {
    let is_part = |id: &&str| id.starts_with(upper) || id.ends_with(upper);
    let ids: BTreeSet<&str> = known.iter().map(|one| one.id.as_str()).filter(is_part).collect();
    if ids.len() < 2 {
        return Ok(ids.first().map(|id| (*id).to_owned()));
    }
    let shown: Vec<&str> = ids.iter().copied().take(NAMED).collect();
    let message = format!("{upper} is a part of {} ids: {}", ids.len(), shown.join(", "));
    Err(Failure::local(
        Class::Conflict,
        message,
        "type more of it, or the whole",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
    const JOB: &str = "01ARZ3NDEKTSV4RRFFQ70G5FBW";

    fn row(at_ms: u64, actor: &str, subject: &str) -> Row {
        Row {
            at_ms,
            actor: actor.to_owned(),
            action: "node.attached".to_owned(),
            subject: subject.to_owned(),
            ..Row::default()
        }
    }

    fn set(words: &[&str]) -> BTreeSet<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn rows_are_meant_by_whom_about_what_and_when() {
        let by = |words| Filter {
            actors: set(words),
            ..Filter::default()
        };
        let anna = row(5, "operator/anna", WEB);
        for (words, meant) in [
            (&["anna"][..], true),
            (&["operator"], true),
            (&["operator/anna"], true),
            (&["bert"], false),
            (&["node"], false),
        ] {
            assert_eq!(by(words).means(&anna), meant, "{words:?}");
        }
        assert!(by(&["web-1", WEB]).means(&row(5, &format!("node/{WEB}"), "x")));
        let between = Filter {
            since: Some(Moment(5)),
            until: Some(Moment(7)),
            subjects: set(&[WEB, "web-1"]),
            ..Filter::default()
        };
        let meant = |at| between.means(&row(at, "system", WEB));
        assert_eq!([4, 5, 6, 7].map(meant), [false, true, true, false]);
        assert!(!between.means(&row(5, "system", JOB)));
        assert!(Filter::default().is_all() && !between.is_all());
    }

    #[test]
    fn a_part_of_two_ids_is_refused_with_both() {
        let known = [(WEB, "web-1"), (JOB, "")].map(|(id, name)| Known {
            id: id.to_owned(),
            name: name.to_owned(),
            about: String::new(),
        });
        assert_eq!(called(&known, "Web-1"), set(&[WEB]));
        assert_eq!(part_of(&known, "9G5FAV").unwrap().as_deref(), Some(WEB));
        assert_eq!(part_of(&known, "XXXXXX").unwrap(), None);
        let refused = part_of(&known, "01ARZ3").unwrap_err();
        assert!(refused.words().contains(WEB) && refused.words().contains(JOB));
        assert_eq!(refused.exit_code(), 11);
    }

    #[test]
    fn a_time_that_is_none_names_its_option() {
        let refused = moment("--since", Some("soon")).unwrap_err();
        assert!(refused.words().starts_with("--since: "), "{}", refused.words());
        assert_eq!(refused.exit_code(), 2);
    }
}
