//! Refusals about workers and their attestation.

use super::refusals;

refusals! {
    801 NoSuchWorker NotFound:
        "there is no worker {0}",
        "`palyra worker ls` shows them; a paired node becomes one by `palyra worker run`",
        displayed "there is no worker {0}",
        "run `palyra worker ls`; to start a worker, run `palyra worker run` on a paired node";
    802 NoChallenge Precondition:
        "worker {0} has no open challenge",
        "ask for one and attest again; `palyra worker run` does so by itself",
        displayed "worker {0} has no open challenge",
        "request a challenge and attest again; `palyra worker run` does this automatically";
    803 WorkerQuarantined Precondition:
        "worker {0} is quarantined: {1}",
        "look at `palyra worker describe {0}`, and when the cause is gone run `palyra worker reverify {0}`";
    804 TooManyWorkers Exhausted:
        "worker {0} is one too many: there are {1}, and the limit is {2}",
        "raise `max_workers` with `palyra worker policy set -f FILE`, or forget old ones with `palyra worker reap`",
        displayed "worker {0} cannot be added: there are {1} workers, and the limit is {2}";
    805 WorkerSession Conflict:
        "session {1} of worker {0} is not its present one",
        "attach again and go on in the new session; `palyra worker run` does so by itself",
        displayed "session {1} is not the current session of worker {0}",
        "attach again and continue in the new session; `palyra worker run` does this automatically";
    806 PolicyConflict Conflict:
        "the fleet's policy has version {0}, not {1}",
        "look at `palyra worker policy show`, and set yours on top of it",
        displayed "the worker policy is at version {0}, not {1}",
        "see `palyra worker policy show`, and apply your change to that version";
    807 BadPolicy Invalid:
        "the fleet's policy is refused: {0}",
        "correct the file and run `palyra worker policy set -f FILE` again; `--dry-run` checks it",
        displayed "the worker policy is invalid: {0}";
    808 NotDraining Precondition:
        "worker {0} is not draining",
        "nothing is to be taken back; a quarantine ends by `palyra worker reverify {0}`",
        displayed "worker {0} is not draining",
        "there is no drain to cancel; to lift a quarantine, run `palyra worker reverify {0}`";
    809 NothingToClean Precondition:
        "worker {0} has nothing to clean",
        "look at `palyra worker describe {0}` for what holds it back",
        displayed "worker {0} has nothing to clean",
        "run `palyra worker describe {0}` to see why it gets no work";
    810 ViolationStale Conflict:
        "fence {2} of lease {1} is not live on worker {0}",
        "forget it: what ran under that fence is over",
        displayed "fencing token {2} of lease {1} is not active on worker {0}",
        "discard the report: the attempt with that token has finished";
    811 WorkerBarred Denied:
        "the device of worker {0} was revoked",
        "pair the machine anew: `palyra node pair`",
        displayed "the device of worker {0} was revoked",
        "pair the machine again: `palyra node pair`";
    812 NoPolicy Precondition:
        "no policy admits worker {0}: none is set",
        "set one with `palyra worker policy set -f FILE`",
        displayed "worker {0} cannot be admitted: no worker policy is set";
    813 NoExpectation Precondition:
        "the policy allows no {1} at all, so worker {0} is not admitted",
        "name the digests that may run with `palyra worker policy set -f FILE`";
    814 StatementMalformed Invalid:
        "the statement of worker {0} cannot be read: {1}",
        "send it as `docs/protocol/attestation.md` has it",
        displayed "the attestation of worker {0} cannot be parsed: {1}",
        "encode it as `docs/design/protocol/attestation.md` specifies";
    815 StatementTooLarge Invalid:
        "the statement of worker {0} has {1} bytes; the limit is {2}",
        "offer fewer tools, and attest again",
        displayed "the attestation of worker {0} has {1} bytes; the limit is {2}";
    816 ForeignCluster Denied:
        "the statement of worker {0} is for another cluster",
        "attest to the cluster that gave the challenge",
        displayed "the attestation of worker {0} is for another cluster";
    817 ForeignWorker Denied:
        "the statement that worker {0} shows is of {1}",
        "find out how it came by it: `palyra journal tail` has the row `worker.attestation_refused`",
        displayed "worker {0} sent the attestation of {1}",
        "investigate: `palyra journal tail --action worker.attestation_refused`";
    818 NonceMismatch Denied:
        "the statement of worker {0} is not over the nonce of its challenge",
        "ask for a challenge and attest again",
        displayed "the attestation of worker {0} does not contain the nonce of its challenge";
    819 StatementReplayed Denied:
        "the statement of worker {0} is over a nonce that was used",
        "find out who sent it again: `palyra journal tail` has the row `worker.attestation_refused`",
        displayed "the attestation of worker {0} contains a nonce that was already used",
        "investigate: `palyra journal tail --action worker.attestation_refused`";
    820 ChallengeExpired Expired:
        "the challenge of worker {0} ended at {1}",
        "ask for another and attest again; `palyra worker run` does so by itself",
        displayed "the challenge of worker {0} expired at {1@}",
        "request a new challenge and attest again; `palyra worker run` does this automatically";
    821 ChallengeSession Conflict:
        "the challenge of worker {0} was opened in session {1}, not {2}",
        "ask for one in this session and attest again";
    822 SignerUnknown Denied:
        "the key {1} that signed the statement of worker {0} is not of a certificate of it that is in use",
        "sign with the key of the certificate that the session shows",
        displayed "the attestation of worker {0} is signed with key {1}, which belongs to none of its current \
         certificates",
        "sign with the key of the session's certificate";
    823 StatementForged Denied:
        "the signature of the statement of worker {0} does not hold",
        "find out who changed it: `palyra journal tail` has the row `worker.attestation_refused`",
        displayed "the attestation of worker {0} has an invalid signature",
        "investigate: `palyra journal tail --action worker.attestation_refused`";
    824 StatementExpired Expired:
        "the statement of worker {0} ended at {1}",
        "make another and attest again; look at the machine's clock",
        displayed "the attestation of worker {0} expired at {1@}",
        "check the machine's clock, and attest again";
    825 StatementFuture Invalid:
        "the statement of worker {0} was made {1} ms in the future",
        "look at the machine's clock; `Challenge.now_ms` has the cluster's time",
        displayed "the attestation of worker {0} is dated {1~} in the future",
        "check the machine's clock; `Challenge.now_ms` has the cluster's time";
    826 StatementLife Invalid:
        "the statement of worker {0} is good for {1} ms; the policy allows {2}",
        "make one with a shorter life: `Challenge.max_life_ms` has the longest",
        displayed "the attestation of worker {0} has a lifetime of {1~}; the policy allows {2~}",
        "use a shorter lifetime; `Challenge.max_life_ms` has the maximum";
    827 SdkProtocol Precondition:
        "worker {0} speaks version {1} of the SDK's protocol; the policy allows {2} to {3}",
        "update the worker, or widen the range with `palyra worker policy set -f FILE`";
    828 WitAbi Precondition:
        "worker {0} has WIT ABI {1}, which the policy does not allow",
        "update the worker, or allow it with `palyra worker policy set -f FILE`";
    829 SlotsClaimed Invalid:
        "worker {0} claims {1} slots; there may be 1 to {2}",
        "correct the worker's configuration",
        displayed "worker {0} claims {1} slots; the allowed range is 1 to {2}";
    830 ImageNotAllowed Denied:
        "worker {0} runs image {1}, which the policy does not allow",
        "find out why it runs it; if it may, add it with `palyra worker policy set -f FILE`, then `palyra worker \
         reverify {0}`",
        displayed "worker {0} runs image {1}, which the policy does not allow",
        "find out why the image differs; to allow it, run `palyra worker policy set -f FILE`, then `palyra worker \
         reverify {0}`";
    831 BuildNotAllowed Denied:
        "worker {0} is build {1}, which the policy does not allow",
        "find out why it runs it; if it may, add it with `palyra worker policy set -f FILE`, then `palyra worker \
         reverify {0}`",
        displayed "worker {0} is build {1}, which the policy does not allow",
        "find out why the build differs; to allow it, run `palyra worker policy set -f FILE`, then `palyra worker \
         reverify {0}`";
    832 ArtifactNotAllowed Denied:
        "worker {0} offers tools {1}, which the policy does not allow",
        "find out what changed; if it may, add it with `palyra worker policy set -f FILE`, then `palyra worker \
         reverify {0}`",
        displayed "worker {0} offers tools {1}, which the policy does not allow",
        "find out what changed; to allow it, run `palyra worker policy set -f FILE`, then `palyra worker reverify {0}`";
    833 SupervisorNotAllowed Denied:
        "the digests of worker {0} are by supervisor {1}, which the policy does not allow",
        "find out why it runs it; if it may, add it with `palyra worker policy set -f FILE`, then `palyra worker \
         reverify {0}`",
        displayed "the digests of worker {0} were computed by supervisor {1}, which the policy does not allow",
        "find out why the supervisor differs; to allow it, run `palyra worker policy set -f FILE`, then `palyra worker \
         reverify {0}`";
    834 EvidenceUnproven Denied:
        "worker {0} claims the evidence {1}: {2}",
        "make it prove what it claims, or claim less",
        displayed "worker {0} cannot prove the evidence level {1}: {2}",
        "provide the proof, or configure a lower evidence level";
    835 QuoteMissing Denied:
        "worker {0} claims hardware evidence and shows no quote",
        "let it ask its provider for one, or claim less",
        displayed "worker {0} claims hardware evidence but sent no quote",
        "get a quote from the hardware provider, or configure a lower evidence level";
    836 QuoteProvider Denied:
        "the quote of worker {0} is by {1}, whom the policy does not name",
        "if the provider is to be believed, add its key with `palyra worker policy set -f FILE`",
        displayed "the quote of worker {0} is from provider {1}, which the policy does not list",
        "if you trust the provider, add its key with `palyra worker policy set -f FILE`";
    837 QuoteForged Denied:
        "the signature of the quote of worker {0} does not hold",
        "find out who made it: `palyra journal tail` has the row `worker.attestation_refused`",
        displayed "the quote of worker {0} has an invalid signature",
        "investigate: `palyra journal tail --action worker.attestation_refused`";
    838 QuoteForeign Denied:
        "the quote of worker {0} vouches for another {1}",
        "ask the provider for a quote over this statement",
        displayed "the quote of worker {0} covers a different {1}",
        "ask the provider for a quote for this attestation";
    839 EgressMissing Denied:
        "worker {0} shows no egress binding, and the policy requires {1}",
        "bind it to the proxy and attest again",
        displayed "worker {0} sent no egress binding, and the policy requires {1}";
    840 EgressUnknown Denied:
        "the egress binding of worker {0} is by proxy {1}, which the policy does not name",
        "if the proxy is to be believed, add its key with `palyra worker policy set -f FILE`",
        displayed "the egress binding of worker {0} is from proxy {1}, which the policy does not list",
        "if you trust the proxy, add its key with `palyra worker policy set -f FILE`";
    841 EgressOther Denied:
        "the egress binding of worker {0} is by proxy {1}; the policy requires {2}",
        "bind it to that proxy and attest again",
        displayed "the egress binding of worker {0} is from proxy {1}; the policy requires {2}";
    842 EgressForged Denied:
        "the signature of the egress binding of worker {0} does not hold",
        "find out who made it: `palyra journal tail` has the row `worker.attestation_refused`",
        displayed "the egress binding of worker {0} has an invalid signature",
        "investigate: `palyra journal tail --action worker.attestation_refused`";
    843 EgressExpired Expired:
        "the egress binding of worker {0} ended at {1}",
        "let the proxy sign another and attest again",
        displayed "the egress binding of worker {0} expired at {1@}",
        "get a new binding from the proxy and attest again";
    844 EgressEarly Invalid:
        "the egress binding of worker {0} is good from {1} on",
        "look at the proxy's clock, or wait",
        displayed "the egress binding of worker {0} is not valid until {1@}",
        "check the proxy's clock, or wait";
    845 EgressForeign Denied:
        "the egress binding that worker {0} shows is of {1}",
        "bind this worker to the proxy and attest again",
        displayed "worker {0} sent the egress binding of {1}";
    846 CapabilityList Invalid:
        "the list of tools of worker {0} is refused: {1}",
        "correct the worker's configuration";
    847 CapabilityUntrusted Denied:
        "worker {0} offers tool {1}, which the policy does not trust",
        "take it away from the worker, or trust it with `palyra worker policy set -f FILE`",
        displayed "worker {0} offers tool {1}, which the policy does not trust",
        "remove the tool from the worker, or trust it with `palyra worker policy set -f FILE`";
    848 AuthorityUntrusted Denied:
        "the tool {1} of worker {0} is vouched for by {2}, whom the policy does not trust for it",
        "use one that a trusted authority vouches for, or change the policy",
        displayed "tool {1} of worker {0} names the authority {2}, which the policy does not trust for that tool",
        "use a tool from a trusted authority, or change the policy";
    849 EvidenceTooLow Denied:
        "the tool {1} wants the evidence {2}, and worker {0} proves {3}",
        "let the worker prove more, or take the tool away from it",
        displayed "tool {1} requires the evidence level {2}, and worker {0} has only {3}",
        "raise the worker's evidence level, or remove the tool from the worker";
}
