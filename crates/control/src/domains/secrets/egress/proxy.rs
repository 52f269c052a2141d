//! Handlers for calls by egress proxies, and by workers that look for a proxy.
//!
//! Only here does a node receive a secret's value. The node must be an attested proxy, the lease is checked with a
//! linearizable read, and the use is journalled.

use std::time::Duration;

use bytes::Bytes;
use palyra_pki::{PeerIdentity, Role};
use palyra_platform as platform;
use palyra_proto::egress::v1 as wire;
use palyra_proto::transcode;
use palyra_state::egress::{self, Claim};
use palyra_state::runs::{Lease, Run};
use palyra_state::{Digest, Id, Read, ca, cluster, vault};

use super::{new_nonce, proxy_info};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::{convert, selector};
use crate::control::Control;

/// How long a proxy's long poll waits for a lease's terms to change. It is short, so that the proxy can switch away
/// from a frozen replica before the lease expires.
const HOLD: Duration = Duration::from_secs(1);
/// The minimum interval at which a long poll rechecks the state, however fast entries are applied.
const PACE: Duration = Duration::from_millis(50);

impl Control {
    pub(crate) async fn find_proxies(
        &self,
        _caller: &Caller,
        _request: wire::FindProxiesRequest,
    ) -> Result<wire::ListProxiesResponse, Error> {
        let (view, read) = self.read(None).await?;
        let now = self.now_ms(&view);
        let proxies = egress::proxies(&view)
            .into_iter()
            .filter(|proxy| proxy.is_attested(&view, now) && proxy.is_admitted(&view))
            .map(|proxy| proxy_info(&view, proxy, now));
        Ok(wire::ListProxiesResponse {
            proxies: proxies.collect(),
            read: Some(read),
        })
    }

    pub(crate) async fn proxy_challenge(
        &self,
        caller: &Caller,
        request: wire::GetChallengeRequest,
    ) -> Result<wire::GetChallengeResponse, Error> {
        let (view, _) = self.read(None).await?;
        let build = Digest::from_slice(&request.build).unwrap_or_default();
        let proxy = egress::trusted(&view, device_of(caller), build)?;
        let now_ms = self.now_ms(&view);
        let members = cluster::replicas(&view)
            .into_iter()
            .filter(cluster::Replica::is_member);
        let listeners = members
            .map(|member| member.addresses)
            .flat_map(|at| [at.http, at.node, at.enrol, at.peer, at.metrics])
            .chain(egress::proxies(&view).into_iter().map(|proxy| proxy.address))
            .filter(|address| !address.is_empty());
        Ok(wire::GetChallengeResponse {
            nonce: proxy.nonce.to_bytes().to_vec().into(),
            attested_for_ms: proxy.attested_until.saturating_sub(now_ms),
            name: proxy.name,
            now_ms,
            listeners: listeners.collect(),
            roots_step: ca::ca(&view).step,
        })
    }

    pub(crate) async fn attest_proxy(
        &self,
        caller: &Caller,
        request: wire::AttestProxyRequest,
    ) -> Result<wire::AttestProxyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let (view, _) = self.read(None).await?;
        let (proxy_id, build) = (
            device_of(caller),
            Digest::from_slice(&request.build).unwrap_or_default(),
        );
        let proxy = egress::trusted(&view, proxy_id, build)?;
        let leaf = self.sign(&request.csr, Role::Egress, &proxy.name, egress::ATTESTATION_LIFE)?;
        if leaf.spki != Digest::of(&request.public_key) {
            return Err(Error::invalid(
                "csr",
                "it belongs to another key",
                "send one of the attested key",
            ));
        }
        let issuer = ca::authority(&view, leaf.authority, leaf.authority_number);
        let issuer = issuer.ok_or(Error::Unavailable { leader_hint: None })?;
        let chain = [
            vec![leaf.der.to_vec()],
            crate::domains::identity::ca::certificates_of(&view, &issuer),
        ]
        .concat();
        let command = egress::AttestProxy {
            proxy_id,
            build,
            address: request.address,
            public_key: request.public_key,
            signature: request.signature,
            next_nonce: new_nonce(),
        };
        self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::AttestProxyResponse {
            chain: convert::chain(chain),
        })
    }

    pub(crate) async fn lease_terms(
        &self,
        caller: &Caller,
        request: wire::GetTermsRequest,
    ) -> Result<wire::GetTermsResponse, Error> {
        let claim = claim_of(caller, request.lease)?;
        let (mut view, _) = self.read(None).await?;
        let (arrived, until) = (self.now_ms(&view), platform::now() + HOLD);
        loop {
            let (lease, run) = claim.check(&view, self.now_ms(&view))?;
            self.check_holder(&lease, &request.worker_certificate)?;
            let mut policy = egress::policy(&view);
            let tolerates = palyra_state::workers::tolerates_refusals(&view, &run.tool);
            if tolerates {
                policy
                    .allowlist
                    .tolerated
                    .push(palyra_state::allowlist::EVERY_HOST.to_owned());
            }
            let secrets = vault::secrets_of_run(&view, &run);
            let versions: Vec<_> = secrets
                .iter()
                .map(|secret| (&secret.name, secret.current))
                .collect();
            let digest = Digest::of(
                format!(
                    "{} {} {versions:?} {tolerates}",
                    policy.version, lease.deadline_at
                )
                .as_bytes(),
            )
            .to_bytes();
            if request.known != digest[..] || platform::now() >= until {
                let mut terms = wire::GetTermsResponse {
                    allowlist: Some(transcode(&policy.allowlist)),
                    injections: self.injections(&view, &run)?,
                    authority_seed: Bytes::new(),
                    live_for_ms: lease.deadline_at.saturating_sub(arrived),
                    digest: digest.to_vec().into(),
                };
                for injection in &mut terms.injections {
                    injection.value = Bytes::new();
                }
                if !secrets.is_empty() {
                    terms.authority_seed = Bytes::from_owner(self.lease_seed(&view, lease.id)?);
                }
                return Ok(terms);
            }
            platform::sleep(PACE).await;
            self.replica()
                .wait_applied(view.index() + 1, until.saturating_duration_since(platform::now()))
                .await;
            view = self.replica().view();
        }
    }

    /// Checks that a certificate belongs to the lease's worker and is not revoked. The proxy has verified only its
    /// chain.
    fn check_holder(&self, lease: &Lease, certificate: &[u8]) -> Result<(), Error> {
        if certificate.is_empty() {
            return Ok(());
        }
        let peer = PeerIdentity::from_der(certificate).map_err(|error| {
            Error::invalid("worker_certificate", error.to_string(), "send it in DER form")
        })?;
        self.admit_node_as(&peer, &lease.worker_id.to_string()).map(drop)
    }

    fn injections(&self, view: &dyn Read, run: &Run) -> Result<Vec<wire::Injection>, Error> {
        let open = |secret: vault::Secret| {
            let opened = self.open_secret(view, &secret)?;
            Ok(wire::Injection {
                name: secret.name,
                version: secret.current,
                hosts: opened.hosts,
                header: opened.header,
                prefix: opened.prefix,
                suffix: opened.suffix,
                value: Bytes::from_owner(opened.value),
                plain: opened.plain,
            })
        };
        vault::secrets_of_run(view, run).into_iter().map(open).collect()
    }

    pub(crate) async fn lease_injections(
        &self,
        caller: &Caller,
        request: wire::GetInjectionsRequest,
    ) -> Result<wire::GetInjectionsResponse, Error> {
        let claim = claim_of(caller, request.lease)?;
        let (view, _) = self.read(None).await?;
        let (lease, run) = claim.check(&view, self.now_ms(&view))?;
        let mut injections = self.injections(&view, &run)?;
        injections.retain(|injection| injection.hosts.contains(&request.host));
        for injection in &injections {
            let command = egress::UseSecret {
                claim: claim.clone(),
                name: injection.name.clone(),
                version: injection.version,
                host: request.host.clone(),
            };
            if !lease.secrets_used.contains(&command.entry()) {
                self.propose(self.fresh_id(), caller.actor(), command).await?;
            }
        }
        Ok(wire::GetInjectionsResponse { injections })
    }

    pub(crate) async fn report_refusal(
        &self,
        caller: &Caller,
        request: wire::ReportRefusalRequest,
    ) -> Result<wire::ReportRefusalResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let claim = claim_of(caller, request.lease)?;
        // Check before proposing, so that a node that is not a proxy cannot cause a log entry.
        let (view, _) = self.read(None).await?;
        let (lease, run) = claim.check_report(&view, self.now_ms(&view))?;
        // An older proxy reports every tolerated refusal. Those that would not be journalled need no log entry.
        if lease.refusals >= egress::REFUSALS && palyra_state::workers::tolerates_refusals(&view, &run.tool) {
            return Ok(wire::ReportRefusalResponse {});
        }
        let command = egress::Refuse {
            claim,
            scheme: request.scheme,
            host: request.host,
            port: request.port,
            code: request.code,
            rule: request.rule,
            counts: request.counts,
            cause: request.cause,
        };
        self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::ReportRefusalResponse {})
    }
}

fn device_of(caller: &Caller) -> Id {
    match caller {
        Caller::Node { device_id, .. } => *device_id,
        _ => Id::ZERO,
    }
}

fn claim_of(caller: &Caller, lease: Option<wire::LeaseClaim>) -> Result<Claim, Error> {
    let lease = lease.unwrap_or_default();
    Ok(Claim {
        proxy_id: device_of(caller),
        lease_id: selector::parse_id("lease_id", &lease.lease_id)?,
        fence: lease.fence,
    })
}
