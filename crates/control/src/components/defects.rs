//! [`Defect`]: a reason why a running replica could not start again. The server's self-check finds them.

use palyra_proto::cluster::v1::ReplicaStatus;

/// A finding of a replica's self-check. Its details stay in the replica's log, because they can quote its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Defect {
    /// Files of the database are damaged or missing.
    DatabaseDamaged,
    /// The key file or `kek.command` does not supply the key that decrypts the replica's files.
    KeyUnavailable,
    /// Any other reason, such as an invalid configuration or a missing certificate.
    CannotRestart,
}

impl Defect {
    pub(crate) const ALL: [Defect; 3] = [
        Defect::DatabaseDamaged,
        Defect::KeyUnavailable,
        Defect::CannotRestart,
    ];

    /// The name of the condition in the cluster status.
    #[must_use]
    pub fn condition(self) -> &'static str {
        match self {
            Defect::DatabaseDamaged => "DatabaseDamaged",
            Defect::KeyUnavailable => "KeyUnavailable",
            Defect::CannotRestart => "CannotRestart",
        }
    }

    /// The code of the warning, which has a page in `docs/errors`.
    pub(crate) fn code(self) -> &'static str {
        match self {
            Defect::DatabaseDamaged => "E1515",
            Defect::KeyUnavailable => "E1516",
            Defect::CannotRestart => "E1517",
        }
    }

    pub(crate) fn is_reported_by(self, replica: &ReplicaStatus) -> bool {
        replica.conditions.iter().any(|name| name == self.condition())
    }
}
