//! Tests of the bundle format.
#![allow(clippy::unwrap_used)]

mod golden;
mod kit;
mod life;
mod openssh;
mod parsers;
#[cfg(unix)]
mod programs;
mod refusals;
mod root;
mod settings;
mod templates;
mod trials;
