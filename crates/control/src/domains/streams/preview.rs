//! Predicts whether a caller may open a stream, without opening one or writing to the journal.

use palyra_proto::stream::v1::Target;
use palyra_state::policy::{self, Principal, Resource};
use palyra_state::rights;

use super::target::Route;
use crate::base::caller::Caller;
use crate::components::evaluator::Usage;
use crate::control::Control;

impl Control {
    /// Whether the caller's rights, the target's owner and the access policy allow a stream to a live target.
    pub(crate) async fn may_open_stream(&self, caller: &Caller, target: &Target) -> bool {
        let route = {
            let view = self.replica().view();
            let route = Route::resolve(&view, self.now_ms(&view), caller, target).ok();
            route.filter(|route| rights::may(&view, &caller.actor(), route.permission()))
        };
        let Some(route) = route else {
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
