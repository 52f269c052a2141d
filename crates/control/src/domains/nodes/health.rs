//! The handlers for health checks and silences. [`Fleet`] applies the silences for lists, warnings, metrics and
//! notifications, so that they agree.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use palyra_proto::check::v1 as wire;
use palyra_proto::common::v1::PageInfo;
use palyra_state::facts::{CHECK, Health, PREFIX, STATE};
use palyra_state::health::{self, Scope, Silence, SilenceRecord, Unsilence};
use palyra_state::labels::Selector;
use palyra_state::nodes::{self, NodeStatus};
use palyra_state::{Feature, Id, Read, cluster, failures, tables};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::{page_size, page_start};
use crate::base::{selector, viewer};
use crate::components::lists::selector_with;
use crate::control::Control;
use crate::domains::work::rollouts::selection::{self, Matcher, trusted_name};

/// The most checks on one page, apart from those of its last node.
const PAGE_ROWS: usize = 4_000;
/// The most groups in a response. Nodes choose the names of their checks, so there can be any number.
const GROUPS: usize = 100;

/// The fleet's health at one moment.
pub(crate) struct Fleet<'a> {
    view: &'a dyn Read,
    silences: Vec<(Matcher, SilenceRecord)>,
}

impl<'a> Fleet<'a> {
    pub(crate) fn at(view: &'a dyn Read, now: u64) -> Fleet<'a> {
        let silences = health::silences(view, now).into_iter();
        Fleet {
            view,
            silences: silences
                .map(|silence| {
                    (
                        Matcher::new(&silence.scope.selector, silence.teams.as_ref()),
                        silence,
                    )
                })
                .collect(),
        }
    }

    /// A node's checks. A revoked device has none.
    pub(crate) fn checks(&self, id: Id) -> Vec<wire::CheckInfo> {
        let Some(node) = trusted_name(self.view, id) else {
            return Vec::new();
        };
        let stale = nodes::node(self.view, id).is_none_or(|stored| stored.status() != NodeStatus::Online);
        let info = |(check, state, cause): (&str, Health, &str)| {
            let covering = self.silences.iter().filter(|(nodes, silence)| {
                silence.scope.check == check
                    && silence.scope.device_id.is_none_or(|only| only == id)
                    && nodes.matches(self.view, id)
            });
            wire::CheckInfo {
                node: node.clone(),
                device_id: id.to_string(),
                check: check.to_owned(),
                state: state.as_str().to_owned(),
                cause: cause.to_owned(),
                stale,
                silenced_until_ms: covering.map(|(_, silence)| silence.until).max().unwrap_or(0),
            }
        };
        nodes::reported_facts(self.view, id).checks().map(info).collect()
    }

    /// The checks that need attention: those that fail on an online node, and are not silenced.
    pub(crate) fn failing(&self, id: Id) -> Vec<wire::CheckInfo> {
        let mut checks = self.checks(id);
        checks.retain(|check| !is_ok(check) && !check.stale && check.silenced_until_ms == 0);
        checks
    }

    /// Groups the failing checks of these nodes by name and state. An empty `check` selects all names.
    fn groups(&self, ids: impl Iterator<Item = Id>, check: &str, label: &str) -> Vec<wire::CheckGroup> {
        let mut tallies = BTreeMap::<_, Tally>::new();
        for id in ids {
            let value = nodes::labels(self.view, id).remove(label).unwrap_or_default();
            for failing in self.failing(id) {
                if !check.is_empty() && failing.check != check {
                    continue;
                }
                let key = (Health::parse(&failing.state), failing.check.clone());
                tallies.entry(key).or_default().add(value.clone(), failing);
            }
        }
        let mut tallies = Vec::from_iter(tallies);
        tallies.sort_by_key(|((state, _), tally)| Reverse((*state, tally.group.nodes.values().sum::<u32>())));
        tallies
            .into_iter()
            .take(GROUPS)
            .map(|(_, tally)| tally.into_group())
            .collect()
    }
}

/// The failing checks that have one name and state.
#[derive(Default)]
struct Tally {
    group: wire::CheckGroup,
    /// For each cause, the number of checks that have it, and the first of them.
    causes: BTreeMap<String, (u32, wire::CheckInfo)>,
}

impl Tally {
    /// Counts a check of a node that has this value of the grouping label.
    fn add(&mut self, label_value: String, check: wire::CheckInfo) {
        *self.group.nodes.entry(label_value).or_default() += 1;
        let (count, _) = self.causes.entry(check.cause.clone()).or_insert((0, check));
        *count += 1;
    }

    /// Returns the group, with a check of the most frequent cause as its example.
    fn into_group(self) -> wire::CheckGroup {
        let causes = u32::try_from(self.causes.len()).unwrap_or(u32::MAX);
        let most_frequent = self.causes.into_values().max_by_key(|(count, _)| *count);
        wire::CheckGroup {
            causes,
            example: most_frequent.map(|(_, check)| check),
            ..self.group
        }
    }
}

pub(crate) fn is_ok(check: &wire::CheckInfo) -> bool {
    check.state == Health::Ok.as_str()
}

fn failure_info(view: &dyn Read, failure: failures::Failure) -> wire::FailureInfo {
    let (kind, name) = match failure.fact.strip_prefix(STATE) {
        Some(bundle) => ("bundle", bundle),
        None => ("check", failure.fact.strip_prefix(CHECK).unwrap_or_default()),
    };
    wire::FailureInfo {
        kind: kind.to_owned(),
        name: name.to_owned(),
        log: failures::excerpt(view, &failure),
        state: failure.state,
        cause: failure.cause,
        began_at_ms: failure.began_at,
        ended_at_ms: failure.ended_at,
    }
}

/// A check's name, which users also write as its fact.
fn name_of(typed: &str) -> String {
    let name = selector::name_of(typed);
    name.strip_prefix(&[PREFIX, CHECK].concat())
        .unwrap_or(&name)
        .to_owned()
}

fn scope_of(view: &dyn Read, check: &str, node: &str, typed: &str) -> Result<Scope, Error> {
    Ok(Scope {
        check: name_of(check),
        selector: selector_with(typed, Selector::parse_any_name)?.to_string(),
        device_id: (!node.is_empty())
            .then(|| selector::device(view, node))
            .transpose()?,
    })
}

const TRY_SELECTOR: &str = "try it: palyra node ls -l SELECTOR";

impl Control {
    /// Whether nodes may report their health checks.
    #[must_use]
    pub fn stores_checks(&self) -> bool {
        self.replica()
            .look(|state| cluster::has(state, Feature::HealthChecks))
    }

    /// Lists one page of the nodes' checks.
    pub async fn list_checks(
        &self,
        caller: &Caller,
        request: wire::ListChecksRequest,
    ) -> Result<wire::ListChecksResponse, Error> {
        viewer::check_selector(
            caller,
            &selector_with(&request.selector, Selector::parse_any_name)?,
        )?;
        let after = page_start(request.page.as_ref())?;
        let limit = page_size(request.page.as_ref());
        let (view, read) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let list = move || {
            let scope = scope_of(&view, &request.check, &request.node, &request.selector)?;
            if !scope.selector.is_empty() {
                selection::check(&view, &scope.selector, TRY_SELECTOR)?;
            }
            let label = request.group_by.trim();
            let ids = match scope.device_id {
                Some(id) => vec![id],
                None if !label.is_empty() => health::unhealthy(&view, None, usize::MAX),
                None if request.all => tables::FACTS.ids(&view, (), after, limit + 1),
                None => health::unhealthy(&view, after, limit + 1),
            };
            let fleet = Fleet::at(&view, now);
            let matcher = Matcher::new(&scope.selector, None);
            if !label.is_empty() {
                let ids = ids.into_iter().filter(|id| matcher.matches(&view, *id));
                return Ok(wire::ListChecksResponse {
                    groups: fleet.groups(ids, &scope.check, label),
                    read: Some(read),
                    ..Default::default()
                });
            }
            let is_wanted = |check: &wire::CheckInfo| {
                (request.all || !is_ok(check)) && (scope.check.is_empty() || check.check == scope.check)
            };
            let mut checks = Vec::new();
            let mut page = PageInfo::default();
            for (at, id) in ids.iter().enumerate() {
                if at == limit || checks.len() >= PAGE_ROWS {
                    page.next = ids[at - 1].to_string();
                    break;
                } else if matcher.matches(&view, *id) {
                    checks.extend(fleet.checks(*id).into_iter().filter(is_wanted));
                }
            }
            Ok(wire::ListChecksResponse {
                checks,
                page: Some(page),
                read: Some(read),
                groups: Vec::new(),
            })
        };
        self.lists().in_turn(list).await
    }

    /// Lists the present and past failures of one node, newest first.
    pub async fn list_failures(
        &self,
        _: &Caller,
        request: wire::ListFailuresRequest,
    ) -> Result<wire::ListFailuresResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let id = selector::device(&view, &request.node)?;
        let wanted = name_of(&request.check);
        let all = failures::of_node(&view, id, self.now_ms(&view)).into_iter().rev();
        let mut failures = Vec::from_iter(all.map(|failure| failure_info(&view, failure)));
        failures.retain(|failure| wanted.is_empty() || failure.name == wanted);
        Ok(wire::ListFailuresResponse {
            failures,
            stale: nodes::node(&view, id).is_none_or(|node| node.status() != NodeStatus::Online),
            read: Some(read),
        })
    }

    /// Lists the silences that have not expired.
    pub async fn list_silences(
        &self,
        _: &Caller,
        request: wire::ListSilencesRequest,
    ) -> Result<wire::ListSilencesResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let info = |silence: SilenceRecord| wire::SilenceInfo {
            teams: crate::base::teams::names(silence.teams.as_ref()),
            check: silence.scope.check,
            node: silence
                .scope
                .device_id
                .map(|id| selector::name_or_id(&view, id))
                .unwrap_or_default(),
            device_id: silence
                .scope
                .device_id
                .map(|id| id.to_string())
                .unwrap_or_default(),
            selector: silence.scope.selector,
            until_ms: silence.until,
            by: silence.by,
            reason: silence.reason,
        };
        let silences = health::silences(&view, self.now_ms(&view))
            .into_iter()
            .map(info)
            .collect();
        Ok(wire::ListSilencesResponse {
            silences,
            read: Some(read),
        })
    }

    /// Silences a check.
    pub async fn silence_check(
        &self,
        caller: &Caller,
        request: wire::SilenceCheckRequest,
    ) -> Result<wire::SilenceResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let (view, _) = self.read(None).await?;
        let scope = scope_of(&view, &request.check, &request.node, &request.selector)?;
        let ways = [scope.device_id.is_some(), !scope.selector.is_empty(), request.all];
        if ways.iter().filter(|is_given| **is_given).count() != 1 {
            return Err(Error::invalid(
                "selector",
                "the nodes must be given in one way",
                "give a node, -l or --all",
            ));
        }
        let own = scope.clone();
        let warnings = self.lists().in_turn(move || warnings(&view, &own)).await?;
        let command = Silence {
            id: self.fresh_id(),
            scope,
            duration_ms: request.duration_ms,
            reason: request.reason,
        };
        let written = self.write(request_id, caller.actor(), command).await?;
        Ok(wire::SilenceResponse {
            warnings,
            write: Some(written.info),
        })
    }

    /// Ends silences of a check.
    pub async fn unsilence_check(
        &self,
        caller: &Caller,
        request: wire::UnsilenceCheckRequest,
    ) -> Result<wire::SilenceResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let scope = scope_of(
            &self.read(None).await?.0,
            &request.check,
            &request.node,
            &request.selector,
        )?;
        let written = self
            .write(request_id, caller.actor(), Unsilence { scope })
            .await?;
        Ok(wire::SilenceResponse {
            warnings: Vec::new(),
            write: Some(written.info),
        })
    }
}

/// Checks the selector of a new silence, and warns if the silence may not cover what was meant.
fn warnings(view: &dyn Read, scope: &Scope) -> Result<Vec<String>, Error> {
    if !scope.selector.is_empty() {
        selection::check(view, &scope.selector, TRY_SELECTOR)?;
    }
    let matcher = Matcher::new(&scope.selector, None);
    let name = &scope.check;
    let has_check = |id| {
        matcher.matches(view, id)
            && nodes::reported_facts(view, id)
                .checks()
                .any(|(check, ..)| check == name)
    };
    let mut all = selection::selector_warnings(view, &scope.selector);
    let is_reported = match scope.device_id {
        Some(id) => has_check(id),
        None => selection::fleet(view, None).any(has_check),
    };
    if !is_reported {
        all.push(format!(
            "no selected node has the check {name} now; see `palyra node health --all`"
        ));
    }
    Ok(all)
}
