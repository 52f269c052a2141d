//! The CA background loop. Each replica follows rotation steps, renews its intermediate CA and signs revocation lists.
//! The leader also cross-signs and retires the intermediate CAs of all replicas.
//!
//! Each pass proposes only what the state lacks. A replica acknowledges a step only after its disk and its listeners
//! have the new certificates. A new key is on disk before its certificate is proposed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palyra_pki::ca::{Described, extension_of};
use palyra_pki::{Authority, KeyPair, Purpose, layout};
use palyra_platform as platform;
use palyra_replica::View;
use palyra_state::ca::{
    self, AuthorityStatus, CertifyAuthority, ExtendRoot, Phase, ReplicaReady, RetireAuthority,
    RotateAuthority,
};
use palyra_state::{Actor, Feature, Read, cluster, limits};

use super::{certificates_of, internal};
use crate::base::error::Error;
use crate::components::key_store::{HeldKey, Installed, KeyName};
use crate::control::Control;

/// The minimum delay between two passes. A pass starts when an entry was applied.
const LOOK: Duration = Duration::from_millis(200);
/// The maximum delay between two passes, so that expiry is noticed in an idle cluster.
const TICK: Duration = Duration::from_secs(30);
/// The delay before a failed pass is retried.
const AGAIN: Duration = Duration::from_secs(1);
/// How long an intermediate CA is kept after its last certificate has expired, to allow for clock skew.
const RETIRE_AFTER_MS: u64 = 10 * limits::MINUTE;

/// How soon an intermediate CA must be replaced.
enum Urgency {
    /// It still signs, so the renewal can wait.
    Routine,
    /// The replica cannot sign with it.
    Immediate,
}

impl Control {
    /// Runs the CA loop until this replica stops.
    pub(crate) async fn keep_authorities(self) {
        let mut applied = self.replica().applied();
        let (mut stopping, mut offered) = (self.stopping(), 0);
        loop {
            applied.borrow_and_update();
            let pause = match self.look_at_authorities(&mut offered).await {
                Ok(()) => LOOK,
                Err(error) => {
                    tracing::debug!(cause = error.for_log(), "the CA loop failed and will retry");
                    AGAIN
                }
            };
            if !self.pause(pause).await {
                return;
            }
            if pause == AGAIN {
                continue;
            }
            // Revocation lists are rate limited. If one is pending, wake up soon, because nothing else may wake this
            // loop.
            let tick = if self.has_unlisted() { LOOK * 5 } else { TICK };
            tokio::select! {
                biased;
                _ = stopping.wait_for(|stop| *stop) => return,
                changed = applied.changed() => if changed.is_err() { return },
                () = self.authorities().wake.notified() => {}
                () = platform::sleep(tick) => {}
            }
        }
    }

    /// Makes one pass. `offered` is the generation of the trust bundle that all sessions have been offered.
    async fn look_at_authorities(&self, offered: &mut u64) -> Result<(), Error> {
        let (state, step, awaits_signature) = {
            let view = self.replica().view();
            let me = cluster::replica(&view, self.replica_id());
            if !me.is_some_and(|record| record.is_member()) {
                return Ok(());
            }
            self.install(&view)?;
            let step = ca::replica_step(&view, self.replica_id());
            (ca::ca(&view), step, self.awaits_signature(&view))
        };
        if std::mem::replace(offered, state.generation) != state.generation {
            self.offer_to_all(state.generation);
        }
        self.check_quorum_contact()?;
        if step < state.step && !awaits_signature {
            let ready = ReplicaReady {
                replica_id: self.replica_id(),
                step: state.step,
            };
            self.as_this(ready).await?;
        }
        while self.write_acks().await? {
            platform::sleep(LOOK).await;
        }
        let extended = self.record_extended_roots().await;
        // Return a renewal error only at the end, because retiring old CAs below may be what lets the renewal succeed.
        let renewed = self.renew_authority().await;
        self.publish_own_lists().await?;
        if self.acts_as_leader() {
            self.certify_authorities().await?;
            self.retire_authorities().await?;
            self.publish_root_lists().await?;
        }
        extended.and(renewed)
    }

    /// Whether the new root has yet to sign an intermediate CA of this replica. If the rotation finished before the
    /// listeners have that certificate, a client that trusts only the new root would refuse this replica.
    fn awaits_signature(&self, view: &View) -> bool {
        let state = ca::ca(view);
        let is_unsigned = |authority: &ca::Authority| authority.under(state.issuing).is_none();
        state.phase() == Phase::Issue
            && ca::authorities_of(view, self.replica_id())
                .iter()
                .any(is_unsigned)
    }

    pub(super) async fn as_this(&self, command: impl Into<palyra_state::Command>) -> Result<(), Error> {
        let written = self.propose(self.fresh_id(), self.as_replica(), command).await?;
        self.applied(written.receipt).await
    }

    /// Installs the roots and certificates that the state requires, unless they are installed already.
    fn install(&self, view: &View) -> Result<(), Error> {
        self.load_keys()?;
        let wanted = self.wanted(view);
        // The intermediate CA may have expired while this replica was down, or have been signed by a wrong clock. Then
        // install nothing until a new CA is committed.
        let Some(wanted) = wanted.filter(|wanted| !self.authorities().is_invalid(&wanted.own)) else {
            return Ok(());
        };
        let same = {
            let inside = self.authorities().read();
            let installed = inside.installed.as_ref();
            installed.is_some_and(|installed| wanted.is(installed))
        };
        if same {
            return Ok(());
        }
        let (number, wanted) = wanted.opened()?;
        self.authorities()
            .key_store
            .install(&wanted)
            .map_err(Error::Internal)?;
        tracing::info!(
            step = wanted.step,
            roots = wanted.roots.len(),
            authority = number,
            "installed the trust bundle and the intermediate CA"
        );
        let mut inside = self.authorities().write();
        inside.issuing = Some((number, Arc::clone(&wanted.authority)));
        inside.installed = Some(wanted);
        Ok(())
    }

    /// Loads and unseals the stored keys, on first use.
    fn load_keys(&self) -> Result<(), Error> {
        if self.authorities().read().keys.is_some() {
            return Ok(());
        }
        let own = self.first_authority().key();
        let held = HeldKey {
            key: Arc::clone(own),
            sealed: self.seal_key(own.to_pkcs8())?,
        };
        let mut keys = BTreeMap::from([(own.spki_sha256(), held)]);
        for sealed in self.authorities().key_store.keys().map_err(Error::Internal)? {
            let opened = self
                .open_sealed(Purpose::ReplicaKey, &self.key_context(), &sealed)
                .map_err(|error| internal("a stored key", &error))?;
            let key = KeyPair::from_pkcs8(&opened).map_err(|error| internal("a stored key", &error))?;
            let held = HeldKey {
                key: Arc::new(key),
                sealed,
            };
            keys.insert(held.key.spki_sha256(), held);
        }
        self.authorities().write().keys = Some(keys);
        Ok(())
    }

    fn key_context(&self) -> Vec<u8> {
        layout::authority_context(&self.cluster_id().to_string(), self.replica_id())
    }

    fn seal_key(&self, pkcs8: &[u8]) -> Result<Vec<u8>, Error> {
        let sealed = self.keks().first().seal(
            Purpose::ReplicaKey,
            &self.key_context(),
            pkcs8,
            &mut platform::fill_random,
        );
        sealed.map_err(|error| internal("a new key", &error))
    }

    /// Returns the roots to trust, and this replica's newest intermediate CA for which it has the key.
    fn wanted(&self, view: &dyn Read) -> Option<Wanted> {
        let mine = ca::authorities_of(view, self.replica_id());
        let inside = self.authorities().read();
        let keys = inside.keys.as_ref()?;
        mine.into_iter().rev().find_map(|record| {
            let own = certificates_of(view, &record);
            let held = keys.get(&self.authorities().key_of(own.first()?)?)?;
            let roots = ca::trusted_roots(view).into_iter();
            let authorities = ca::authorities(view);
            Some(Wanted {
                number: record.number,
                step: ca::ca(view).step,
                roots: roots.map(|root| root.der.to_vec()).collect(),
                authorities: authorities
                    .iter()
                    .flat_map(|one| certificates_of(view, one))
                    .collect(),
                own,
                key: Arc::clone(&held.key),
                key_sealed: held.sealed.clone(),
            })
        })
    }

    /// Returns the intermediate CA that this replica currently issues certificates with, and its number.
    pub(crate) fn issuing(&self) -> Result<(u32, Arc<Authority>), Error> {
        let (number, authority) = self.newest_authority()?;
        let validity = self.authorities().describe(authority.der());
        // A wrong clock has signed this CA for the future, and the CA loop is about to replace it.
        if validity.is_some_and(|validity| self.is_for_the_future(&validity, &self.replica().view())) {
            return Err(Error::Unavailable { leader_hint: None });
        }
        Ok((number, authority))
    }

    /// Whether this replica is up to date, and its newest intermediate CA has expired. The listeners do not show that,
    /// because a start re-signs their copy.
    #[must_use]
    pub fn has_expired_authority(&self) -> bool {
        let Ok((_, authority)) = self.check_quorum_contact().and_then(|()| self.newest_authority()) else {
            return false;
        };
        let validity = self.authorities().describe(authority.der());
        validity.is_some_and(|validity| validity.not_after_ms <= platform::wall_ms())
    }

    /// Whether a CA begins later than both log time and this replica's clock.
    fn is_for_the_future(&self, validity: &Described, view: &dyn Read) -> bool {
        validity.not_before_ms > platform::wall_ms() && validity.not_before_ms > self.now_ms(view)
    }

    fn newest_authority(&self) -> Result<(u32, Arc<Authority>), Error> {
        if let Some((number, authority)) = &self.authorities().read().issuing {
            return Ok((*number, Arc::clone(authority)));
        }
        // Nothing is installed yet, because this replica has just started.
        self.load_keys()?;
        match self.wanted(&self.replica().view()) {
            Some(wanted) => wanted
                .opened()
                .map(|(number, installed)| (number, installed.authority)),
            None => Err(Error::Internal(
                "this replica has no key for any of its recorded intermediate CAs".to_owned(),
            )),
        }
    }

    /// Proposes the certificates that `palyrad extend-root` has left on disk for the roots that have expired.
    async fn record_extended_roots(&self) -> Result<(), Error> {
        for root in ca::trusted_roots(&self.replica().view()) {
            let validity = self.authorities().describe(&root.der);
            if validity.is_none_or(|validity| platform::wall_ms() < validity.not_after_ms) {
                continue;
            }
            let on_disk = self.authorities().key_store.roots().iter().map(Vec::as_slice);
            let Some(der) = extension_of(&root.der, on_disk).map(<[u8]>::to_vec) else {
                continue;
            };
            let extend = ExtendRoot {
                number: root.number,
                der: der.into(),
            };
            self.as_this(extend).await?;
        }
        Ok(())
    }

    /// Creates a new intermediate CA if the active one is old or not valid yet, is marked for rotation, has a large
    /// revocation list, or has lost its key.
    async fn renew_authority(&self) -> Result<(), Error> {
        let (active, root_number, now) = {
            let view = self.replica().view();
            let Some(active) = ca::active_authority(&view, self.replica_id()) else {
                return Ok(());
            };
            let limit = match self.rotation_due(&view, &active) {
                None => return self.forget_keys(&view),
                Some(Urgency::Routine) => limits::AUTHORITIES,
                Some(Urgency::Immediate) => ca::max_authorities(&view),
            };
            // At the limit, wait until an older intermediate CA is retired.
            if ca::authorities_of(&view, self.replica_id()).len() >= limit {
                return Ok(());
            }
            (active, ca::ca(&view).issuing, self.ca_time(&view))
        };
        // The same rotation may already be committed but not yet applied here.
        self.barrier().await?;
        let again = ca::active_authority(&self.replica().view(), self.replica_id());
        if again.is_none_or(|again| again.number != active.number) {
            return Ok(());
        }
        let key =
            KeyPair::generate(&mut platform::fill_random).map_err(|error| internal("a new key", &error))?;
        let name = key.spki_sha256();
        let sealed = self.seal_key(key.to_pkcs8())?;
        self.authorities()
            .key_store
            .save_key(&name, &sealed)
            .map_err(Error::Internal)?;
        let csr = key.make_csr().map_err(|error| internal("a new key", &error))?;
        {
            let mut inside = self.authorities().write();
            inside.pending = Some(name);
            let key = Arc::new(key);
            inside
                .keys
                .get_or_insert_default()
                .insert(name, HeldKey { key, sealed });
        }
        let (root, signer) = self.open_root()?;
        let number = active.number + 1;
        let (id, named) = (self.replica_id(), self.number_in_name(number));
        let signed = signer
            .sign_next_authority(&csr, id, named, now, &mut platform::fill_random)
            .map_err(|error| internal("a new authority", &error))?;
        let rotate = RotateAuthority {
            replica_id: self.replica_id(),
            number,
            root,
            der: signed.der.into(),
        };
        tracing::info!(
            from = active.number,
            root,
            was = root_number,
            "rotating this replica's intermediate CA"
        );
        self.as_this(rotate).await
    }

    /// Returns the number to put in the name of this replica's new intermediate CA.
    fn number_in_name(&self, number: u32) -> u32 {
        let level = cluster::cluster(&self.replica().view()).map_or(0, |born| born.feature_level);
        if Feature::UniqueCaNames.is_in(level) {
            number
        } else {
            1
        }
    }

    /// Returns how soon the active intermediate CA must be replaced, or `None` if it can stay.
    fn rotation_due(&self, view: &dyn Read, active: &ca::Authority) -> Option<Urgency> {
        let own = certificates_of(view, active);
        let life = self.authorities().describe(own.first()?)?;
        let has_key = {
            let inside = self.authorities().read();
            let keys = inside.keys.as_ref();
            keys.is_some_and(|keys| keys.contains_key(&life.spki_sha256))
        };
        // A new CA ends with the root at the latest. Renewing one that already does would only use up the limit.
        let can_last_longer = ca::root(view, ca::ca(view).issuing)
            .and_then(|root| self.authorities().describe(&root.der))
            .is_some_and(|root| root.not_after_ms > life.not_after_ms);
        let now = self.ca_time(view);
        let expired = can_last_longer && now >= life.not_after_ms;
        if !has_key || expired || self.is_for_the_future(&life, view) {
            return Some(Urgency::Immediate);
        }
        let third = life.not_after_ms.saturating_sub(life.not_before_ms) / 3;
        let old = can_last_longer && now > life.not_after_ms.saturating_sub(third);
        let listed = ca::crl(view, active.replica_id, active.number).map_or(0, |crl| crl.entries);
        let full = listed as usize > limits::CRL_ENTRIES / 2;
        (old || full || active.rotation_asked_at != 0).then_some(Urgency::Routine)
    }

    /// Deletes the keys of intermediate CAs that the state no longer lists.
    fn forget_keys(&self, view: &View) -> Result<(), Error> {
        let known: Vec<KeyName> = ca::authorities_of(view, self.replica_id())
            .iter()
            .flat_map(|one| {
                one.certificates
                    .iter()
                    .filter_map(|certificate| self.authorities().key_of(&certificate.der))
            })
            .collect();
        let mut inside = self.authorities().write();
        if inside.pending.is_some_and(|pending| known.contains(&pending)) {
            inside.pending = None;
        }
        let pending = inside.pending;
        let Some(keys) = inside.keys.as_mut() else {
            return Ok(());
        };
        let unknown = |name: &&KeyName| !known.contains(name) && Some(**name) != pending;
        let gone: Vec<KeyName> = keys.keys().filter(unknown).copied().collect();
        // If the state lists no keys for this replica, delete nothing. The view is current: the pass checked staleness.
        if known.is_empty() {
            return Ok(());
        }
        for name in gone {
            self.authorities()
                .key_store
                .forget_key(&name)
                .map_err(Error::Internal)?;
            keys.remove(&name);
        }
        Ok(())
    }

    /// Cross-signs intermediate CAs that lack a certificate under a trusted root. The leader can do this for all
    /// replicas, because it needs only the root CA's key.
    async fn certify_authorities(&self) -> Result<(), Error> {
        let missing = {
            let view = self.replica().view();
            let state = ca::ca(&view);
            if state.phase() != Phase::Issue {
                return Ok(());
            }
            let mut missing = Vec::new();
            for record in ca::trusted_roots(&view) {
                let unsigned = |one: &ca::Authority| one.under(record.number).is_none();
                let of: Vec<ca::Authority> = ca::authorities(&view).into_iter().filter(unsigned).collect();
                if of.is_empty() {
                    continue;
                }
                let root = self.open_root_of(&record)?;
                for one in of {
                    let Some(known) = one.certificates.first() else {
                        continue;
                    };
                    let signed = root
                        .certify_authority(&known.der, self.ca_time(&view), &mut platform::fill_random)
                        .map_err(|error| internal("an authority under another root", &error))?;
                    missing.push(CertifyAuthority {
                        replica_id: one.replica_id,
                        number: one.number,
                        root: record.number,
                        der: signed.der.into(),
                    });
                }
            }
            missing
        };
        for certify in missing {
            self.write(self.fresh_id(), Actor::System, certify).await?;
        }
        Ok(())
    }

    /// Removes intermediate CAs that no longer issue and whose last certificate has expired.
    async fn retire_authorities(&self) -> Result<(), Error> {
        let over = {
            let view = self.replica().view();
            let now = palyra_state::clock::deletion_time(&view, self.ca_time(&view));
            let mut all = ca::authorities(&view);
            all.retain(|one| {
                let end = one.last_not_after + RETIRE_AFTER_MS;
                // A certificate signed just before the rotation may not be committed yet.
                one.status() == AuthorityStatus::Retiring && end < now && one.since + RETIRE_AFTER_MS < now
            });
            all
        };
        for one in over {
            let retire = RetireAuthority {
                replica_id: one.replica_id,
                number: one.number,
            };
            self.write(self.fresh_id(), Actor::System, retire).await?;
        }
        Ok(())
    }
}

/// The roots and certificates that should be installed. It has no signer, so that it is cheap to build on every pass.
struct Wanted {
    number: u32,
    step: u64,
    roots: Vec<Vec<u8>>,
    authorities: Vec<Vec<u8>>,
    own: Vec<Vec<u8>>,
    key: Arc<KeyPair>,
    key_sealed: Vec<u8>,
}

impl Wanted {
    /// Whether the installed roots and certificates are the same as these.
    fn is(&self, installed: &Installed) -> bool {
        self.step == installed.step
            && self.roots == installed.roots
            && self.authorities == installed.authorities
            && self.own == installed.own
    }

    /// Prepares the signer, and returns the intermediate CA's number with the data to install.
    fn opened(self) -> Result<(u32, Installed), Error> {
        let authority = Arc::new(authority_of(&self.own, &self.key)?);
        let installed = Installed {
            step: self.step,
            roots: self.roots,
            authorities: self.authorities,
            own: self.own,
            authority,
            key_sealed: self.key_sealed,
        };
        Ok((self.number, installed))
    }
}

/// Builds an intermediate CA from its key and the first of its certificates.
pub(super) fn authority_of(own: &[Vec<u8>], key: &Arc<KeyPair>) -> Result<Authority, Error> {
    let der = own.first().cloned().unwrap_or_default();
    Authority::new(der, Arc::clone(key)).map_err(|error| internal("an authority", &error))
}
