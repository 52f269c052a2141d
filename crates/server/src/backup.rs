//! Backups of the cluster's state.

#[allow(dead_code, reason = "no schedule writes to a bucket yet")]
mod s3;
