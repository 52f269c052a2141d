//! Handlers that list, add and remove operators, identify the caller, and recover admin access.

use palyra_pki::{PeerIdentity, Role as CertificateRole, TrustBundle};
use palyra_proto::access::v1 as wire;
use palyra_state::access::{self, AddOperator, Operator, RecoverAdmin, RemoveOperator};
use palyra_state::identity::{self, CertificateKind};
use palyra_state::teams::Teams;
use palyra_state::{Feature, Fingerprint, Reply, cluster};

use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::base::limits::{ENFORCE_WAIT, OPERATOR_TTL_MAX_MS};
use crate::base::{convert, teams};
use crate::control::{Control, Receipt, Written};
use crate::domains::identity::pairing::requests::chain_of;

/// The credentials of a recovered admin, except for the private key.
#[derive(Debug, Clone)]
pub struct Recovered {
    /// Certificate and issuer, DER, leaf first, without the root.
    pub chain: Vec<Vec<u8>>,
    /// The cluster's trust bundle.
    pub trust: TrustBundle,
    /// The addresses at which the replicas serve operators.
    pub endpoints: Vec<String>,
}

impl Control {
    /// Returns the caller's identity from local state. Needs no quorum. Fails if the operator is unknown.
    #[expect(clippy::unused_async, reason = "the table of calls awaits each one")]
    pub async fn who_am_i(
        &self,
        peer: &PeerIdentity,
        _request: wire::WhoAmIRequest,
    ) -> Result<wire::WhoAmIResponse, Error> {
        let view = self.replica().view();
        let mut operator = access::operator(&view, peer.id.id())
            .ok_or_else(|| Error::not_found("operator", peer.id.id()))?;
        let read = self.read_info(view.index());
        let key = palyra_state::Fingerprint::from_bytes(peer.fingerprint);
        operator.set_role(access::role_with(&view, operator.role(), key));
        operator.restriction = palyra_state::teams::restriction_of(&view, &operator.name, key).if_any();
        let (shown, now) = (access::token(&view, key), self.now_ms(&view));
        Ok(wire::WhoAmIResponse {
            token: shown
                .clone()
                .filter(|shown| !shown.is_browser())
                .map(|shown| crate::domains::identity::tokens::token_info((shown, now))),
            session: shown
                .filter(access::Token::is_browser)
                .map(|shown| crate::domains::identity::tokens::session_info((shown, now))),
            operator: Some(operator_info(operator)),
            cluster_id: self.present_id().to_string(),
            certificate_not_after_ms: peer.not_after_ms,
            read: Some(read),
        })
    }

    /// Lists all operators by name, including removed ones, with their certificates. A caller with teams gets only
    /// the admins, the operators of those teams, and their own certificates.
    pub async fn list_operators(
        &self,
        caller: &Caller,
        request: wire::ListOperatorsRequest,
    ) -> Result<wire::ListOperatorsResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let shown = |mut it: access::Operator| match (self.teams(), caller) {
            (Some(own), Caller::Operator { name, .. }) if *name != it.name => {
                let teams = it.restriction.as_mut().and_then(|it| it.teams.as_mut());
                let is_colleague = teams.is_some_and(|teams| {
                    *teams = Teams::both(Some(teams.clone()), Some(own)).unwrap_or_default();
                    !teams.names().is_empty()
                });
                let is_active = it.status() == access::OperatorStatus::Active;
                (is_active && (is_colleague || it.role() == access::Role::Admin)).then(|| operator_info(it))
            }
            _ => Some(with_certificates(&view, it)),
        };
        let operators = access::operators(&view).into_iter().filter_map(shown);
        Ok(wire::ListOperatorsResponse {
            operators: operators.collect(),
            read: Some(info),
        })
    }

    /// Adds an operator: signs its certificate, and commits operator and certificate in one entry. Requires admin.
    ///
    /// Fails with [`Error::Invalid`] for a bad name, role, CSR or TTL.
    pub async fn add_operator(
        &self,
        caller: &Caller,
        request: wire::AddOperatorRequest,
    ) -> Result<wire::AddOperatorResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let role = crate::domains::identity::tokens::parse_role(&request.role)?;
        let ttl_ms = if request.ttl_ms == 0 {
            millis(self.timings().operator_validity)
        } else {
            request.ttl_ms
        };
        if ttl_ms > OPERATOR_TTL_MAX_MS {
            return Err(Error::invalid(
                "ttl_ms",
                palyra_state::duration(ttl_ms),
                "ask for at most a year",
            ));
        }
        let certificate = self.sign(&request.csr, CertificateRole::Operator, &request.name, ttl_ms)?;
        let signed = (certificate.fingerprint(), certificate.spki);
        let command = AddOperator {
            name: request.name.clone(),
            role: role as i32,
            certificate,
            restriction: teams::restriction(&request.teams, request.work_only)?,
        };
        let new_teams = self.new_teams(teams::parse(&request.teams)?.as_ref()).await?;
        let written = self.propose(request_id, caller.actor(), command).await?;
        let chain = self.first_chain(written.receipt, &request.name, signed).await?;
        let trust = self.trust_bundle()?;
        Ok(wire::AddOperatorResponse {
            new_teams,
            chain: convert::chain(chain),
            roots: trust.roots().iter().map(|root| root.to_vec().into()).collect(),
            write: Some(written.info),
        })
    }

    /// Returns the recorded certificate chain of a new operator. A retried request signs a second certificate that is
    /// never recorded, so the original certificate is looked up by its public key.
    async fn first_chain(
        &self,
        receipt: Receipt,
        name: &str,
        (signed, spki): (Fingerprint, Fingerprint),
    ) -> Result<Vec<Vec<u8>>, Error> {
        self.applied(receipt).await?;
        let view = self.replica().view();
        let recorded = identity::certificate_by_fingerprint(&view, signed).or_else(|| {
            identity::certificates_of(&view, CertificateKind::Operator, name)
                .into_iter()
                .rfind(|c| c.spki == spki)
        });
        let recorded = recorded.ok_or_else(|| {
            let next = "remove the operator and add it again under a new request id";
            Error::invalid("request_id", "it added an operator with another key before", next)
        })?;
        chain_of(&view, recorded.fingerprint)
    }

    /// Issues admin credentials to a local user of this replica's machine, for use when no admin can sign in. The
    /// caller must first check that the user can read the data directory, which holds the cluster's keys. `asked_by` is
    /// recorded in the journal.
    ///
    /// Fails with [`Error::Invalid`] for a bad name or CSR, and with [`Error::Unavailable`] without a quorum.
    pub async fn recover_admin(
        &self,
        request_id: &str,
        name: &str,
        asked_by: &str,
        csr: &[u8],
    ) -> Result<Recovered, Error> {
        let request_id = self.request_id(request_id)?;
        let ttl_ms = millis(self.timings().operator_validity);
        let certificate = self.sign(csr, CertificateRole::Operator, name, ttl_ms)?;
        let signed = (certificate.fingerprint(), certificate.spki);
        // Check for a quorum first: a leader that just lost it would accept the entry, with an unknown outcome.
        self.barrier().await?;
        let command = RecoverAdmin {
            name: name.to_owned(),
            certificate,
            asked_by: asked_by.to_owned(),
        };
        let written = self.propose(request_id, self.as_replica(), command).await?;
        tracing::warn!(
            admin = name,
            asked_by,
            "admin access was recovered from this machine"
        );
        let chain = self.first_chain(written.receipt, name, signed).await?;
        let members = cluster::replicas(&self.replica().view()).into_iter();
        let members = members.filter(cluster::Replica::is_member);
        Ok(Recovered {
            chain,
            trust: self.trust_bundle()?,
            endpoints: members.map(|member| member.addresses.node).collect(),
        })
    }

    /// Removes an operator, and waits up to ten seconds for all replicas to close its connections.
    ///
    /// The state machine rejects an unknown operator and the last admin.
    pub async fn remove_operator(
        &self,
        caller: &Caller,
        request: wire::RemoveOperatorRequest,
    ) -> Result<wire::RemoveOperatorResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let name = request.name.as_str();
        let command = RemoveOperator {
            name: name.to_owned(),
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        // Do not wait when operators remove themselves: this call uses one of the connections to be closed.
        if !matches!(caller, Caller::Operator { name: own, .. } if own == name) {
            let (_, pending) = self.enforce_everywhere(written.index, name, ENFORCE_WAIT).await;
            if !pending.is_empty() {
                tracing::warn!(
                    operator = name,
                    ?pending,
                    "not every replica has closed the operator's connections"
                );
            }
        }
        let (stopped, stopped_count) = self.stopped(&written);
        Ok(wire::RemoveOperatorResponse {
            write: Some(written.info),
            stopped,
            stopped_count,
        })
    }

    /// Returns the records (such as jobs) that a removal or revocation stopped, and their count. Below feature level 5
    /// nothing is stopped, and the count is `None`, so that clients can tell this from a count of 0.
    pub(crate) fn stopped(&self, written: &Written) -> (Vec<wire::StoppedRecord>, Option<u32>) {
        let Reply::Stopped(stopped) = &written.reply else {
            return (
                Vec::new(),
                self.replica().has(Feature::RecordOrigins).then_some(0),
            );
        };
        (
            stopped.records.iter().map(stopped_info).collect(),
            Some(stopped.count),
        )
    }
}

pub(crate) fn stopped_info(one: &palyra_state::rights::StoppedRecord) -> wire::StoppedRecord {
    wire::StoppedRecord {
        kind: one.kind().as_str().to_owned(),
        id: one.id.clone(),
        outcome: one.kind().outcome().to_owned(),
        detail: one.detail.clone(),
    }
}

fn with_certificates(view: &dyn palyra_state::Read, record: Operator) -> wire::OperatorInfo {
    let certificates = identity::certificates_of(view, CertificateKind::Operator, &record.name);
    let certificates = certificates.iter().map(|certificate| wire::OperatorCertificate {
        fingerprint: certificate.fingerprint.to_string(),
        status: convert::certificate_status(certificate).to_owned(),
        issued_at_ms: certificate.issued_at,
        not_after_ms: certificate.not_after,
        used_at_ms: certificate.used_at,
    });
    wire::OperatorInfo {
        certificates: certificates.collect(),
        ..operator_info(record)
    }
}

pub(super) fn operator_info(operator: Operator) -> wire::OperatorInfo {
    let (teams, work_only) = teams::parts(operator.restriction.as_ref());
    wire::OperatorInfo {
        teams,
        work_only,
        role: operator.role().as_str().to_owned(),
        status: operator.status().as_str().to_owned(),
        name: operator.name,
        created_at_ms: operator.created_at,
        created_by: operator.created_by,
        certificates: Vec::new(),
        company: operator.company.map(|person| wire::CompanyIdentity {
            issuer: person.issuer,
            subject: person.subject,
            login: person.login,
        }),
    }
}
