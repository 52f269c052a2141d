//! `palyra egress policy` and `palyra egress allow`: the policy that the cluster's proxies enforce.
//!
//! A change applies only to the policy version that its preview was computed from. Otherwise it fails.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_proto::egress::v1 as wire;
use palyra_proto::transcode;
use palyra_types::allowlist::Allowlist;
use serde_json::json;

use super::file;
use crate::shared::endings;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::Moment;
use crate::shared::output::{Format, Source, confirm, note};

/// The subcommands of `palyra egress policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Print the current egress policy, in the file format that `set` reads
    #[command(visible_aliases = ["get", "describe"])]
    #[command(after_help = "Example:\n  palyra egress policy show > egress.toml")]
    Show,
    /// Replace the egress policy. It also applies to tools that are already running
    #[command(after_help = "Example:\n  palyra egress policy set -f egress.toml --dry-run")]
    Set {
        /// The policy file (TOML), or - for standard input
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        change: Change,
    },
}

/// The options that all policy changes share.
#[derive(Debug, Args)]
pub(crate) struct Change {
    /// Show the change without applying it
    #[arg(long)]
    dry_run: bool,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Do not ask for confirmation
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
                |list| {
                    *list = wanted;
                    Ok(())
                },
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

/// Adds the minimal rules that allow a URL. `private` is the value of `--private`, which may be empty.
pub(super) async fn allow(
    global: &Global,
    client: &Client,
    url: &str,
    private: Option<String>,
    change: Change,
) -> Result {
    let url = url.trim();
    let option = match private.as_deref() {
        None => String::new(),
        Some("") => " --private".to_owned(),
        Some(range) => format!(" --private={range}"),
    };
    let add = |list: &mut Allowlist| add_url(list, url, private.as_deref());
    edit(
        global,
        client,
        change,
        &format!("palyra egress allow URL{option} --yes"),
        add,
    )
    .await
}

/// Adds a URL to a policy, and fails if the result would still refuse it.
pub(super) fn add_url(list: &mut Allowlist, url: &str, private: Option<&str>) -> Result {
    const FORM: &str = "write it as https://api.example.com";
    let invalid = |cause: String, next: &str| Failure::local(Class::Invalid, cause, next);
    let target = super::test::target(url).map_err(|denial| invalid(denial.message, FORM))?;
    let host = target.host.as_str();
    if !matches!(target.scheme.as_str(), "http" | "https") {
        return Err(invalid(
            format!("the proxy supports only http and https, not {}", target.scheme),
            FORM,
        ));
    }
    let broken_rule = |list: &Allowlist| list.judge_host(&target.host).err().map(|denial| denial.rule);
    match private {
        Some("") if target.host.address().is_none() => {
            let cause = format!("{host} is a name, so --private needs the range that it resolves to");
            return Err(invalid(cause, "write it as --private=10.1.0.0/16"));
        }
        Some("") if broken_rule(list) == Some("allow_private") => list.allow_private.push(host.to_owned()),
        None | Some("") => {}
        Some(range) => list.allow_private.push(range.to_owned()),
    }
    list.add(&target).map_err(|denial| {
        let next = match denial.rule {
            "allow_private" => "to allow this private address too: palyra egress allow URL --private",
            _ => "no policy can allow this address; give the server a public or private one",
        };
        invalid(denial.message, next)
    })
}

async fn edit(
    global: &Global,
    client: &Client,
    change: Change,
    unasked: &str,
    edit: impl FnOnce(&mut Allowlist) -> Result,
) -> Result {
    let current = client.get_egress_policy(Default::default()).await?;
    let before: Allowlist = transcode(&current.allowlist.unwrap_or_default());
    let mut after = before.clone();
    edit(&mut after)?;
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
                "every tool will be able to reach the allowed hosts, on every allowed port and scheme",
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
    } else if !change.dry_run {
        endings::confirm_state(client).await?;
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
    global
        .out()
        .one(&view, source.unchanged_if(after == before), &facts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn egress_allow_fails_if_the_url_would_still_be_blocked() {
        let allow = |url, private| {
            let mut list = Allowlist::default();
            let added = add_url(&mut list, url, private).map_err(|failure| failure.words().to_owned());
            added.map(|()| list.canonical().unwrap().allow_private.join(" "))
        };
        for (url, private, cause) in [
            ("https://10.99.0.1:8443", None, "is private"),
            ("https://[fd12::1]", None, "is private"),
            ("https://10.99.0.1", Some("10.1.0.0/16"), "is private"),
            ("http://127.0.0.1:8080", None, "never allowed"),
            ("http://localhost", None, "never allowed"),
            ("http://[::1]", Some(""), "never allowed"),
            ("https://git.corp.example", Some(""), "needs the range"),
        ] {
            assert!(allow(url, private).unwrap_err().contains(cause), "{url}");
        }
        for (url, private, opened) in [
            ("https://api.example.com", None, ""),
            ("https://10.99.0.1:8443", Some(""), "10.99.0.1/32"),
            ("https://[fd12::1]", Some(""), "fd12::1/128"),
            ("https://git.corp.example", Some("10.1.0.0/16"), "10.1.0.0/16"),
        ] {
            assert_eq!(allow(url, private).unwrap(), opened, "{url}");
        }
    }

    #[test]
    fn allowlist_has_the_same_fields_on_the_wire_and_in_the_state() {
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
