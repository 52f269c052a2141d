//! The output code of `palyra_output`, and the parts that only the operators' commands need.

#[cfg(test)]
pub(crate) mod check;
pub(crate) mod clock;
pub(crate) mod csv;

pub(crate) use palyra_output::*;
