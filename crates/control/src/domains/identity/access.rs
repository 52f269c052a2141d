//! Handlers that list and add operators, identify the caller, and recover admin access.

use palyra_pki::{PeerIdentity, Role as CertificateRole, TrustBundle, TrustDomain};
use palyra_proto::access::v1 as wire;
use palyra_state::access::{self, AddOperator, AddService, Operator, RecoverAdmin, Role, Terms};
use palyra_state::identity::{self, CertificateKind};
use palyra_state::teams::Teams;
use palyra_state::{Feature, Fingerprint, Id, Reply, cluster};

use super::terms::{list_entries, pipeline_info, terms_of};
use super::tokens::parse_role;
use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::base::limits::OPERATOR_TTL_MAX_MS;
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
            operator: Some(operator_info(operator, self.trust_domain())),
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
                (is_active && (is_colleague || it.role() == Role::Admin))
                    .then(|| operator_info(it, self.trust_domain()))
            }
            _ => Some(with_certificates(&view, it, self.trust_domain())),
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
        let expires_at = Some(request.expires_at_ms).filter(|at| *at != 0);
        let terms = terms_of(&request.allow, false, expires_at, request.pipeline.clone())?;
        let role = match terms.as_ref().and_then(|terms| terms.allow.as_ref()) {
            Some(list) if request.role.is_empty() => list.role(),
            _ => parse_role(&request.role)?,
        };
        if request.service || request.pipeline.is_some() {
            return Box::pin(self.add_service(caller, request_id, request, role, terms)).await;
        }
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
            terms,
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
            operator: self.operator_named(&request.name),
        })
    }

    async fn add_service(
        &self,
        caller: &Caller,
        request_id: Id,
        request: wire::AddOperatorRequest,
        role: Role,
        terms: Option<Terms>,
    ) -> Result<wire::AddOperatorResponse, Error> {
        if !request.csr.is_empty() || request.ttl_ms != 0 {
            return Err(Error::invalid(
                "csr",
                "a service has no certificate",
                "leave out csr and ttl_ms",
            ));
        }
        let command = AddService {
            name: request.name.clone(),
            role: role as i32,
            restriction: teams::restriction(&request.teams, request.work_only)?,
            terms,
        };
        let new_teams = self.new_teams(teams::parse(&request.teams)?.as_ref()).await?;
        let written = self.write(request_id, caller.actor(), command).await?;
        Ok(wire::AddOperatorResponse {
            new_teams,
            write: Some(written.info),
            operator: self.operator_named(&request.name),
            ..wire::AddOperatorResponse::default()
        })
    }

    pub(super) fn operator_named(&self, name: &str) -> Option<wire::OperatorInfo> {
        let record = self.replica().look(|state| access::operator(state, name));
        record.map(|record| operator_info(record, self.trust_domain()))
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
        changed_at_ms: one.changed_at,
    }
}

fn with_certificates(
    view: &dyn palyra_state::Read,
    record: Operator,
    domain: &TrustDomain,
) -> wire::OperatorInfo {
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
        ..operator_info(record, domain)
    }
}

pub(super) fn operator_info(operator: Operator, domain: &TrustDomain) -> wire::OperatorInfo {
    let (teams, work_only) = teams::parts(operator.restriction.as_ref());
    wire::OperatorInfo {
        teams,
        work_only,
        allow: list_entries(operator.allow.as_ref()),
        expires_at_ms: operator.expires_at,
        service: operator.is_service,
        role: operator.role().as_str().to_owned(),
        status: operator.status().as_str().to_owned(),
        name: operator.name,
        created_at_ms: operator.created_at,
        created_by: operator.created_by,
        certificates: Vec::new(),
        audience: if operator.pipeline.is_some() {
            domain.audience()
        } else {
            String::new()
        },
        pipeline: operator.pipeline.map(pipeline_info),
        company: operator.company.map(|person| wire::CompanyIdentity {
            issuer: person.issuer,
            subject: person.subject,
            login: person.login,
        }),
    }
}
