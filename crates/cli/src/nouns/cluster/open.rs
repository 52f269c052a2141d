//! `palyra cluster open`: repeats the revocations that a restore has lost, and ends the cluster's hold.
//!
//! Each revocation is an ordinary call that may be repeated, so an interrupted command can be run again. Invariant: the
//! cluster is opened only after every one of them has succeeded.

use std::path::PathBuf;

use palyra_audit::{Ending, LaterChanges, LaterRows, Review, Target};
use palyra_client::{Class, Client};
use palyra_proto::access::v1 as access;
use palyra_proto::approval::v1::WithdrawRequest;
use palyra_proto::backup::v1::{Hold, OpenClusterRequest};
use palyra_proto::enrolment::v1::RevokeKeyRequest;
use palyra_proto::node::v1::RevokeDeviceRequest;
use palyra_proto::notify::v1::ReceiverRequest;
use palyra_proto::schedule::v1::ScheduleRequest;
use serde::Serialize;

use crate::nouns::journal::export::read_all;
use crate::shared::endings;
use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::time::Moment;
use crate::shared::output::{Source, clock, confirm, note};

/// The reason that the journal gets with each repeated revocation.
const REPEATED: &str = "repeated from the audit export after a restore";
/// The most endings, problems, and subjects of one review that a table names.
const SHOWN: usize = 50;
/// The errors for an operator or device that is out already, for a certificate that the cluster can never accept, and
/// for an approval that is no longer valid.
const ENDED_ALREADY: [&str; 6] = ["E0207", "E0302", "E0320", "E0303", "E0911", "E0912"];

/// The options of `palyra cluster open`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The lost cluster's audit export: files, directories, or - for standard input
    #[arg(long, value_name = "PATH", num_args = 1..)]
    audit_export: Vec<PathBuf>,
    /// List what would be repeated and what you must review, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Open the cluster although the export is incomplete or has changes to review
    #[arg(long, requires = "audit_export")]
    force: bool,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "")]
    reason: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// The result of repeating an ending.
#[derive(Clone, PartialEq, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
enum Outcome {
    Pending,
    /// With the number of jobs, schedules and other records that the credential had started, and that were stopped.
    Repeated {
        stopped: u32,
    },
    /// The restored cluster does not have that access.
    Absent,
    Failed {
        error: String,
    },
}

#[derive(Serialize)]
struct EndingView {
    #[serde(flatten)]
    target: Target,
    at: Moment,
    by: String,
    /// Whether only `--force` repeats it, so that the admin can first hand the operator's records over.
    needs_force: bool,
    #[serde(flatten)]
    outcome: Outcome,
}

#[derive(Default, Serialize)]
struct Report {
    held: bool,
    dry_run: bool,
    export_ends_at: Option<Moment>,
    endings: Vec<EndingView>,
    reviews: Vec<Review>,
    problems: Vec<String>,
}

pub(super) async fn run(global: &Global, client: &Client, args: &Args) -> Result {
    let Some(hold) = client.get_backups().await?.hold else {
        if !args.dry_run {
            endings::confirm_state(client).await?;
        }
        return report_open_cluster(global, args);
    };
    let mut report = Report::of(read_export(&hold, &args.audit_export)?, &hold, args.dry_run);
    if args.dry_run {
        return report.print(global);
    }
    if !args.yes {
        confirm(&report.question(args), "the same command")?;
    }
    for ending in report
        .endings
        .iter_mut()
        .filter(|ending| ending.outcome == Outcome::Pending && (args.force || !ending.needs_force))
    {
        ending.outcome = match repeat(client, ending.target.clone()).await {
            Ok(stopped) => Outcome::Repeated {
                stopped: stopped.unwrap_or(0),
            },
            Err(error) if error.class == Class::NotFound || ENDED_ALREADY.contains(&error.code.as_str()) => {
                Outcome::Absent
            }
            // Every further call would wait for its timeout too.
            Err(error) if error.class == Class::Unavailable => return Err(error.into()),
            Err(error) => Outcome::Failed {
                error: error.to_string(),
            },
        };
    }
    if let Some(obstacle) = report.obstacle(args.force) {
        report.print(global)?;
        note(obstacle);
        return Err(Failure::Silent(PARTIAL));
    }
    let request = OpenClusterRequest {
        request_id: global.request_id(),
        reason: args.reason.clone(),
    };
    client.open_cluster(request).await?;
    report.held = false;
    report.print(global)
}

fn report_open_cluster(global: &Global, args: &Args) -> Result {
    if !args.audit_export.is_empty() {
        return Err(Failure::local(
            Class::Precondition,
            "the cluster is not held, so nothing was repeated from the audit export",
            "check --context; only a restore or recovery with --hold begins a hold",
        ));
    }
    let report = Report {
        dry_run: args.dry_run,
        ..Report::default()
    };
    report.print(global)
}

fn read_export(hold: &Hold, paths: &[PathBuf]) -> Result<LaterChanges> {
    if paths.is_empty() {
        return Ok(LaterChanges::default());
    }
    let mut rows = LaterRows::new(&hold.former_cluster_id, hold.last_index);
    read_all(paths, |name, text| rows.add_file(name, text))?;
    Ok(rows.finish(&hold.cluster_id))
}

/// Returns the number of records that were stopped, if such an ending stops any.
async fn repeat(client: &Client, target: Target) -> std::result::Result<Option<u32>, palyra_client::Error> {
    let reason = REPEATED.to_owned();
    // The client gives each call an id of its own.
    let request_id = String::new();
    match target {
        Target::Device { id, .. } => {
            let request = RevokeDeviceRequest {
                device_id: id,
                reason,
                ..Default::default()
            };
            client.revoke_device(request).await.map(|_| None)
        }
        Target::Operator { name } => {
            let request = access::RemoveOperatorRequest {
                request_id,
                name,
                reason,
                ..access::RemoveOperatorRequest::default()
            };
            Ok(client.remove_operator(request).await?.stopped_count)
        }
        Target::Certificate { fingerprint } => {
            let request = access::RevokeCertificateRequest {
                request_id,
                fingerprint,
                reason,
            };
            Ok(client.revoke_certificate(request).await?.stopped_count)
        }
        Target::Token { operator, name } => {
            let request = access::RevokeTokenRequest {
                request_id,
                name,
                operator,
                reason,
            };
            Ok(client.revoke_token(request).await?.stopped_count)
        }
        Target::Session { id, .. } => {
            let request = access::RevokeSessionRequest {
                request_id,
                id,
                reason,
            };
            Ok(client.revoke_session(request).await?.stopped_count)
        }
        Target::EnrolmentKey { name, with_devices } => {
            revoke_key(client, name, with_devices).await.map(|()| None)
        }
        Target::Approval { id } => withdraw(client, id).await.map(|()| None),
        Target::Schedule { name } => {
            let request = ScheduleRequest {
                request_id,
                name,
                reason,
            };
            client.pause_schedule(request).await.map(|_| None)
        }
        Target::Receiver { name } => {
            let request = ReceiverRequest {
                request_id,
                name,
                reason,
            };
            client.pause_receiver(request).await.map(|_| None)
        }
    }
}

async fn withdraw(client: &Client, id: String) -> std::result::Result<(), palyra_client::Error> {
    let request = WithdrawRequest {
        id,
        reason: REPEATED.to_owned(),
        ..Default::default()
    };
    client.withdraw_approval(request).await.map(drop)
}

async fn revoke_key(
    client: &Client,
    name: String,
    devices: bool,
) -> std::result::Result<(), palyra_client::Error> {
    let request = RevokeKeyRequest {
        name,
        devices,
        reason: REPEATED.to_owned(),
        ..Default::default()
    };
    client.revoke_key(request).await.map(drop)
}

impl Report {
    fn of(changes: LaterChanges, hold: &Hold, dry_run: bool) -> Report {
        let endings = changes.endings.into_iter();
        Report {
            held: true,
            dry_run,
            export_ends_at: changes.last_at_ms.map(Moment),
            endings: endings.map(|ending| EndingView::of(ending, hold)).collect(),
            reviews: changes.reviews,
            problems: changes.problems,
        }
    }

    fn question(&self, args: &Args) -> String {
        if args.audit_export.is_empty() {
            return "without --audit-export, every access that was revoked after the backup works again, unless you \
                    have revoked it here"
                .to_owned();
        }
        let then = match self.obstacle(args.force) {
            Some(_) => "the cluster stays held",
            None => "the cluster is opened",
        };
        format!(
            "the revocations in the export ({}) will be repeated, and {then}; --dry-run lists them",
            self.endings.len()
        )
    }

    /// Says why the cluster must stay held, and what to do.
    fn obstacle(&self, is_forced: bool) -> Option<&'static str> {
        let mut outcomes = self.endings.iter().map(|ending| &ending.outcome);
        if outcomes.any(|outcome| matches!(outcome, Outcome::Failed { .. })) {
            Some(
                "the cluster stays held, because a revocation has failed; remove the cause, and run this again",
            )
        } else if is_forced || (self.problems.is_empty() && self.reviews.is_empty()) {
            None
        } else {
            Some(
                "the cluster stays held; deal with each `review` and `problem`, and run this again with --force",
            )
        }
    }

    fn print(&self, global: &Global) -> Result {
        let state = match (self.held, self.dry_run) {
            (true, true) => "held; this was a dry run",
            (true, false) => "held",
            (false, _) => "open",
        };
        let mut facts = vec![("cluster", state.to_owned())];
        if let Some(end) = self.export_ends_at {
            let text = format!("ends at {}; repeat any later revocation yourself", time(end));
            facts.push(("export", text));
        }
        let mut endings = Vec::from_iter(&self.endings);
        endings.sort_by_key(|ending| !matches!(ending.outcome, Outcome::Failed { .. }));
        facts.push((
            "ended",
            first_few(endings.into_iter().map(EndingView::text), "\n"),
        ));
        for review in &self.reviews {
            let subjects = first_few(review.subjects.iter().cloned(), ", ");
            facts.push((
                "review",
                format!("{}: {subjects}\n{}", review.action, review.next),
            ));
        }
        facts.push(("problem", first_few(self.problems.iter().cloned(), "\n")));
        global.out().one(self, Source::default(), &facts)
    }
}

impl EndingView {
    fn of(ending: Ending, hold: &Hold) -> EndingView {
        // The lost cluster may have had another admin with this name, whom the backup does not have.
        let is_own = matches!(&ending.target, Target::Operator { name } if *name == hold.admin);
        EndingView {
            target: ending.target,
            at: Moment(ending.at_ms),
            by: ending.actor,
            needs_force: ending.follows_transfer,
            outcome: if is_own { Outcome::Absent } else { Outcome::Pending },
        }
    }

    fn text(&self) -> String {
        let (access, verb) = match &self.target {
            Target::Device { name, .. } => (format!("device {name}"), "revoked"),
            Target::Operator { name } => (format!("operator {name}"), "removed"),
            Target::Certificate { fingerprint } => (format!("certificate {fingerprint}"), "revoked"),
            Target::Token { operator, name } => (format!("token {name} of {operator}"), "revoked"),
            Target::Session { operator, .. } => (format!("browser session of {operator}"), "ended"),
            Target::EnrolmentKey { name, with_devices } if *with_devices => {
                (format!("enrolment key {name} and its devices"), "revoked")
            }
            Target::EnrolmentKey { name, .. } => (format!("enrolment key {name}"), "revoked"),
            Target::Approval { id } => (format!("approval {id}"), "withdrawn"),
            Target::Schedule { name } => (format!("schedule {name}"), "paused"),
            Target::Receiver { name } => (format!("receiver {name}"), "paused"),
        };
        let outcome = match &self.outcome {
            Outcome::Pending if self.needs_force => format!("will be {verb} by --force; see the review"),
            Outcome::Pending => format!("will be {verb}"),
            Outcome::Repeated { stopped: 0 } => verb.to_owned(),
            Outcome::Repeated { stopped } => {
                format!("{verb}, and its work was stopped ({stopped}): palyra journal tail --last 100")
            }
            Outcome::Absent => "not in this cluster, or ended already".to_owned(),
            Outcome::Failed { error } => format!("NOT {verb}: {error}"),
        };
        format!("{access} ({} by {}): {outcome}", time(self.at), self.by)
    }
}

fn time(moment: Moment) -> String {
    clock::rfc3339(moment).unwrap_or_default()
}

/// Joins the first [`SHOWN`] texts, and counts the rest.
fn first_few(all: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let rest = all.len().saturating_sub(SHOWN);
    let mut shown = Vec::from_iter(all.take(SHOWN));
    if rest > 0 {
        shown.push(format!("and {rest} more; -o json lists all"));
    }
    shown.join(separator)
}
