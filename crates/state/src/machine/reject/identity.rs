//! Refusals about devices and their certificates.

use super::refusals;

refusals! {
    301 NoSuchDevice NotFound:
        "there is no device {0}",
        "run `palyra device ls`";
    302 DeviceRevoked Denied:
        "device {0} was revoked",
        "pair the machine again as a new device: `palyra pairing code`, then `palyra node pair` on the machine";
    303 CertificateUnknown Denied:
        "the certificate {0} was not issued by this cluster",
        "pair the machine, or ask an admin for a credential";
    304 CertificateRevoked Denied:
        "the certificate {0} was revoked",
        "get a new credential: pair the node again, or ask an admin";
    305 CertificateExpired Denied:
        "the certificate {0} expired at {1@}",
        "a node recovers automatically within the recovery window (`palyra device policy`); an operator must ask an \
         admin for a new credential";
    306 BadCertificate Invalid:
        "the certificate that the request brings cannot be recorded: {0}",
        "send the request again; if the error persists, check the replica's log",
        displayed "the certificate in the request cannot be recorded: {0}";
    307 CertificateRecorded Conflict:
        "the certificate {0} is recorded already",
        "sign a new certificate and send the request again";
    308 TooManyCertificates Exhausted:
        "{0} has {1} certificates that are still valid",
        "wait until one expires, or pair the device again";
    309 KeyInUse Conflict:
        "the public key of the request belongs to device {0}",
        "remove the node's data directory and pair again, which generates a new key";
    310 NotYours Denied:
        "{0} may not act for {1}",
        "use the credential of {1}";
    311 TooManyDevices Exhausted:
        "the limit of {0} devices is reached",
        "start a second cluster";
    312 CertificateSuperseded Denied:
        "the certificate {0} works no more: a newer one of {1} is in use",
        "use the newer certificate; if this data directory is a copy, pair this machine as a separate device",
        displayed "the certificate {0} was replaced: {1} uses a newer one";
    313 NoCounter Invalid:
        "the renewal of device {0} carries no counter",
        "update the agent on that machine; the cluster needs the counter to detect cloned nodes";
    314 CloneSuspected Denied:
        "device {0} is suspected to be two machines: {1}",
        "check `palyra device describe {0}`; if there are two machines, run `palyra device revoke {0} --reason WHY` \
         and pair each; if there is one, run `palyra device clear-clone {0} --reason WHY`",
        displayed "device {0} may have been cloned: {1}";
    315 RecoveryClosed Denied:
        "device {0} cannot recover: {1}",
        "extend the recovery window, and the node recovers within an hour: `palyra device policy --recovery 90d`; or \
         pair it again: `palyra pairing code`, then `palyra node pair --replace` on the machine";
    316 RecoveryProof Denied:
        "the proof of device {0} does not hold: {1}",
        "pair the machine again: `palyra pairing code`, then `palyra node pair --replace` on the machine",
        displayed "the recovery proof of device {0} is invalid: {1}";
    317 NoSuspicion Precondition:
        "device {0} is not suspected of anything",
        "there is nothing to clear; see `palyra device describe {0}`",
        displayed "device {0} is not marked as a suspected clone";
    320 DeviceBanned Denied:
        "device {0} was revoked and removed; its id and its keys stay refused",
        "delete the node's data directory and pair it as a new device, or have an admin lift the ban: `palyra device \
         purge {0}`",
        displayed "device {0} was revoked and removed; its id and keys are banned";
    321 TooManyBans Exhausted:
        "{0} removed devices are remembered, and no more fit",
        "purge old ones: `palyra device ls --status removed`, then `palyra device purge DEVICE`",
        displayed "the limit of {0} removed devices is reached";
    322 DeviceTrusted Precondition:
        "device {0} is trusted",
        "revoke it first: `palyra device revoke {0} --reason WHY`, or both at once: `palyra device remove {0} \
         --revoke --reason WHY`";
    323 DeviceNotRemoved Precondition:
        "device {0} is {1}, not removed",
        "remove it first: `palyra device remove {0}`";
    324 CertificatesValid Precondition:
        "a certificate of device {0} would be valid until {1@}",
        "wait until then, or repeat with --force: the cluster still rejects the certificate, but it drops out of the \
         CRL";
    325 CounterTooHigh Invalid:
        "the renewal of device {0} carries the counter {1}, and the last that was taken is {2}",
        "send the last accepted counter plus one; if Palyra's agent sent this, pair the machine again",
        displayed "the renewal of device {0} has the counter {1}, too far above the last accepted counter, {2}";
}
