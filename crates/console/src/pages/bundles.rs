//! The page that lists bundles with the number of nodes that have each version, and the page of one version.

use palyra_proto::bundle::v1::{GetBundleResponse, ListBundlesResponse};
use palyra_proto::node::v1::NodeInfo;
use palyra_types::facts;
use palyra_types::names::{AGENT, INSTALL, UPGRADE};

use super::blobs::blob_link;
use super::labels::tag;
use super::parts::paging;
use crate::actions::table as action;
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
        .aside(paging("bundles", view, found.page.as_ref()))
        .command(&command)
        .or_first_step(
            "There are no versions yet. A bundle is a signed package of programs that nodes install as capabilities.",
            "palyra bundle pack --help",
        );
    // The page does not refresh itself, because counting reads the facts of every node.
    let name = view.get("name");
    let input = serde_json::json!({ "name": name }).to_string();
    let is_installed = !["", AGENT].contains(&name) && found.bundles.iter().any(|it| it.nodes > 0);
    let installed = format!("{}{}", facts::PREFIX, facts::bundle(name));
    let head =
        [("Roll back", "bundle.rollback"), ("Uninstall", "bundle.remove")].map(|(label, capability)| {
            let form = Params::of("selector", &installed).and("capability", capability);
            rollout(visit, label, form.and("input", &input)).when(is_installed)
        });
    let title = if name.is_empty() { "Bundles" } else { name };
    Ok(Page::new("bundles", title, head.into(), vec![table]).still())
}

/// A button that opens the form of a rollout, with these values.
fn rollout(visit: &Visit<'_>, label: &'static str, form: Params) -> Span {
    let form = form.and("scope", "selector");
    action::START_ROLLOUT.button_with(visit, &form).labelled(label)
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
        ("Teams", vec![text(it.teams.join(", "))]),
    ];
    let rows = (it.archives.iter()).map(
        |one| row![one.platform; [text(&one.platform)], [text(size(one.size))], [blob_link(&one.digest)]],
    );
    let (capability, command) = match it.name.as_str() {
        AGENT => (
            UPGRADE,
            format!("palyra node upgrade {} --all --dry-run", it.version),
        ),
        _ => (INSTALL, format!("palyra bundle install {label} --all --dry-run")),
    };
    let form = Params::of("capability", capability)
        .and("input", String::from_utf8_lossy(&it.install_input))
        .and("timeout", "1h");
    let sections = vec![
        Section::facts("Version", facts).command(&command),
        Section::table("Archives", &["Platform", "Size", "SHA-256~"], rows.collect()),
    ];
    let is_foreign = !visit.overrides_owners && it.owner != visit.operator;
    let remove =
        action::REMOVE_BUNDLE.button_with(visit, &Params::of("name", &it.name).and("version", &it.version));
    let head = vec![
        rollout(visit, "Install with a rollout", form),
        remove.off_if(is_foreign, "only its owner or an admin may"),
    ];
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
