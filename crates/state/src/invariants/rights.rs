//! Invariant check that all open work belongs to an operator who still has the right to run it.

use super::{Findings, all, keys};
use crate::access::{self, Action};
use crate::command::{Command, Envelope};
use crate::identity::{CertificateKind, CertificateStatus, certificates_of};
use crate::read::Read;
use crate::rights::{self, Kind, Origin, credential_id};
use crate::tables::{ORIGINS, ORIGINS_OF, Text};
use crate::{Feature, cluster, meta};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    const LISTED: &str = "origins belong to open records";
    let mut found = std::collections::BTreeSet::new();
    for kind in Kind::ALL
        .into_iter()
        .filter(|_| cluster::has(r, Feature::RecordOrigins))
    {
        for it in rights::open(r, kind, meta::clock(r)) {
            let shown = || format!("{} {}", kind.as_str(), it.id);
            let Some(origin) = rights::origin(r, kind, &it.id) else {
                findings.expect("an active record has an origin", !it.is_active, shown);
                continue;
            };
            findings.expect("no record outlives its right", holds(r, &origin), shown);
            let key = (Text(&origin.operator), kind as u32, it.id.as_str());
            findings.expect(LISTED, ORIGINS_OF.has(r, key), shown);
            found.insert((kind, it.id));
        }
    }
    findings.equal(LISTED, "origins", keys(r, &ORIGINS).len(), found.len());
    findings.equal(LISTED, "index rows", keys(r, &ORIGINS_OF).len(), found.len());
}

fn holds(r: &dyn Read, origin: &Origin) -> bool {
    let is_revoked = certificates_of(r, CertificateKind::Operator, &origin.operator)
        .iter()
        .filter(|one| one.status() == CertificateStatus::Revoked)
        .any(|one| origin.credentials.contains(&credential_id(one.fingerprint)));
    !is_revoked && access::active(r, &origin.operator).is_ok_and(|one| one.role() >= origin.role())
}

/// Checks that revoking a token stops its work. This is checked per entry, because a revoked token is deleted.
pub(super) fn check_step(before: &dyn Read, after: &dyn Read, envelope: &Envelope, findings: &mut Findings) {
    let Command::Access(access::Command {
        action: Some(Action::RevokeToken(command)),
    }) = &envelope.command
    else {
        return;
    };
    if [access::SIGNED_OUT, access::LOGGED_OUT].contains(&command.reason.as_str()) {
        return;
    }
    let origins = all(after, &ORIGINS);
    for (key, token) in access::tokens(before, None) {
        let rests = |origin: &Origin| origin.credentials.contains(&credential_id(key));
        let holds = access::token(after, key).is_some() || !origins.iter().any(rests);
        findings.expect("no record outlives its token", holds, || token.name.clone());
    }
}
