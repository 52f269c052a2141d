//! The words for an [`Archival`], which the command line and the console share.

use crate::common::v1::Archival;

impl Archival {
    /// If the entry might not survive the loss of all replicas, returns the cause and the next step.
    #[must_use]
    pub fn problem(self) -> Option<(&'static str, &'static str)> {
        match self {
            Archival::Unspecified | Archival::Confirmed => None,
            Archival::Pending => Some(("it is not archived yet", "palyra backup status")),
            Archival::NotShared => Some((
                "it is archived only in a directory that the replicas do not share",
                "use S3 or a shared mount: palyra backup schedule --help",
            )),
            Archival::KeyNotExported => Some((
                "it is archived under another key than the one that was exported last",
                "palyra vault kek export --out FILE",
            )),
            Archival::Held => Some((
                "a held cluster archives nothing",
                "make all other revocations, and only then: palyra cluster open",
            )),
        }
    }
}
