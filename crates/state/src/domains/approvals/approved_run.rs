//! Binds a grant to the run that its approver saw.
//!
//! A [`GrantScope`] holds one digest for each part of a [`StartRun`], so that a refusal can name the part that differs.
//! The approval and the grant each keep a copy. The run itself is stored beside the approval, for display only.

use prost::Message as _;

use super::{Approval, Grant, Subject, policy};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::runs::StartRun;
use crate::tables::{APPROVAL_RUNS, APPROVAL_RUNS_LARGE, TASKS, Text};
use crate::txn::Txn;
use crate::{Feature, cluster, limits};

/// Describes the only run that a grant may start. An omitted option has the same digest as its default.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GrantScope {
    /// Digest of the parameters, without the white space between JSON tokens.
    #[prost(message, required, tag = "1")]
    pub params: Digest,
    /// Digest of the input manifest, which has each file's path, SHA-256 and executable bit.
    #[prost(message, required, tag = "2")]
    pub inputs: Digest,
    /// Whether the run has network access.
    #[prost(bool, tag = "3")]
    pub network: bool,
    /// Digest of the workspace scope.
    #[prost(message, required, tag = "4")]
    pub scope: Digest,
    /// Digest of the resource limits.
    #[prost(message, required, tag = "5")]
    pub limits: Digest,
    /// Digest of the worker selection: labels, minimum evidence and isolation, and the preference for a local worker.
    #[prost(message, required, tag = "6")]
    pub worker: Digest,
    /// Digest of the run's effect (`once` or idempotent) and maximum number of attempts.
    #[prost(message, required, tag = "7")]
    pub attempts: Digest,
    /// The maximum timeout in milliseconds. A shorter one is accepted, because the run could be cancelled anyway.
    #[prost(uint64, tag = "8")]
    pub timeout_ms: u64,
}

/// The size of a large run whose approval is pending.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RunSize {
    /// The run's encoded size in bytes.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
}

impl GrantScope {
    /// Computes the scope of a run. The lease TTL is omitted, because the worker policy already limits it.
    #[must_use]
    pub fn of(run: &StartRun) -> GrantScope {
        let digest = |bytes: Vec<u8>| Digest::of(&bytes);
        let limits = run.limits.unwrap_or_default();
        let worker = StartRun {
            labels: run.labels.clone(),
            min_evidence: run.min_evidence,
            min_isolation: run.min_isolation,
            prefer_local: run.prefer_local,
            ..StartRun::default()
        };
        let attempts = StartRun {
            effect: run.effect,
            max_attempts: run.attempts(),
            ..StartRun::default()
        };
        GrantScope {
            params: digest(compact(&run.params)),
            inputs: digest(run.inputs.clone().unwrap_or_default().encode_to_vec()),
            network: limits.network,
            scope: digest(run.scope.clone().unwrap_or_default().encode_to_vec()),
            limits: digest(
                crate::runs::Limits {
                    network: false,
                    ..limits
                }
                .encode_to_vec(),
            ),
            worker: digest(worker.encode_to_vec()),
            attempts: digest(attempts.encode_to_vec()),
            timeout_ms: run.timeout(),
        }
    }

    /// A single digest of all parts, for the journal and for display.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of(&self.encode_to_vec())
    }

    /// The names of the parts of `asked` that this scope does not permit.
    fn differences(&self, asked: &GrantScope) -> Vec<&'static str> {
        let parts = [
            ("parameters", self.params != asked.params),
            ("input files", self.inputs != asked.inputs),
            ("network", self.network != asked.network),
            ("scope", self.scope != asked.scope),
            ("limits", self.limits != asked.limits),
            ("worker requirements", self.worker != asked.worker),
            ("effect or attempts", self.attempts != asked.attempts),
            ("deadline", self.timeout_ms < asked.timeout_ms),
        ];
        parts
            .into_iter()
            .filter_map(|(name, differs)| differs.then_some(name))
            .collect()
    }

    /// Whether an approval of this run can be reused for `asked`: only the parameters and input files may differ.
    pub(super) fn covers(&self, asked: &GrantScope) -> bool {
        let relaxed = GrantScope {
            params: asked.params,
            inputs: asked.inputs,
            ..self.clone()
        };
        relaxed.differences(asked).is_empty()
    }
}

/// Removes the white space between JSON tokens. Clients format the same value differently, and a requester must not be
/// able to hide a value from the approver with padding.
pub(super) fn compact(json: &[u8]) -> Vec<u8> {
    let (mut in_string, mut escaped) = (false, false);
    let keeps = |byte: &u8| {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_string,
            b'"' => in_string = !in_string,
            b' ' | b'\t' | b'\n' | b'\r' => return in_string,
            _ => {}
        }
        true
    };
    json.iter().copied().filter(keeps).collect()
}

/// The id of the task that has this session name, if any. Only a task may use its id as a session name.
#[must_use]
pub fn task_of_session(r: &dyn Read, session: &str) -> Option<Id> {
    Id::parse(session).filter(|id| TASKS.has(r, *id))
}

/// Whether the policy forbids this grant because its approval is not bound to a specific run. Grants that tasks created
/// before feature level 5 are exempt, because only the task can use them.
pub(super) fn is_forbidden(r: &dyn Read, grant: &Grant, approval: &Approval) -> bool {
    approval.binding.is_none()
        && approval.subject() == Subject::Grant
        && policy(r).forbid_unbound()
        && task_of_session(r, &grant.session).is_none()
}

/// Rejects a run that differs from the one that its grant was approved for.
pub(super) fn check_run(grant: &Grant, run: &StartRun) -> Result<(), Reject> {
    let Some(bound) = &grant.binding else {
        return Ok(());
    };
    let differences = bound.differences(&GrantScope::of(run));
    if differences.is_empty() {
        return Ok(());
    }
    let args: [&dyn std::fmt::Display; 3] = [&grant.id, &differences.join(", "), &grant.approval_id];
    Err(Reject::new(Code::GrantMismatch, args))
}

/// Rejects a manual start of a run whose grant belongs to a task.
pub(crate) fn check_not_of_task(r: &dyn Read, run_id: Id) -> Result<(), Reject> {
    let grant = super::grant_of_run(r, run_id).filter(|_| cluster::has(r, Feature::BoundApprovals));
    match grant.and_then(|grant| Some((grant.id, task_of_session(r, &grant.session)?))) {
        Some((grant_id, task_id)) => Err(Reject::new(Code::GrantOfTask, [&grant_id, &task_id])),
        None => Ok(()),
    }
}

/// The run that an approval is about. A large run is stored only until the approval is decided.
#[must_use]
pub fn run_of_approval(r: &dyn Read, id: Id) -> Option<StartRun> {
    APPROVAL_RUNS.get(r, id)
}

/// Binds a new approval to a run: generates the summary and stores the run. `origin` describes who starts the run.
pub(super) fn bind(
    txn: &mut Txn<'_>,
    approval: &mut Approval,
    origin: &str,
    run: &StartRun,
) -> Result<(), Reject> {
    let (approval_id, asker) = (approval.id, approval.requested_by.as_str());
    approval.binding = Some(Box::new(GrantScope::of(run)));
    approval.prompt.summary = super::summary::bound_summary(origin, run, approval_id);
    let run = StartRun {
        policy_decision: None,
        ..run.clone()
    };
    let bytes = run.encoded_len() as u64;
    if bytes > limits::APPROVAL_RUN_SMALL {
        let sum = |sizes: Vec<RunSize>| bytes + sizes.iter().map(|size| size.bytes).sum::<u64>();
        if sum(APPROVAL_RUNS_LARGE.list(txn, Text(asker), usize::MAX)) > limits::APPROVAL_RUNS_SHARE {
            return Err(Reject::new(
                Code::ApprovalsFull,
                [&asker, &(limits::APPROVAL_RUNS_SHARE >> 20)],
            ));
        }
        if sum(APPROVAL_RUNS_LARGE.list(txn, (), usize::MAX)) > limits::APPROVAL_RUNS_BYTES {
            return Err(Reject::new(
                Code::ApprovalsFull,
                [&"all operators", &(limits::APPROVAL_RUNS_BYTES >> 20)],
            ));
        }
        txn.put(
            &APPROVAL_RUNS_LARGE,
            (Text(asker), approval_id),
            &RunSize { bytes },
        );
    }
    txn.put(&APPROVAL_RUNS, approval_id, &run);
    Ok(())
}

/// Deletes a large run when its approval stops being pending. The summary and the grant scope stay.
pub(super) fn drop_large_run(txn: &mut Txn<'_>, approval: &Approval) {
    let key = || (Text(&approval.requested_by), approval.id);
    if approval.binding.is_some() && APPROVAL_RUNS_LARGE.has(txn, key()) {
        txn.delete(&APPROVAL_RUNS_LARGE, key());
        txn.delete(&APPROVAL_RUNS, approval.id);
    }
}

#[cfg(test)]
mod tests {
    use super::compact;

    #[test]
    fn compact_json_removes_white_space_only_between_tokens() {
        // Try every ordered pair of tokens with every kind of padding.
        let tokens = [r#""a b""#, r#""\" ""#, r#""\\""#, r#""\\\" \\""#, "12", "{}"];
        for (first, second) in tokens.iter().flat_map(|a| tokens.map(|b| (a, b))) {
            for pad in ["", " ", "\r\n\t "] {
                let padded = format!("{pad}[{pad}{first}{pad},{pad}{second}{pad}]{pad}");
                assert_eq!(
                    compact(padded.as_bytes()),
                    format!("[{first},{second}]").as_bytes()
                );
            }
        }
    }
}
