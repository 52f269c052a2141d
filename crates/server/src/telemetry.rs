//! Health checks, metrics and traces, and the plain HTTP listener for health, metrics and revocation lists.

mod crl;
pub(crate) mod health;
mod http;
pub(crate) mod metered;
pub(crate) mod observe;
pub(crate) mod quic_meter;
