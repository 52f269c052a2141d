//! Invariant checks for secrets: values, data keys and the tool index agree with the records.

use std::collections::BTreeSet;

use super::{Findings, all, keys};
use crate::read::Read;
use crate::tables::{SECRET_VALUES, SECRETS, SECRETS_OF_TOOLS, Text};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let (mut values, mut listed) = (BTreeSet::new(), BTreeSet::new());
    for secret in all(r, &SECRETS) {
        let name = secret.name.as_str();
        findings.equal(
            "the version in use is kept",
            name,
            secret.version(secret.current).is_some(),
            true,
        );
        for version in &secret.versions {
            let is_live = version.destroyed_at == 0;
            findings.equal(
                "only live versions have a data key",
                name,
                !version.key_sealed.is_empty(),
                is_live,
            );
            if is_live {
                values.insert(SECRET_VALUES.key((secret.serial, version.number)).split_off(1));
            }
        }
        for key in secret.keys() {
            listed.insert(SECRETS_OF_TOOLS.key((Text(&key), name)).split_off(1));
        }
    }
    findings.equal(
        "only live versions have a value",
        "keys",
        keys(r, &SECRET_VALUES),
        Vec::from_iter(values),
    );
    findings.equal(
        "secrets are listed under their tools",
        "keys",
        keys(r, &SECRETS_OF_TOOLS),
        Vec::from_iter(listed),
    );
}
