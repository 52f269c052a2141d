//! Refusals about root CAs, intermediate CAs and revocation lists.

use super::refusals;

refusals! {
    701 RotationUnderWay Conflict:
        "a rotation of the root is in phase {0}, begun by {1}",
        "see `palyra ca status`; finish it with `palyra ca rotate root advance`, or give it up with `palyra ca \
         rotate root revert`";
    702 NoRotation Precondition:
        "no rotation of the root is under way",
        "begin one with `palyra ca rotate root begin`";
    703 RotationPhase Conflict:
        "the rotation of the root is in phase {0}, not {1}",
        "somebody else moved it: look at `palyra ca status`, and decide again";
    704 ReplicasNotReady Precondition:
        "replicas have not taken step {1} of the rotation yet: {0}",
        "wait until `palyra ca status` shows them ready; start those that are down, or remove them with `palyra \
         cluster remove-replica NAME`; `--force --reason` leaves them behind";
    705 NotAcknowledged Precondition:
        "{0} nodes and {1} operators have not acknowledged generation {2} of the trust bundle",
        "`palyra ca status --all` names them; bring them online, or leave them behind with `--force --reason`: \
         nodes pair again then, and operators need a new credential";
    706 BadAuthority Precondition:
        "the new authority of replica {0} is refused: {1}",
        "the replica tries again by itself; look at `palyra ca status`";
    707 NoSuchAuthority NotFound:
        "replica {0} has no authority {1}",
        "look at `palyra ca status`";
    708 AuthorityInUse Precondition:
        "authority {1} of replica {0} is in use; its last certificate ends at {2@}",
        "it is forgotten by itself once it issues no more and its last certificate has expired";
    709 BadRoot Invalid:
        "the root is refused: {0}",
        "make a new one: `palyra ca rotate root begin` without a file";
    710 StaleCrl Conflict:
        "a list of revoked certificates with number {0} is published already; this one has {1}",
        "nothing needs to be done: the newer list stands";
}
