//! Checks in linear time whether an order claimed by the system is a linearization; see [`walk`].
//!
//! Passing proves linearizability, wherever the order came from: the model accepts every response, and the order
//! respects real time. Failing rules out only this order, unless no other order is possible.
//!
//! The check visits each operation once and never searches.

use crate::linear::{Item, Model};

/// Why an order is not a linearization. The fields are positions in the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// The model rejects an operation's response.
    Answer {
        /// The position of the rejected operation.
        at: usize,
    },
    /// The order contradicts real time.
    Time {
        /// The operation that is ordered first, but was called after the other returned.
        called: usize,
        /// The operation that is ordered later, but had already returned.
        returned: usize,
    },
}

/// Checks that the order is a linearization, and returns the number of operations visited.
///
/// # Errors
/// The first position at which the order is invalid.
pub fn walk<'a, M, I>(model: &M, order: I) -> Result<usize, Broken>
where
    M: Model,
    M::Call: 'a,
    I: IntoIterator<Item = &'a Item<M::Call>>,
{
    let mut state = model.initial();
    let mut latest: Option<(u64, usize)> = None;
    let mut steps = 0;
    for (at, item) in order.into_iter().enumerate() {
        steps += 1;
        if let (Some((start, called)), Some(stop)) = (latest, item.stop)
            && stop < start
        {
            return Err(Broken::Time { called, returned: at });
        }
        state = model.step(&state, &item.call).ok_or(Broken::Answer { at })?;
        if latest.is_none_or(|(start, _)| item.start > start) {
            latest = Some((item.start, at));
        }
    }
    Ok(steps)
}
