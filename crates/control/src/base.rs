//! The lowest layer: errors, limits, callers, paging, and selectors for ids and names. It holds no state.

pub(crate) mod caller;
pub mod convert;
pub(crate) mod error;
pub mod files;
pub(crate) mod json;
pub(crate) mod labels;
pub mod limits;
pub(crate) mod pace;
pub(crate) mod pages;
pub(crate) mod refusals;
pub(crate) mod selector;
pub(crate) mod sync;
pub(crate) mod teams;
pub(crate) mod viewer;
