//! `palyra egress test`: evaluates URLs against the current egress policy or a policy file.
//!
//! No name is resolved and no URL is contacted. With a file, the cluster is not contacted either.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use palyra_client::Client;
use palyra_types::allowlist::{Allowlist, Denial, Host, Target, split_url};
use serde::Serialize;

use super::file;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::{Record, Source, note};

/// The exit code when the egress policy refuses a URL.
const REFUSED: u8 = 6;

/// The options of `palyra egress test`.
#[derive(Debug, Args)]
pub(crate) struct Test {
    /// The URLs to check
    #[arg(value_name = "URL", required = true)]
    urls: Vec<String>,
    /// A policy file (TOML), or - for standard input. FILE#NAME selects a table in it. Default: the current policy
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// The IP addresses that the host names are assumed to resolve to, or - for none. Default: skip address checks
    #[arg(long, value_name = "IP,IP")]
    answers: Option<Vec<String>>,
}

#[derive(Debug, Serialize)]
struct EgressDecision {
    url: String,
    allowed: bool,
    rule: &'static str,
    code: Option<&'static str>,
    message: String,
    quarantines: bool,
    scheme: Option<String>,
    host: Option<String>,
    port: Option<u16>,
    /// The host name is allowed, but the request may still be refused because of the addresses that it resolves to.
    provisional: bool,
}

impl Record for EgressDecision {
    const COLUMNS: &'static [Field<Self>] = &[
        text("URL").cell(|row, _| row.url.clone()),
        column("VERDICT").cell(|row, _| if row.allowed { "allowed" } else { "refused" }.to_owned()),
        column("RULE").cell(|row, _| row.rule.to_owned()),
        column("CODE").cell(|row, _| row.code.unwrap_or("-").to_owned()),
        column("WHY").cell(|row, _| {
            let effect = if row.quarantines { "; quarantines" } else { "" };
            format!("{}{effect}", row.message)
        }),
    ];

    fn key(&self) -> String {
        self.url.escape_debug().to_string()
    }
}

pub(super) async fn run(global: &Global, args: &Test) -> Result {
    let answers = args.answers.as_deref().map(addresses).transpose()?;
    let (list, source): (Allowlist, Source) = if let Some(path) = &args.policy {
        (file::read(path)?, Source::default())
    } else {
        let session = global.open()?;
        let answer = session.client.get_egress_policy(Default::default()).await?;
        session.close().await;
        (
            palyra_proto::transcode(&answer.allowlist.unwrap_or_default()),
            answer.read.into(),
        )
    };
    for warning in list.warnings() {
        note(&format!("warning: {warning}"));
    }
    let verdicts: Vec<EgressDecision> = args
        .urls
        .iter()
        .map(|url| judge(&list, url, answers.as_deref()))
        .collect();
    let printed = global.out().list(&verdicts, source);
    if verdicts.iter().any(|verdict| verdict.provisional) {
        note(
            "note: addresses were not checked; give them with --answers IP,IP, or --answers - if the name did not \
             resolve",
        );
    }
    match printed {
        // A closed pipe must not turn a refusal into exit code 0.
        Ok(()) | Err(Failure::Silent(_)) if verdicts.iter().any(|verdict| !verdict.allowed) => {
            Err(Failure::Silent(REFUSED))
        }
        printed => printed,
    }
}

/// Warns if the current egress policy refuses `url`. Prints nothing if the URL or the policy cannot be read.
pub(crate) async fn warn_if_refused(client: &Client, url: &str) {
    let Ok(target) = target(url) else { return };
    let Ok(answer) = client.get_egress_policy(Default::default()).await else {
        return;
    };
    let list: Allowlist = palyra_proto::transcode(&answer.allowlist.unwrap_or_default());
    if let Err(denial) = list.judge_target(&target) {
        let site: Vec<&str> = url.split(['/', '?', '#']).take(3).collect();
        let site = site.join("/");
        note(&format!(
            "warning: the egress policy refuses {site}: {}\n  an admin can run: palyra egress allow {site}",
            denial.message
        ));
    }
}

fn addresses(arguments: &[String]) -> Result<Vec<IpAddr>> {
    let address = |word: &str| {
        // Strip the IPv6 zone (`%eth0`), which resolvers print after link-local addresses.
        let bare = word.split_once('%').map_or(word, |(address, _)| address);
        Host::parse(bare)
            .ok()
            .and_then(|host| host.address())
            .ok_or_else(|| {
                Failure::usage(
                    format!("{word:?} is not an IP address"),
                    "write it like --answers 10.1.2.3,fd12::1",
                )
            })
    };
    let words = arguments.join(" ").replace(',', " ");
    words
        .split_whitespace()
        .filter(|word| *word != "-")
        .map(address)
        .collect()
}

pub(super) fn target(url: &str) -> std::result::Result<Target, Denial> {
    let (scheme, host, port) = split_url(url)?;
    Target::new(scheme, &file::to_ascii(host).map_err(Denial::malformed)?, port)
}

fn judge(list: &Allowlist, url: &str, answers: Option<&[IpAddr]>) -> EgressDecision {
    let target = target(url);
    let outcome = target.clone().and_then(|target| match answers {
        Some(answers) => list.judge(&target, answers),
        None => list.judge_target(&target),
    });
    let (allowed, target) = (outcome.is_ok(), target.as_ref().ok());
    let (rule, code, message, quarantines) = match outcome {
        Ok(listed) => (listed.rule, None, format!("{} is listed", listed.entry), false),
        Err(denial) => (denial.rule, Some(denial.code), denial.message, denial.counts),
    };
    EgressDecision {
        url: url.to_owned(),
        allowed,
        rule,
        code,
        message,
        quarantines,
        scheme: target.map(|target| target.scheme.clone()),
        host: target.map(|target| target.host.as_str().to_owned()),
        port: target.map(|target| target.port),
        provisional: allowed
            && answers.is_none()
            && target.is_some_and(|target| target.host.address().is_none()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn international_domain_names_are_converted_to_ascii() {
        for (host, ascii) in [
            ("BÜCHER.example.", Some("xn--bcher-kva.example")),
            ("bu\u{308}cher。example", Some("xn--bcher-kva.example")),
            ("XN--BCHER-KVA.example", Some("xn--bcher-kva.example")),
            ("faß.example", Some("xn--fa-hia.example")),
            ("ａｐ\u{ad}ｉ.example", Some("api.example")),
            ("\u{430}pi.example", Some("xn--pi-6kc.example")),
            ("①②⑦.0.0.1", Some("127.0.0.1")),
            ("a\u{200d}pi.example", None),
            ("a\u{5d0}.example", None),
            ("other.test／.example", None),
            ("other.test＠api.example", None),
            ("［：：1］", None),
            ("xn--a.example", None),
            ("xn--api-.example", None),
        ] {
            let target = target(&format!("https://{host}/")).ok();
            assert_eq!(
                target.as_ref().map(|target| target.host.as_str()),
                ascii,
                "{host}"
            );
        }
    }
}
