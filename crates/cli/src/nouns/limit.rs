//! `palyra limit`: sets rate limits and capacity shares for operators and tokens, and shows the usage of shared pools.

use clap::{ArgGroup, Args, Subcommand};
use palyra_proto::limit::v1::{LimitInfo, PoolInfo, Rate, SetLimitRequest};
use serde::Serialize;

use crate::shared::describe;
use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, or_dash};
use crate::shared::output::time::{millis, parse_duration};
use crate::shared::output::{Record, view};

/// The name shown in the table row for the default limits. No operator can have this name.
const DEFAULTS: &str = "(default)";

/// The subcommands of `palyra limit`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Set limits for an operator or a token. An omitted option keeps its value
    #[command(after_help = "Example:\n  palyra limit set '*' --jobs 100/s\n  \
        palyra limit set anna/ci --jobs 600/m\n  palyra limit set anna --share 100")]
    Set(Set),
    /// List the limits that were set, and the defaults for your role
    #[command(visible_alias = "list", after_help = "Example:\n  palyra limit ls")]
    Ls,
    /// Show the limits that were set for one principal
    #[command(after_help = "Example:\n  palyra limit describe anna/ci")]
    Describe {
        /// OPERATOR, OPERATOR/TOKEN, or '*' for the setting that applies to all operators
        principal: String,
    },
    /// Remove the limits of an operator or a token, so that the defaults apply
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra limit rm anna/ci")]
    Rm {
        /// The principal to reset: OPERATOR, OPERATOR/TOKEN, or '*' for the setting that applies to all operators
        principal: String,
    },
    /// Show the usage of each pool (capacity that all operators share), and your share of it
    #[command(after_help = "Example:\n  palyra limit pools")]
    Pools,
}

/// The settings for one principal.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
pub(crate) struct Set {
    /// The principal to limit: OPERATOR, OPERATOR/TOKEN, or '*' for every operator without its own setting
    principal: String,
    /// The maximum rate of starting jobs and runs, such as 100/s or 50/10m. Default: no limit
    #[arg(long, group = "setting", value_name = "RATE", value_parser = parse_rate)]
    jobs: Option<Rate>,
    /// The maximum share of each capacity pool, as a percentage of what others leave free. Default: 75 (admins: 90)
    #[arg(long, group = "setting", value_name = "PERCENT", value_parser = parse_percent)]
    share: Option<u32>,
    /// The maximum rate of creating tokens, sessions and certificates. Default: 120/20m
    #[arg(long, group = "setting", value_name = "RATE", value_parser = parse_rate)]
    credentials: Option<Rate>,
    /// The maximum rate of other changes, such as pairing or renaming devices. Default: 50000/h (admins: no limit)
    #[arg(long, group = "setting", value_name = "RATE", value_parser = parse_rate)]
    changes: Option<Rate>,
    #[command(flatten)]
    dry_run: DryRun,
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
    palyra_types::Rate { count, per_ms }.to_string()
}

view! {
    #[derive(Serialize)]
    struct LimitView from it: LimitInfo {
        principal: String = if it.principal.is_empty() {
            DEFAULTS.to_owned()
        } else {
            it.principal
        },
        jobs: Option<String> = it.jobs.map(shown),
        share_percent: Option<u32>,
        credentials: Option<String> = it.credentials.map(shown),
        changes: Option<String> = it.changes.map(shown),
    }
}

impl Record for LimitView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("PRINCIPAL").cell(|row, _| row.principal.clone()),
        column("JOBS").cell(|row, _| or_dash(row.jobs.as_ref())),
        column("SHARE").cell(|row, _| or_dash(row.share_percent.map(|percent| format!("{percent}%")))),
        column("CREDENTIALS").cell(|row, _| or_dash(row.credentials.as_ref())),
        column("CHANGES").cell(|row, _| or_dash(row.changes.as_ref())),
    ];

    fn key(&self) -> String {
        self.principal.clone()
    }
}

const POOL_COLUMNS: &[Field<PoolInfo>] = &[
    column("POOL").cell(|pool, _| pool.name.clone()),
    column("SCOPE").cell(|pool, _| pool.scope.clone()),
    column("USED").cell(|pool, _| pool.used.to_string()),
    column("BOUND").cell(|pool, _| pool.bound.to_string()),
    column("YOURS").cell(|pool, _| or_dash(pool.held)),
    column("YOUR SHARE").cell(|pool, _| or_dash(pool.share)),
];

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
            if set.dry_run.is_on {
                dry_run::show(global, client, Change::Limit(request(global, limit))).await?;
            } else {
                let answer = client.set_limit(request(global, limit.clone())).await?;
                let view = LimitView::from(limit);
                let names = ["principal", "jobs", "share", "credentials", "changes"];
                let facts: Vec<_> = names.into_iter().zip(view.cells(0)).collect();
                out.one(&view, answer.write.into(), &facts)?;
            }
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
        Verb::Describe { principal } => {
            let answer = client.list_limits().await?;
            let all = Vec::from_iter(
                answer
                    .limits
                    .into_iter()
                    .chain(answer.defaults)
                    .map(LimitView::from),
            );
            describe::row(out, "limit", &principal, &all, answer.read.into())?;
        }
        Verb::Ls => {
            let answer = client.list_limits().await?;
            let all = answer.limits.into_iter().chain(answer.defaults);
            out.list(&Vec::from_iter(all.map(LimitView::from)), answer.read.into())?;
        }
        Verb::Pools => {
            let answer = client.list_limits().await?;
            out.messages(&answer.pools, POOL_COLUMNS, answer.read.into())?;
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
    fn printed_rate_limit_parses_back_to_the_same_value() {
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
