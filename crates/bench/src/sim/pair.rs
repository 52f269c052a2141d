//! Pairs many simulated machines concurrently, each with its own ticket, through the real enrolment listener.
//!
//! No step is skipped: each machine creates a key and a signing request, follows docs/design/protocol/pairing.md,
//! and accepts a certificate only from a server that proved that it knows the ticket.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _};
use palyra_client::Client;
use palyra_node::{DataDir, PairConfig, PairEvent, PairMethod, PairUi};
use palyra_pki::Credential;
use palyra_pki::tls::SharedTrust;
use palyra_proto::enrolment::v1::CreateKeyRequest;
use palyra_proto::pairing::v1::ListCodesRequest;
use palyra_testkit::pairing::{Pairer, revoke_code};
use palyra_testkit::session::Profile;
use palyra_testkit::{Cluster, Identity};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::cache;

/// Number of concurrent pairings. It stays below the cluster's limit of twenty unused tickets.
pub(crate) const UNDER_WAY: usize = 16;
/// Attempts per node, since a connection may drop or the leader may change.
const TRIES: u32 = 5;
/// The timeouts are generous because the load generator shares its cores with the replicas.
const PROFILE: Profile = Profile {
    platform: "bench/simulated",
    connect_timeout: Some(Duration::from_secs(20)),
    timeout: Duration::from_secs(30),
    queue: 8,
};

/// Returns the identities of `count` paired nodes, pairing as many as are missing.
pub(crate) async fn identities(cluster: &Cluster, count: usize) -> Result<Vec<Identity>> {
    load(&pair(cluster, count).await?)
}

/// Loads the credentials of one cluster's nodes, with a shared trust bundle.
pub(crate) fn load(credentials: &[Credential]) -> Result<Vec<Identity>> {
    let trust = SharedTrust::new(credentials.first().context("no node was paired")?.trust()?);
    let load = |credential| Identity::load(credential, &trust, PROFILE);
    credentials.iter().map(load).collect()
}

/// Pairs nodes until the cluster's directory holds `count` valid credentials, and returns all of them.
pub(crate) async fn pair(cluster: &Cluster, count: usize) -> Result<Vec<Credential>> {
    let file = &cluster.dir().join("nodes.jsonl");
    let mut credentials = cache::read_now(file, count)?;
    let missing = count - credentials.len();
    if missing == 0 {
        return Ok(credentials);
    }
    close_tickets(&cluster.client()?).await?;
    let mut writer = cache::Writer::open(file)?;
    let next = Arc::new(AtomicUsize::new(credentials.len()));
    let (send, mut paired) = mpsc::channel(UNDER_WAY);
    let mut workers = tokio::task::JoinSet::new();
    for pairer in pairers(cluster, UNDER_WAY.min(missing))? {
        workers.spawn(work(pairer, Arc::clone(&next), count, send.clone()));
    }
    drop(send);
    while let Some(credential) = paired.recv().await {
        writer.add(&credential)?;
        credentials.push(credential);
        if credentials.len() % 500 == 0 {
            crate::say(&format!("paired {} of {count}", credentials.len()));
        }
    }
    while let Some(ended) = workers.join_next().await {
        ended.context("a pairing worker has panicked")??;
    }
    ensure!(
        credentials.len() == count,
        "only {} of {count} nodes were paired",
        credentials.len()
    );
    Ok(credentials)
}

/// Enrols `count` nodes with a key and the agent's own code, which is several times faster than [`pair`]. With
/// `is_kept`, they are cached like those of `pair`.
pub(crate) async fn enrol(cluster: &Cluster, count: usize, is_kept: bool) -> Result<Vec<Credential>> {
    struct Silent;
    impl PairUi for Silent {
        fn event(&self, _: PairEvent) {}
    }
    let file = &cluster.dir().join("nodes.jsonl");
    let mut credentials = cache::read_now(file, if is_kept { count } else { 0 })?;
    let (mut writer, name) = (
        cache::Writer::open(file)?,
        format!("sim-{}", super::below(u32::MAX.into())),
    );
    let request = CreateKeyRequest {
        name: name.clone(),
        uses: u32::try_from(count)?,
        approve: true,
        ..Default::default()
    };
    let key = cluster.client()?.create_key(request).await?.text;
    let (mut missing, mut running) = (credentials.len()..count, FuturesUnordered::new());
    loop {
        for number in missing.by_ref().take(2 * UNDER_WAY - running.len()) {
            let home = super::scratch()?;
            let config = PairConfig {
                data_dir: home.path().join("node"),
                name: Some(format!("{name}-{number}")),
                method: PairMethod::Ticket(key.clone().into()),
                wait: PROFILE.timeout,
                replace: false,
            };
            running.push(async move {
                palyra_node::pair(config, &Silent).await?;
                DataDir::open(&home.path().join("node"))?
                    .credential()?
                    .context("no credential was stored")
            });
        }
        let Some(enrolled) = running.next().await else {
            return Ok(credentials);
        };
        let credential = enrolled?;
        if is_kept {
            writer.add(&credential)?;
        }
        credentials.push(credential);
        if credentials.len() % 5_000 == 0 {
            crate::say(&format!("enrolled {} of {count}", credentials.len()));
        }
    }
}

/// Revokes unused tickets from an interrupted benchmark, because they count against the cluster's ticket limit.
async fn close_tickets(client: &Client) -> Result<()> {
    for code in client.list_codes(ListCodesRequest::default()).await?.codes {
        revoke_code(client, code.id).await?;
    }
    Ok(())
}

/// Creates `count` pairers, spread over the replicas' enrolment listeners.
pub(crate) fn pairers(cluster: &Cluster, count: usize) -> Result<Vec<Pairer>> {
    let listeners: Vec<_> = cluster.ids().into_iter().map(|id| (id, Arc::default())).collect();
    let pairer = |(id, lock): &(u64, _)| {
        Ok(Pairer::new(
            cluster.client()?,
            cluster.enrol_address(*id),
            Arc::clone(lock),
        ))
    };
    listeners.iter().cycle().take(count).map(pairer).collect()
}

async fn work(
    mut pairer: Pairer,
    next: Arc<AtomicUsize>,
    count: usize,
    send: mpsc::Sender<Credential>,
) -> Result<()> {
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= count {
            return Ok(());
        }
        let mut tries = 0;
        let credential = loop {
            tries += 1;
            match pairer.pair(&format!("sim-{number:05}")).await {
                Ok(credential) => break credential,
                Err(error) if tries == TRIES => {
                    return Err(error.context(format!("node {number} was not paired in {TRIES} tries")));
                }
                Err(error) => {
                    crate::say(&format!("node {number} is tried again: {error:#}"));
                    sleep(Duration::from_millis(200)).await;
                }
            }
        };
        if send.send(credential).await.is_err() {
            return Ok(());
        }
    }
}
