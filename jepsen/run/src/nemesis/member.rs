//! Membership faults: adds, removes and replaces replicas. A removed replica must not rejoin.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use serde_json::json;
use tokio::time::sleep;

use super::{Evidence, Fault, Kind, Nemesis, Scene};
use crate::chance::Chance;
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "member:add",
        argument: None,
        does: "a replica joins, is promoted, and is removed after the fault",
        needs: &[],
        all: Some(""),
        make: |_| Ok(Box::new(Member { replace: false })),
    },
    Kind {
        name: "member:replace",
        argument: None,
        does: "a replica is killed and removed, another takes its place; its old self is started and must not count",
        needs: &[],
        all: Some(""),
        make: |_| Ok(Box::new(Member { replace: true })),
    },
];

const CALL: Duration = Duration::from_secs(20);
/// Timeout for a removal to be confirmed. Other faults may leave the cluster without a leader for a while.
const DECIDED: Duration = Duration::from_secs(60);
/// Time for a removed replica to notice its removal.
const NOTICE: Duration = Duration::from_secs(6);

/// Number of attempts to join a replacement, and the delay between them.
const JOINS: u32 = 5;
const REST: Duration = Duration::from_secs(4);

struct Member {
    replace: bool,
}

struct Changed {
    new: u64,
    /// Whether to remove the new replica when the fault ends. True if it was added and did not replace another.
    remove: bool,
    seen: String,
}

/// A replacement that failed after the old replica was killed.
struct Unfinished {
    seen: String,
}

#[async_trait]
impl Nemesis for Member {
    fn name(&self) -> &str {
        if self.replace {
            "member:replace"
        } else {
            "member:add"
        }
    }

    fn targets(&self) -> &'static [Target] {
        if self.replace {
            &[Target::One, Target::Leader]
        } else {
            &[]
        }
    }

    fn draw(&self, _: &mut Chance, _: &Scene) -> String {
        String::new()
    }

    async fn start(&self, run: &Arc<Run>, _: &Step, targets: &[u64]) -> Result<Box<dyn Fault>> {
        let _turn = run.membership.lock().await;
        if !self.replace {
            return self.add(run, String::new()).await;
        }
        let old = *targets.first().context("nobody to replace")?;
        ensure!(
            run.cluster.replicas().len() > 2,
            "with fewer than three replicas none can be replaced"
        );
        run.cluster.kill(old).await?;
        // An error would mark the fault as skipped, and the checkers would expect a healthy cluster during it.
        Ok(self.replace_killed(run, old).await.unwrap_or_else(|error| {
            Box::new(Unfinished {
                seen: format!("r{old} was killed, but not replaced: {error:#}"),
            })
        }))
    }
}

impl Member {
    async fn replace_killed(&self, run: &Arc<Run>, old: u64) -> Result<Box<dyn Fault>> {
        run.cluster.strike_out(old)?;
        if let Err(error) = remove(run, old).await {
            // The replica is still a member, so the others need it running.
            run.cluster.reinstate(old)?;
            run.cluster.start(old).await?;
            return Err(error);
        }
        let seen = format!("r{old} was killed and removed; {}; ", old_self(run, old).await?);
        self.add(run, seen).await
    }

    /// Adds a replica and waits for its promotion. `seen` is the evidence so far.
    async fn add(&self, run: &Arc<Run>, mut seen: String) -> Result<Box<dyn Fault>> {
        let (new, started) = self.join(run, &mut seen).await?;
        let joined = match started {
            Ok(()) => run.cluster.settled(CALL).await.map(|_| ()),
            failed => failed,
        };
        // The replica is now a member, so this fault must go on and clean up even after an error.
        seen += &match joined {
            Ok(()) => format!("r{new} is a voter"),
            Err(error) => format!("r{new} has joined, and {error:#}"),
        };
        Ok(Box::new(Changed {
            new,
            remove: !self.replace,
            seen,
        }))
    }

    /// Joins a new replica, and returns its id and the result of starting it. A replacement is retried, because a clock
    /// fault can make the join fail and leave the cluster with too few members. Failures are appended to `seen`, since
    /// they may be product bugs.
    async fn join(&self, run: &Arc<Run>, seen: &mut String) -> Result<(u64, Result<()>)> {
        let mut tries = if self.replace { JOINS } else { 1 };
        loop {
            let new = run.cluster.next_id();
            tries -= 1;
            match run.cluster.join(new).await {
                Err(error) if !run.cluster.state(new).is_member() && tries == 0 => return Err(error),
                Err(error) if !run.cluster.state(new).is_member() => {
                    *seen += &format!("r{new} did not join: {error:#}; ");
                    sleep(REST).await;
                }
                started => return Ok((new, started)),
            }
        }
    }
}

/// Replaces a replica that cannot start again, and describes the result. The caller holds [`Run::membership`].
pub(super) async fn replace_dead(run: &Arc<Run>, old: u64) -> Result<String> {
    run.cluster.halt(old).await?;
    run.cluster.strike_out(old)?;
    // Another fault may have started the replica between these two steps.
    run.cluster.halt(old).await?;
    remove(run, old).await?;
    let mut seen = String::new();
    let (new, started) = Member { replace: true }.join(run, &mut seen).await?;
    started?;
    run.cluster.settled(CALL).await?;
    Ok(format!("{seen}r{new} replaces it"))
}

/// Removes a replica, retrying unknown outcomes. Otherwise the cluster might keep a member that the run never starts.
async fn remove(run: &Arc<Run>, id: u64) -> Result<()> {
    if let Err(error) = run.cluster.remove(id, DECIDED).await {
        run.cluster.doubt(id)?;
        return Err(error);
    }
    // From now on, the replica must not acknowledge anything.
    run.record.fault("removed", json!({"replica": format!("r{id}")}));
    Ok(())
}

/// Starts a removed replica with its old data, and describes the result. It must not become a member again. Other
/// checks limit how stale its responses may be before it learns of the removal.
async fn old_self(run: &Arc<Run>, id: u64) -> Result<String> {
    let ended = run.cluster.try_removed(id, NOTICE).await?;
    Ok(match ended {
        Some(how) => format!("started again it ended: {how}"),
        None => "started again it ran, and nobody counted it; it was killed".to_owned(),
    })
}

#[async_trait]
impl Fault for Changed {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        if !self.remove {
            return Ok(Evidence::when(true, self.seen));
        }
        let _turn = run.membership.lock().await;
        remove(run, self.new).await?;
        // The replica exits when it learns of its removal, so the kill may fail.
        let _excuse = run.cluster.may_end(self.new)?;
        drop(run.cluster.kill(self.new).await);
        run.cluster.strike_out(self.new)?;
        Ok(Evidence::when(
            true,
            format!("{}, and was removed again", self.seen),
        ))
    }
}

#[async_trait]
impl Fault for Unfinished {
    async fn stop(self: Box<Self>, _: &Arc<Run>) -> Result<Evidence> {
        Ok(Evidence::when(false, self.seen))
    }
}
