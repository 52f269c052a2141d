//! The leases that a proxy serves. Each one's terms are long-polled from the cluster until the lease ends.
//!
//! Invariants: a lease is served only to a certificate that the cluster confirmed as its worker's, and never past its
//! last confirmed deadline; a secret's value is fetched for each request and not kept.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use palyra_egress::{Cluster, Lease, Proxy, Refusal, Secret, Terms};
use palyra_proto::egress::v1 as wire;
use palyra_worker::egress::uplink::Uplink;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout_at};
use zeroize::Zeroizing;

/// How many times to try reporting a refusal. Without a quorum, these attempts take longer than a typical lease.
const REPORT_TRIES: usize = 20;
const RETRY: Duration = Duration::from_millis(200);

/// The leases being served, keyed by id and fencing token.
pub(super) struct Leases {
    uplink: Arc<Uplink>,
    proxy: Proxy,
    open: Mutex<BTreeMap<(String, u64), Entry>>,
}

struct Entry {
    lease: Lease,
    /// The worker certificate that the cluster most recently confirmed for this lease.
    certificate: Vec<u8>,
}

/// The [`Cluster`] implementation for one lease.
struct Served {
    uplink: Arc<Uplink>,
    claim: wire::LeaseClaim,
    terms: watch::Sender<Arc<Terms>>,
    /// The (host, rule) pairs already reported. Refusals that cause no quarantine are reported only once.
    reported: Mutex<BTreeSet<(String, &'static str)>>,
}

impl Leases {
    pub(super) fn new(uplink: Arc<Uplink>, proxy: Proxy) -> Arc<Leases> {
        Arc::new(Leases {
            uplink,
            proxy,
            open: Mutex::default(),
        })
    }

    /// Returns the claimed lease, once the cluster has confirmed that `certificate` belongs to its worker.
    pub(super) async fn open(
        self: &Arc<Self>,
        mut claim: wire::LeaseClaim,
        certificate: Vec<u8>,
        forbidden: Vec<SocketAddr>,
    ) -> io::Result<Lease> {
        // Canonicalise the id, so that another spelling of it does not get separate limits.
        claim.lease_id = palyra_types::Id::parse(&claim.lease_id)
            .unwrap_or_default()
            .to_string();
        let key = (claim.lease_id.clone(), claim.fence);
        if let Some(entry) = self
            .open
            .lock()
            .await
            .get(&key)
            .filter(|entry| entry.certificate == certificate)
        {
            return Ok(entry.lease.clone());
        }
        let request = wire::GetTermsRequest {
            lease: Some(claim.clone()),
            worker_certificate: certificate.clone().into(),
            ..Default::default()
        };
        let (answer, deadline) = fetch_terms(&self.uplink, request).await?;
        let mut open = self.open.lock().await;
        let entry = open.entry(key.clone()).or_insert_with(|| {
            let served = Arc::new(Served {
                uplink: Arc::clone(&self.uplink),
                claim,
                terms: watch::Sender::new(terms_of(answer, forbidden)),
                reported: Mutex::default(),
            });
            let (lease, leases) = (self.proxy.lease(&key.0, served.clone()), Arc::clone(self));
            tracing::info!(lease = key.0, "the proxy serves a lease");
            tokio::spawn(async move {
                let cause = served.follow(deadline).await;
                if let Some(entry) = leases.open.lock().await.remove(&key) {
                    entry.lease.end();
                }
                tracing::info!(lease = key.0, %cause, "the lease's connections are closed");
            });
            Entry {
                lease,
                certificate: Vec::new(),
            }
        });
        entry.certificate = certificate;
        Ok(entry.lease.clone())
    }
}

/// Fetches a lease's permissions and deadline. Time counts from the request, so the local deadline is never late.
async fn fetch_terms(
    uplink: &Uplink,
    request: wire::GetTermsRequest,
) -> io::Result<(wire::GetTermsResponse, Instant)> {
    let send = |mut service: wire::proxy_service_client::ProxyServiceClient<_>, request| async move {
        let sent = Instant::now();
        Ok(service.get_terms(request).await?.map(|answer| (answer, sent)))
    };
    let (answer, sent) = uplink.call(request, send).await?;
    let deadline = sent + Duration::from_millis(answer.live_for_ms);
    Ok((answer, deadline))
}

fn terms_of(answer: wire::GetTermsResponse, forbidden: Vec<SocketAddr>) -> Arc<Terms> {
    Arc::new(Terms {
        allowlist: palyra_proto::transcode(&answer.allowlist.unwrap_or_default()),
        secrets: answer.injections.into_iter().map(secret_of).collect(),
        authority_seed: answer.authority_seed[..].try_into().ok().map(Zeroizing::new),
        forbidden,
    })
}

fn secret_of(injection: wire::Injection) -> Secret {
    Secret {
        name: injection.name,
        version: injection.version,
        hosts: injection.hosts,
        header: injection.header,
        prefix: injection.prefix,
        suffix: injection.suffix,
        value: Zeroizing::new(injection.value.into()),
        plain: injection.plain,
    }
}

impl Served {
    /// Keeps the lease's permissions up to date. Returns an error that explains why the lease ended.
    async fn follow(&self, mut deadline: Instant) -> io::Error {
        let mut request = wire::GetTermsRequest {
            lease: Some(self.claim.clone()),
            ..Default::default()
        };
        loop {
            match timeout_at(deadline, fetch_terms(&self.uplink, request.clone())).await {
                Ok(Ok((answer, _))) if answer.digest == request.known => {}
                Ok(Ok((answer, until))) => {
                    (request.known, deadline) = (answer.digest.clone(), until);
                    self.terms
                        .send_modify(|terms| *terms = terms_of(answer, terms.forbidden.clone()));
                }
                Ok(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => return error,
                Ok(Err(_)) if Instant::now() + RETRY < deadline => sleep(RETRY).await,
                _ => return io::Error::other("no replica has confirmed a renewal"),
            }
        }
    }
}

#[tonic::async_trait]
impl Cluster for Served {
    fn terms(&self) -> Arc<Terms> {
        Arc::clone(&self.terms.borrow())
    }

    async fn secrets_for(&self, host: &str) -> Result<Vec<Secret>, String> {
        let request = wire::GetInjectionsRequest {
            lease: Some(self.claim.clone()),
            host: host.to_owned(),
        };
        let answer = self.uplink.call(request, |mut service, request| async move {
            service.get_injections(request).await
        });
        Ok(answer
            .await
            .map_err(|error| error.to_string())?
            .injections
            .into_iter()
            .map(secret_of)
            .collect())
    }

    async fn refused(&self, refusal: Refusal) {
        let Refusal {
            scheme,
            host,
            port,
            denial,
        } = refusal;
        if !denial.counts {
            let mut reported = self.reported.lock().await;
            if reported.len() >= palyra_types::egress::REFUSALS as usize
                || !reported.insert((host.clone(), denial.rule))
            {
                return;
            }
        }
        let request = wire::ReportRefusalRequest {
            request_id: palyra_client::new_ulid(),
            lease: Some(self.claim.clone()),
            scheme,
            host,
            port: port.into(),
            code: denial.code.to_owned(),
            rule: denial.rule.to_owned(),
            counts: denial.counts,
            cause: denial.message,
        };
        let uplink = Arc::clone(&self.uplink);
        // Report from a separate task, so that a tool cannot cancel the report by disconnecting.
        let report = tokio::spawn(async move {
            for _ in 0..REPORT_TRIES {
                let sent = uplink.call(request.clone(), |mut service, request| async move {
                    service.report_refusal(request).await
                });
                let Err(error) = sent.await else { break };
                tracing::warn!(?request, %error, "a refusal could not be reported to the journal");
                if error.kind() == io::ErrorKind::PermissionDenied {
                    break;
                }
                sleep(RETRY).await;
            }
        });
        let _ = report.await;
    }
}
