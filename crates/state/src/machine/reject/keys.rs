//! Refusals about enrolment keys.

use super::refusals;

refusals! {
    2100 NoSuchKey NotFound:
        "there is no enrolment key {0}",
        "list the keys with `palyra pairing key ls`";
    2101 KeyUsedUp Precondition:
        "enrolment key {0} is used up: all {1} uses are taken",
        "an operator can allow more with `palyra pairing key extend {0} --uses N`";
    2102 KeyExpired Expired:
        "enrolment key {0} expired at {1@}",
        "an operator can renew it with `palyra pairing key extend {0} --ttl 90d`";
    2103 KeyRevoked Denied:
        "enrolment key {0} was revoked",
        "an operator can create another with `palyra pairing key create NAME --uses N`";
    2104 KeySuspended Precondition:
        "enrolment key {0} is suspended, because the cluster was restored, or whoever extended it has lost the right",
        "an operator can resume it with `palyra pairing key extend {0}`";
    2105 KeyNameTaken Conflict:
        "an enrolment key named {0} exists",
        "choose another name, or give it more uses or time with `palyra pairing key extend {0}`";
    2106 BadKeyName Invalid:
        "{0} is not a valid name for an enrolment key",
        "use up to 63 lower-case letters, digits, dots, dashes and underscores, starting with a letter or digit";
    2107 KeyRange Invalid:
        "{0} {1} is out of range",
        "choose a value from {2} to {3}";
    2108 TooManyKeys Exhausted:
        "the limit of {0} enrolment keys is reached",
        "revoke a key that has no trusted devices: `palyra pairing key ls`";
    2109 KeyNeedsSecondPerson Denied:
        "the approval policy requires a second person for each pairing, so a key cannot approve machines",
        "create the key without --approve; another operator then runs `palyra pairing approve --key NAME`";
    2110 KeyLabelsNeedAdmin Denied:
        "enrolment key {0} sets labels, which needs an admin while an access policy is in force",
        "ask an admin, or use a key without --label";
    2111 KeyNotYours Denied:
        "enrolment key {0} belongs to {1}",
        "ask {1} or an admin to extend it";
    2112 KeyShortened Invalid:
        "enrolment key {0} is valid until {1@}, which is longer than --ttl",
        "give a longer --ttl, or end the key with `palyra pairing key revoke {0}`";
    2113 DeviceIdTaken Conflict:
        "device id {0} belongs to another machine, and an enrolment key cannot replace a device",
        "enrol from an empty data directory";
    2114 WrongKey Denied:
        "the cluster does not accept this enrolment key: it was deleted or replaced, or the connection is intercepted",
        "check the address, and look for the key in `palyra pairing key ls`";
    // The next two are warnings in the cluster status. No command is refused with them.
    2115 KeyExpiring Precondition:
        "enrolment key {0} expires at {1@}",
        "if machines still need it, run `palyra pairing key extend {0} --ttl 90d`";
    2116 KeyCannotApprove Precondition:
        "enrolment key {0} no longer approves machines, because a policy now requires a second person or an admin",
        "approve its requests with `palyra pairing approve --key {0}`";
}
