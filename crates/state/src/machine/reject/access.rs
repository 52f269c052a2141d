//! Refusals about operators, their tokens and the access policy.

use super::refusals;

refusals! {
    201 NoSuchOperator NotFound:
        "there is no operator {0}",
        "run `palyra operator ls`";
    202 OperatorExists Conflict:
        "an operator named {0} exists already",
        "choose another name, or remove that operator first: `palyra operator remove {0}`";
    203 BadOperatorName Invalid:
        "{0} is no name for an operator",
        "use up to 63 lower-case letters, digits, `.`, `_` and `-`, beginning with a letter or digit",
        displayed "{0} is not a valid operator name";
    204 LastAdmin Precondition:
        "{0} is the last admin",
        "add another admin first: `palyra operator add <name> --role admin`";
    205 TooManyOperators Exhausted:
        "the limit of {0} operators is reached",
        "reuse the name of a removed operator, or forget a removed person: `palyra operator forget NAME`";
    206 RoleTooLow Denied:
        "{0} is {1}, and this needs {2}",
        "ask an admin to do it, or to give you a credential with that role: `palyra operator add <name> --role {2}`";
    207 OperatorRemoved Denied:
        "operator {0} was removed",
        "ask an admin for a new credential: `palyra operator add {0} --role operator`";
    208 TokenUnknown Denied:
        "the token is not good any more, or never was",
        "create another: `palyra token create NAME`, or `palyra login`",
        displayed "the token is unknown or has been revoked";
    209 TokenExpired Denied:
        "token {0} ended at {1@}",
        "create another: `palyra token create NAME`, or `palyra login`",
        displayed "token {0} expired at {1@}";
    210 TokenExists Conflict:
        "a token named {0} exists already",
        "choose another name, or revoke that token first: `palyra token revoke {0}`";
    211 TooManyTokens Exhausted:
        "operator {0} has {1} tokens",
        "revoke an unused token: `palyra token ls`",
        displayed "operator {0} has reached the limit of {1} tokens";
    212 NoSuchToken NotFound:
        "there is no token {0} of operator {1}",
        "run `palyra token ls`";
    213 TokenCannotIssue Denied:
        "this token or session may not issue credentials that outlive it",
        "use a certificate, or a token made by `palyra token create NAME --role admin --issue-credentials`";
    214 BrowserSessionEnded Denied:
        "the browser session has ended",
        "sign in again with a secret from `palyra session create`",
        displayed "the browser session has expired or was closed";
    215 SignInUnknown Denied:
        "the sign-in secret was used already, is older than a minute, or is not whole",
        "create another: `palyra session create`",
        displayed "the sign-in secret is already used, older than a minute, or incomplete";
    216 NoSuchSession NotFound:
        "there is no browser session {0}",
        "run `palyra session ls`";
    217 TooManySessions Exhausted:
        "operator {0} has {1} browser sessions",
        "revoke an unused session: `palyra session ls`",
        displayed "operator {0} has reached the limit of {1} browser sessions";
    218 LockedOut Denied:
        "an admin has locked {0} out",
        "ask an admin to run `palyra operator restore {0}`";
    219 NoCompanyOperator NotFound:
        "{0} is no person of the company sign-in",
        "run `palyra operator ls`; to add an operator with a certificate again, use `palyra operator add <name> --role \
         viewer`",
        displayed "{0} is not a company sign-in user";
    220 AccessDenied Denied:
        "access policy {0} does not let {1} {2}: {3}",
        "run `palyra policy explain --as {1} {4}`, and ask an admin for a rule";
    221 VerdictStale Conflict:
        "the access policy, the role or the node changed while the request was on its way",
        "send the request again",
        displayed "the access policy, the role or the node changed while the request was being processed";
    222 AccessPolicyChanged Conflict:
        "the access policy is at version {0}, not {1}",
        "see what changed with `palyra policy history`, then try again";
    223 NoAccessPolicy NotFound:
        "there is no access policy {0}",
        "run `palyra policy history`, or set one with `palyra policy set -f FILE`";
    224 RenameNeedsAdmin Denied:
        "only admins rename devices while an access policy is in force",
        "ask an admin: `palyra operator ls`";
    240 ShareFull Exhausted:
        "{0} has used up its share of {1}: it holds {2}, asks for {3} more, and may hold {4}",
        "wait or cancel some (`palyra limit pools`), or ask an admin for `palyra limit set {0} --share 100`";
    241 JobRateExceeded Exhausted:
        "{0} has reached its rate limit of {1} for jobs and runs",
        "try again in {2} ms, or ask an admin to raise the limit: `palyra limit ls`",
        displayed "{0} has reached its rate limit of {1} for jobs and runs",
        "try again in {2~}, or ask an admin to raise the limit: `palyra limit ls`";
    242 TooManyChildTokens Exhausted:
        "{0}/{1} has made {2} {3}s, which is its share",
        "revoke an unused one: `palyra {3} ls`",
        displayed "token {0}/{1} has reached its limit of {2} {3}s";
    243 OperatorNotRemoved Precondition:
        "{0} is not removed, and only a removed person can be forgotten",
        "run `palyra operator remove {0}` first";
}
