//! The lease manager's handling of reconciliation, offers, renewals and terminations.

use std::sync::Arc;

use palyra_client::new_ulid;
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;
use tokio::time::Instant;

use super::{ANSWER_WITHIN, LeaseManager, Phase, RETRY_AFTER, stop};
use crate::lease::store::Record;
use crate::lease::{Task, timing};
use crate::port::{self, Port};
use crate::warden::spec::{Term, ahead_ms, boot_ms};
use crate::{Error, Kind, Result};

impl LeaseManager {
    pub(super) fn reconciled(&mut self, reconciled: wire::Reconciled) -> Vec<Body> {
        if !matches!(&self.phase, Phase::Reporting { request_id, .. } if *request_id == reconciled.request_id)
        {
            return Vec::new();
        }
        self.phase = Phase::Ready;
        let mut bodies: Vec<Body> = reconciled.end.iter().flat_map(|end| self.end(end)).collect();
        for (id, held) in &mut self.held {
            let named = reconciled.keep.contains(id) || reconciled.end.iter().any(|end| end.lease_id == *id);
            if !named {
                stop(&held.stop, "unknown");
            }
            if held.renew_at.is_some() {
                held.renew_at = Some(Instant::now());
            }
            // Resend recent output, because the new replica may not have seen it.
            if held.output.rewind() {
                held.output_at = Some(Instant::now());
            }
        }
        let again_at = Instant::now() + ANSWER_WITHIN;
        for call in self.calls.values_mut() {
            call.again_at = again_at;
            bodies.push(call.body.clone());
        }
        bodies.extend(self.renewals(Instant::now()));
        bodies.extend(self.attestation.due(Instant::now()));
        bodies
    }

    pub(super) fn offered(&mut self, offer: wire::LeaseOffer) -> Vec<Body> {
        if self.held.contains_key(&offer.lease_id) || !matches!(self.phase, Phase::Ready) {
            // Ignore a duplicate offer. An offer before reconciliation is a protocol error, and its lease will expire.
            return Vec::new();
        }
        let busy = self
            .held
            .values()
            .filter(|held| matches!(held.state, "running" | "finished" | "unclean"))
            .count();
        let full = busy >= self.shared.config.slots as usize;
        if !palyra_client::ids::is_ulid(&offer.lease_id) || full || self.stopping {
            let code = if self.stopping { "worker_stopped" } else { "slots" };
            tracing::warn!(lease = offer.lease_id, code, "an offer is refused");
            return vec![self.refusal(&offer, code)];
        }
        tracing::info!(
            lease = offer.lease_id,
            run = offer.run_id,
            tool = offer.tool,
            fence = offer.fence,
            "offered"
        );
        let run_ends = boot_ms().saturating_add(if offer.run_remaining_ms == 0 {
            u64::MAX / 2
        } else {
            offer.run_remaining_ms
        });
        let (mut held, signals) = self.hold(&offer.lease_id, offer.fence, offer.ttl_ms, run_ends);
        let number = self.shared.config.tool(&offer.tool).and_then(|tool| tool.port);
        let (port, requests) = number
            .map(|number| Port::new(number, signals.stop.clone()))
            .unzip();
        held.port = port;
        let record = Record {
            lease_id: offer.lease_id.clone(),
            fence: offer.fence,
            run_id: offer.run_id.clone(),
            ..Record::default()
        };
        let output = Arc::clone(&held.output);
        self.held.insert(offer.lease_id.clone(), held);
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn(
            Task {
                shared,
                offer,
                signals,
                output,
                record,
                port: requests,
                violation: None,
            }
            .run(),
        );
        Vec::new()
    }

    /// Returns the port of the tool that runs under a lease.
    ///
    /// Errors: N1104 unless this worker holds the lease with this fencing token; N1101 if the tool declares no port.
    pub fn port(&self, lease_id: &str, fence: u64) -> Result<Port> {
        let held = self.held.get(lease_id);
        let held = held.filter(|held| held.fence == fence && held.state == "running");
        held.ok_or_else(port::not_held)?.port.clone().ok_or_else(|| {
            let message = "the run's tool declares no `port` in the worker's configuration";
            Error::new(Kind::Precondition, "N1101", message, "")
        })
    }

    /// Builds the message that refuses an offer, and queues it for retries.
    fn refusal(&mut self, offer: &wire::LeaseOffer, code: &str) -> Body {
        let request_id = new_ulid();
        let body = Body::Finish(wire::LeaseFinish {
            request_id: request_id.clone(),
            lease_id: offer.lease_id.clone(),
            fence: offer.fence,
            outcome: "refused".to_owned(),
            error_code: code.to_owned(),
            error_message: "the worker has no room for it".to_owned(),
            ..wire::LeaseFinish::default()
        });
        self.ask(&offer.lease_id, request_id, body.clone(), None);
        body
    }

    pub(super) fn end(&mut self, end: &wire::LeaseEnd) -> Vec<Body> {
        if let Some(held) = self.held.get_mut(&end.lease_id) {
            if held.fence == end.fence || end.fence == 0 {
                tracing::info!(
                    lease = end.lease_id,
                    reason = end.reason,
                    "the control plane ended the lease"
                );
                held.renew_at = None;
                stop(&held.stop, &end.reason);
            }
            return Vec::new();
        }
        let told = self
            .calls
            .values()
            .any(|call| call.lease_id == end.lease_id && matches!(call.body, Body::Cleaned(_)));
        if told {
            return Vec::new();
        }
        let request_id = new_ulid();
        let body = Body::Cleaned(wire::LeaseCleaned {
            request_id: request_id.clone(),
            lease_id: end.lease_id.clone(),
            fence: end.fence,
            ok: true,
            ..wire::LeaseCleaned::default()
        });
        self.ask(&end.lease_id, request_id, body.clone(), None);
        vec![body]
    }

    pub(super) fn renewed(&mut self, renewed: &wire::RenewAnswer) {
        let Some((sent_ms, ahead_ms)) = self.sent.remove(&renewed.sequence) else {
            return;
        };
        for lease in &renewed.leases {
            let Some(held) = self
                .held
                .get_mut(&lease.lease_id)
                .filter(|held| held.fence == lease.fence)
            else {
                continue;
            };
            if lease.renewed {
                let term = Term {
                    kill_at_ms: timing::kill_at(sent_ms, held.ttl_ms, lease.remaining_ms, held.run_ends_ms),
                    ahead_max_ms: ahead_ms.saturating_add(timing::uncounted(held.ttl_ms)),
                };
                held.term.send_if_modified(|known| {
                    // Responses can arrive out of order, so never replace a valid deadline with an earlier one.
                    let newer = term.kill_at_ms > known.kill_at_ms || !known.counts();
                    if newer {
                        *known = term;
                    }
                    newer
                });
            } else if lease.retry {
                held.renew_at = held.renew_at.map(|at| at.min(Instant::now() + RETRY_AFTER));
            } else {
                tracing::warn!(
                    lease = lease.lease_id,
                    code = lease.code,
                    lease.message,
                    "the lease was not renewed"
                );
                held.renew_at = None;
                stop(&held.stop, "fenced");
            }
        }
    }

    /// Batches all renewals that are due now or soon into one message.
    pub(super) fn renewals(&mut self, now: Instant) -> Vec<Body> {
        let mut leases = Vec::new();
        for (id, held) in &mut self.held {
            let every = timing::renew_every(held.ttl_ms);
            if held.renew_at.is_some_and(|at| at <= now + every / 4) {
                held.renew_at = Some(now + every);
                leases.push(wire::LeaseRef {
                    lease_id: id.clone(),
                    fence: held.fence,
                });
            }
        }
        if leases.is_empty() {
            return Vec::new();
        }
        self.sequence += 1;
        self.sent.insert(self.sequence, (boot_ms(), ahead_ms()));
        // Drop the oldest unanswered renewals to bound memory.
        while self.sent.len() > 1_024 {
            self.sent.pop_first();
        }
        vec![Body::Renew(wire::LeaseRenew {
            sequence: self.sequence,
            leases,
        })]
    }
}
