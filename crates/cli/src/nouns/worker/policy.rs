//! `palyra worker policy`: shows and replaces the policy that decides which workers are admitted.
//!
//! The cluster's state machine evaluates the policy. The output of `show -o toml` round-trips through `set -f`. A
//! change is previewed field by field, and applies only to the version that was previewed.

mod file;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client, new_ulid, wall_ms};
use palyra_proto::worker::v1::{
    FleetPolicy, PolicyChange, SetPolicyRequest, SetPolicyResponse, TrustedCapability, TrustedKey,
};
use palyra_types::Feature;
use serde::Serialize;

use crate::nouns::run::placement;
use crate::shared::endings;
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Format, Source, confirm, note, view};
use file::{File, read, to_toml};
pub(super) use file::{Measured, TEMPLATE, parse, that_admits};

/// The subcommands of `palyra worker policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the worker policy. With -o toml, print it in the format that `set -f` reads
    #[command(
        visible_aliases = ["get", "describe"],
        after_help = "Example:\n  palyra worker policy show -o toml > policy.toml\n  \
                            palyra worker policy show --template > policy.toml"
    )]
    Show {
        /// Print a policy template instead. It admits no worker until you add digests and tools
        #[arg(long)]
        template: bool,
    },
    /// Replace the worker policy from a file, after showing the changes and asking for confirmation
    #[command(
        after_help = "Example:\n  palyra worker policy set -f policy.toml --dry-run\n  \
                            palyra worker policy set -f policy.toml --expect-version 3 --yes"
    )]
    Set(Set),
}

/// The options of `palyra worker policy set`.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The policy file (TOML), or - for standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Fail unless the policy currently has this version. Default: the version that the preview was based on
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<u64>,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The policy, in the form that the CLI prints.
#[derive(Debug, Serialize)]
struct PolicyView {
    version: u64,
    set_at: Moment,
    set_by: String,
    #[serde(flatten)]
    rules: File,
}

view! {
    #[derive(Debug, Serialize)]
    struct ChangeView from change: &PolicyChange {
        field: String = change.field.clone(),
        before: String = change.before.clone(),
        after: String = change.after.clone(),
    }
}

/// The result of a policy change or of its dry run.
#[derive(Debug, Serialize)]
struct SetView {
    version: u64,
    dry_run: bool,
    changes: Vec<ChangeView>,
    /// The number of workers whose attestation the new policy rejects.
    affected: u64,
}

/// Runs a subcommand of `palyra worker policy`.
pub(crate) async fn run(global: &Global, client: &Client, verb: Verb) -> Result {
    match verb {
        Verb::Show { .. } => show(global, client).await,
        Verb::Set(ask) => set(global, client, ask).await,
    }
}

/// Prints the policy template.
pub(crate) fn template(global: &Global) -> Result {
    global.out().write(TEMPLATE)
}

async fn present(client: &Client) -> Result<(FleetPolicy, Source)> {
    let answer = client.worker_policy().await?;
    Ok((answer.policy.unwrap_or_default(), answer.read.into()))
}

async fn show(global: &Global, client: &Client) -> Result {
    let (policy, source) = present(client).await?;
    let out = global.out();
    if policy.version == 0 && (out.format.is_table() || out.format == Format::Toml) {
        let next =
            "palyra worker policy show --template > policy.toml, and palyra worker policy set -f policy.toml";
        let message = "no worker policy has been set, so no worker is admitted";
        return Err(Failure::local(Class::NotFound, message, next));
    }
    if out.format == Format::Toml {
        let head = format!(
            "# version {}, set {} by {}\n",
            policy.version,
            Moment(policy.set_at_ms).rfc3339().unwrap_or_default(),
            policy.set_by
        );
        return out.write(&(head + &to_toml(&File::from(&policy))?));
    }
    let facts = facts(&policy);
    let view = PolicyView {
        version: policy.version,
        set_at: Moment(policy.set_at_ms),
        set_by: policy.set_by.clone(),
        rules: File::from(&policy).with_parsed_schemas(),
    };
    out.one(&view, source, &facts)
}

/// Formats one line per tool, with the authorities trusted to vouch for it and the minimum attestation level.
fn tools(policy: &FleetPolicy) -> Vec<String> {
    let rendered = |tool: &TrustedCapability| {
        let by = tool.authorities.join(" or ");
        let mut line = format!(
            "{}: vouched for by {by}, minimum evidence {}",
            tool.name, tool.min_evidence
        );
        if !tool.min_isolation.is_empty() {
            line.extend([", minimum isolation ", tool.min_isolation.as_str()]);
        }
        if tool.tolerate_refusals {
            line.push_str(", tolerates egress refusals");
        }
        line + &palyra_host::schema::describe(&tool.input_schema)
    };
    policy.capabilities.iter().map(rendered).collect()
}

/// The labelled lines that describe the worker policy in table output.
fn facts(policy: &FleetPolicy) -> Vec<(&'static str, String)> {
    let set = Moment(policy.set_at_ms).to_text(wall_ms());
    let list = |list: &[String]| {
        if list.is_empty() {
            "none: no worker is admitted".to_owned()
        } else {
            list.join("\n")
        }
    };
    let keys = |keys: &[TrustedKey]| {
        keys.iter()
            .map(|key| key.name.clone())
            .collect::<Vec<_>>()
            .join(", ")
    };
    let mut wit_abis = policy.wit_abis.clone();
    if !policy.wit_abi_min.is_empty() {
        wit_abis.push(format!("{} to {}", policy.wit_abi_min, policy.wit_abi_max));
    }
    let mut facts = vec![
        (
            "policy",
            format!("version {}, set {set} by {}", policy.version, policy.set_by),
        ),
        ("images", list(&policy.images)),
        ("builds", list(&policy.builds)),
        ("artifacts", list(&policy.artifacts)),
        ("supervisors", policy.supervisors.join("\n")),
        ("tools", list(&tools(policy))),
        (
            "versions",
            format!(
                "SDK protocol {} to {}, WIT ABI {}",
                policy.sdk_protocol_min,
                policy.sdk_protocol_max,
                wit_abis.join(", ")
            ),
        ),
        (
            "egress",
            match policy.required_egress.as_str() {
                "" => "no binding is required".to_owned(),
                proxy => format!("every worker is bound to {proxy}"),
            },
        ),
        ("proxies", keys(&policy.egress_proxies)),
        ("providers", keys(&policy.hardware_providers)),
    ];
    facts.extend(bounds(policy));
    facts
}

/// The lines for the policy's limits on leases, workers and attestation lifetime.
fn bounds(policy: &FleetPolicy) -> [(&'static str, String); 3] {
    [
        (
            "leases",
            format!(
                "{} per worker, at most {} between renewals",
                policy.leases_per_worker,
                span(policy.max_lease_ttl_ms)
            ),
        ),
        (
            "workers",
            format!(
                "at most {}; orphaned after {} offline",
                policy.max_workers,
                span(policy.heartbeat_timeout_ms)
            ),
        ),
        (
            "statements",
            format!("valid for at most {}", span(policy.max_attestation_life_ms)),
        ),
    ]
}

fn has_schemas(policy: &FleetPolicy) -> bool {
    policy
        .capabilities
        .iter()
        .any(|tool| !tool.input_schema.is_empty())
}

/// Removes the input schemas of a policy's tools.
pub(super) fn remove_schemas(policy: &mut FleetPolicy) {
    for tool in &mut policy.capabilities {
        tool.input_schema.clear();
    }
}

/// Removes the input schemas, with a warning, if the cluster is too old to store them. Tools work without them.
pub(super) async fn fit_schemas(client: &Client, policy: &mut FleetPolicy) -> Result {
    if has_schemas(policy) && !features::has(client, Feature::InputSchemas).await? {
        remove_schemas(policy);
        note(
            "the tools' input schemas are left out; after every replica is upgraded: palyra worker upgrade NAME",
        );
    }
    Ok(())
}

/// Fails if the cluster is too old for a setting of the policy, which an older replica would drop. Warns if the policy
/// requires more isolation for a tool than its workers claim.
pub(super) async fn check_settings(client: &Client, policy: &FleetPolicy) -> Result {
    let isolated = || {
        policy
            .capabilities
            .iter()
            .filter(|tool| !tool.min_isolation.is_empty())
    };
    let (feature, setting) = if isolated().next().is_some() {
        (Feature::Isolation, "min_isolation")
    } else if policy.capabilities.iter().any(|tool| tool.tolerate_refusals) {
        (Feature::Isolation, "tolerate_refusals")
    } else if !policy.wit_abi_min.is_empty() || !policy.wit_abi_max.is_empty() {
        (Feature::Isolation, "a range of WIT ABI versions")
    } else if has_schemas(policy) {
        (Feature::InputSchemas, "input_schema")
    } else {
        return Ok(());
    };
    features::require(client, feature, &format!("{setting} in the worker policy")).await?;
    let offered = placement::offers(client).await.unwrap_or_default();
    for tool in isolated().filter(|tool| offered.iter().any(|it| it.name == tool.name)) {
        placement::warn_unless_offered(&offered, &tool.name, &tool.min_isolation);
    }
    Ok(())
}

async fn set(global: &Global, client: &Client, ask: Set) -> Result {
    let policy = read(&ask.file)?;
    check_settings(client, &policy).await?;
    let expected_version = match ask.expect_version {
        Some(version) => version,
        None => present(client).await?.0.version,
    };
    let request = |request_id, dry_run| SetPolicyRequest {
        request_id,
        policy: Some(policy.clone()),
        expected_version,
        reason: ask.reason.clone(),
        dry_run,
    };
    let would = client.set_worker_policy(request(new_ulid(), true)).await?;
    if ask.dry_run {
        return print(global, would, expected_version, true);
    }
    let changes: Vec<ChangeView> = would.changes.iter().map(ChangeView::from).collect();
    for change in &changes {
        note(&change.to_text());
    }
    if changes.is_empty() {
        note("nothing changes: the policy is already the same");
        endings::confirm_state(client).await?;
        let mut same = would;
        if let Some(policy) = &mut same.policy {
            policy.version = expected_version;
        }
        return print(global, same, expected_version, true);
    }
    let affected = quarantines(would.affected, "are quarantined");
    let what = format!("this replaces version {expected_version} of the policy; {affected}");
    if ask.yes {
        note(&what);
    } else {
        let again = format!(
            "palyra worker policy set -f {} --expect-version {expected_version} --yes",
            ask.file.display()
        );
        confirm(&what, &again)?;
    }
    let done = client
        .set_worker_policy(request(global.request_id(), false))
        .await?;
    print(global, done, expected_version, false)
}

impl ChangeView {
    /// Formats the change as `field: before → after`.
    fn to_text(&self) -> String {
        let or_none = |text: &str| if text.is_empty() { "(none)" } else { text }.to_owned();
        format!(
            "  {}: {} → {}",
            self.field,
            or_none(&self.before),
            or_none(&self.after)
        )
    }
}

fn quarantines(affected: u64, words: &str) -> String {
    match affected {
        0 => "no worker's attestation violates it".to_owned(),
        1 => format!(
            "1 worker's attestation violates it: it loses its leases and {}",
            words.replace("are", "is")
        ),
        count => {
            format!("the attestations of {count} workers violate it: they lose their leases and {words}")
        }
    }
}

fn print(global: &Global, answer: SetPolicyResponse, before: u64, dry_run: bool) -> Result {
    let view = SetView {
        version: answer.policy.as_ref().map_or(before, |policy| policy.version),
        dry_run,
        changes: answer.changes.iter().map(ChangeView::from).collect(),
        affected: answer.affected,
    };
    let changes: Vec<String> = view.changes.iter().map(ChangeView::to_text).collect();
    let state = if dry_run {
        format!("version {before}; nothing was changed")
    } else {
        format!("version {}", view.version)
    };
    let words = if dry_run {
        "would be quarantined"
    } else {
        "are quarantined"
    };
    let facts = [
        ("policy", state),
        (
            if dry_run { "would change" } else { "changed" },
            if changes.is_empty() {
                "nothing".to_owned()
            } else {
                changes.join("\n")
            },
        ),
        ("workers", quarantines(view.affected, words)),
    ];
    let source = Source::from(answer.write).unchanged_if(view.changes.is_empty());
    global.out().one(&view, source, &facts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_policy_preview_shows_changed_fields_and_affected_workers() {
        let change = ChangeView {
            field: "max_workers".to_owned(),
            before: String::new(),
            after: "9".to_owned(),
        };
        assert_eq!(change.to_text(), "  max_workers: (none) → 9");
        assert_eq!(
            quarantines(1, "are quarantined"),
            "1 worker's attestation violates it: it loses its leases and is quarantined"
        );
        assert!(quarantines(3, "would be quarantined").starts_with("the attestations of 3 workers"));
    }
}
