//! Signs and publishes certificate revocation lists (CRLs).
//!
//! Each replica signs the CRLs of its own intermediate CAs, and the leader those of the root CAs. A CRL is backdated
//! like a certificate, so that a client with a slow clock accepts it.

use palyra_pki::ca::{BACKDATE_MS, Crl, Revoked, RevokedFor, describe};
use palyra_replica::View;
use palyra_state::ca::{self, PublishCrl};
use palyra_state::{Read, cluster, limits};

use super::keep::authority_of;
use super::{certificates_of, internal};
use crate::base::error::Error;
use crate::control::Control;

/// How long a CRL is valid. A new one is published after half of this time.
const CRL_LIFE_MS: u64 = limits::DAY;
/// The minimum time between two CRLs from the same issuer.
const CRL_PAUSE_MS: u64 = 2_000;

impl Control {
    /// Whether a revocation is missing from the published CRLs of this replica or, on the leader, of a root CA.
    pub(super) fn has_unlisted(&self) -> bool {
        let view = self.replica().view();
        let behind = |replica_id, number, index: u64| {
            index > 0 && ca::crl(&view, replica_id, number).is_none_or(|crl| crl.crl_number < index)
        };
        let own = ca::authorities_of(&view, self.replica_id());
        let roots = if self.replica().leads() {
            ca::trusted_roots(&view)
        } else {
            Vec::new()
        };
        own.iter()
            .any(|one| behind(one.replica_id, one.number, one.revoked_index))
            || roots
                .iter()
                .any(|root| behind(0, root.number, root.revoked_index))
    }

    /// Publishes a new CRL for each of this replica's intermediate CAs whose CRL is old or lacks a revocation.
    pub(super) async fn publish_own_lists(&self) -> Result<(), Error> {
        let lists = {
            let view = self.replica().view();
            let mut lists = Vec::new();
            for record in ca::authorities_of(&view, self.replica_id()) {
                let issuer = (record.replica_id, record.number);
                let own = certificates_of(&view, &record);
                let Some(crl) = self.due_list(&view, issuer, record.revoked_index, Vec::new()) else {
                    continue;
                };
                let inside = self.authorities().read();
                let keys = inside.keys.as_ref();
                let held = own
                    .first()
                    .and_then(|der| self.authorities().key_of(der))
                    .and_then(|name| keys?.get(&name));
                let Some(held) = held else { continue };
                let signed = authority_of(&own, &held.key)?.sign_crl(&crl.list);
                lists.push(crl.signed(signed.map_err(|error| internal("a list", &error))?));
            }
            lists
        };
        for list in lists {
            self.as_this(list).await?;
        }
        Ok(())
    }

    /// Publishes the due CRLs of the root CAs, which list the intermediate CAs of removed replicas.
    pub(super) async fn publish_root_lists(&self) -> Result<(), Error> {
        let lists = {
            let view = self.replica().view();
            let mut lists = Vec::new();
            for record in ca::trusted_roots(&view) {
                let gone = gone_authorities(&view, record.number);
                let Some(crl) = self.due_list(&view, (0, record.number), record.revoked_index, gone) else {
                    continue;
                };
                let signed = self.open_root_of(&record)?.sign_crl(&crl.list);
                lists.push(crl.signed(signed.map_err(|error| internal("a list", &error))?));
            }
            lists
        };
        for list in lists {
            self.as_this(list).await?;
        }
        Ok(())
    }

    fn due_list(
        &self,
        view: &View,
        (replica_id, number): (u64, u32),
        revoked_index: u64,
        more: Vec<Revoked>,
    ) -> Option<DueList> {
        let now = self.now_ms(view);
        if let Some(known) = ca::crl(view, replica_id, number) {
            // The start of a CRL is backdated, so derive the signing time from its expiry.
            let signed_at = known.next_update.saturating_sub(CRL_LIFE_MS);
            let behind = known.crl_number < revoked_index && now > signed_at + CRL_PAUSE_MS;
            if now < signed_at + CRL_LIFE_MS / 2 && !behind {
                return None;
            }
        }
        let found = ca::revoked_of(view, replica_id, number, now, limits::CRL_ENTRIES - more.len());
        let all = ca::count_revoked(view, replica_id, number, now);
        let left_out = all.saturating_sub(found.len() as u64);
        let listed = found.into_iter().map(|one| Revoked {
            serial: one.serial.to_vec(),
            revoked_at_ms: one.revoked_at,
            reason: RevokedFor::PrivilegeWithdrawn,
        });
        Some(DueList {
            issuer: (replica_id, number),
            left_out: u32::try_from(left_out).unwrap_or(u32::MAX),
            list: Crl {
                number: view.index(),
                this_update_ms: now.saturating_sub(BACKDATE_MS),
                next_update_ms: now + CRL_LIFE_MS,
                revoked: listed.chain(more).collect(),
            },
        })
    }
}

/// A CRL that is ready to be signed.
struct DueList {
    issuer: (u64, u32),
    left_out: u32,
    list: Crl,
}

impl DueList {
    fn signed(self, der: Vec<u8>) -> PublishCrl {
        PublishCrl {
            crl: ca::Crl {
                replica_id: self.issuer.0,
                number: self.issuer.1,
                der: der.into(),
                crl_number: self.list.number,
                this_update: self.list.this_update_ms,
                next_update: self.list.next_update_ms,
                entries: u32::try_from(self.list.revoked.len()).unwrap_or(u32::MAX),
                left_out: self.left_out,
            },
        }
    }
}

/// Returns the certificates that a root CA issued to the intermediate CAs of removed replicas.
fn gone_authorities(view: &dyn Read, root: u32) -> Vec<Revoked> {
    let gone = cluster::replicas(view).into_iter().filter(|one| !one.is_member());
    let mut found = Vec::new();
    for replica in gone {
        for one in ca::authorities_of(view, replica.id) {
            let described = one
                .under(root)
                .and_then(|certificate| describe(&certificate.der).ok());
            found.extend(described.map(|described| Revoked {
                serial: described.serial,
                revoked_at_ms: replica.removed_at,
                reason: RevokedFor::Cessation,
            }));
        }
    }
    found.truncate(limits::CRL_ENTRIES / 2);
    found
}
