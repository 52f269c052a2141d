//! The lowest floor: errors, limits, callers, and how requests name things. Nothing here has a state.

pub(crate) mod caller;
pub mod convert;
pub(crate) mod error;
pub(crate) mod json;
pub mod limits;
pub(crate) mod pace;
pub(crate) mod pages;
pub(crate) mod refusals;
pub(crate) mod selector;
pub(crate) mod viewer;
