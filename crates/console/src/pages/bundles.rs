//! The page that lists bundles with the number of nodes that have each version, and the page of one version.

use palyra_proto::bundle::v1::{GetBundleResponse, ListBundlesResponse};
use palyra_proto::node::v1::NodeInfo;
use palyra_state::bundles::{AGENT, INSTALL, UPGRADE};
use palyra_state::facts;

use super::labels::tag;
use crate::params::Params;
use crate::view::{Line, Page, Section, Span, actor, link, mono, quiet, row, text, time};
use crate::visit::{Result, Visit};
use crate::words::{count, quoted, size};

/// The most bundles that a node's row shows. The node's page shows all of them.
const IN_ROW: usize = 3;

fn versions_link(name: &str) -> Span {
    link(Params::of("name", name).at("bundles"), name)
}

fn version_link(name: &str, version: &str) -> Span {
    link(
        Params::of("name", name).and("version", version).at("bundles"),
        version,
    )
}

/// A link to the nodes that have this version.
fn nodes_link(name: &str, version: &str, shown: &str) -> Span {
    tag(
        &format!("{}{}", facts::PREFIX, facts::bundle(name)),
        version,
        shown,
    )
}

fn words(all: &[String]) -> Line {
    all.iter().map(mono).collect()
}

/// Lists all versions, or with `name` in the URL those of one bundle. With `version` too, shows that version.
pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    if view.has("version") {
        return one(visit, view).await;
    }
    let request = view.only(&["name"]).and("after", view.get("after"));
    let found: ListBundlesResponse = visit.ask("BundleService/ListBundles", request).await?;
    let rows = found.bundles.iter().map(|it| {
        let is_pushed = !it.pushed_by.is_empty();
        let platforms = it.archives.iter().map(|archive| archive.platform.as_str());
        let nodes = nodes_link(&it.name, &it.version, &count(it.nodes.into(), "node"));
        row![format!("{}@{}", it.name, it.version);
            [versions_link(&it.name)],
            [if is_pushed { version_link(&it.name, &it.version) } else { text(&it.version) }],
            [nodes.when(it.nodes > 0), quiet("no node").when(it.nodes == 0)],
            [text(platforms.collect::<Vec<_>>().join(", "))],
            [text(count(it.signers.len() as u64, "signature")).when(is_pushed)],
            [time(it.pushed_at_ms), actor(&it.pushed_by), quiet("not in the cluster").when(!is_pushed)],
        ]
    });
    let next = found.page.unwrap_or_default().next;
    let more = link(Params::of("after", &next).at("bundles"), "Next page");
    let headings = [
        "Bundle",
        "Version",
        "Installed on",
        "Platforms~",
        "Signed~",
        "Pushed~",
    ];
    let command = match view.get("name") {
        "" => "palyra bundle ls".to_owned(),
        name => format!("palyra bundle ls {}", quoted(name)),
    };
    let table = Section::table("Versions", &headings, rows.collect())
        .aside(vec![more.when(!next.is_empty())])
        .command(&command);
    // The page does not refresh itself, because counting reads the facts of every node.
    Ok(Page::new("bundles", "Bundles", Vec::new(), vec![table]).still())
}

async fn one(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let request = view.only(&["name", "version"]);
    let found: GetBundleResponse = visit.ask("BundleService/GetBundle", request).await?;
    let it = found.bundle.unwrap_or_default();
    let label = format!("{}@{}", it.name, it.version);
    let owner = if it.owner.is_empty() { "admins" } else { &it.owner };
    let facts = vec![
        ("Bundle", vec![versions_link(&it.name)]),
        (
            "Nodes",
            vec![nodes_link(&it.name, &it.version, "with this version")],
        ),
        ("Capabilities", words(&it.capabilities)),
        ("Signed by", words(&it.signers)),
        ("Manifest SHA-256", vec![mono(&it.manifest_digest)]),
        ("Head SHA-256", vec![mono(&it.head_digest)]),
        ("Pushed", vec![time(it.pushed_at_ms), actor(&it.pushed_by)]),
        ("Owner", vec![text(owner)]),
    ];
    let rows = (it.archives.iter())
        .map(|one| row![one.platform; [text(&one.platform)], [text(size(one.size))], [mono(&one.digest)]]);
    let (capability, command) = match it.name.as_str() {
        AGENT => (
            UPGRADE,
            format!("palyra node upgrade {} --all --dry-run", it.version),
        ),
        _ => (INSTALL, format!("palyra bundle install {label} --all --dry-run")),
    };
    let form = Params::of("scope", "selector")
        .and("capability", capability)
        .and("input", String::from_utf8_lossy(&it.install_input))
        .and("timeout", "1h");
    let sections = vec![
        Section::facts("Version", facts).command(&command),
        Section::table("Archives", &["Platform", "Size", "SHA-256~"], rows.collect()),
    ];
    let head = vec![link(form.at("do/start-rollout"), "Install with a rollout")];
    Ok(Page::new("bundles", &label, head, sections))
}

/// The first few bundles of a node for its row in a list, each as a link to the nodes with that version.
pub(super) fn tags(node: &NodeInfo) -> impl Iterator<Item = Span> {
    let others = node.bundles.iter().filter(|(name, _)| *name != AGENT);
    (others.take(IN_ROW)).map(|(name, version)| nodes_link(name, version, &format!("{name}@{version}")))
}

/// Lists the bundles that a node has installed, if it has any.
pub(super) fn of_node(node: &NodeInfo) -> Option<Section> {
    let rows =
        (node.bundles.iter()).map(|(name, version)| row![name; [versions_link(name)], [text(version)]]);
    (!node.bundles.is_empty()).then(|| Section::table("Bundles", &["Bundle", "Version"], rows.collect()))
}
