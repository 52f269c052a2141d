//! Handlers that show the cluster's CAs and rotate the root CA and the intermediate CAs.
//!
//! The rotation rules are in `palyra_state::ca`, and the background work in the `keep` and `lists` modules. Each step
//! states the expected current phase. A step that would lock out nodes is refused, and the status lists those nodes.

mod acks;
pub(crate) mod expiry;
mod keep;
mod lists;

use palyra_pki::ca::describe;
use palyra_pki::{Purpose, Root, TrustDomain, layout};
use palyra_platform as platform;
use palyra_proto::ca::v1 as wire;
use palyra_state::access;
use palyra_state::ca::{self, AdvanceRoot, AskRotation, BeginRoot, Ca, Phase, RevertRoot};
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::pairing::{self, Method};
use palyra_state::{Code, Fingerprint, Read, Reject, Reply, cluster, limits, nodes};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::Control;

/// The status warns when a root CA expires within this time.
const ROOT_WARNING_MS: u64 = 365 * limits::DAY;
/// The default number of nodes with an outdated trust bundle that the CA status lists.
const NAMES: usize = 10;
const NAMES_MAX: u32 = 10_000;

impl Control {
    /// Returns the status of the CAs, with up to `names` nodes that have not acknowledged the trust bundle.
    pub async fn ca_status(
        &self,
        _caller: &Caller,
        request: wire::StatusRequest,
    ) -> Result<wire::StatusResponse, Error> {
        let names = match request.names {
            0 => NAMES,
            asked => asked.min(NAMES_MAX) as usize,
        };
        let (view, info) = self.read(request.read).await?;
        let state = ca::ca(&view);
        let now = self.now_ms(&view);
        let roots: Vec<wire::RootInfo> = ca::roots(&view)
            .into_iter()
            .map(|record| root_info(record, &state))
            .collect();
        let trust = wire::StatusResponse {
            generation: state.generation,
            step: state.step,
            phase: state.phase().as_str().to_owned(),
            phase_since_ms: state.phase_since,
            read: Some(info),
            ..Default::default()
        };
        if self.teams().is_some() {
            // A client needs the roots. The rest counts and names the members of all teams.
            return Ok(wire::StatusResponse { roots, ..trust });
        }
        let records = ca::authorities(&view);
        let authorities: Vec<wire::AuthorityInfo> = records
            .iter()
            .map(|record| authority_info(&view, record, now))
            .collect();
        let members = cluster::replicas(&view).into_iter().filter(|one| one.is_member());
        let replicas = members.map(|one| {
            let step = ca::replica_step(&view, one.id);
            // The last step of a rotation waits until the signing root CA has signed every intermediate CA.
            let mut own = records.iter().filter(|record| record.replica_id == one.id);
            wire::ReplicaTrust {
                ready: step >= state.step && own.all(|record| record.under(state.issuing).is_some()),
                replica_id: one.id,
                name: one.name,
                step,
            }
        });
        let active: Vec<String> = access::operators(&view)
            .into_iter()
            .filter(access::Operator::uses_certificates)
            .map(|one| one.name)
            .collect();
        let behind = |name: &&String| {
            ca::operator_ack(&view, name).is_none_or(|ack| ack.number < state.generation)
                || palyra_state::backup::must_renew(&view, name)
        };
        let operators_missing: Vec<String> = active.iter().filter(behind).cloned().collect();
        Ok(wire::StatusResponse {
            nodes: state.devices,
            nodes_acknowledged: state.devices_acked,
            operators: active.len() as u64,
            operators_acknowledged: (active.len() - operators_missing.len()) as u64,
            operators_missing,
            replicas: replicas.collect(),
            nodes_missing: nodes_missing(&view, &state, names, false),
            warnings: warnings(&view, &state, &roots, records.iter().zip(&authorities), now),
            roots,
            authorities,
            begun_by: state.begun_by,
            ..trust
        })
    }

    /// Returns the published certificate revocation lists from this replica's state.
    #[must_use]
    pub fn crls(&self) -> Vec<ca::Crl> {
        ca::crls(&self.replica().view())
    }

    /// Asks one replica, or all if the id is 0, to rotate its intermediate CA. Returns how many were asked.
    pub async fn rotate_authorities(
        &self,
        caller: &Caller,
        request: wire::RotateAuthorityRequest,
    ) -> Result<wire::RotateAuthorityResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let ask = AskRotation {
            replica_id: request.replica_id,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), ask).await?;
        let Reply::Counted(counted) = written.reply else {
            return Err(self.unexpected_reply("ca.ask_rotation"));
        };
        Ok(wire::RotateAuthorityResponse {
            asked: counted.count,
            write: Some(written.info),
        })
    }

    /// Starts a root CA rotation, to a generated root or to an imported one (certificate in DER, key in PKCS#8).
    ///
    /// Fails with [`Code::BadRoot`] if the imported root cannot be used.
    pub async fn begin_root(
        &self,
        caller: &Caller,
        request: wire::BeginRootRequest,
    ) -> Result<wire::BeginRootResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let number = ca::ca(&self.replica().view()).next_root;
        let cluster_id = self.cluster_id().to_string();
        let now = self.signing_time()?;
        let root = if request.certificate.is_empty() {
            Root::create_next(
                &cluster_id,
                number,
                self.trust_domain(),
                now,
                &mut platform::fill_random,
            )
            .map_err(|error| internal("a new root", &error))?
        } else {
            import(
                request.certificate.to_vec(),
                &request.key,
                self.trust_domain(),
                now,
            )?
        };
        let context = layout::root_context(&cluster_id);
        let sealed = self.kek()?.seal(
            Purpose::RootKey,
            &context,
            root.key().to_pkcs8(),
            &mut platform::fill_random,
        );
        let begin = BeginRoot {
            der: root.der().to_vec().into(),
            key_sealed: sealed.map_err(|error| internal("a new root", &error))?.into(),
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), begin).await?;
        Ok(wire::BeginRootResponse {
            write: Some(written.info),
        })
    }

    /// Advances the root CA rotation to its next phase.
    ///
    /// Fails with [`Code::NotAcknowledged`] while online nodes have not acknowledged the trust bundle.
    pub async fn advance_root(
        &self,
        caller: &Caller,
        request: wire::AdvanceRootRequest,
    ) -> Result<wire::AdvanceRootResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let from = self.phase_named(&request.from)?;
        {
            // This checks only the nodes that are connected now. The state machine checks the rest.
            let view = self.replica().view();
            let state = ca::ca(&view);
            if state.phase() == from && from == Phase::Distribute && !request.force {
                let online = nodes_missing(&view, &state, usize::MAX, true).len();
                if online > 0 {
                    let args: [&dyn std::fmt::Display; 3] = [&online, &0, &state.generation];
                    return Err(Reject::new(Code::NotAcknowledged, args).into());
                }
            }
        }
        let advance = AdvanceRoot {
            from: from as i32,
            force: request.force,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), advance).await?;
        Ok(wire::AdvanceRootResponse {
            write: Some(written.info),
        })
    }

    /// Moves the root CA rotation back by one phase.
    pub async fn revert_root(
        &self,
        caller: &Caller,
        request: wire::RevertRootRequest,
    ) -> Result<wire::RevertRootResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let revert = RevertRoot {
            from: self.phase_named(&request.from)? as i32,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), revert).await?;
        Ok(wire::RevertRootResponse {
            write: Some(written.info),
        })
    }

    /// Parses the name of a rotation phase. An empty name means the current phase.
    fn phase_named(&self, text: &str) -> Result<Phase, Error> {
        if text.is_empty() {
            return Ok(ca::ca(&self.replica().view()).phase());
        }
        [Phase::Distribute, Phase::Issue]
            .into_iter()
            .find(|phase| phase.as_str() == text)
            .ok_or_else(|| Error::bad_value("from", text, "a phase", "use distribute or issue"))
    }
}

/// Validates an imported root CA.
fn import(der: Vec<u8>, key: &[u8], domain: &TrustDomain, now: u64) -> Result<Root, Error> {
    let bad = |cause: &dyn std::fmt::Display| Error::from(Reject::new(Code::BadRoot, [cause]));
    let key = palyra_pki::KeyPair::from_pkcs8(key).map_err(|error| bad(&error))?;
    let root = Root::open(der, key).map_err(|error| bad(&error))?;
    if root.trust_domain() != domain {
        let cause = format!("it is for the trust domain {}, not {domain}", root.trust_domain());
        return Err(bad(&cause));
    }
    if root.not_after_ms() < now + ROOT_WARNING_MS {
        return Err(bad(&"it expires within a year"));
    }
    Ok(root)
}

fn root_info(record: ca::Root, state: &Ca) -> wire::RootInfo {
    let status = if record.number == state.issuing {
        "signs"
    } else if state.trusted().contains(&record.number) {
        "trusted"
    } else {
        "retired"
    };
    wire::RootInfo {
        number: record.number,
        fingerprint: record.fingerprint().to_string(),
        status: status.to_owned(),
        not_after_ms: describe(&record.der).map_or(0, |described| described.not_after_ms),
        added_at_ms: record.added_at,
        added_by: record.added_by,
        retired_at_ms: record.retired_at,
        key_held: !record.key_sealed.is_empty(),
        certificate: record.der,
    }
}

fn authority_info(view: &dyn Read, record: &ca::Authority, now: u64) -> wire::AuthorityInfo {
    let own = certificates_of(view, record);
    let first = own.first();
    let issued = ca::count_issued(view, record.replica_id, record.number, now);
    let revoked = ca::count_revoked(view, record.replica_id, record.number, now);
    let crl = ca::crl(view, record.replica_id, record.number).unwrap_or_default();
    wire::AuthorityInfo {
        replica_id: record.replica_id,
        replica: cluster::replica(view, record.replica_id)
            .map(|replica| replica.name)
            .unwrap_or_default(),
        number: record.number,
        status: record.status().as_str().to_owned(),
        fingerprint: first
            .map(|der| Fingerprint::of(der))
            .unwrap_or_default()
            .to_string(),
        roots: record.certificates.iter().map(|one| one.root).collect(),
        not_after_ms: first
            .and_then(|der| describe(der).ok())
            .map_or(0, |described| described.not_after_ms),
        since_ms: record.since,
        live_certificates: issued.saturating_sub(revoked),
        last_not_after_ms: record.last_not_after,
        rotation_asked: record.rotation_asked_at != 0,
        crl_number: crl.crl_number,
        crl_entries: crl.entries,
        crl_next_update_ms: crl.next_update,
    }
}

/// Returns up to `limit` trusted devices that have not acknowledged the current trust bundle.
fn nodes_missing(view: &dyn Read, state: &Ca, limit: usize, only_online: bool) -> Vec<wire::MissingNode> {
    let mut missing = Vec::new();
    if state.devices == state.devices_acked {
        return missing;
    }
    let mut after = None;
    while missing.len() < limit {
        let page = identity::devices(view, after, limits::PAGE);
        let Some(last) = page.last() else { break };
        after = Some(last.id);
        for device in page {
            let generation = ca::device_ack(view, device.id).map_or(0, |ack| ack.number);
            if device.status() != DeviceStatus::Trusted || generation >= state.generation {
                continue;
            }
            let online = nodes::node(view, device.id).is_some_and(|node| node.session.is_some());
            if missing.len() < limit && (online || !only_online) {
                missing.push(wire::MissingNode {
                    device_id: device.id.to_string(),
                    name: device.name,
                    online,
                    generation,
                });
            }
        }
    }
    missing
}

fn warnings<'a>(
    view: &dyn Read,
    state: &Ca,
    roots: &[wire::RootInfo],
    authorities: impl Iterator<Item = (&'a ca::Authority, &'a wire::AuthorityInfo)>,
    now: u64,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for root in roots.iter().filter(|root| root.status == "signs") {
        if root.not_after_ms < now + ROOT_WARNING_MS {
            let next = "begin a rotation: palyra ca rotate root begin";
            warnings.push(format!("the root expires within a year; {next}"));
        }
    }
    for (record, one) in authorities {
        let begun = record.created_at;
        let late = begun + one.not_after_ms.saturating_sub(begun) / 4 * 3;
        if record.status() == ca::AuthorityStatus::Active && late < now {
            warnings.push(format!(
                "the intermediate CA of {} should have been renewed by now; is the replica up? see its log",
                one.replica
            ));
        }
        if let Some(crl) = ca::crl(view, record.replica_id, record.number) {
            // Other programs judge the list by wall time.
            if crl.next_update < now.max(platform::wall_ms()) {
                warnings.push(format!(
                    "the list of revoked certificates of {} is out of date",
                    one.replica
                ));
            }
            if crl.left_out > 0 {
                warnings.push(format!(
                    "the list of revoked certificates of {} leaves {} out; its intermediate CA is being rotated",
                    one.replica, crl.left_out
                ));
            }
        }
    }
    if state.phase() == Phase::Issue {
        let old =
            |code: &&pairing::Code| code.method() == Method::Ticket && code.created_at < state.phase_since;
        let tickets = pairing::open_codes(view, now).iter().filter(old).count();
        let pinned = |token: &&cluster::JoinToken| {
            token.used_by == 0 && token.expires_at > now && token.created_at < state.phase_since
        };
        let tokens = cluster::join_tokens(view).iter().filter(pinned).count();
        if tickets + tokens > 0 {
            warnings.push(format!(
                "{tickets} pairing tickets and {tokens} join tokens pin the old root: they are worth nothing once it \
                 is retired"
            ));
        }
    }
    warnings
}

/// Returns an intermediate CA's DER certificates, one per trusted root CA. The currently signing root's comes first.
pub(crate) fn certificates_of(view: &dyn Read, authority: &ca::Authority) -> Vec<Vec<u8>> {
    let trusted = ca::ca(view).trusted().into_iter();
    trusted
        .filter_map(|root| authority.under(root))
        .map(|certificate| certificate.der.to_vec())
        .collect()
}

fn internal(what: &str, error: &dyn std::fmt::Display) -> Error {
    Error::Internal(format!("{what}: {error}"))
}
