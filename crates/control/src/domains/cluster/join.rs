//! Adding replicas: join tokens, and the call with which a new replica joins.
//!
//! The root CA key is decrypted only for signing and wiped afterwards. A token admits one replica, whose id is
//! allocated before anything is signed. The KEK is sent encrypted with the token's secret, and only if the request
//! carries a valid HMAC made with that secret.

use palyra_pki::ca::HostNames;
use palyra_pki::join::JoinRequest;
use palyra_pki::seal::Purpose;
use palyra_pki::{JoinToken, KeyPair, Root, SpiffeId, ca as issuing, keys, layout, ticket};
use palyra_platform as platform;
use palyra_proto::cluster::v1 as wire;
use palyra_state::cluster::{
    self, Addresses, AdmitReplica, AllocateReplica, MintJoinToken, Replica as Record,
};
use palyra_state::identity::NewCertificate;
use palyra_state::{Code, Id, Read, Reject, Reply, ca, identity};

use crate::base::caller::{Caller, EnrolSource};
use crate::base::error::{Error, Refusal};
use crate::base::limits::REPLICA_TTL_MS;
use crate::base::selector::{self, parse_exact_id};
use crate::control::Control;
use crate::domains::identity::pairing::requests::new_certificate;

/// The request of a replica that wants to join.
#[derive(Debug, Clone)]
pub struct Join {
    /// The token's id.
    pub token_id: String,
    /// HMAC over the join transcript.
    pub proof: Vec<u8>,
    /// The replica's name.
    pub name: String,
    /// CSR for the replica's certificate, DER.
    pub replica_csr: Vec<u8>,
    /// CSR for the replica's intermediate CA, DER.
    pub authority_csr: Vec<u8>,
    /// The address for other replicas, `host:port`.
    pub peer_addr: String,
    /// gRPC for nodes and operators, `host:port`.
    pub node_addr: String,
    /// Enrolment, `host:port`.
    pub enrol_addr: String,
    /// Metrics and health, `host:port`.
    pub metrics_addr: String,
}

/// The response to a successful [`Join`].
#[derive(Debug, Clone)]
pub struct Joined {
    /// The id allocated to the new replica.
    pub replica_id: u64,
    /// The root CA certificate that currently signs, DER.
    pub root_certificate: Vec<u8>,
    /// The other trusted root CA certificate during a root rotation, DER.
    pub more_roots: Vec<Vec<u8>>,
    /// The certificate of the replica's intermediate CA, DER.
    pub authority_certificate: Vec<u8>,
    /// The replica's certificate, DER. The root CA signs it, so it does not depend on another replica's intermediate
    /// CA.
    pub replica_certificate: Vec<u8>,
    /// The key encryption key, sealed under the token's secret.
    pub wrapped_kek: Vec<u8>,
    /// The cluster's members, including the new replica.
    pub peers: Vec<Record>,
    /// HMAC over the transcript and this response, which proves that the server knows the token's secret.
    pub proof: Vec<u8>,
}

struct Signed {
    root: u32,
    authority: issuing::IssuedCert,
    replica: issuing::IssuedCert,
}

impl Control {
    /// Creates a join token for the named replica. Requires the admin role.
    ///
    /// Fails with [`Refusal::ShownOnce`] if the request id already created a token.
    pub async fn mint_join_token(
        &self,
        caller: &Caller,
        request: wire::MintJoinTokenRequest,
    ) -> Result<wire::MintJoinTokenResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let id = self.fresh_id();
        let token = JoinToken {
            cluster_id: self.present_id().to_string(),
            id: id.to_string(),
            secret: ticket::Secret::generate(&mut platform::fill_random),
            root_pin: self.root_pin()?,
            endpoints: self.enrol_endpoints(),
        };
        let text = token
            .to_text()
            .map_err(|error| Error::Internal(format!("join token: {error}")))?;
        let (context, secret) = (token.id.as_bytes(), token.secret.as_bytes());
        let sealed = self
            .kek()?
            .seal(Purpose::JoinSecret, context, secret, &mut platform::fill_random);
        let sealed = sealed.map_err(|error| Error::Internal(error.to_string()))?;
        let command = MintJoinToken {
            token_id: id,
            secret_key_sealed: sealed.into(),
            name: request.name,
            ttl_ms: request.ttl_ms,
            settings: request.settings.map(super::placement::settings_of).transpose()?,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::TokenMinted(minted) = written.reply else {
            return Err(self.unexpected_reply("cluster.mint_join_token"));
        };
        if minted.token_id != id {
            return Err(Refusal::ShownOnce {
                what: format!("join token {}", minted.token_id),
            }
            .into());
        }
        Ok(wire::MintJoinTokenResponse {
            token: text.to_string(),
            token_id: id.to_string(),
            expires_at_ms: minted.expires_at,
            write: Some(written.info),
        })
    }

    /// Lists the stored join tokens, oldest first. Requires the admin role.
    pub async fn list_join_tokens(
        &self,
        _caller: &Caller,
        request: wire::ListJoinTokensRequest,
    ) -> Result<wire::ListJoinTokensResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let tokens = cluster::join_tokens(&view).into_iter();
        Ok(wire::ListJoinTokensResponse {
            tokens: tokens.map(|token| self.join_token_info(&view, token)).collect(),
            read: Some(read),
        })
    }

    /// Revokes a join token. The caller is an admin.
    ///
    /// # Errors
    /// [`Code::NoSuchJoinToken`]; [`Refusal::Ambiguous`] when several usable tokens match.
    pub async fn revoke_join_token(
        &self,
        caller: &Caller,
        request: wire::RevokeJoinTokenRequest,
    ) -> Result<wire::RevokeJoinTokenResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let find = |state: &dyn Read| selector::join_token(state, self.now_ms(state), request.id.trim());
        let token_id = find(&self.replica().view())?;
        let command = cluster::RevokeJoinToken {
            token_id,
            reason: request.reason,
        };
        let written = self.write(request_id, caller.actor(), command).await?;
        let view = self.replica().view();
        Ok(wire::RevokeJoinTokenResponse {
            token: cluster::join_token(&view, token_id).map(|token| self.join_token_info(&view, token)),
            write: Some(written.info),
        })
    }

    fn join_token_info(&self, view: &dyn Read, token: cluster::JoinToken) -> wire::JoinTokenInfo {
        wire::JoinTokenInfo {
            id: token.id.to_string(),
            state: token.state(view, self.now_ms(view)).to_owned(),
            name: token.name,
            created_by: token.issued_by,
            created_at_ms: token.created_at,
            expires_at_ms: token.expires_at,
            replica_id: token.used_by,
            settings: token.settings.map(super::placement::settings_info),
        }
    }

    /// Admits a replica: checks its proof, allocates an id, and signs its intermediate CA and certificate. The leader
    /// later makes it a learner and then a voter.
    ///
    /// Fails with [`Refusal::WrongJoinProof`], or if the token is used, expired or for another name.
    pub async fn join(&self, source: &EnrolSource, join: Join) -> Result<Joined, Error> {
        let token_id = parse_exact_id("token_id", &join.token_id)?;
        for (field, csr) in [
            ("replica_csr", &join.replica_csr),
            ("authority_csr", &join.authority_csr),
        ] {
            keys::check_csr(csr)
                .map_err(|error| Error::invalid(field, error.to_string(), "send a P-256 CSR in DER form"))?;
        }
        for (field, address) in [
            ("peer_addr", &join.peer_addr),
            ("node_addr", &join.node_addr),
            ("enrol_addr", &join.enrol_addr),
        ] {
            ticket::check_endpoint(address)
                .map_err(|error| Error::invalid(field, error.to_string(), "send host:port"))?;
        }
        self.barrier().await?;
        let secret = self.token_secret(token_id)?;
        let (cluster_id, token_text) = (self.cluster_id().to_string(), token_id.to_string());
        let addresses = [
            join.peer_addr.clone(),
            join.node_addr.clone(),
            join.enrol_addr.clone(),
            join.metrics_addr.clone(),
        ];
        let present_id = self.present_id().to_string();
        let asked = JoinRequest {
            cluster_id: &present_id,
            token_id: &token_text,
            replica_csr: &join.replica_csr,
            authority_csr: &join.authority_csr,
            name: &join.name,
            addresses: &addresses,
            server_end_point: source.end_point,
        };
        if !asked.check_proof(&secret, &join.proof) {
            tracing::warn!(token = %token_id, source = source.address, "the proof of a join token was wrong");
            return Err(Refusal::WrongJoinProof.into());
        }
        let wrapped_kek = asked
            .wrap_kek(&secret, &self.kek()?, &mut platform::fill_random)
            .map_err(|error| Error::Internal(error.to_string()))?;
        let replica_id = self.admit(token_id, &join).await?;
        let mut joined = self.joined(replica_id, wrapped_kek)?;
        let id = replica_id.to_string();
        let mut parts: Vec<&[u8]> = vec![
            cluster_id.as_bytes(),
            self.trust_domain().as_str().as_bytes(),
            id.as_bytes(),
            &joined.root_certificate,
            &joined.authority_certificate,
            &joined.replica_certificate,
            &joined.wrapped_kek,
        ];
        parts.extend(joined.more_roots.iter().map(Vec::as_slice));
        joined.proof = asked.answer_proof(&secret, &parts).to_vec();
        Ok(joined)
    }

    /// Admits the replica and returns its id. Idempotent: a retry with the same token and intermediate CA key gets the
    /// id that the first attempt allocated.
    async fn admit(&self, token_id: Id, join: &Join) -> Result<u64, Error> {
        // These rejections are retried. They occur if an earlier join attempt through another replica commits first, or
        // if the root CA was rotated after signing.
        let overtaken = |reject: &Reject| {
            matches!(
                reject.kind(),
                Code::JoinTokenUsed | Code::ReplicaStatusChange | Code::BadAuthority
            )
        };
        for _ in 0..2 {
            match self.try_admit(token_id, join).await {
                Err(Error::Rejected(reject)) if overtaken(&reject) => self.barrier().await?,
                tried => return tried,
            }
        }
        self.try_admit(token_id, join).await
    }

    async fn try_admit(&self, token_id: Id, join: &Join) -> Result<u64, Error> {
        let earlier = self.begun(token_id, join)?;
        if let Some(record) = earlier.as_ref().filter(|record| record.is_member()) {
            return Ok(record.id);
        }
        // Refuse before the token is spent.
        self.signing_time()?;
        let replica_id = match earlier {
            Some(record) => record.id,
            None => self.allocate(token_id, join).await?,
        };
        let signed = self.sign_replica(join, replica_id)?;
        let admit = AdmitReplica {
            replica_id,
            authority_cert_der: signed.authority.der.clone().into(),
            certificate: NewCertificate {
                authority_number: signed.root,
                ..new_certificate(&signed.replica, 0)?
            },
            root: signed.root,
        };
        self.write(self.fresh_id(), self.as_replica(), admit).await?;
        Ok(replica_id)
    }

    /// Returns the replica record from an earlier attempt of this join, if any. Fails if another replica used the
    /// token.
    fn begun(&self, token_id: Id, join: &Join) -> Result<Option<Record>, Error> {
        let view = self.replica().view();
        let Some(token) = cluster::join_token(&view, token_id).filter(|token| token.used_by != 0) else {
            return Ok(None);
        };
        let Some(record) = cluster::replica(&view, token.used_by) else {
            return Ok(None);
        };
        let key = keys::check_csr(&join.authority_csr)
            .map(|key| key.spki_sha256)
            .ok();
        let recorded = palyra_pki::identity::spki_sha256(&record.authority_cert_der).ok();
        let same = record.name == join.name && record.status() != cluster::ReplicaStatus::Removed;
        if same && (record.authority_cert_der.is_empty() || key == recorded) {
            return Ok(Some(record));
        }
        Err(Reject::new(Code::JoinTokenUsed, [&token_id, &token.used_by]).into())
    }

    async fn allocate(&self, token_id: Id, join: &Join) -> Result<u64, Error> {
        let allocate = AllocateReplica {
            token_id,
            name: join.name.clone(),
            addresses: addresses_of(join),
        };
        // A fresh request id is safe: the token records the outcome of an earlier attempt.
        let written = self.propose(self.fresh_id(), self.as_replica(), allocate).await?;
        let Reply::ReplicaAllocated(allocated) = written.reply else {
            return Err(self.unexpected_reply("cluster.allocate_replica"));
        };
        self.applied(written.receipt).await?;
        Ok(allocated.replica_id)
    }

    /// Builds the response for an admitted replica from the certificates recorded in the state.
    fn joined(&self, replica_id: u64, wrapped_kek: Vec<u8>) -> Result<Joined, Error> {
        let view = self.replica().view();
        let missing = || Error::Internal(format!("replica {replica_id} is not where it was written"));
        let record = cluster::replica(&view, replica_id).ok_or_else(missing)?;
        let certificate =
            identity::certificate_by_fingerprint(&view, record.certificate).ok_or_else(missing)?;
        let mut roots = ca::trusted_roots(&view).into_iter().map(|root| root.der.to_vec());
        Ok(Joined {
            replica_id,
            root_certificate: roots.next().ok_or_else(missing)?,
            more_roots: roots.collect(),
            authority_certificate: record.authority_cert_der.to_vec(),
            replica_certificate: certificate.der.to_vec(),
            wrapped_kek,
            peers: cluster::replicas(&view)
                .into_iter()
                .filter(Record::is_member)
                .collect(),
            proof: Vec::new(),
        })
    }

    fn token_secret(&self, token_id: Id) -> Result<ticket::Secret, Error> {
        let token = cluster::join_token(&self.replica().view(), token_id)
            .ok_or_else(|| Reject::new(Code::NoSuchJoinToken, [&token_id]))?;
        // Check for revocation here: a retry of a completed join skips `apply`, and would otherwise get the KEK.
        token.check_not_revoked()?;
        let context = token_id.to_string();
        let opened = self.open_sealed(Purpose::JoinSecret, context.as_bytes(), &token.secret_key_sealed)?;
        ticket::Secret::from_bytes(&opened).map_err(|error| Error::Internal(error.to_string()))
    }

    /// Signs the replica's intermediate CA and certificate with the root CA, whose key is unsealed only for this call.
    fn sign_replica(&self, join: &Join, replica_id: u64) -> Result<Signed, Error> {
        let internal = |cause: String| Error::Internal(format!("signing replica {replica_id}: {cause}"));
        let (root_number, root) = self.open_root()?;
        let now_ms = self.signing_time()?;
        let authority = root
            .sign_authority(
                &join.authority_csr,
                replica_id,
                now_ms,
                &mut platform::fill_random,
            )
            .map_err(|error| internal(error.to_string()))?;
        let id = SpiffeId::replica(self.trust_domain().clone(), replica_id)
            .map_err(|error| internal(error.to_string()))?;
        let listens = [
            &join.peer_addr,
            &join.node_addr,
            &join.enrol_addr,
            &join.metrics_addr,
        ];
        let hosts = listens
            .into_iter()
            .filter_map(|address| address.rsplit_once(':'))
            .map(|(host, _)| host);
        let names = HostNames::from_hosts(hosts);
        let csr = &join.replica_csr;
        let replica = root
            .issue_from_csr(
                csr,
                &id,
                REPLICA_TTL_MS,
                &names,
                now_ms,
                &mut platform::fill_random,
            )
            .map_err(|error| internal(error.to_string()))?;
        Ok(Signed {
            root: root_number,
            authority,
            replica,
        })
    }

    /// Returns the number of the signing root CA, and that CA with its key unsealed.
    pub(crate) fn open_root(&self) -> Result<(u32, Root), Error> {
        let view = self.replica().view();
        let record =
            ca::root(&view, ca::ca(&view).issuing).ok_or(Error::Unavailable { leader_hint: None })?;
        Ok((record.number, self.open_root_of(&record)?))
    }

    /// Unseals the key of a root CA.
    pub(crate) fn open_root_of(&self, record: &ca::Root) -> Result<Root, Error> {
        let context = layout::root_context(&self.cluster_id().to_string());
        let internal = |cause: String| Error::Internal(format!("the key of root {}: {cause}", record.number));
        let opened = self.open_sealed(Purpose::RootKey, &context, &record.key_sealed)?;
        let key = KeyPair::from_pkcs8(&opened).map_err(|error| internal(error.to_string()))?;
        Root::open(record.der.to_vec(), key).map_err(|error| internal(error.to_string()))
    }

    /// Returns the SHA-256 of the root CA's public key info, which tickets and join tokens pin.
    pub(crate) fn root_pin(&self) -> Result<[u8; 32], Error> {
        let root = cluster_of(&self.replica().view())?.root_cert_der;
        palyra_pki::identity::spki_sha256(&root)
            .map_err(|error| Error::Internal(format!("the root in the state is unusable: {error}")))
    }

    /// Returns the addresses of the enrolment listeners, this replica's first.
    pub(crate) fn enrol_endpoints(&self) -> Vec<String> {
        let listening = self.endpoints().into_iter().map(|endpoint| endpoint.enrol_addr);
        listening
            .filter(|address| !address.is_empty())
            .take(ticket::MAX_ENDPOINTS)
            .collect()
    }
}

fn addresses_of(join: &Join) -> Addresses {
    Addresses {
        peer: join.peer_addr.clone(),
        node: join.node_addr.clone(),
        enrol: join.enrol_addr.clone(),
        // The new replica announces its QUIC and HTTP addresses itself, at its first startup.
        quic: String::new(),
        public: String::new(),
        http: String::new(),
        metrics: join.metrics_addr.clone(),
    }
}

fn cluster_of(view: &dyn Read) -> Result<cluster::Cluster, Error> {
    cluster::cluster(view).ok_or(Error::Unavailable { leader_hint: None })
}
