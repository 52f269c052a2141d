//! `palyra schedule`: starts jobs, runs, rollouts and tasks at scheduled times.

mod create;
mod next;
mod view;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::schedule::v1 as wire;

use crate::shared::dry_run::{self, Change};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::clock;
use crate::shared::pages::Limit;
use view::ScheduleView;

/// The subcommands of `palyra schedule`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a schedule that invokes a capability on one node or on many, runs a tool, or starts a task
    #[command(
        after_help = "Example:\n  palyra schedule create ping --every 5m --node web-1 --capability echo\n  \
        palyra schedule create updates --cron '0 2 * * *' -l role=till --capability app.update --waves 1 --soak 1m\n  \
        palyra schedule create report --cron @daily --zone Asia/Tokyo --tool csv-sum\n  \
        palyra schedule create disks --cron @daily --task 'Is a disk filling up?' --model chat \
        --capability web-1:disk --memory"
    )]
    Create(Box<create::Create>),
    /// List schedules
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra schedule ls --state paused"
    )]
    Ls {
        /// Show only these states, separated by commas: active, blocked, failing, paused, unapproved, overdue or ahead
        #[arg(long, visible_alias = "status")]
        state: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show a schedule and its recent occurrences
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra schedule describe ping")]
    Describe {
        /// The schedule's name
        name: String,
    },
    /// Show the next due times of a schedule, or of a cron expression (which needs no cluster)
    #[command(after_help = "Example:\n  palyra schedule next ping\n  \
        palyra schedule next '30 2 * * *' --zone Europe/Prague --after 2027-03-27")]
    Next(next::Next),
    /// Start a schedule's job or run once, as soon as any earlier one has finished
    #[command(after_help = "Example:\n  palyra schedule run ping")]
    Run(Named),
    /// Pause a schedule. Work in progress continues
    #[command(after_help = "Example:\n  palyra schedule pause ping --reason maintenance")]
    Pause(Named),
    /// Resume a paused schedule at its next due time
    #[command(after_help = "Example:\n  palyra schedule resume ping")]
    Resume {
        #[command(flatten)]
        named: Named,
        /// Reset a schedule whose clock is in the future (state `ahead`). Occurrences that started early run again
        #[arg(long)]
        rewind: bool,
    },
    /// Run the occurrences that a schedule skipped, or missed while it was paused. They run one at a time
    #[command(after_help = "Example:\n  palyra schedule backfill ping --from 2h")]
    Backfill {
        /// The schedule's name
        name: String,
        /// The start of the period, in the schedule's time zone. Examples: 2h (two hours ago), yesterday, 2026-12-24
        #[arg(long, value_name = "TIME")]
        from: String,
        /// The end of the period. Default: now
        #[arg(long, value_name = "TIME")]
        to: Option<String>,
        /// Include occurrences from before the cluster was restored. The original cluster may already have run them
        #[arg(long)]
        include_restored: bool,
    },
    /// Delete a schedule. Work in progress continues
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra schedule rm ping")]
    Rm(Named),
}

/// A schedule's name, and the reason for the action.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The schedule's name
    name: String,
    /// The reason, recorded in the journal
    #[arg(long)]
    reason: Option<String>,
}

impl Named {
    fn resume(self, global: &Global, rewind: bool) -> wire::ResumeScheduleRequest {
        wire::ResumeScheduleRequest {
            request_id: global.request_id(),
            name: self.name,
            reason: self.reason.unwrap_or_default(),
            rewind,
        }
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    if let Verb::Next(options) = &verb
        && options.is_expression()
    {
        return next::show(global, options, None);
    }
    let session = global.open()?;
    ask(global, &session.client, verb).await?;
    session.close().await;
    Ok(())
}

async fn ask(global: &Global, client: &Client, verb: Verb) -> Result {
    let request = |it: Named| wire::ScheduleRequest {
        request_id: global.request_id(),
        name: it.name,
        reason: it.reason.unwrap_or_default(),
    };
    let get = |name: &str| {
        client.get_schedule(wire::GetScheduleRequest {
            read: None,
            name: name.to_owned(),
        })
    };
    let change = match verb {
        Verb::Ls { state, limit } => return list(global, client, state.unwrap_or_default(), limit).await,
        Verb::Next(options) => return next::show(global, &options, get(&options.name).await?.schedule),
        Verb::Describe { name } => {
            let answer = get(&name).await?;
            return ScheduleView::from(answer.schedule.unwrap_or_default())
                .describe(global, answer.read.into());
        }
        Verb::Rm(named) => {
            let name = named.name.clone();
            let write = client.remove_schedule(request(named)).await?.write;
            return global.out().one(
                &serde_json::json!({ "name": name }),
                write.into(),
                &[("removed", name)],
            );
        }
        Verb::Create(options) => {
            let (is_dry_run, request) = (options.dry_run.is_on, options.checked(global, client).await?);
            if is_dry_run {
                return dry_run::show(global, client, Change::Schedule(request)).await;
            }
            client.create_schedule(request).await?
        }
        Verb::Run(named) => client.run_schedule(request(named)).await?,
        Verb::Pause(named) => client.pause_schedule(request(named)).await?,
        Verb::Resume { named, rewind } => client.resume_schedule(named.resume(global, rewind)).await?,
        Verb::Backfill {
            name,
            from,
            to,
            include_restored,
        } => {
            let zone = palyra_calendar::zone(&get(&name).await?.schedule.unwrap_or_default().zone)
                .map_err(mistaken)?;
            let moment = |text: String| {
                clock::parse_in_zone(&text, &zone)
                    .map(|at| at.0)
                    .map_err(mistaken)
            };
            let (from_at_ms, to_at_ms) = (moment(from)?, to.map_or(Ok(0), moment)?);
            client
                .backfill_schedule(wire::BackfillScheduleRequest {
                    request_id: global.request_id(),
                    name,
                    from_at_ms,
                    to_at_ms,
                    include_restored,
                })
                .await?
        }
    };
    ScheduleView::from(change.schedule.unwrap_or_default()).show(global, change.write.into())
}

fn mistaken(cause: String) -> Failure {
    Failure::usage(cause, "palyra schedule next --help")
}

async fn list(global: &Global, client: &Client, state: String, limit: Limit) -> Result {
    let fetch = async |page| {
        let answer = client
            .list_schedules(wire::ListSchedulesRequest {
                read: None,
                page: Some(page),
                state: state.clone(),
            })
            .await?;
        Ok((
            answer.schedules.into_iter().map(ScheduleView::from).collect(),
            answer.page,
            answer.read.into(),
        ))
    };
    let (items, source): (Vec<ScheduleView>, _) = limit.all(fetch).await?;
    global.out().list(&items, source)?;
    if global.output.is_table() {
        items.iter().for_each(ScheduleView::print_problem);
    }
    Ok(())
}
