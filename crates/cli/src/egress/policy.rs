//! `palyra egress policy` and `palyra egress allow`: the policy that the cluster's proxies enforce.
//!
//! Invariant: a change is made to the version that it was shown against, or not at all.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_proto::egress::v1 as wire;
use palyra_proto::transcode;
use palyra_state::allowlist::{Allowlist, Denial, Target, split_url};
use serde_json::json;

use super::file;
use crate::failure::{Failure, Result};
use crate::output::time::Moment;
use crate::output::{Format, Source, confirm, note};
use crate::session::Global;

/// The verbs of the policy.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Prints the policy in force, as a file that `set` reads back
    #[command(visible_aliases = ["get", "describe"])]
    #[command(after_help = "Example:\n  palyra egress policy show > egress.toml")]
    Show,
    /// Replaces the policy, also for tools that are running
    #[command(after_help = "Example:\n  palyra egress policy set -f egress.toml --dry-run")]
    Set {
        /// The policy in TOML; - for standard input
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        change: Change,
    },
}

/// The options of every change.
#[derive(Debug, Args)]
pub(crate) struct Change {
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Why; kept in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(global: &Global, client: &Client, verb: Verb) -> Result {
    match verb {
        Verb::Show => show(global, client).await,
        Verb::Set { file, change } => {
            let wanted = file::read(&file)?;
            edit(
                global,
                client,
                change,
                "palyra egress policy set -f FILE --yes",
                |list| *list = wanted,
            )
            .await
        }
    }
}

async fn show(global: &Global, client: &Client) -> Result {
    let answer = client.get_egress_policy(Default::default()).await?;
    let (text, out) = (
        file::render(&transcode(&answer.allowlist.unwrap_or_default())),
        global.out(),
    );
    if out.format.is_table() || out.format == Format::Toml {
        return out.write(&format!("# version {}\n{text}", answer.version));
    }
    let policy = text.parse::<toml::Table>().ok();
    let view = json!({
        "version": answer.version,
        "set_at": Moment(answer.set_at_ms),
        "set_by": answer.set_by,
        "policy": policy,
    });
    out.one(
        &view,
        answer.read.into(),
        &[("version", answer.version.to_string())],
    )
}

/// Adds to the policy the least that lets a URL through.
pub(super) async fn allow(global: &Global, client: &Client, url: &str, change: Change) -> Result {
    let target = split_url(url.trim())
        .and_then(|(scheme, host, port)| {
            Target::new(scheme, &file::to_ascii(host).map_err(Denial::malformed)?, port)
        })
        .map_err(|denial| {
            Failure::local(
                Class::Invalid,
                denial.message,
                "write it as https://api.example.com",
            )
        })?;
    if !matches!(target.scheme.as_str(), "http" | "https") {
        let cause = format!("the proxy carries http and https, not {}", target.scheme);
        return Err(Failure::local(
            Class::Invalid,
            cause,
            "write it as https://api.example.com",
        ));
    }
    let add = |list: &mut Allowlist| {
        if list.judge_host(&target.host).is_err() {
            list.hosts.push(target.host.as_str().to_owned());
        }
        list.schemes.push(target.scheme.to_string());
        list.ports.push(target.port.into());
    };
    edit(global, client, change, "palyra egress allow URL --yes", add).await
}

async fn edit(
    global: &Global,
    client: &Client,
    change: Change,
    unasked: &str,
    edit: impl FnOnce(&mut Allowlist),
) -> Result {
    let current = client.get_egress_policy(Default::default()).await?;
    let before: Allowlist = transcode(&current.allowlist.unwrap_or_default());
    let mut after = before.clone();
    edit(&mut after);
    let after = after
        .canonical()
        .map_err(|cause| Failure::local(Class::Invalid, cause, "see `palyra egress policy show`"))?;
    let (added, removed) = (after.beyond(&before), before.beyond(&after));
    let (mut version, mut source) = (current.version, Source::default());
    if !change.dry_run && after != before {
        if !change.yes {
            added.iter().for_each(|entry| note(&format!("+ {entry}")));
            removed.iter().for_each(|entry| note(&format!("- {entry}")));
            confirm(
                "this holds for all tools, and each scheme and port for every listed host",
                unasked,
            )?;
        }
        let request = wire::SetEgressPolicyRequest {
            request_id: global.request_id(),
            allowlist: Some(transcode(&after)),
            expected_version: Some(version),
            reason: change.reason,
        };
        let answer = client.set_egress_policy(request).await?;
        (version, source) = (answer.version, answer.write.into());
    }
    let unchanged = if version == current.version {
        " (not changed)"
    } else {
        ""
    };
    let facts = [
        ("version", format!("{version}{unchanged}")),
        ("adds", added.join(" ")),
        ("removes", removed.join(" ")),
    ];
    let view = json!({"version": version, "dry_run": change.dry_run, "added": added, "removed": removed});
    global.out().one(&view, source, &facts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_field_of_the_wire_message_is_the_same_field_of_the_record() {
        let one = |text: &str| vec![text.to_owned()];
        let sent = wire::Allowlist {
            schemes: one("a"),
            hosts: one("b"),
            dns_suffixes: one("c"),
            ports: vec![1],
            allow_private: one("d"),
            tolerated: one("e"),
            max_connections: 2,
            max_sent_bytes: 3,
            max_received_bytes: 4,
            idle_timeout_ms: 5,
        };
        assert_eq!(
            format!("{:?}", transcode::<Allowlist>(&sent)),
            format!("{sent:?}")
        );
    }
}
