//! Tests of the bundle format.
#![allow(clippy::unwrap_used)]

mod golden;
mod kit;
mod openssh;
mod parsers;
mod refusals;
