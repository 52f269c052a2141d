//! Tests of the bundle format.
#![allow(clippy::unwrap_used)]

mod golden;
mod images;
mod kit;
mod life;
mod openssh;
mod parsers;
mod pieces;
#[cfg(unix)]
mod programs;
mod reach;
mod refusals;
mod root;
mod saved;
mod settings;
mod system_files;
mod templates;
mod trials;
