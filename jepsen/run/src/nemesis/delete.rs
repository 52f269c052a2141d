//! Deletes the database or the key file of a running replica. The check `status.tolerance` requires that the status
//! stops counting that replica.
//!
//! Afterwards the key file is put back, and a replica without its database is replaced. Membership changes and other
//! damage wait meanwhile, because together they could destroy the quorum.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use palyra_jepsen_check::status::FILES;
use palyra_pki::layout;
use palyra_testkit::retry;
use serde_json::json;
use tokio::sync::OwnedMutexGuard;
use zeroize::Zeroizing;

use super::{Evidence, Fault, Kind, Nemesis, member, revive};
use crate::cluster::{Excuse, State};
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "delete:db",
        argument: None,
        does: "the database of a running replica is deleted; the replica is replaced after the fault",
        needs: &[],
        all: None,
        make: |_| Ok(Box::new(Delete::Database)),
    },
    Kind {
        name: "delete:kek",
        argument: None,
        does: "the kek.key of a running replica is deleted, and put back after the fault",
        needs: &[],
        all: None,
        make: |_| Ok(Box::new(Delete::Key)),
    },
];

#[derive(Clone, Copy)]
enum Delete {
    Database,
    Key,
}

struct Deleted {
    id: u64,
    /// The content of the key file, or `None` if the database was deleted.
    key: Option<Zeroizing<Vec<u8>>>,
    _excuse: Excuse,
    _turn: OwnedMutexGuard<()>,
}

#[async_trait]
impl Nemesis for Delete {
    fn name(&self) -> &str {
        match self {
            Delete::Database => "delete:db",
            Delete::Key => "delete:kek",
        }
    }

    fn targets(&self) -> &'static [Target] {
        &[Target::One, Target::Leader]
    }

    /// Long enough for two rounds of status calls after `palyra_jepsen_check::status::NOTICE_MS`.
    fn lasts(&self) -> (Duration, Duration) {
        (Duration::from_secs(14), Duration::from_secs(16))
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(30)
    }

    fn settings(&self) -> &'static str {
        "[timers]\nself_check = \"1s\"\n"
    }

    async fn start(&self, run: &Arc<Run>, _: &Step, targets: &[u64]) -> Result<Box<dyn Fault>> {
        let id = *targets.first().context("there is no target")?;
        let turn = Arc::clone(&run.membership).lock_owned().await;
        ensure!(run.cluster.replicas().len() > 2, "there would be no quorum");
        ensure!(run.cluster.state(id) == State::Up, "r{id} does not run");
        let excuse = run.cluster.may_end(id)?;
        let folder = run.cluster.folder(id);
        let key = match self {
            Delete::Database => {
                // The replica may create a file while the directory is being emptied.
                let delete = || async { Ok(fs::remove_dir_all(folder.join(layout::DB))?) };
                retry(Duration::from_secs(2), Duration::from_millis(10), delete).await?;
                None
            }
            Delete::Key => {
                let key = Zeroizing::new(fs::read(folder.join(layout::KEK))?);
                fs::remove_file(folder.join(layout::KEK))?;
                Some(key)
            }
        };
        record(run, id, true);
        Ok(Box::new(Deleted {
            id,
            key,
            _excuse: excuse,
            _turn: turn,
        }))
    }
}

fn record(run: &Run, id: u64, gone: bool) {
    run.record
        .fault(FILES, json!({"replica": format!("r{id}"), "gone": gone}));
}

#[async_trait]
impl Fault for Deleted {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        let id = self.id;
        record(run, id, false);
        let seen = match &self.key {
            Some(key) => {
                write_key(&run.cluster.folder(id), key)?;
                revive::serves(run, id).await?;
                format!("the key file of r{id} was deleted and put back")
            }
            None => {
                let successor = member::replace_dead(run, id).await?;
                format!("the database of r{id} was deleted; {successor}")
            }
        };
        Ok(Evidence::when(true, seen))
    }
}

fn write_key(folder: &Path, key: &[u8]) -> Result<()> {
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(folder.join(layout::KEK))?;
    file.write_all(key)?;
    file.sync_all()?;
    Ok(File::open(folder)?.sync_all()?)
}
