//! A [`Mutex`] that ignores poisoning.

use std::sync::{MutexGuard, PoisonError};

/// A mutex for short critical sections that cannot panic halfway through a change, so poisoning can be ignored.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Mutex<T> {
        Mutex(std::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
