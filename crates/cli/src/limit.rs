//! `palyra limit`: rate limits and shares for operators and tokens, and the use of the pools that they share.

use clap::{ArgGroup, Args, Subcommand};
use palyra_proto::limit::v1::{LimitInfo, PoolInfo, Rate, SetLimitRequest};
use serde::Serialize;

use crate::failure::Result;
use crate::output::Record;
use crate::output::table::{Column, column};
use crate::output::time::{millis, parse_duration};
use crate::session::Global;

/// The principal of the row that shows the defaults. No operator can have this name.
const DEFAULTS: &str = "(default)";

/// What can be done with limits.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Sets limits for an operator or a token. An option that is left out keeps its value
    #[command(after_help = "Example:\n  palyra limit set '*' --jobs 100/s\n  \
        palyra limit set anna/ci --jobs 600/m\n  palyra limit set anna --share 100")]
    Set(Set),
    /// Lists the limits that were set, and the defaults for your role
    #[command(visible_alias = "list", after_help = "Example:\n  palyra limit ls")]
    Ls,
    /// Removes the limits of an operator or a token, so that the defaults apply
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra limit rm anna/ci")]
    Rm {
        /// OPERATOR, OPERATOR/TOKEN, or '*'
        principal: String,
    },
    /// Shows how full each shared pool is, and your share of it
    #[command(after_help = "Example:\n  palyra limit pools")]
    Pools,
}

/// The settings for one principal.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
pub(crate) struct Set {
    /// OPERATOR, OPERATOR/TOKEN, or '*' for each operator without a setting of its own
    principal: String,
    /// Jobs and runs that it may start, such as 100/s or 50/10m. Default: no limit
    #[arg(long, group = "setting", value_name = "RATE", value_parser = parse_rate)]
    jobs: Option<Rate>,
    /// Percent that it may hold of what other operators leave free of each pool. Default: 75, and 90 for admins
    #[arg(long, group = "setting", value_name = "PERCENT", value_parser = parse_percent)]
    share: Option<u32>,
    /// Tokens, sessions and certificates that it may create. Default: 120/20m
    #[arg(long, group = "setting", value_name = "RATE", value_parser = parse_rate)]
    credentials: Option<Rate>,
    /// Other changes, such as pairing or renaming devices. Default: 50000/h, and no limit for admins
    #[arg(long, group = "setting", value_name = "RATE", value_parser = parse_rate)]
    changes: Option<Rate>,
}

fn parse_rate(typed: &str) -> std::result::Result<Rate, String> {
    let form = || "write COUNT/PERIOD, such as 100/s, 600/m or 50/10m".to_owned();
    let parts = typed.split_once('/').filter(|(_, period)| !period.is_empty());
    let (count, period) = parts.ok_or_else(form)?;
    let one = if period.starts_with(|c: char| c.is_ascii_digit()) {
        ""
    } else {
        "1"
    };
    Ok(Rate {
        count: count.parse().map_err(|_| form())?,
        per_ms: millis(parse_duration(&format!("{one}{period}")).map_err(|_| form())?),
    })
}

fn parse_percent(typed: &str) -> std::result::Result<u32, &'static str> {
    typed
        .trim_end_matches('%')
        .parse()
        .map_err(|_| "write a whole number from 1 to 100")
}

fn shown(Rate { count, per_ms }: Rate) -> String {
    palyra_state::shares::Rate { count, per_ms }.to_string()
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[derive(Serialize)]
struct LimitView {
    principal: String,
    jobs: Option<String>,
    share_percent: Option<u32>,
    credentials: Option<String>,
    changes: Option<String>,
}

impl From<LimitInfo> for LimitView {
    fn from(it: LimitInfo) -> LimitView {
        LimitView {
            principal: if it.principal.is_empty() {
                DEFAULTS.to_owned()
            } else {
                it.principal
            },
            jobs: it.jobs.map(shown),
            share_percent: it.share_percent,
            credentials: it.credentials.map(shown),
            changes: it.changes.map(shown),
        }
    }
}

impl Record for LimitView {
    const COLUMNS: &'static [Column] = &[
        column("PRINCIPAL"),
        column("JOBS"),
        column("SHARE"),
        column("CREDENTIALS"),
        column("CHANGES"),
    ];

    fn key(&self) -> String {
        self.principal.clone()
    }

    fn cells(&self, _now_ms: u64) -> Vec<String> {
        vec![
            self.principal.clone(),
            or_dash(self.jobs.as_ref()),
            or_dash(self.share_percent.map(|percent| format!("{percent}%"))),
            or_dash(self.credentials.as_ref()),
            or_dash(self.changes.as_ref()),
        ]
    }
}

#[derive(Serialize)]
struct PoolView {
    name: String,
    scope: String,
    used: u64,
    bound: u64,
    held: Option<u64>,
    share: Option<u64>,
}

impl From<PoolInfo> for PoolView {
    fn from(
        PoolInfo {
            name,
            scope,
            used,
            bound,
            held,
            share,
        }: PoolInfo,
    ) -> PoolView {
        PoolView {
            name,
            scope,
            used,
            bound,
            held,
            share,
        }
    }
}

impl Record for PoolView {
    const COLUMNS: &'static [Column] = &[
        column("POOL"),
        column("SCOPE"),
        column("USED"),
        column("BOUND"),
        column("YOURS"),
        column("YOUR SHARE"),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, _now_ms: u64) -> Vec<String> {
        let amounts = [Some(self.used), Some(self.bound), self.held, self.share];
        [self.name.clone(), self.scope.clone()]
            .into_iter()
            .chain(amounts.map(or_dash))
            .collect()
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Set(set) => {
            let all = client.list_limits().await?.limits;
            let known = all
                .into_iter()
                .find(|one| one.principal == set.principal)
                .unwrap_or_default();
            let limit = LimitInfo {
                principal: set.principal,
                jobs: set.jobs.or(known.jobs),
                share_percent: set.share.or(known.share_percent),
                credentials: set.credentials.or(known.credentials),
                changes: set.changes.or(known.changes),
            };
            let answer = client.set_limit(request(global, limit.clone())).await?;
            let view = LimitView::from(limit);
            let names = ["principal", "jobs", "share", "credentials", "changes"];
            let facts: Vec<_> = names.into_iter().zip(view.cells(0)).collect();
            out.one(&view, answer.write.into(), &facts)?;
        }
        Verb::Rm { principal } => {
            let limit = LimitInfo {
                principal: principal.clone(),
                ..LimitInfo::default()
            };
            let answer = client.set_limit(request(global, limit)).await?;
            let view = serde_json::json!({ "removed": principal });
            out.one(&view, answer.write.into(), &[("removed", principal)])?;
        }
        Verb::Ls => {
            let answer = client.list_limits().await?;
            let all = answer.limits.into_iter().chain(answer.defaults);
            out.list(&Vec::from_iter(all.map(LimitView::from)), answer.read.into())?;
        }
        Verb::Pools => {
            let answer = client.list_limits().await?;
            out.list(
                &Vec::from_iter(answer.pools.into_iter().map(PoolView::from)),
                answer.read.into(),
            )?;
        }
    }
    session.close().await;
    Ok(())
}

fn request(global: &Global, limit: LimitInfo) -> SetLimitRequest {
    SetLimitRequest {
        request_id: global.request_id(),
        principal: limit.principal,
        jobs: limit.jobs,
        share_percent: limit.share_percent,
        credentials: limit.credentials,
        changes: limit.changes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_reads_back_as_it_is_shown() {
        for count in [1, 7, 120, 1_000_000] {
            for per_ms in (1..=86_400)
                .step_by(61)
                .chain([60, 1_200, 3_600, 86_400])
                .map(|s| s * 1_000)
            {
                let rate = Rate { count, per_ms };
                assert_eq!(parse_rate(&shown(rate)), Ok(rate));
            }
        }
        for wrong in ["100", "100/", "/s", "-1/s", "1.5/s", "100/x", "100/s/s"] {
            assert!(parse_rate(wrong).is_err(), "{wrong}");
        }
    }
}
