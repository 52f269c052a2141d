//! The sequential [`Model`] and the operation type [`Item`], shared by the two linearizability checkers.
//!
//! [`crate::witness`] and [`crate::wgl`] contain the checkers themselves.

use std::fmt::Debug;
use std::hash::Hash;

/// The sequential specification of an object.
pub trait Model {
    /// The object's state.
    type State: Clone + Eq + Hash + Debug;
    /// An operation together with its response.
    type Call;

    /// Returns the initial state.
    fn initial(&self) -> Self::State;

    /// Returns the state after `call`, or `None` if the response is impossible in `state`.
    fn step(&self, state: &Self::State, call: &Self::Call) -> Option<Self::State>;
}

/// An operation as input to a linearizability checker.
#[derive(Clone, Debug)]
pub struct Item<C> {
    /// The request and its response.
    pub call: C,
    /// Index of the invocation event.
    pub start: u64,
    /// Index of the completion event; `None` if the outcome is unknown.
    pub stop: Option<u64>,
    /// Whether the operation may have had no effect.
    pub optional: bool,
}
