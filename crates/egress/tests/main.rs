//! The proxy between a scripted tool and a scripted server. Every address is mapped to the test's own listener.
#![allow(clippy::unwrap_used)]

mod decisions;
mod kit;
mod limits;
mod protocols;
mod secrets;
