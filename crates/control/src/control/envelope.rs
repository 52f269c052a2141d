//! Builds the [`Envelope`] of a command, with the [`ProposerClocks`] that apply needs while log time is in doubt.

use palyra_platform as platform;
use palyra_state::clock::ProposerClocks;
use palyra_state::{Actor, Command, Envelope, Feature, Id, limits};

use super::Control;

/// Wall time goes into envelopes once log time is this far behind, well before it would refuse clients' request ids.
const FAR_BEHIND: u64 = limits::REQUEST_AHEAD_MAX / 2;

impl Control {
    /// Returns the envelope for a proposal or a dry run.
    pub(crate) fn envelope(&self, request_id: Id, actor: Actor, command: Command) -> Envelope {
        Envelope {
            request_id,
            actor,
            command,
            clocks: self.proposer_clocks(),
        }
    }

    pub(crate) fn proposer_clocks(&self) -> ProposerClocks {
        let steady_for_ms = self.replica().steady_for_ms();
        let clocks = ProposerClocks {
            wall_ms: self.wall_time_far_ahead(),
            steady_for_ms: (steady_for_ms < limits::LEASE_TTL_MAX).then_some(steady_for_ms),
        };
        // Older replicas would ignore the fields, and so decide differently.
        if clocks != ProposerClocks::default() && self.has_feature(Feature::TimeJumps) {
            return clocks;
        }
        ProposerClocks::default()
    }

    /// Returns this replica's wall time if log time is far behind it, and the other voters do not contradict it.
    fn wall_time_far_ahead(&self) -> Option<u64> {
        let wall_ms = platform::wall_ms();
        let log_ms = self.replica().log_ms();
        if wall_ms < log_ms + FAR_BEHIND {
            return None;
        }
        let peers = self.liveness().clocks.lock();
        let contradiction = peers.contradiction(wall_ms, log_ms, platform::boot_ms());
        contradiction.is_none().then_some(wall_ms)
    }
}
