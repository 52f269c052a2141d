//! Who can still administer the cluster, and for how long: what is warned of before nobody can.
//!
//! Invariant: what the cluster does not answer in time is not known, and holds up no command.

use std::time::Duration;

use palyra_client::{Client, wall_ms};
use palyra_proto::access::v1::{ListOperatorsRequest, OperatorInfo};

use crate::output::time::span;

/// How long a removal may wait for the cluster to say whose credential it takes away.
const ASK: Duration = Duration::from_secs(3);

/// An admin's certificate that works and is in use. One that was never used may be lost, and does not count in the
/// cluster's own rules either.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Able {
    /// The admin's name.
    pub(crate) name: String,
    issued_at: u64,
    pub(crate) not_after: u64,
}

/// The longest-lived certificate of each admin that has one.
fn able(operators: &[OperatorInfo], now: u64) -> Vec<Able> {
    let admins = operators
        .iter()
        .filter(|one| one.role == "admin" && one.status == "active");
    admins
        .filter_map(|admin| {
            let certificates = admin.certificates.iter();
            let working = certificates.filter(|one| one.status == "active" && one.not_after_ms > now);
            let last = working.max_by_key(|one| one.not_after_ms)?;
            Some(Able {
                name: admin.name.clone(),
                issued_at: last.issued_at_ms,
                not_after: last.not_after_ms,
            })
        })
        .collect()
}

/// The admin after whom there is none, when the last third of its certificate's life has begun: by then one that is
/// used has been renewed.
fn last_to_go(operators: &[OperatorInfo], now: u64) -> Option<Able> {
    let last = able(operators, now).into_iter().max_by_key(|one| one.not_after)?;
    let life = last.not_after.saturating_sub(last.issued_at);
    (last.not_after - now <= life / 3).then_some(last)
}

/// Asks the cluster whether it is about to lose its last admin.
pub(crate) async fn ending(client: Client) -> Option<Able> {
    let answer = client
        .list_operators(ListOperatorsRequest::default())
        .await
        .ok()?;
    last_to_go(&answer.operators, wall_ms())
}

impl Able {
    /// What to do before it is too late.
    pub(crate) fn warning(&self, now: u64) -> String {
        format!(
            "warning: the last certificate of an admin, {}'s, ends in {}; then nobody can change operators or \
             replicas. Before that, as {}: palyra operator renew",
            self.name,
            span(self.not_after.saturating_sub(now)),
            self.name
        )
    }
}

/// Whether `name` is an admin and nobody else is one who can get in; nothing when the cluster does not say.
pub(crate) async fn is_last(client: Client, name: &str) -> Option<bool> {
    let client = client.with_timeout(ASK);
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
    fn the_last_admin_is_warned_of_in_the_last_third() {
        let anna = operator("anna", "admin", &[("superseded", 0, 900), ("active", 0, 300)]);
        let ben = operator("ben", "admin", &[("active", 0, 250), ("revoked", 0, 900)]);
        let carl = operator("carl", "operator", &[("active", 0, 900)]);
        let all = [anna, ben, carl];
        assert_eq!(last_to_go(&all, 199), None);
        assert_eq!(last_to_go(&all, 200).unwrap().name, "anna");
        assert_eq!(last_to_go(&all, 299).unwrap().name, "anna");
        assert_eq!(last_to_go(&all, 300), None, "nobody is left to be warned of");
        let renewed = operator("ben", "admin", &[("superseded", 0, 250), ("active", 200, 500)]);
        assert_eq!(last_to_go(&[all[0].clone(), renewed], 250), None);
    }
}
