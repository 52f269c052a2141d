//! Removes from a reply what viewers may not see.
//!
//! The rule: a viewer sees no address that a client or node connected from, no replica's peer address, and no id of a
//! credential for an outside system. The options of `proto/viewer.proto` mark these fields where they are declared, and
//! [`ForViewers`] has the rules that the marks refer to. `calls` redacts every unary reply and each message of a server
//! stream, so the rule holds for gRPC, HTTP and the console. Journal rows follow the same rule through
//! `palyra_state::journal::audience`.
//!
//! A viewer also sees no output of a bundle's services. The handlers for a rollout's results remove that themselves,
//! because they must do so before they truncate a result.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _};
use palyra_proto::approval::v1::ApprovalInfo;
use palyra_proto::dispatch::v1::DispatchInfo;
use palyra_proto::redaction::{Redact, Rules};
use palyra_state::bundles::service_output;
use palyra_state::facts;
use palyra_state::labels::Selector;

use crate::base::caller::{Answers, Caller};
use crate::base::error::Error;

/// Whether the caller lacks the right `results`, as a viewer does.
pub(crate) fn is_viewer(caller: &Caller) -> bool {
    !matches!(
        caller,
        Caller::Operator {
            sees_results: true,
            ..
        }
    )
}

/// Rejects a viewer's selector that uses the addresses of nodes, because its matches would reveal them.
pub(crate) fn check_selector(caller: &Caller, selector: &Selector) -> Result<(), Error> {
    if is_viewer(caller) && selector.facts().any(|name| name == facts::ADDRESS) {
        let next = "select by another fact or label, or use a credential with the operator role";
        return Err(Error::invalid(
            "selector",
            "viewers cannot use fact.address",
            next,
        ));
    }
    Ok(())
}

/// Removes the fields that viewers may not see from the reply, if the caller is a viewer.
pub fn redact<A: Redact>(caller: &Caller, mut reply: A) -> A {
    if A::HAS_MARKS && is_viewer(caller) {
        reply.redact::<ForViewers>();
    }
    reply
}

/// Applies [`redact`] to each message of a stream, for the caller as they were when the stream began.
pub fn redact_each<A: Redact + 'static>(caller: &Caller, answers: Answers<A>) -> Answers<A> {
    if !A::HAS_MARKS || !is_viewer(caller) {
        return answers;
    }
    let redacted = answers.map_ok(|mut answer| {
        answer.redact::<ForViewers>();
        answer
    });
    redacted.boxed()
}

const HIDDEN: &str = "(hidden from viewers)";

/// The rules for the marks that do more than clear a field.
struct ForViewers;

impl Rules for ForViewers {
    /// Hides a condition on the addresses of nodes, because the nodes that match would reveal their addresses.
    fn address_selector(text: &mut String) {
        if text.contains(&format!("{}{}", facts::PREFIX, facts::ADDRESS)) {
            HIDDEN.clone_into(text);
        }
    }

    fn address_fact(all: &mut BTreeMap<String, String>) {
        all.remove(facts::ADDRESS);
    }

    /// Hides the client address in a pairing approval, by cutting "; from ADDRESS, by METHOD" off its summary. In the
    /// approval of a rollout, hides the digests of its files and a selector of addresses.
    fn approval_info(approval: &mut ApprovalInfo) {
        let Some(prompt) = &mut approval.prompt else {
            return;
        };
        if approval.subject == "pairing"
            && let Some(at) = prompt.summary.find("; from ")
        {
            prompt.summary.truncate(at);
        } else if approval.subject == "rollout" {
            let terms = prompt.terms.iter_mut().map(|term| &mut term.value);
            for text in terms.chain([&mut prompt.summary]) {
                *text = without_digests(text);
                Self::address_selector(text);
            }
        }
    }

    fn dispatch_info(job: &mut DispatchInfo) {
        job.result = service_output::remove(&job.capability, std::mem::take(&mut job.result));
    }
}

/// Removes the digests from a text of [`palyra_state::files::describe`], which may be truncated.
fn without_digests(text: &str) -> String {
    let mut parts = text.split(" bytes, sha256 ");
    let first = parts.next();
    let rest = parts.map(|part| part.trim_start_matches(|c: char| c.is_ascii_hexdigit()));
    Vec::from_iter(first.into_iter().chain(rest)).join(" bytes")
}
