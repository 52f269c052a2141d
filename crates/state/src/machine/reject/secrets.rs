//! Refusals about secrets and the egress proxies that use them.

use super::refusals;

refusals! {
    1201 NoSuchSecret NotFound:
        "there is no secret {0}",
        "see the secrets with `palyra secret ls`";
    1202 SecretChanged Conflict:
        "secret {0} exists, and uses version {1}",
        "look at it with `palyra secret describe {0}`; `--version {1}` replaces that version";
    1203 NoSuchSecretVersion NotFound:
        "secret {0} has no live version {1}",
        "see its versions with `palyra secret describe {0}`";
    1204 SecretUnbound Invalid:
        "a new secret needs a host, a header and a tool",
        "pass all three: `--host`, `--header` and `--tool`";
    1205 SecretOverlaps Conflict:
        "secret {0} fills that header already when {1} calls {2}",
        "replace or remove that secret; `palyra secret describe {0}` shows it",
        displayed "secret {0} already sets that header when {1} calls {2}";
    1206 TooManySecrets Exhausted:
        "{0} has {1} secrets, which is the limit",
        "find unused ones with `palyra secret ls`, and remove them";
    1210 RekeyUnderWay Conflict:
        "the key encryption key {0} is being distributed already",
        "continue with `palyra vault rekey advance`, or cancel with `palyra vault rekey abort`";
    1211 NoRekey Precondition:
        "no new key encryption key is being distributed",
        "see `palyra vault status`; `palyra vault rekey begin` creates a new key";
    1212 KekNotStored Precondition:
        "the new key encryption key is not stored at {0}",
        "see `palyra vault status`; with `--force` a majority of the voters is enough";
    1213 KekChanged Conflict:
        "the key encryption key is {0}, not {1}",
        "check `palyra vault status`, then try again";
    1340 ProxyUntrusted Denied:
        "device {0} is not trusted as an egress proxy with the build {1}",
        "ask an admin to run `palyra egress trust {0} --build {1}`";
    1341 ProxyUnattested Denied:
        "device {0} has no attestation as an egress proxy that counts",
        "see `palyra egress ls`, and the log of the proxy",
        displayed "device {0} has no valid attestation as an egress proxy";
    1342 NoSuchProxy NotFound:
        "there is no egress proxy {0}",
        "run `palyra egress ls`";
    1343 NoEgress Precondition:
        "lease {0} has no egress: {1}",
        "see `palyra lease get {0}`";
    1344 EgressPolicyChanged Conflict:
        "the egress policy is at version {0}, not {1}",
        "see `palyra egress policy show`, then set it again";
}
