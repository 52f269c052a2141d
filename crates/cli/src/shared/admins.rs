//! Detects when the cluster is about to lose its last admin, so that commands can warn about it.
//!
//! If the cluster does not respond in time, the result is unknown and no command is blocked.

use std::time::Duration;

use palyra_client::{Client, wall_ms};
use palyra_proto::access::v1::{ListOperatorsRequest, OperatorInfo};

use crate::shared::output::time::span;

/// The timeout for checking whether a context holds the last admin credential.
const ASK: Duration = Duration::from_secs(3);

/// An admin with a valid certificate that has been used. An unused certificate may have been lost, so neither this
/// check nor the cluster counts it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ActiveAdmin {
    /// The admin's name.
    pub(crate) name: String,
    issued_at: u64,
    pub(crate) not_after: u64,
}

/// Lists the active admins that have every right, no end date and a valid certificate, each with the certificate that
/// expires last.
fn able(operators: &[OperatorInfo], now: u64) -> Vec<ActiveAdmin> {
    let admins = operators
        .iter()
        .filter(|one| one.role == "admin" && one.status == "active")
        .filter(|one| one.allow.is_empty() && one.expires_at_ms == 0);
    admins
        .filter_map(|admin| {
            let certificates = admin.certificates.iter();
            let working = certificates.filter(|one| one.status == "active" && one.not_after_ms > now);
            let last = working.max_by_key(|one| one.not_after_ms)?;
            Some(ActiveAdmin {
                name: admin.name.clone(),
                issued_at: last.issued_at_ms,
                not_after: last.not_after_ms,
            })
        })
        .collect()
}

/// The admin whose certificate expires last, if less than a third of its lifetime remains. A certificate in regular use
/// would have been renewed before that.
fn expiring_last_admin(operators: &[OperatorInfo], now: u64) -> Option<ActiveAdmin> {
    let last = able(operators, now).into_iter().max_by_key(|one| one.not_after)?;
    let life = last.not_after.saturating_sub(last.issued_at);
    (last.not_after - now <= life / 3).then_some(last)
}

/// Asks the cluster whether it is about to lose its last admin.
pub(crate) async fn ending(client: Client) -> Option<ActiveAdmin> {
    let answer = client
        .list_operators(ListOperatorsRequest::default())
        .await
        .ok()?;
    expiring_last_admin(&answer.operators, wall_ms())
}

impl ActiveAdmin {
    /// The warning, with the command that renews the certificate.
    pub(crate) fn warning(&self, now: u64) -> String {
        format!(
            "warning: the last certificate of an admin ({}) expires in {}; after that, nobody can change operators \
             or replicas. To prevent this, run as {}: palyra operator renew",
            self.name,
            span(self.not_after.saturating_sub(now)),
            self.name
        )
    }
}

/// Whether `name` is the only admin with a working certificate. `None` if the cluster does not respond.
pub(crate) async fn is_last(client: Client, name: &str) -> Option<bool> {
    let client = client.with_base_timeout(ASK);
    let answer = client
        .list_operators(ListOperatorsRequest::default())
        .await
        .ok()?;
    let is_admin = |one: &OperatorInfo| one.name == name && one.role == "admin" && one.status == "active";
    let others = able(&answer.operators, wall_ms())
        .into_iter()
        .any(|one| one.name != name);
    Some(answer.operators.iter().any(is_admin) && !others)
}

#[cfg(test)]
mod tests {
    use palyra_proto::access::v1::OperatorCertificate;

    use super::*;

    fn operator(name: &str, role: &str, certificates: &[(&str, u64, u64)]) -> OperatorInfo {
        let certificates =
            certificates
                .iter()
                .map(|(status, issued_at_ms, not_after_ms)| OperatorCertificate {
                    status: (*status).to_owned(),
                    issued_at_ms: *issued_at_ms,
                    not_after_ms: *not_after_ms,
                    ..OperatorCertificate::default()
                });
        OperatorInfo {
            name: name.to_owned(),
            role: role.to_owned(),
            status: "active".to_owned(),
            certificates: certificates.collect(),
            ..OperatorInfo::default()
        }
    }

    #[test]
    fn expiry_warning_starts_in_the_last_third_of_an_admin_certificate_lifetime() {
        let anna = operator("anna", "admin", &[("superseded", 0, 900), ("active", 0, 300)]);
        let ben = operator("ben", "admin", &[("active", 0, 250), ("revoked", 0, 900)]);
        let carl = operator("carl", "operator", &[("active", 0, 900)]);
        let all = [anna, ben, carl];
        assert_eq!(expiring_last_admin(&all, 199), None);
        assert_eq!(expiring_last_admin(&all, 200).unwrap().name, "anna");
        assert_eq!(expiring_last_admin(&all, 299).unwrap().name, "anna");
        assert_eq!(
            expiring_last_admin(&all, 300),
            None,
            "nobody is left to be warned of"
        );
        let renewed = operator("ben", "admin", &[("superseded", 0, 250), ("active", 200, 500)]);
        assert_eq!(expiring_last_admin(&[all[0].clone(), renewed], 250), None);
    }
}
