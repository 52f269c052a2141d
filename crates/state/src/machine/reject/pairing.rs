//! Refusals about pairing.

use super::refusals;

refusals! {
    401 NoSuchCode NotFound:
        "there is no pairing code {0}",
        "create one with `palyra pairing code`";
    402 CodeUsed Conflict:
        "pairing code {0} was used already",
        "create another with `palyra pairing code`";
    403 CodeBurned Denied:
        "pairing code {0} is burned after {1} attempts",
        "create another with `palyra pairing code`",
        displayed "pairing code {0} is locked after {1} attempts";
    404 CodeExpired Expired:
        "pairing code {0} expired at {1@}",
        "create another with `palyra pairing code`";
    405 CodeRevoked Denied:
        "pairing code {0} was taken back",
        "ask the operator for another: `palyra pairing code`",
        displayed "pairing code {0} was revoked";
    406 NoOpenCode Precondition:
        "no PIN is open",
        "create one with `palyra pairing code`",
        displayed "there is no active PIN";
    407 CodeAmbiguous Invalid:
        "{0} PINs are open, and the request names none",
        "choose one with `--code C<number>`",
        displayed "{0} PINs are active, and the request does not say which one to use";
    408 CodeMethod Invalid:
        "pairing code {0} is a {1}, not a {2}",
        "use the matching command: `palyra node pair --pin PIN --enrol HOST:PORT` or `--ticket TICKET`";
    409 PairingClosed Exhausted:
        "pairing is closed after {0} failed attempts; it reopens at {1@}",
        "wait until then, and check where the attempts came from: `palyra journal tail`";
    410 TooManyCodes Exhausted:
        "{0} pairing codes are open",
        "revoke one with `palyra pairing revoke <code>`, or wait until one expires",
        displayed "the limit of {0} active pairing codes is reached";
    411 CodeTtl Invalid:
        "a life of {0} ms is out of range",
        "ask for 30 s to 24 h",
        displayed "a lifetime of {0~} is out of range",
        "choose a `--ttl` from 30s to 24h";
    412 NoSuchAttempt NotFound:
        "pairing attempt {0} is not open",
        "begin again: `palyra node pair`";
    413 NoSuchPairing NotFound:
        "there is no pairing request {0}",
        "run `palyra pairing ls`";
    414 PairingDecided Conflict:
        "pairing request {0} is {1}",
        "run `palyra pairing show {0}`";
    415 PairingExpired Expired:
        "pairing request {0} expired at {1@}",
        "create a code with `palyra pairing code`, and pair the machine again";
    416 SasMismatch Denied:
        "the digits do not match those of pairing request {0}",
        "compare both screens again; if they differ, reject with `palyra pairing reject {0} --reason WHY`";
    417 TooManyPending Exhausted:
        "{0} pairing requests wait for an operator",
        "approve or reject some: `palyra pairing ls`";
    418 CodeClosed Precondition:
        "pairing code {0} is {1}",
        "no action is needed; `palyra pairing code` creates a new code";
}
