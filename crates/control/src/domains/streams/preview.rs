//! Predicts whether a caller may open a stream, without opening one or writing to the journal.

use palyra_proto::stream::v1::Target;
use palyra_state::policy::{self, Principal, Resource};

use super::target::Route;
use crate::base::caller::Caller;
use crate::base::viewer::is_viewer;
use crate::components::evaluator::Usage;
use crate::control::Control;

impl Control {
    /// Whether the caller's role, the target's owner and the access policy allow a stream to a live target.
    pub(crate) async fn may_open_stream(&self, caller: &Caller, target: &Target) -> bool {
        let route = {
            let view = self.replica().view();
            Route::resolve(&view, self.now_ms(&view), caller, target)
        };
        let Some(route) = route.ok().filter(|_| !is_viewer(caller)) else {
            return false;
        };
        if !self.replica().look(policy::head).in_force {
            return true;
        }
        let (actor, device_id, (action, name)) = (caller.actor(), route.device_id, route.needs);
        let allowed = self.evaluate(move |view, evaluator| {
            let (principal, node) = (Principal::of(view, &actor)?, Resource::of(view, device_id)?);
            let usage = Usage {
                principal,
                action,
                name,
            };
            Some(evaluator.decide(&usage, &node).allowed)
        });
        allowed.await == Some(true)
    }
}
