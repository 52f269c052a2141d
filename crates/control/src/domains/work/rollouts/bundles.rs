//! The checks and the preview's warnings for rollouts that install, roll back or remove a bundle.
//!
//! They explain early what the nodes would answer. They enforce nothing, because each agent checks a bundle itself.

use std::collections::BTreeMap;

use palyra_bundle::{ANY, Version};
use palyra_state::bundles::{Content, INSTALL, UPGRADE};
use palyra_state::rollouts::Start;
use palyra_state::{Read, facts, nodes};
use serde::Deserialize;

use super::info::count;
use super::results::Names;
use super::selection::selected;
use crate::base::error::Error;
use crate::domains::bundles::find;

/// The capabilities that an agent offers once its owner has listed trusted keys.
const CAPABILITIES: [&str; 4] = [INSTALL, "bundle.rollback", "bundle.remove", UPGRADE];

#[derive(Deserialize)]
struct Input {
    name: String,
    version: String,
    head: HeadInput,
}

#[derive(Deserialize)]
struct HeadInput {
    digest: String,
}

/// The reason why a node lacks this capability, and the remedy. `None` unless it is a capability for bundles.
pub(super) fn why_not_offered(capability: &str) -> Option<String> {
    let launcher = if capability == UPGRADE {
        ", and its agent must run under the launcher"
    } else {
        ""
    };
    CAPABILITIES.contains(&capability).then(|| {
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
    let installs = [INSTALL, UPGRADE].contains(&start.capability.as_str());
    let Some(Ok(input)) = installs.then(|| serde_json::from_slice::<Input>(&start.input)) else {
        return Ok(None);
    };
    let content = find(view, &input.name, &input.version)?.content;
    if input.head.digest != content.head.digest.to_string() {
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

/// Whether the bundle has an archive for a node's platform, which is written like `linux/x86_64`.
fn fits(content: &Content, platform: &str) -> bool {
    let (system, arch) = platform.split_once('/').unwrap_or((platform, ""));
    let exact = format!("{system}-{}", if arch == "arm" { "armv7" } else { arch });
    (content.archives.iter())
        .any(|archive| [exact.as_str(), system, ANY].contains(&archive.platform.as_str()))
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

/// Explains which selected nodes will be skipped, will fail, or have nothing to do.
pub(super) fn warnings(view: &dyn Read, start: &Start) -> Vec<String> {
    let Some(not_offered) = why_not_offered(&start.capability) else {
        return Vec::new();
    };
    let content = installed_by(view, start).ok().flatten();
    let (mut groups, mut is_missing) = (BTreeMap::<String, Names>::new(), false);
    for (id, name) in selected(view, &start.selection) {
        let node = nodes::node(view, id).unwrap_or_default();
        let is_offered = node.capability(&start.capability).is_some();
        is_missing |= !is_offered;
        let Some(content) = content.as_ref().filter(|_| is_offered) else {
            continue;
        };
        let reported = nodes::reported_facts(view, id)
            .values
            .remove(&facts::bundle(&content.name));
        let has = reported.and_then(|text| text.parse::<Version>().ok());
        let wanted = content.version.parse::<Version>().ok();
        let outcome = if !fits(content, &node.platform) {
            format!("will fail, because {}", lacks_platform(content))
        } else if has == wanted {
            format!("will keep {}, which is already installed", content.label())
        } else if has > wanted {
            format!(
                "will keep a newer version and fail, unless {} is the previous one",
                content.label()
            )
        } else {
            continue;
        };
        groups.entry(outcome).or_default().add(name);
    }
    let lines = groups.into_iter().map(|(outcome, names)| {
        let (total, shown) = (names.count, names.into_vec());
        let more = if total as usize > shown.len() { ", …" } else { "" };
        format!("{} {outcome}: {}{more}", count(total, "node"), shown.join(", "))
    });
    is_missing
        .then_some(not_offered)
        .into_iter()
        .chain(lines)
        .collect()
}
