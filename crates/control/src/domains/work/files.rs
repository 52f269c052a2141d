//! Decides who may read the files of jobs and rollouts, and the large files of runs.
//!
//! Invariants: a node reads only through a job that it is executing; an operator reads only as the owner, as an admin,
//! or by a rule of the access policy that names the action `read_files`; a viewer never does, and neither does anyone
//! whom a rule forbids it.

use palyra_policy::Action;
use palyra_state::access::Owner;
use palyra_state::blobs::Holder;
use palyra_state::policy::{Principal, Resource};
use palyra_state::rights;
use palyra_state::rights::permissions::RESULTS;
use palyra_state::{Code, Id, Read, Reject, files, rollouts};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::components::evaluator::Usage;
use crate::control::Control;

/// The facts about a job or rollout that decide who may read its files.
struct Subject {
    owner: Principal,
    created_at: u64,
    capability: String,
    /// The node for which the policy is evaluated. All targets of a rollout got the same inputs, so one is enough.
    node: Option<Id>,
    targets: u32,
}

fn subject(view: &dyn Read, holder: &Holder, caller: &Principal) -> Option<Subject> {
    let of_rollout = |id: Id, node: Option<Id>| {
        rollouts::rollout(view, id).map(|it| Subject {
            node: node.or_else(|| Some(rollouts::targets(view, id, None, 1).pop()?.device_id)),
            targets: it.counts.total(),
            created_at: it.created_at,
            owner: it.owner,
            capability: it.capability,
        })
    };
    match holder {
        Holder::Rollout(id) => of_rollout(*id, None),
        Holder::Job(id) => {
            let job = files::of_job(view, *id)?;
            match job.rollout_id {
                Some(rollout) => of_rollout(rollout, Some(job.device_id)),
                None => Some(Subject {
                    owner: job.owner,
                    created_at: id.time_ms(),
                    capability: job.capability,
                    node: Some(job.device_id),
                    targets: 1,
                }),
            }
        }
        Holder::Run(id) => {
            let run = palyra_state::runs::run(view, *id)?;
            Some(Subject {
                // Without an access policy, a run does not record its token.
                owner: holder.maker(view).unwrap_or(Principal {
                    operator: holder.owner(view)?,
                    ..caller.clone()
                }),
                created_at: run.submitted_at,
                capability: run.tool,
                node: run.worker_id,
                targets: 1,
            })
        }
        _ => None,
    }
}

impl Control {
    /// Checks that the caller may read the files of a job or rollout. The answer does not depend on any digest.
    ///
    /// Returns false for a node that is not executing the holder, and for a holder without files.
    pub(crate) async fn may_read_files(&self, caller: &Caller, holder: &Holder) -> Result<bool, Error> {
        let (actor, holder) = (caller.actor(), holder.clone());
        if let Caller::Node { device_id, .. } = caller {
            return Ok(self
                .replica()
                .look(|view| holder.is_executed_by(view, *device_id)));
        }
        self.evaluate(move |view, evaluator| {
            let found =
                Principal::of(view, &actor).and_then(|who| Some((subject(view, &holder, &who)?, who)));
            let Some((it, principal)) = found else {
                return Ok(false);
            };
            let is_entitled =
                principal.overrides_owners() || Owner::of(&it.owner, it.created_at).is(view, &principal);
            let usage = Usage {
                principal,
                action: Action::ReadFiles,
                name: it.capability,
            };
            // The rules about the caller also apply if the node has been removed.
            let node = it.node.and_then(|id| Resource::of(view, id));
            let decision = evaluator.decide_among(&usage, &node.clone().unwrap_or_default(), it.targets);
            let is_permitted = evaluator.in_force() && decision.allowed && node.is_some();
            if !decision.allowed && !decision.rules.is_empty() {
                let (request, node) = (
                    format!("read the files of the {}", holder.describe(view)),
                    it.node.unwrap_or_default(),
                );
                let flags = format!("--capability {} --node {node}", usage.name);
                let (version, who, reason) = (evaluator.version, &usage.principal, decision.reason());
                Err(Reject::new(Code::AccessDenied, [&version, who, &request, &reason, &flags]).into())
            } else if rights::may(view, &actor, RESULTS) && (is_entitled || is_permitted) {
                Ok(true)
            } else {
                Err(Reject::new(Code::FilesForeign, [&holder.describe(view), &it.owner]).into())
            }
        })
        .await
    }
}
