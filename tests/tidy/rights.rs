//! Keeps decisions about rights in one place: `crates/state/src/domains/rights/decide.rs`.
//!
//! Any other product code that compares a role, or reads an option that narrows a credential, must be listed here with
//! the reason why it decides no right.

use super::{files, report};

/// Text that compares a role with a fixed one.
const COMPARISONS: [&str; 12] = [
    "== Role::",
    "!= Role::",
    "< Role::",
    "> Role::",
    "<= Role::",
    ">= Role::",
    "role() <",
    "role() >",
    "role <",
    "role >",
    "(Role::Admin)",
    "Role::Admin =>",
];
/// The fields that narrow or widen a credential.
const OPTIONS: [&str; 3] = [".no_approve", ".issue_credentials", ".work_only"];

/// The crates that serve requests. The others only display what these have decided.
const SERVING: [&str; 4] = [
    "crates/state/src",
    "crates/control/src",
    "crates/server/src",
    "crates/console/src",
];

/// The files that may do either: the number of such lines, and the reason why they decide no right.
#[rustfmt::skip]
const ALLOWED: &[(&str, usize, &str)] = &[
    ("state/src/domains/access/delegates.rs", 1, "finds the token that a session counts as"),
    ("state/src/domains/access/owner.rs", 1, "checks that a stored owner still has the role of a right"),
    ("state/src/domains/access/rules.rs", 2, "changes a role"),
    ("state/src/domains/access/terms.rs", 3, "validates terms, and finds the admin who must remain"),
    ("state/src/domains/access/tokens.rs", 11, "validates and stores a new token"),
    ("state/src/domains/approvals/queries.rs", 1, "checks that a past approver still has the role of a right"),
    ("state/src/domains/bundles/rules.rs", 1, "checks that a new owner has the role of a right"),
    ("state/src/domains/rights.rs", 3, "finds the records that a demotion or a new restriction stops"),
    ("state/src/domains/shares.rs", 3, "sizes quotas"),
    ("state/src/domains/teams.rs", 3, "combines and describes restrictions"),
    ("state/src/domains/teams/hooks.rs", 1, "is an invariant"),
    ("state/src/domains/teams/rules.rs", 2, "validates a new restriction"),
    ("state/src/extras/memory/scopes.rs", 1, "checks that a stored owner still has the role of a right"),
    ("state/src/extras/models/calls.rs", 1, "names the admins in a message"),
    ("state/src/invariants/approvals.rs", 1, "is an invariant"),
    ("state/src/invariants/rights.rs", 1, "is an invariant"),
    ("state/src/machine/command.rs", 1, "finds the feature level of a command"),
    ("control/src/base/teams.rs", 1, "describes a restriction"),
    ("control/src/components/pools.rs", 1, "sizes quotas"),
    ("control/src/control/screen.rs", 1, "sizes the quota of refused entries"),
    ("control/src/domains/identity/access.rs", 3, "copies requests, and lists the admins for a team"),
    ("control/src/domains/identity/admit.rs", 1, "saves the lookup of teams, which an admin never has"),
    ("control/src/domains/identity/sign_in.rs", 2, "prepares a new session or token"),
    ("control/src/domains/identity/teams.rs", 1, "copies a request"),
    ("control/src/domains/identity/tokens.rs", 9, "copies requests and records"),
    ("control/src/domains/work/shares.rs", 1, "sizes quotas"),
    ("server/src/base/config/oidc.rs", 2, "reads the settings for groups"),
    ("console/src/pages/security.rs", 4, "displays credentials"),
    ("console/src/visit.rs", 1, "chooses between a hidden and a disabled button"),
];

fn is_check(line: &str) -> bool {
    let code = line.split("//").next().unwrap_or_default();
    let is_of_certificate = [
        "CertificateRole::",
        "Role::Node",
        "Role::Replica",
        "Role::Worker",
        "id.role()",
    ];
    let compares = COMPARISONS.iter().any(|text| code.contains(text));
    (compares && !is_of_certificate.iter().any(|text| code.contains(text)))
        || OPTIONS.iter().any(|text| code.contains(text))
}

#[test]
fn only_one_function_decides_rights() {
    let mut problems = Vec::new();
    for (path, text) in files(&[".rs"]) {
        let path = path.display().to_string();
        let is_product = SERVING.iter().any(|dir| path.starts_with(dir)) && !path.contains("/test");
        if !is_product || path.ends_with("rights/decide.rs") {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let found = code.lines().filter(|line| is_check(line)).count();
        let exception = ALLOWED.iter().find(|(file, ..)| path.ends_with(file));
        let allowed = exception.map_or(0, |(_, count, _)| *count);
        if found != allowed {
            problems.push(format!(
                "{path}: {found} lines compare a role or read an option, and {allowed} are listed; \
                 ask rights::decide for a permission instead"
            ));
        }
    }
    report(problems);
}

#[test]
fn scattered_checks_are_recognised() {
    assert!(is_check("if caller.role() == Role::Admin {"));
    assert!(is_check("if role < needed {"));
    assert!(is_check("if token.no_approve {"));
    assert!(!is_check(
        "rights::require(txn, actor, APPROVE)?; // not token.no_approve"
    ));
}
