//! Rollouts that install, roll back or remove a bundle: their checks, warnings and versions ([`Versions`]).
//!
//! The checks explain early what the nodes would answer; each agent checks a bundle itself. Invariant: a rollout
//! downgrades a node only from a version that its preview named.

use std::collections::BTreeMap;

use palyra_bundle::{ANY, Report, Version};
use palyra_state::bundles::{Content, Part};
use palyra_state::names::{AGENT, BUNDLE_CAPABILITIES, INSTALL, KEYS, ROLLBACK, UNINSTALL, UPGRADE};
use palyra_state::rollouts::{self, Rollout, Selection, Start};
use palyra_state::{Feature, Id, Read, cluster, facts, nodes};
use serde::Deserialize;

use super::changes::Change;
use super::info::count;
use super::results::Names;
use super::selection::selected;
use crate::base::error::Error;
use crate::domains::bundles::find;
use crate::domains::work::deployments;

#[derive(Deserialize)]
struct Input {
    name: String,
    version: Option<Version>,
    head: Option<HeadInput>,
}

#[derive(Deserialize)]
struct HeadInput {
    digest: String,
}

/// What a node reports about a bundle.
pub(crate) struct Reported {
    pub(crate) version: Option<Version>,
    pub(crate) report: Report,
}

impl Reported {
    pub(crate) fn of(view: &dyn Read, id: Id, name: &str) -> Reported {
        Reported::among(&nodes::reported_facts(view, id), name)
    }

    /// Like [`Reported::of`], for facts that are already decoded.
    pub(crate) fn among(reported: &nodes::Facts, name: &str) -> Reported {
        let values = &reported.values;
        let state = values.get(&[facts::STATE, name].concat());
        Reported {
            version: values.get(&facts::bundle(name)).and_then(|it| it.parse().ok()),
            report: state.map(|it| Report::parse(it)).unwrap_or_default(),
        }
    }
}

/// The versions that a rollout of a bundle installs and may replace.
pub(crate) struct Versions {
    capability: String,
    input: Input,
    /// The newest version on which the job may run; `None` if it may run on any.
    limit: Option<Version>,
}

impl Versions {
    /// `None` unless the capability changes a bundle.
    fn new(capability: &str, input: &[u8], replaces_up_to: &str) -> Option<Versions> {
        let input = BUNDLE_CAPABILITIES
            .contains(&capability)
            .then(|| serde_json::from_slice::<Input>(input).ok())??;
        let installed = input.head.as_ref().and(input.version.clone());
        Some(Versions {
            capability: capability.to_owned(),
            limit: installed.max(replaces_up_to.parse().ok()),
            input,
        })
    }

    pub(crate) fn of(view: &dyn Read, it: &Rollout) -> Option<Versions> {
        let input = BUNDLE_CAPABILITIES
            .contains(&it.capability.as_str())
            .then(|| rollouts::input(view, it.id))??;
        Versions::new(&it.capability, &input, &it.replaces_up_to)
    }

    pub(crate) fn of_start(start: &Start) -> Option<Versions> {
        Versions::new(&start.capability, &start.input, &start.replaces_up_to)
    }

    /// The version that the node reports.
    fn on(&self, view: &dyn Read, device_id: Id) -> Option<Version> {
        let name = if self.capability == UPGRADE {
            "agent_version".to_owned()
        } else {
            facts::bundle(&self.input.name)
        };
        nodes::facts(view, device_id).get(&name)?.parse().ok()
    }

    /// Whether the node has the version already, and whether it has one that the rollout may not replace.
    pub(crate) fn compare(&self, view: &dyn Read, device_id: Id) -> (bool, bool) {
        let has = self.on(view, device_id);
        let is_newer =
            self.limit.is_some() && has > self.limit && cluster::has(view, Feature::OrderedChanges);
        (has.is_some() && has == self.input.version, is_newer)
    }

    /// Whether the rollout installs a bundle that declares this capability, or an MCP server that may offer it.
    pub(crate) fn brings(&self, view: &dyn Read, capability: &str) -> bool {
        let version = self.input.version.as_ref().filter(|_| self.capability == INSTALL);
        let found = version.and_then(|version| find(view, &self.input.name, version.as_str()).ok());
        cluster::has(view, Feature::OrderedChanges) && found.is_some_and(|it| it.content.declares(capability))
    }
}

/// If a deployment would undo this change of a bundle on one of these nodes, returns the cause and the next command.
pub(crate) fn claim(
    view: &dyn Read,
    capability: &str,
    input: &[u8],
    nodes: &Selection,
) -> Option<(String, String)> {
    deployments::preview::claim(view, &Versions::new(capability, input, "")?.input.name, nodes)
}

/// Like [`claim`], for a single job.
pub(crate) fn claim_of_job(
    view: &dyn Read,
    job: &palyra_state::dispatch::Submit,
) -> Option<(String, String)> {
    let node = Selection {
        nodes: vec![job.device_id],
        ..Selection::default()
    };
    claim(view, &job.capability, &job.payload, &node)
}

/// If a single job installs an older version than its node has, returns the node's version and that one.
pub(crate) fn downgrade(view: &dyn Read, job: &palyra_state::dispatch::Submit) -> Option<(Version, Version)> {
    let own = Versions::new(&job.capability, &job.payload, "")?;
    let (has, wanted) = (own.on(view, job.device_id)?, own.limit?);
    (has > wanted && cluster::has(view, Feature::OrderedChanges)).then_some((has, wanted))
}

/// The warning about a [`downgrade`].
pub(super) fn downgrade_warning(view: &dyn Read, job: &palyra_state::dispatch::Submit) -> Option<String> {
    let (has, wanted) = downgrade(view, job)?;
    let data = data_note(&Versions::new(&job.capability, &job.payload, "")?.input.name);
    Some(format!(
        "this job asks the node to go back from {has} to {wanted}{data}"
    ))
}

/// Whether the rollout installs the bundle that declares its check.
pub(crate) fn brings_check(view: &dyn Read, start: &Start) -> bool {
    Versions::of_start(start).is_some_and(|it| it.brings(view, &start.pace.check))
}

/// Fills in the bundle of an operator's rollout, and the newest version that its preview says it replaces. An upgrade
/// of the agent replaces a newer version only with `--rollback`.
pub(super) fn describe(view: &dyn Read, start: &mut Start) {
    let Some(own) = Versions::of_start(start).filter(|_| cluster::has(view, Feature::OrderedChanges)) else {
        return;
    };
    let version = own.input.version.iter().map(|version| format!("@{version}"));
    start.bundle = String::from_iter(own.input.name.chars().take(palyra_state::limits::NAME_MAX))
        + &String::from_iter(version);
    if own.capability == UNINSTALL || (own.capability == UPGRADE && own.input.head.is_some()) {
        return;
    }
    let installed = selected(view, &start.selection).filter_map(|(id, _)| own.on(view, id));
    let open = Change::of_start(start).overlapping(view, rollouts::open(view));
    let coming = open
        .iter()
        .filter_map(|(_, it)| Versions::of(view, it)?.input.version);
    start.replaces_up_to = installed
        .chain(coming)
        .max()
        .map(String::from)
        .unwrap_or_default();
}

/// The reason why a node lacks this capability, and the remedy. `None` unless it is a capability for bundles.
pub(super) fn why_not_offered(capability: &str) -> Option<String> {
    let launcher = if capability == UPGRADE {
        ", and its agent must run under the launcher"
    } else {
        ""
    };
    BUNDLE_CAPABILITIES.contains(&capability).then(|| {
        format!(
            "a node offers {capability} only if its owner has listed trusted keys (`palyra node run --trusted-keys \
             FILE`, default /etc/palyra/trusted-keys.toml){launcher}; agents of earlier releases never offer it"
        )
    })
}

/// The version that the rollout installs; `None` for any other rollout.
///
/// Fails if the input is not that of a version in the catalog, so that an approver sees a name and a version that
/// belong to the digest.
pub(super) fn installed_by(view: &dyn Read, start: &Start) -> Result<Option<Content>, Error> {
    let input = Versions::of_start(start).map(|it| it.input);
    let Some(Input {
        name,
        version: Some(version),
        head: Some(head),
    }) = input
    else {
        return Ok(None);
    };
    let bundle = find(view, &name, version.as_str())?;
    let is_known = bundle.heads().any(|digest| digest.to_string() == head.digest);
    let content = bundle.content;
    if !is_known {
        let label = content.label();
        let cause = format!(
            "the head of {label} is {}, and the input names another",
            content.head.digest
        );
        return Err(Error::invalid(
            "input",
            cause,
            format!("use `palyra bundle install {label} -l SELECTOR`"),
        ));
    }
    Ok(Some(content))
}

/// The archive that a node takes. Its platform is written like `linux/x86_64`.
pub(super) fn archive_for<'a>(content: &'a Content, platform: &str) -> Option<&'a Part> {
    let (system, arch) = platform.split_once('/').unwrap_or((platform, ""));
    let exact = format!("{system}-{}", if arch == "arm" { "armv7" } else { arch });
    let find = |wanted: &str| content.archives.iter().find(|archive| archive.platform == wanted);
    [exact.as_str(), system, ANY].into_iter().find_map(find)
}

fn fits(content: &Content, platform: &str) -> bool {
    archive_for(content, platform).is_some()
}

fn lacks_platform(content: &Content) -> String {
    let platforms = Vec::from_iter(content.archives.iter().map(|archive| archive.platform.as_str()));
    format!("{} has files only for {}", content.label(), platforms.join(", "))
}

/// Refuses an installation unless the bundle has files for some selected node that can install it.
pub(super) fn check_platforms(view: &dyn Read, start: &Start) -> Result<(), Error> {
    let Some(content) = installed_by(view, start)? else {
        return Ok(());
    };
    let records = selected(view, &start.selection).filter_map(|(id, _)| nodes::node(view, id));
    let mut able = records.filter(|node| node.capability(&start.capability).is_some());
    if able.any(|node| fits(&content, &node.platform)) {
        return Ok(());
    }
    Err(Error::invalid(
        "selector",
        format!(
            "{}, and no selected node has such a platform",
            lacks_platform(&content)
        ),
        "see the nodes' platforms with `palyra node ls -o wide`",
    ))
}

/// Formats groups of nodes, each after its count and before some names.
pub(crate) fn lines(groups: BTreeMap<String, Names>) -> Vec<String> {
    let line = |(outcome, names): (String, Names)| {
        let (total, shown) = (names.count, names.into_vec());
        let more = if total as usize > shown.len() { ", …" } else { "" };
        format!("{} {outcome}: {}{more}", count(total, "node"), shown.join(", "))
    };
    groups.into_iter().map(line).collect()
}

/// Returns warnings about the selected nodes that will be skipped, fail, go back or have nothing to do, and notes.
pub(super) fn findings(view: &dyn Read, start: &Start) -> (Vec<String>, Vec<String>) {
    let Some(not_offered) = why_not_offered(&start.capability) else {
        return Default::default();
    };
    let (versions, content) = (
        Versions::of_start(start),
        installed_by(view, start).ok().flatten(),
    );
    let (mut groups, mut undone) = (BTreeMap::<String, Names>::new(), BTreeMap::<String, Names>::new());
    let mut is_missing = false;
    for (id, name) in selected(view, &start.selection) {
        let node = nodes::node(view, id).unwrap_or_default();
        let is_offered = node.capability(&start.capability).is_some();
        is_missing |= !is_offered;
        let Some(versions) = versions
            .as_ref()
            .filter(|it| is_offered && !it.compare(view, id).1)
        else {
            continue;
        };
        let (has, wanted) = (versions.on(view, id), &versions.input.version);
        match (&content, has) {
            (Some(content), has) => {
                let kept = (has == *wanted)
                    .then(|| format!("will keep {}, which is already installed", content.label()));
                let reported = Reported {
                    version: has,
                    ..Reported::of(view, id, &content.name)
                };
                if let Some(outcome) = outcome(content, &node, &reported).or(kept) {
                    groups.entry(outcome).or_default().add(name);
                }
            }
            (None, Some(has)) if start.capability != UNINSTALL && Some(&has) != wanted.as_ref() => {
                undone
                    .entry(format!(
                        "will go back from {has}{}",
                        data_note(&versions.input.name)
                    ))
                    .or_default()
                    .add(name);
            }
            _ => {}
        }
    }
    let (mut warnings, mut notes) = (lines(groups), lines(undone));
    warnings.splice(..0, is_missing.then_some(not_offered));
    if let Some(versions) = versions.filter(|_| start.capability == ROLLBACK && notes.len() > 1) {
        warnings.append(&mut notes);
        let name = versions.input.name;
        warnings.push(format!(
            "to undo only one version, select its nodes: -l bundle.{name}=VERSION"
        ));
    }
    (warnings, notes)
}

/// Says why installing `content` on a node fails or goes back; `None` for an ordinary installation.
pub(crate) fn outcome(content: &Content, node: &nodes::Node, reported: &Reported) -> Option<String> {
    let (label, agent) = (content.label(), node.agent_version.parse::<Version>().ok());
    if !fits(content, &node.platform) {
        Some(format!("will fail, because {}", lacks_platform(content)))
    } else if agent < content.oldest_agent.parse().ok() {
        let oldest = &content.oldest_agent;
        Some(format!(
            "will fail, because {label} needs an agent of version {oldest} or later"
        ))
    } else {
        going_back(content, reported)
    }
}

/// The end of a sentence about going back to an older version, which may be unable to read a newer one's data.
fn data_note(bundle: &str) -> &'static str {
    if [AGENT, KEYS].contains(&bundle) {
        ""
    } else {
        " (the application's data stay as they are now)"
    }
}

/// What a node does with a version that is older than one that it has had.
fn going_back(content: &Content, Reported { version, report }: &Reported) -> Option<String> {
    let wanted: &Version = &content.version.parse().ok()?;
    let label = content.label();
    let data = data_note(&content.name);
    let highest = report
        .highest
        .as_ref()
        .or(version.as_ref())
        .filter(|it| *it > wanted)?;
    let newer = version.as_ref().filter(|it| *it > wanted);
    match (&report.highest, &report.kept) {
        _ if version.as_ref() == Some(wanted) => None,
        (_, Some(kept)) if kept == wanted => {
            newer.map(|it| format!("will go back from {it} to {label}{data}"))
        }
        (None, _) => Some(format!(
            "will be downgraded from {highest} if {label} is the previous version, and fail otherwise{data}"
        )),
        _ => Some(format!(
            "will refuse {label} (N1265), which is older than {highest} and no longer kept. Pack the old files with a \
             version above {highest}, and use that"
        )),
    }
}
