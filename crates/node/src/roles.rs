//! The roles that a node can have besides running jobs.

pub mod egress;
pub mod worker;
