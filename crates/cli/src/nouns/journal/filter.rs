//! The journal's filters: action, subject, actor, text and time.
//!
//! Replicas can search by all of them. Feeds and replicas of older releases support only some, so the same filter is
//! also applied to their rows here.

use std::collections::BTreeSet;

use clap::Args;
use palyra_client::ids::is_ulid;
use palyra_client::{Class, Client};
use palyra_proto::common::v1::{Page, Query};
use palyra_proto::journal::v1::{ListRowsRequest, ListRowsResponse, Row};
use palyra_proto::pairing::v1::ListCodesRequest;
use palyra_state::journal::audience::AUDIENCES;
use palyra_state::journal::{self, has_prefix};
use palyra_types::Feature;

use crate::shared::failure::{Failure, Result};
use crate::shared::lookup::{self, Kind, Resource};
use crate::shared::output::clock::parse_moment;
use crate::shared::output::note;
use crate::shared::output::table::ID_MIN;
use crate::shared::output::time::Moment;

/// The maximum number of ids listed in the error for an ambiguous partial id.
const NAMED: usize = 5;

/// The filter options as the user typed them.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub(super) struct FilterArgs {
    /// Show only rows that contain all these words in their actor, action, subject or details. Ignores case
    #[arg(
        short,
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    search: String,
    /// Show only actions with one of these prefixes, such as "node.,approval.". Can be repeated
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    action: Vec<String>,
    /// Show only audit rows: access, policy, secrets, certificates and membership
    #[arg(long, conflicts_with = "action")]
    audit: bool,
    /// Show only rows about this device (and its jobs), pairing code, job or operator. Give a name, id or partial id
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    subject: String,
    /// With --subject: leave out rows that only refer to it, such as those of a device's jobs
    #[arg(long, requires = "subject")]
    exact_subject: bool,
    /// Show only the actions of the operator or node with this name. `operator` matches all operators
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    actor: String,
    /// Show only rows from this time on. Examples: 2h (two hours ago), yesterday, 14:30, "2026-12-24 14:30"
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show only rows before this time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<String>,
}

/// The filter, with names resolved to the ids that rows contain.
#[derive(Debug, Default)]
pub(super) struct Filter {
    /// Prefixes of actions, separated by commas.
    action: String,
    subjects: BTreeSet<String>,
    exact_subject: bool,
    actors: BTreeSet<String>,
    /// The search words, in lower case.
    text: String,
    since: Option<Moment>,
    until: Option<Moment>,
}

impl FilterArgs {
    /// Whether `--since` was given. All rows from that time on are then shown by default.
    pub(super) fn has_beginning(&self) -> bool {
        self.since.is_some()
    }

    /// Builds the filter by parsing the times and looking up the names in the cluster.
    ///
    /// Fails on an invalid time or an ambiguous partial id.
    pub(super) async fn resolve(self, client: &Client) -> Result<Filter> {
        if self.exact_subject {
            crate::shared::features::require(client, Feature::OlderBehaviour, "--exact-subject").await?;
        }
        let subjects = subjects(client, &self.subject).await?;
        Ok(Filter {
            subjects,
            exact_subject: self.exact_subject,
            actors: actors(client, &self.actor).await,
            since: moment("--since", self.since.as_deref())?,
            until: moment("--until", self.until.as_deref())?,
            action: prefixes(&self.action, self.audit),
            text: self.search.to_lowercase(),
        })
    }
}

impl Filter {
    /// Whether the filter matches every row.
    pub(super) fn is_all(&self) -> bool {
        self.action.is_empty()
            && self.text.is_empty()
            && self.subjects.is_empty()
            && self.actors.is_empty()
            && self.since.is_none()
            && self.until.is_none()
    }

    /// Whether the replica that sent this response ignored part of the filter.
    pub(super) fn is_partly_applied(&self, answer: &ListRowsResponse) -> bool {
        !answer.filters_applied && (self.action.contains(',') || !self.subjects.is_empty())
    }

    /// The action prefixes to send with a feed request. Omits a list of several prefixes below feature level 5, where
    /// it would match nothing.
    pub(super) async fn prefix_for_feeds(&self, client: &Client) -> String {
        let is_known = !self.action.contains(',')
            || client
                .status()
                .await
                .is_ok_and(|it| Feature::JournalPrefixLists.is_in(it.feature_level));
        if is_known {
            self.action.clone()
        } else {
            String::new()
        }
    }

    /// Whether `row` matches the filter.
    pub(super) fn means(&self, row: &Row) -> bool {
        let (kind, name) = row.actor.split_once('/').unwrap_or((&row.actor, ""));
        let mut about = journal::subjects(&row.subject, &row.detail);
        has_prefix(&row.action, &self.action)
            && (self.subjects.is_empty() || about.any(|one| self.subjects.contains(one)))
            && (!self.exact_subject || self.subjects.contains(&row.subject))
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

    /// The request for one page of matching rows, newest first.
    pub(super) fn request(&self, after: String, limit: u32, counts: bool) -> ListRowsRequest {
        ListRowsRequest {
            read: None,
            page: Some(Page { after, limit }),
            action_prefix: self.action.clone(),
            subject: self.subjects.iter().cloned().collect(),
            exact_subject: self.exact_subject,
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

/// Joins action prefixes with commas. An unknown prefix only causes a warning, because a newer cluster may know it.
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
            "no known action starts with {prefix:?}; actions start with {}",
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

/// The `actor` values that `text` may refer to. Returns only `text` if the caller is not allowed to list devices.
async fn actors(client: &Client, text: &str) -> BTreeSet<String> {
    if text.is_empty() {
        return BTreeSet::new();
    }
    let devices = lookup::devices_like(client, text).await.unwrap_or_default();
    let mut all = called(&devices, text);
    all.insert(text.to_owned());
    all
}

/// The subject values that `text` may refer to. Empty if `text` is empty.
async fn subjects(client: &Client, text: &str) -> Result<BTreeSet<String>> {
    let upper = text.to_ascii_uppercase();
    if text.is_empty() {
        return Ok(BTreeSet::new());
    }
    if is_ulid(&upper) {
        return Ok(BTreeSet::from([upper]));
    }
    let mut known = codes(client).await;
    known.extend(lookup::devices_like(client, text).await.unwrap_or_default());
    known.extend(lookup::list(client, Kind::Pairing).await.unwrap_or_default());
    let mut all = called(&known, text);
    if all.is_empty() && may_be_part(text) {
        for kind in [Kind::Job, Kind::Run, Kind::Lease, Kind::Approval, Kind::Grant] {
            known.extend(lookup::list(client, kind).await.unwrap_or_default());
        }
        all.extend(part_of(&known, &upper)?);
    }
    // Rows identify operators and replicas by name.
    all.insert(text.to_owned());
    Ok(all)
}

/// All pairing codes, in any state. Each is named by its number, such as `C3`.
async fn codes(client: &Client) -> Vec<Resource> {
    let request = ListCodesRequest {
        all: true,
        ..ListCodesRequest::default()
    };
    let codes = client
        .list_codes(request)
        .await
        .map(|answer| answer.codes)
        .unwrap_or_default();
    let known = codes.into_iter().map(|code| Resource {
        id: code.id,
        name: format!("C{}", code.number),
        about: String::new(),
    });
    known.collect()
}

fn called(known: &[Resource], name: &str) -> BTreeSet<String> {
    let named = known.iter().filter(|one| one.name.eq_ignore_ascii_case(name));
    named.map(|one| one.id.clone()).collect()
}

fn may_be_part(text: &str) -> bool {
    text.len() >= ID_MIN && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// The id that starts or ends with `upper`, if any. Fails if several do.
fn part_of(known: &[Resource], upper: &str) -> Result<Option<String>> {
    let is_part = |id: &&str| id.starts_with(upper) || id.ends_with(upper);
    let ids: BTreeSet<&str> = known.iter().map(|one| one.id.as_str()).filter(is_part).collect();
    if ids.len() < 2 {
        return Ok(ids.first().map(|id| (*id).to_owned()));
    }
    let shown: Vec<&str> = ids.iter().copied().take(NAMED).collect();
    let message = format!(
        "{upper} is ambiguous: it is part of {} ids: {}",
        ids.len(),
        shown.join(", ")
    );
    Err(Failure::local(
        Class::Conflict,
        message,
        "type more of the id, or all of it",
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
    fn journal_filter_matches_rows_by_actor_subject_and_time() {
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
    fn error_for_an_ambiguous_partial_id_lists_the_matching_ids() {
        let known = [(WEB, "web-1"), (JOB, "")].map(|(id, name)| Resource {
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
    fn error_for_an_invalid_time_includes_the_option_name() {
        let refused = moment("--since", Some("soon")).unwrap_err();
        assert!(refused.words().starts_with("--since: "), "{}", refused.words());
        assert_eq!(refused.exit_code(), 2);
    }
}
