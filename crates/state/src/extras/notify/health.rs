//! A receiver's [`State`] and [`Problem`], which lists, the cluster status and metrics show. Neither is stored.

use super::{Receiver, receivers};
use crate::read::Read;

/// Whether a receiver gets its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum State {
    /// No attempt has failed since the last delivery.
    Active,
    /// The oldest message cannot be delivered. The leader keeps trying.
    Failing,
    /// An admin paused the receiver.
    Paused,
    /// The receiver was paused because its owner lost the right to it.
    Suspended,
}

named!(State);

/// The reason why a receiver needs attention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The code of the cluster status's warning.
    pub code: &'static str,
    /// The cause.
    pub cause: String,
    /// The next step.
    pub fix: String,
}

impl Receiver {
    /// Whether the receiver gets its messages.
    #[must_use]
    pub fn state(&self) -> State {
        match self {
            it if it.is_suspended => State::Suspended,
            it if !it.is_active() => State::Paused,
            it if !it.health.failure.is_empty() => State::Failing,
            _ => State::Active,
        }
    }

    /// Why the receiver needs attention; `None` if it is active, or an admin paused it.
    #[must_use]
    pub fn problem(&self) -> Option<Problem> {
        let name = &self.name;
        match self.state() {
            State::Active | State::Paused => None,
            State::Failing => Some(Problem {
                code: "E2710",
                cause: self.health.failure.clone(),
                fix: format!("fix the receiver or its settings, then try it: palyra notify test {name}"),
            }),
            State::Suspended => Some(Problem {
                code: "E2711",
                cause: self.paused.clone(),
                fix: format!("check its address, then take it over: palyra notify resume {name}"),
            }),
        }
    }
}

/// A warning for each receiver that needs attention, as `CODE: problem; next step`.
pub(in crate::extras) fn warnings(r: &dyn Read) -> Vec<String> {
    let warning = |it: Receiver| {
        let Problem { code, cause, fix } = it.problem()?;
        let state = it.state().as_str();
        Some(format!("{code}: receiver {} is {state}: {cause}; {fix}", it.name))
    };
    receivers(r).into_iter().filter_map(warning).collect()
}
