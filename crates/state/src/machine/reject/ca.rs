//! Refusals about root CAs, intermediate CAs and revocation lists.

use super::refusals;

refusals! {
    701 RotationUnderWay Conflict:
        "a rotation of the root is in phase {0}, begun by {1}",
        "see `palyra ca status`; continue with `palyra ca rotate root advance`, or go back with `palyra ca rotate root \
         revert`",
        displayed "a root CA rotation is already in phase {0}, started by {1}";
    702 NoRotation Precondition:
        "no rotation of the root is under way",
        "begin one with `palyra ca rotate root begin`",
        displayed "no root CA rotation is in progress";
    703 RotationPhase Conflict:
        "the rotation of the root is in phase {0}, not {1}",
        "another request changed the phase; check `palyra ca status` before you retry";
    704 ReplicasNotReady Precondition:
        "replicas have not taken step {1} of the rotation yet: {0}",
        "wait until `palyra ca status` shows them ready; start those that are down, or remove them with `palyra \
         cluster remove-replica NAME`; `--force --reason WHY` continues without them";
    705 NotAcknowledged Precondition:
        "{0} nodes and {1} operators have not acknowledged generation {2} of the trust bundle",
        "`palyra ca status --all` lists them; bring them online, or continue without them with `--force --reason WHY`: \
         those nodes must then pair again, and those operators need a new credential";
    706 BadAuthority Precondition:
        "the new authority of replica {0} is refused: {1}",
        "the replica retries automatically; see `palyra ca status`",
        displayed "the new intermediate CA of replica {0} is refused: {1}";
    707 NoSuchAuthority NotFound:
        "replica {0} has no authority {1}",
        "look at `palyra ca status`",
        displayed "replica {0} has no intermediate CA {1}";
    708 AuthorityInUse Precondition:
        "authority {1} of replica {0} is in use; its last certificate ends at {2@}",
        "it is removed automatically once it has been replaced and its last certificate has expired",
        displayed "intermediate CA {1} of replica {0} is in use; its last certificate expires at {2@}";
    709 BadRoot Invalid:
        "the root is refused: {0}",
        "generate a new one: run `palyra ca rotate root begin` without a file",
        displayed "the root CA is refused: {0}";
    710 StaleCrl Conflict:
        "a list of revoked certificates with number {0} is published already; this one has {1}",
        "no action is needed: the newer list stays in force",
        displayed "revocation list {0} is already published, so list {1} is out of date";
}
