//! Finds the certificates whose renewal is late. The cluster status and the notifications both report these.

use palyra_state::limits::DAY;
use palyra_state::{Read, access, ca, cluster};

/// A certificate that expires soon, or has expired.
pub(crate) struct Expiring {
    /// Identifies the holder, such as `root` or `authority/2`.
    pub(crate) key: String,
    /// Names the certificate, such as `root CA`.
    pub(crate) what: String,
    pub(crate) not_after: u64,
    /// The command that renews it.
    pub(crate) next: String,
}

/// Returns when a CA's certificate expires, and how long before that to warn: a quarter of its lifetime, up to
/// `max_warning_ms`.
fn validity(der: &[u8], max_warning_ms: u64) -> Option<(u64, u64)> {
    let described = palyra_pki::ca::describe(der).ok()?;
    let lifetime = described.not_after_ms.saturating_sub(described.not_before_ms);
    Some((described.not_after_ms, (lifetime / 4).min(max_warning_ms)))
}

/// Checks the root CA, the intermediate CAs and the last admin's certificate. It also checks the replicas' own
/// certificates, unless `replica_validity_ms` is `None`.
pub(crate) fn expiring(view: &dyn Read, now: u64, replica_validity_ms: Option<u64>) -> Vec<Expiring> {
    let mut found = Vec::new();
    let mut check = |key: String, what: String, (not_after, warn): (u64, u64), next: String| {
        if not_after != 0 && not_after.saturating_sub(now) <= warn {
            found.push(Expiring {
                key,
                what,
                not_after,
                next,
            });
        }
    };
    let issuing = ca::ca(view).issuing;
    if let Some(validity) = ca::root(view, issuing).and_then(|root| validity(&root.der, 365 * DAY)) {
        let next = "palyra ca rotate root begin".to_owned();
        check("root".to_owned(), "root CA".to_owned(), validity, next);
    }
    let members = cluster::replicas(view)
        .into_iter()
        .filter(cluster::Replica::is_member);
    for replica in members {
        let id = replica.id;
        let name = &replica.name;
        let authority = ca::active_authority(view, id);
        if let Some(validity) =
            authority.and_then(|authority| validity(&authority.under(issuing)?.der, 30 * DAY))
        {
            let next = format!("palyra ca rotate authority --replica {name} --reason expiry");
            check(
                format!("authority/{id}"),
                format!("intermediate CA of {name}"),
                validity,
                next,
            );
        }
        // A replica renews its certificate halfway through the lifetime.
        if let Some(lifetime) = replica_validity_ms {
            let validity = (replica.certificate_not_after, lifetime / 4);
            let what = format!("certificate of replica {name}");
            check(
                format!("replica/{id}"),
                what,
                validity,
                "palyra doctor".to_owned(),
            );
        }
    }
    if let Some(certificate) = access::last_admin_certificate(view, now) {
        let name = &certificate.subject;
        let warn = certificate.not_after.saturating_sub(certificate.issued_at) / 3;
        let what = format!("last admin certificate ({name})");
        let next = format!("as {name}: palyra operator renew");
        check("admin".to_owned(), what, (certificate.not_after, warn), next);
    }
    found
}

/// Returns the warnings for the cluster status. A replica reports on its own certificate in `palyra doctor`.
pub(crate) fn warnings(view: &dyn Read, now: u64) -> impl Iterator<Item = String> + use<> {
    expiring(view, now, None).into_iter().map(move |certificate| {
        let verb = if certificate.not_after > now {
            "expires"
        } else {
            "expired"
        };
        let date = palyra_pki::moment::date(certificate.not_after);
        format!(
            "E1520: the {} {verb} on {date}; {}",
            certificate.what, certificate.next
        )
    })
}
