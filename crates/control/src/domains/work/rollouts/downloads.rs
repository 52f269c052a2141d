//! [`Downloads`]: estimates the bytes that an installation sends to each node, for previews.
//!
//! It compares the indexes of the archives in this replica's blob directory. Invariant: a version whose index it cannot
//! read counts as having nothing in common with the new one, so the estimate errs upwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use palyra_bundle::Version;
use palyra_bundle::pieces::Index;
use palyra_state::bundles::{self, Content, Part};
use palyra_state::{Id, Read, nodes};

use super::bundles::{Reported, archive_for};
use super::info::count;
use crate::components::blob_store::BlobStore;

/// The first agent that downloads only changes.
const FIRST_AGENT: &str = "0.5.0-0";
/// The most groups of nodes that get an estimate. Each one reads up to three indexes.
const GROUPS_MAX: usize = 8;

/// Nodes that would download the same.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    /// The current and the kept version. Empty if the node downloads the whole archive.
    installed: Vec<Version>,
    platform: String,
}

/// The source of the estimates. Its methods block on the disk.
#[derive(Clone)]
pub(crate) struct Downloads(pub(crate) Option<Arc<dyn BlobStore>>);

impl Downloads {
    /// Returns a line for each group of the nodes that lack the files of `content`.
    pub(crate) fn notes(
        &self,
        view: &dyn Read,
        content: &Content,
        nodes: impl Iterator<Item = Id>,
    ) -> Vec<String> {
        // A line about a few kilobytes would only be noise.
        if content
            .archives
            .iter()
            .all(|archive| archive.size < Index::ARCHIVE_MIN)
        {
            return Vec::new();
        }
        let mut groups = BTreeMap::<Group, u32>::new();
        for group in nodes.filter_map(|id| group_of(view, content, id)) {
            *groups.entry(group).or_default() += 1;
        }
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|(_, nodes)| std::cmp::Reverse(*nodes));
        let others: u32 = groups.iter().skip(GROUPS_MAX).map(|(_, nodes)| nodes).sum();
        let largest = groups.iter().take(GROUPS_MAX);
        let mut lines =
            Vec::from_iter(largest.filter_map(|(group, nodes)| self.describe(view, content, group, *nodes)));
        if others > 0 {
            lines.push(format!(
                "download: at most the whole bundle, on {}",
                count(others, "other node")
            ));
        }
        lines
    }

    fn describe(&self, view: &dyn Read, content: &Content, group: &Group, nodes: u32) -> Option<String> {
        let archive = archive_for(content, &group.platform)?;
        let whole = megabytes(content.head.size + archive.size);
        let nodes = count(nodes, "node");
        let Some(current) = group.installed.first() else {
            return Some(format!("download: {whole}, on {nodes}"));
        };
        Some(match self.changes(view, content, group) {
            Some(bytes) => {
                let part = megabytes(content.head.size + bytes.min(archive.size));
                format!("download: about {part} of {whole}, on {nodes} with {current}")
            }
            None => format!("download: at most {whole}, on {nodes} with {current}"),
        })
    }

    /// The bytes of the index, and of the pieces that the group's versions lack.
    fn changes(&self, view: &dyn Read, content: &Content, group: &Group) -> Option<u64> {
        let (index, index_size) = self.index(archive_for(content, &group.platform)?)?;
        let installed = group.installed.iter().filter_map(|version| {
            let earlier = bundles::bundle(view, &content.name, version.as_str())?;
            Some(self.index(archive_for(&earlier.content, &group.platform)?)?.0)
        });
        let installed = Vec::from_iter(installed);
        (!installed.is_empty()).then(|| index_size + index.lacking(&Vec::from_iter(&installed)))
    }

    fn index(&self, archive: &Part) -> Option<(Index, u64)> {
        let store = self.0.as_ref()?;
        let digest = archive.digest.to_bytes();
        let size = Index::size_in(&store.read_last(&digest, Index::TAIL)?, archive.size)?;
        Some((Index::decode(&store.read_last(&digest, size)?)?, size))
    }
}

/// Returns `None` for a node that has the version's files, or cannot install them.
fn group_of(view: &dyn Read, content: &Content, id: Id) -> Option<Group> {
    let node = nodes::node(view, id)?;
    let Reported { version, report } = Reported::of(view, id, &content.name);
    let mut installed = Vec::from_iter(version.into_iter().chain(report.kept));
    if installed.contains(&content.version.parse().ok()?) {
        return None;
    } else if node.agent_version.parse::<Version>().ok() < FIRST_AGENT.parse().ok() {
        installed.clear();
    }
    archive_for(content, &node.platform)?;
    Some(Group {
        installed,
        platform: node.platform,
    })
}

fn megabytes(bytes: u64) -> String {
    let tenths = bytes.div_ceil(100_000);
    format!("{}.{} MB", tenths / 10, tenths % 10)
}
