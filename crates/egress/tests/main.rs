//! Tests the proxy between a scripted tool and a scripted server. All addresses map to the test's own listener.
#![allow(clippy::unwrap_used)]

mod decisions;
mod kit;
mod limits;
mod protocols;
mod secrets;
