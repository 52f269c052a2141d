//! The egress page: the rules in force, the proxies, the refused requests, and drafts of rules that would allow them.

use palyra_proto::egress::v1::{GetEgressPolicyResponse, ListProxiesResponse};
use palyra_proto::journal::v1::{ListRowsResponse, Row as Entry};
use palyra_proto::transcode;
use palyra_types::allowlist::{Allowlist, Target};

use super::parts::{attention, first_step, history, paging, problem, tags, wrapped};
use crate::actions::table as action;
use crate::params::Params;
use crate::view::{
    Body, Note, Page, Section, Span, actor, because, item, mono, quiet, row, state, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{count, duration, size, visible};

/// The most drafts that the page shows. One web page in a browser can cause dozens of refusals.
const DRAFTS: usize = 5;

pub(crate) async fn in_force(visit: &Visit<'_>) -> Result<(Allowlist, GetEgressPolicyResponse)> {
    let mut found: GetEgressPolicyResponse = visit.get("EgressService/GetEgressPolicy").await?;
    Ok((transcode(&found.allowlist.take().unwrap_or_default()), found))
}

pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let (list, policy) = in_force(visit).await?;
    let refused = history(visit, "egress.refused", view).await?;
    let warnings = if policy.version == 0 {
        Vec::new()
    } else {
        list.warnings()
    };
    let mut sections = Vec::from_iter(attention(warnings.iter().map(|it| problem("warn", it, ""))));
    sections.extend([rules(&list, &policy), proxies(visit).await?]);
    sections.extend(drafts(visit, &list, &refused.rows));
    sections.push(refusals(&refused, view));
    let head = vec![
        action::TEST_EGRESS.button(visit, ""),
        action::ALLOW_EGRESS.button(visit, ""),
        action::EDIT_EGRESS.button(visit, ""),
    ];
    Ok(Page::new("egress", "Egress", head, sections))
}

fn rules(list: &Allowlist, policy: &GetEgressPolicyResponse) -> Section {
    if policy.version == 0 {
        let words = "There are no rules yet, so tools can reach no host.";
        return first_step("Rules", words, "palyra egress allow https://api.example.com");
    }
    let limits = list.limits();
    let limits = format!(
        "{} · {} sent · {} received · idle for {}",
        count(limits.connections.into(), "connection"),
        size(limits.sent_bytes),
        size(limits.received_bytes),
        duration(limits.idle_ms)
    );
    let facts = vec![
        ("Hosts", tags(&list.hosts)),
        ("With subdomains", tags(&list.dns_suffixes)),
        ("Schemes", tags(&list.schemes)),
        ("Ports", tags(&list.ports)),
        ("Private ranges", tags(&list.allow_private)),
        ("No quarantine for", tags(&list.tolerated)),
        ("Limits per lease", vec![text(limits)]),
    ];
    let version = text(format!("version {}, set by", policy.version));
    Section::facts("Rules", facts)
        .aside(vec![version, actor(&policy.set_by), time(policy.set_at_ms)])
        .command("palyra egress policy show")
}

async fn proxies(visit: &Visit<'_>) -> Result<Section> {
    let found: ListProxiesResponse = visit.get("EgressService/ListProxies").await?;
    let rows = found.proxies.iter().map(|it| {
        row![it.name;
            [item("nodes", &it.device_id, &it.name)],
            [state(&it.status)],
            [mono(&it.address)],
            [mono(it.build.get(..12).unwrap_or_default())],
            [time(it.attested_until_ms)],
            [action::REMOVE_PROXY.button(visit, &it.name)],
        ]
    });
    let headings = [
        "Proxy",
        "State",
        "Address~",
        "Build~",
        "Attested until~",
        "Action",
    ];
    Ok(Section::table("Proxies", &headings, rows.collect())
        .command("palyra egress ls")
        .or_first_step(
            "There is no proxy yet. Tools on workers reach the network only through one.",
            "palyra egress add proxy-1",
        ))
}

fn detail<'a>(entry: &'a Entry, name: &str) -> &'a str {
    entry.detail.get(name).map_or("", String::as_str)
}

fn refusals(found: &ListRowsResponse, view: &Params) -> Section {
    let rows = found.rows.iter().map(|entry| {
        let at = entry.cursor.unwrap_or_default();
        let target = format!("{}:{}", detail(entry, "host"), detail(entry, "port"));
        let worker = found.names.get(&entry.subject).map_or("", String::as_str);
        let is_quarantined = detail(entry, "quarantined") == "true";
        row![format!("{}.{}", at.index, at.ordinal);
            [time(entry.at_ms)],
            [Span::Text("mono wrap", visible(&target))],
            [item("runs", detail(entry, "run"), detail(entry, "tool"))],
            [item("workers", &entry.subject, worker), state("quarantined").when(is_quarantined)],
            [wrapped(detail(entry, "cause"))],
        ]
    });
    Section::table(
        "Refusals",
        &["When", "Target", "Tool", "Worker~", "Cause~"],
        rows.collect(),
    )
    .aside(paging("egress", view, found.page.as_ref()))
    .command("palyra egress log")
    .or_first_step("The journal has no refused request here.", "palyra egress log")
}

/// Returns the target of a refusal, if the rules still deny it and adding it would allow it. The host comes from an
/// untrusted tool, so it must parse as a target.
fn draft(list: &Allowlist, entry: &Entry) -> Option<String> {
    let port = detail(entry, "port").parse().ok()?;
    let target = Target::new(detail(entry, "scheme"), detail(entry, "host"), Some(port)).ok()?;
    let mut wider = list.clone();
    let helps =
        list.judge_target(&target).is_err() && wider.add(&target).is_ok() && wider.canonical().is_ok();
    helps.then(|| target.to_string())
}

fn drafts(visit: &Visit<'_>, list: &Allowlist, refused: &[Entry]) -> Option<Section> {
    let mut newest_first: Vec<(String, Vec<&str>)> = Vec::new();
    for (url, entry) in refused
        .iter()
        .filter_map(|entry| Some((draft(list, entry)?, entry)))
    {
        match newest_first.iter_mut().find(|(known, _)| *known == url) {
            Some((_, tools)) => tools.push(detail(entry, "tool")),
            None => newest_first.push((url, vec![detail(entry, "tool")])),
        }
    }
    let about = match newest_first.len() {
        0 => return None,
        1..=DRAFTS => "From the refusals below.".to_owned(),
        all => format!("The newest {DRAFTS} of {all} from the refusals below."),
    };
    let note = |(url, mut tools): (String, Vec<&str>)| {
        let times = count(tools.len() as u64, "refusal");
        tools.sort_unstable();
        tools.dedup();
        let line = vec![mono(&url), because(format!("{times} of {}", tools.join(", ")))];
        let allow = action::ALLOW_EGRESS.button_with(visit, &Params::of("url", url));
        Note::new("warn", line, vec![allow.labelled("Review")])
    };
    let notes = newest_first.into_iter().take(DRAFTS).map(note).collect();
    Some(Section::new("Drafts of rules", Body::Notes(notes)).aside(vec![quiet(about)]))
}
