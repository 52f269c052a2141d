//! `palyrad reset-time`, and the task of a running replica that carries the request out.
//!
//! The command only writes a [`Confirmation`], so it needs no certificate and works on a replica that cannot start.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use palyra_control::{Control, Error};
use palyra_pki::layout;
use palyra_pki::moment::{apart, date};
use palyra_platform::{Stopwatch, wall_ms};
use palyra_replica::Replica;

use super::recover;
use crate::base::exit::{Code, Failure};
use crate::data_dir::files;
use crate::data_dir::time_confirmation::Confirmation;

/// How often a replica looks for a confirmation.
const LOOK: Duration = Duration::from_secs(1);
/// How often the command looks for the outcome.
const POLL: Duration = Duration::from_millis(100);
/// How long the command waits for the outcome. An election and a rise of the feature level fit into it.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The arguments of `palyrad reset-time`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The data directory of a replica on this machine. The replica may be running or stopped.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

/// Confirms this machine's clock to the replica, and waits for the outcome if the replica is running.
pub(crate) fn ask(args: &Args) -> Result<(), Failure> {
    let dir = &args.data_dir;
    files::refuse_foreign(dir)?;
    let now_ms = wall_ms();
    let confirmation = Confirmation {
        confirmed_at_ms: now_ms,
        asked_by: recover::own_identity(),
        problem: String::new(),
        set_back_ms: None,
    };
    confirmation.write(dir)?;
    if !is_running(dir) {
        println!(
            "confirmed  this machine's clock is right: {}\n\
             next       start this replica within a day. Log time is set back as soon as a majority runs",
            date(now_ms)
        );
        return Ok(());
    }
    let set_back_ms = await_outcome(dir)?;
    Confirmation::remove(dir)?;
    match set_back_ms {
        0 => println!("log time is not ahead of the clocks; nothing was changed"),
        by => println!(
            "log time was set back by {}, to {}",
            apart(by, 0),
            date(wall_ms())
        ),
    }
    Ok(())
}

/// Whether a process holds the data directory's lock. It creates no lock file, which would then belong to root.
fn is_running(dir: &Path) -> bool {
    let file = std::fs::File::open(dir.join(layout::LOCK));
    file.is_ok_and(|file| Flock::lock(file, FlockArg::LockSharedNonblock).is_err())
}

fn await_outcome(dir: &Path) -> Result<u64, Failure> {
    let waited = Stopwatch::start();
    let mut problem = String::new();
    while waited.elapsed() < TIMEOUT {
        std::thread::sleep(POLL);
        if let Some(confirmation) = Confirmation::read(dir) {
            if let Some(set_back_ms) = confirmation.set_back_ms {
                return Ok(set_back_ms);
            }
            problem = confirmation.problem;
        }
    }
    if problem.is_empty() {
        problem = "the replica did not respond; if it runs release 0.4.0 or earlier, upgrade it".to_owned();
    }
    let message = format!("log time was not set back yet: {problem}. The replica keeps trying for a day");
    Err(Failure::new(Code::Unreachable, message))
}

/// Carries out the confirmations that appear in the data directory, until it is dropped.
pub(crate) async fn serve(dir: PathBuf, control: Control, replica: Replica) {
    // The confirmation in progress, and the total before it. An attempt that timed out may have succeeded.
    let mut begun = None;
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(before) = Confirmation::read(&dir) else {
            continue;
        };
        let stored = if !before.covers(wall_ms()) {
            Confirmation::remove(&dir)
        } else if before.set_back_ms.is_none() {
            begun.take_if(|(confirmed_at_ms, _)| *confirmed_at_ms != before.confirmed_at_ms);
            let (_, earlier_ms) = *begun.get_or_insert((before.confirmed_at_ms, total_set_back(&replica)));
            let mut after = before.clone();
            match control.reset_time(&before.asked_by).await {
                Ok(()) => after.set_back_ms = Some(total_set_back(&replica) - earlier_ms),
                Err(error) => after.problem = describe(&error),
            }
            if after.problem != before.problem {
                tracing::warn!("cannot set log time back yet: {}", after.problem);
            }
            if after == before {
                Ok(())
            } else {
                after.write(&dir)
            }
        } else {
            Ok(())
        };
        if let Err(error) = stored {
            tracing::warn!(%error, "cannot record the outcome of `palyrad reset-time`");
        }
    }
}

fn total_set_back(replica: &Replica) -> u64 {
    palyra_state::meta(&replica.view()).set_back_ms
}

fn describe(error: &Error) -> String {
    let next = match error {
        // Replicas whose certificates were signed for the future refuse each other until they start again.
        Error::Unavailable { .. } | Error::Stale { .. } | Error::NotServing { .. } => {
            "set the clocks of a majority of the replicas, and restart those".to_owned()
        }
        // No admin may be able to sign in and remove a dead replica.
        Error::Rejected(reject) if reject.kind() == palyra_state::Code::FeatureMissing => {
            "upgrade and unpin every replica, or if one is lost: palyra cluster recover DIR --reset-time"
                .to_owned()
        }
        Error::Unknown { .. } => "wait, because a large state takes longer".to_owned(),
        _ => error.next(),
    };
    format!("{}: {error}; {next}", error.code())
}
