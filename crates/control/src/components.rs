//! What a replica keeps in memory. No component knows the control plane, so each can be read and tested alone.

pub(crate) mod acks;
pub(crate) mod admission;
pub(crate) mod connections;
pub(crate) mod endpoints;
pub(crate) mod ends;
pub(crate) mod evaluator;
pub(crate) mod exchange;
pub(crate) mod keks;
pub(crate) mod leaving;
pub(crate) mod lists;
pub(crate) mod liveness;
pub(crate) mod marks;
pub(crate) mod outbox;
pub(crate) mod outputs;
pub(crate) mod peer_messages;
pub(crate) mod polled;
pub(crate) mod readers;
pub(crate) mod registry;
pub(crate) mod renewals;
pub(crate) mod seat;
pub(crate) mod token_uses;
pub(crate) mod vault;
pub(crate) mod waiters;
pub(crate) mod worker_messages;
pub(crate) mod workers;
