//! The limits of deployments.

use super::DAY;

/// The most deployments. Each has at most two open rollouts, which every attach and detach reads.
pub const DEPLOYMENTS: usize = 100;
/// The most deployments whose latest revision is by one operator.
pub const OF_OPERATOR: usize = 50;
/// The longest name, which leaves room for a revision's number in the name of its rollout.
pub const NAME: usize = 40;
/// The largest revision without its secrets, in bytes: the settings of about a thousand sites.
pub const SPEC_BYTES: usize = 128 * 1024;
/// How many revisions a deployment keeps, besides its last completed one.
pub const REVISIONS: u32 = 20;
/// The size of the rules of a bundle's settings, in bytes.
pub const RULES_BYTES: usize = 32 * 1024;
/// The most credentials that the services of one bundle use.
pub const CREDENTIALS: usize = 16;
/// How often a revision is tried on one node before the node is stuck: once, and three more times.
pub const TRIES: u32 = 4;
/// A node that has kept a revision for this long gets all its tries again.
pub const FORGIVEN_AFTER: u64 = DAY;
