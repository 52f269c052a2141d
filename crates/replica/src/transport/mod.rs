//! The peer protocol over gRPC and mutual TLS: [`GrpcTransport`], [`peer_server`] and the [`AddressBook`].
//!
//! This module handles connections, keepalive and error mapping. It neither decodes bodies nor decides whom to trust.
//! The caller supplies the TLS configurations, and the listener adds a [`PeerReplica`] to each request after verifying
//! the client's certificate. Invariant: a request without a [`PeerReplica`] is rejected.

mod addresses;
mod client;
mod peers_cache;
mod server;

pub use addresses::AddressBook;
pub use client::{GrpcTransport, TlsFor};
pub use server::{PeerEndpoint, PeerReplica, peer_server, removed};

/// Largest message in either direction. Far above a full batch of entries and above the largest value in a
/// snapshot.
pub const MESSAGE_MAX: usize = 16 * 1024 * 1024;

/// Metadata key that carries a refusal's text form.
const REFUSAL: &str = "palyra-refusal";
