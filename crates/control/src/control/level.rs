//! The feature level that a command needs before it may be proposed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::{Code, Command, Read, Reject, cluster};

use super::Control;
use crate::base::error::Error;

/// How long a command waits for a level that every replica understands: the leader raises it in its next pass.
const RISE: Duration = Duration::from_millis(1_500);

impl Control {
    /// Replicas of an older version would stop at a command that they do not know. The cluster's feature level only
    /// rises, so that what it was seen to be need not be looked at again.
    pub(crate) fn check_level(&self, command: &Command) -> Result<(), Error> {
        let needed = command.feature_level();
        if needed > self.inner.level.load(Ordering::Relaxed) {
            self.replica().look(|state| check_level(state, command))?;
            self.inner.level.fetch_max(needed, Ordering::Relaxed);
        }
        Ok(())
    }

    /// [`Control::check_level`] once a level that is due has risen, as it does right after a cluster's birth.
    pub(crate) async fn await_level(&self, command: &Command) -> Result<(), Error> {
        let mut applied = self.replica().applied();
        let risen = async {
            while self.replica().look(cluster::next_feature_level).is_some()
                && applied.changed().await.is_ok()
            {}
        };
        let _ = platform::timeout(RISE, risen).await;
        self.check_level(command)
    }
}

/// [`cluster::check_level`], and names the replicas that have to be updated first.
fn check_level(state: &dyn Read, command: &Command) -> Result<(), Reject> {
    cluster::check_level(state, command).map_err(|_| {
        let needed = command.feature_level();
        let has = cluster::cluster(state).map_or(0, |born| born.feature_level);
        let behind: Vec<String> = cluster::replicas(state)
            .into_iter()
            .filter(|replica| replica.is_member() && replica.understands() < needed)
            .map(|replica| replica.name)
            .collect();
        let has = match behind.as_slice() {
            [] => format!("{has}, for a moment yet"),
            names => format!("{has}, which is all that {} can do", names.join(", ")),
        };
        Reject::new(Code::FeatureMissing, [&command.name(), &needed, &has])
    })
}
