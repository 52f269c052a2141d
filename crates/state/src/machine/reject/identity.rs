//! Refusals about devices and their certificates.

use super::refusals;

refusals! {
    301 NoSuchDevice NotFound:
        "there is no device {0}",
        "run `palyra device ls`";
    302 DeviceRevoked Denied:
        "device {0} was revoked",
        "pair the machine anew under another device id: `palyra pairing code`, then `palyra node pair` there";
    303 CertificateUnknown Denied:
        "the certificate {0} was not issued by this cluster",
        "pair the machine, or ask an admin for a credential";
    304 CertificateRevoked Denied:
        "the certificate {0} was revoked",
        "get a new credential: pair the node anew, or ask an admin";
    305 CertificateExpired Denied:
        "the certificate {0} expired at {1@}",
        "a node recovers by itself within the cluster's window (`palyra device policy`); an operator asks an admin \
         for a new credential";
    306 BadCertificate Invalid:
        "the certificate that the request brings cannot be recorded: {0}",
        "send the request again; if it stays, look at the serving replica's log";
    307 CertificateRecorded Conflict:
        "the certificate {0} is recorded already",
        "sign a new certificate and send the request again";
    308 TooManyCertificates Exhausted:
        "{0} has {1} certificates that are still valid",
        "wait until one expires, or pair the device anew";
    309 KeyInUse Conflict:
        "the public key of the request belongs to device {0}",
        "let the machine make a new key: remove the node's folder and pair again";
    310 NotYours Denied:
        "{0} may not act for {1}",
        "use the credential of {1}";
    311 TooManyDevices Exhausted:
        "the limit of {0} devices is reached",
        "start a second cluster";
    312 CertificateSuperseded Denied:
        "the certificate {0} works no more: a newer one of {1} is in use",
        "go on with the newer one; when this is a copy of a folder, pair this machine as one of its own";
    313 NoCounter Invalid:
        "the renewal of device {0} carries no counter",
        "update the agent on that machine: every renewal counts, so that copies of a node are found";
    314 CloneSuspected Denied:
        "device {0} is suspected to be two machines: {1}",
        "look with `palyra device describe {0}`; then revoke it and pair each machine (`palyra device revoke {0} \
         --reason WHY`), or, when there is one, `palyra device clear-clone {0} --reason ...`";
    315 RecoveryClosed Denied:
        "device {0} cannot recover: {1}",
        "give machines more time, and it comes back by itself within the hour: `palyra device policy --recovery \
         90d`; or pair it anew: `palyra pairing code`, then `palyra node pair --replace` there";
    316 RecoveryProof Denied:
        "the proof of device {0} does not hold: {1}",
        "pair the machine anew: `palyra pairing code`, then `palyra node pair --replace` there";
    317 NoSuspicion Precondition:
        "device {0} is not suspected of anything",
        "there is nothing to clear; see `palyra device describe {0}`";
    320 DeviceBanned Denied:
        "device {0} was revoked and removed; its id and its keys stay refused",
        "wipe the machine's node folder and pair it as a new device; an admin can lift it: `palyra device purge {0}`";
    321 TooManyBans Exhausted:
        "{0} removed devices are remembered, and no more fit",
        "purge some that are long gone: `palyra device ls --status removed`, then `palyra device purge DEVICE`";
    322 DeviceTrusted Precondition:
        "device {0} is trusted",
        "revoke it first: `palyra device revoke {0} --reason WHY`, or both at once: `palyra device remove {0} \
         --revoke --reason WHY`";
    323 DeviceNotRemoved Precondition:
        "device {0} is {1}, not removed",
        "remove it first: `palyra device remove {0}`";
    324 CertificatesValid Precondition:
        "a certificate of device {0} would be valid until {1@}",
        "wait until then, or repeat with --force: it is refused all the same, but no CRL names it any more";
    325 CounterTooHigh Invalid:
        "the renewal of device {0} carries the counter {1}, and the last that was taken is {2}",
        "send one more than the last that was taken; an agent that does not is broken or none of ours: pair the \
         machine anew";
}
