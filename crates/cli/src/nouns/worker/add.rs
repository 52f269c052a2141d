//! `palyra worker add`, `upgrade` and `prune`: change the worker policy to match the software of real machines.
//!
//! Invariants: a policy is written only over the version that it was computed from; new digests are allowed before the
//! worker restarts, and old ones are removed only after it has attested; only a quarantine for `digest_drift` is
//! lifted; every step can be repeated, so running a command again continues it.

use palyra_client::{Class, Client, new_ulid};
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::{FleetPolicy, WorkerInfo};

use super::view::{WorkerView, worth};
use super::{find, policy, trust};
use crate::nouns::setup::{Add, Facts, Guide, Machine, Upgrade, existing};
use crate::shared::failure::{Failure, Result, UNKNOWN};
use crate::shared::global::Global;
use crate::shared::output::{confirm, note};
use crate::shared::pages::ALL;
use crate::shared::watch::until;

/// The reason of the drain that `upgrade` starts. A drain with another reason is not released.
const DRAIN: &str = "upgrade";
/// The cause of a quarantine that a new policy repairs.
const DRIFT: &str = "digest_drift";
/// How many times to recompute a change while other admins change the policy.
const TRIES: usize = 20;

/// Invites a machine, and admits it as a worker.
pub(super) async fn add(global: &Global, client: &Client, ask: Add) -> Result {
    let guide = Guide::open(
        global,
        client,
        ["worker", "add"],
        &ask.name,
        &ask.options(),
        ask.yes,
    )
    .await?;
    let options = if proxies(client).await?.is_empty() {
        ""
    } else {
        " --egress"
    };
    let machine = guide.invite(&ask, options).await?;
    Box::pin(admit(global, &guide, &machine, false, true)).await
}

/// Moves a worker to the software on its disk.
pub(super) async fn upgrade(global: &Global, client: &Client, ask: Upgrade) -> Result {
    let guide = Guide::open(
        global,
        client,
        ["worker", "upgrade"],
        &ask.name,
        &ask.options(),
        ask.yes,
    )
    .await?;
    let (worker, _) = find(client, ask.name.trim().to_owned()).await?;
    let machine = guide
        .measured(worker.id, worker.name, ask.from.as_deref())
        .await?;
    Box::pin(admit(global, &guide, &machine, ask.no_wait, ask.keep)).await
}

async fn admit(global: &Global, guide: &Guide<'_>, machine: &Machine, no_wait: bool, keep: bool) -> Result {
    let (client, name) = (guide.client, &machine.name);
    let before = look(client, machine).await?.unwrap_or_default();
    let old = before
        .attestation
        .clone()
        .filter(|it| !trust::is_attested(&machine.description, it));
    // A worker that is no longer admitted has restarted already, and so has nothing to drain.
    let restarts = old.is_some() && before.slots > 0 && before.quarantine.is_none();
    let prunes = old.filter(|_| !keep && !no_wait);
    let steps = [
        (
            is_drifted(&before),
            "lift the quarantine for digest_drift; answer no if you expected no change",
        ),
        (
            restarts && !no_wait,
            "drain the worker, wait for its restart, and release it",
        ),
        (
            prunes.is_some(),
            "remove its old digests from the policy, unless another worker uses them",
        ),
    ];
    let steps: Vec<&str> = steps.iter().filter(|step| step.0).map(|step| step.1).collect();
    allow(guide, machine, steps.join("\n")).await?;

    let now = look(client, machine).await?.unwrap_or_default();
    if let Some(hold) = now.quarantine.as_ref().filter(|hold| hold.cause != DRIFT) {
        let message = format!(
            "the software of {name} is allowed, but its quarantine ({}) stays",
            hold.cause
        );
        let next = format!(
            "after fixing the cause: palyra worker reverify {} --reason fixed",
            now.id
        );
        return Err(Failure::local(Class::Precondition, message, next));
    }
    if is_drifted(&now) || now.refusal.is_some() {
        client.reverify_worker(request(machine, &guide.reason)).await?;
    }
    if !no_wait {
        let refused_at = now.refusal.as_ref().map_or(0, |refusal| refusal.at_ms);
        if restarts && !is_drifted(&now) {
            drain(guide, machine, &now).await?;
        }
        note(&format!("waiting until {name} has attested"));
        let now = settled(guide, machine, refused_at).await?;
        if let Some(old) = prunes {
            remove_unused(client, Some(&old), true).await?;
        }
        if now.drain.is_some_and(|drain| drain.reason == DRAIN) {
            client.release_worker(request(machine, &guide.reason)).await?;
        }
        settled(guide, machine, refused_at).await?;
    }
    if machine.description.omits_schemas {
        add_schemas(guide, machine).await?;
    }
    report(global, client, machine, no_wait).await
}

/// Asks an admitted worker for the input schemas that did not fit into its pairing request, and adds them to the
/// policy. The worker works without them, so a failure is only a warning.
async fn add_schemas(guide: &Guide<'_>, machine: &Machine) -> Result {
    note(&format!(
        "asking {} for the input schemas of its tools",
        machine.name
    ));
    let attested = look(guide.client, machine)
        .await?
        .and_then(|worker| worker.attestation);
    let measured = guide
        .measured(machine.device_id.clone(), machine.name.clone(), None)
        .await;
    let is_same = |full: &Machine| {
        attested
            .as_ref()
            .is_some_and(|it| trust::is_attested(&full.description, it))
    };
    let is_added = match measured.ok().filter(is_same) {
        Some(full) => allow(guide, &full, String::new()).await.is_ok(),
        None => false,
    };
    if !is_added {
        let id = &machine.device_id;
        note(&format!(
            "the policy lacks these schemas; to add them: palyra worker upgrade {id}"
        ));
    }
    Ok(())
}

async fn report(global: &Global, client: &Client, machine: &Machine, no_wait: bool) -> Result {
    let (info, source) = find(client, machine.device_id.clone()).await?;
    let tools = info.attestation.iter().flat_map(|it| &it.capabilities);
    let tools: Vec<&str> = tools.map(|tool| tool.name.as_str()).collect();
    let next = if no_wait {
        "restart the worker; when no worker needs the old digests: palyra worker prune".to_owned()
    } else if info.drain.is_some() {
        format!(
            "it was drained for another reason; to give it runs again: palyra worker release {}",
            info.id
        )
    } else {
        "palyra run start --tool NAME".to_owned()
    };
    let facts = [
        ("worker", format!("{} is {}", info.name, info.lifecycle)),
        ("tools", tools.join(" ")),
        ("next", next),
    ];
    global.out().one(&WorkerView::from(info), source, &facts)
}

/// Shows what the machine needs and asks. Then sets the policy and approves the pairing, or does neither.
async fn allow(guide: &Guide<'_>, machine: &Machine, steps: String) -> Result {
    let client = guide.client;
    let mut accepted = Vec::new();
    for _ in 0..TRIES {
        let mut before = client.worker_policy().await?.policy.unwrap_or_default();
        if before.version == 0 {
            before = policy::parse(policy::TEMPLATE)?;
        }
        let mut after = trust::merge(&before, &machine.description).map_err(|cause| {
            let next = "change the worker's configuration, or the policy: palyra worker policy show -o toml";
            unfit(machine, &cause, next)
        })?;
        policy::fit_schemas(client, &mut after).await?;
        policy::check_settings(client, &after).await?;
        let Some(would) = set(client, &after, &guide.reason, true).await? else {
            continue;
        };
        if would.changes.is_empty() && steps.is_empty() && machine.request.is_none() {
            note("the worker policy already allows this software");
            return Ok(());
        }
        let mut facts = summary(client, machine, &after).await?;
        facts.extend([
            ("policy", trust::changes(&would.changes)),
            ("then", steps.clone()),
        ]);
        guide.confirm(machine, &facts, &mut accepted).await?;
        let Some(done) = set(client, &after, &guide.reason, false).await? else {
            continue;
        };
        let approved = guide.approve(machine).await;
        if approved
            .as_ref()
            .is_err_and(|failure| failure.exit_code() != UNKNOWN)
        {
            before.version = done.policy.unwrap_or_default().version;
            if !matches!(
                set(client, &before, "the pairing failed", false).await,
                Ok(Some(_))
            ) {
                note("the machine's digests are still in the policy; to remove them: palyra worker prune");
            }
        }
        return approved;
    }
    Err(contended(&guide.again))
}

/// The lines that describe the machine and its software under the policy `after`.
async fn summary(client: &Client, machine: &Machine, after: &FleetPolicy) -> Result<Facts> {
    let description = &machine.description;
    let mut proxies = proxies(client).await?;
    proxies.extend(after.egress_proxies.iter().map(|key| key.name.clone()));
    if description.egress && proxies.is_empty() {
        let cause = "it sets egress = true, and the cluster has no attested egress proxy";
        return Err(unfit(
            machine,
            cause,
            "add a proxy first: palyra egress add proxy-1",
        ));
    }
    let own = description.policy.clone().unwrap_or_default();
    let evidence = own.capabilities.first().map_or("", |tool| &tool.min_evidence);
    let mut facts = machine.facts()?;
    facts.extend([
        (
            "image",
            format!("{}\nthe operating system that its tools see", own.images.concat()),
        ),
        ("evidence", worth(evidence, "of the quote")),
        ("tools", trust::tools(description, after)),
        ("network", trust::network(description, &proxies.join(" or "))),
        (
            "slots",
            own.leases_per_worker.min(after.leases_per_worker).to_string(),
        ),
    ]);
    Ok(facts)
}

/// The names of the attested egress proxies. A cluster that is too old for proxies has none.
async fn proxies(client: &Client) -> Result<Vec<String>> {
    let proxies = match client.list_proxies(Default::default()).await {
        Err(error) if error.class == Class::Unsupported => Vec::new(),
        answer => answer?.proxies,
    };
    let attested = proxies.into_iter().filter(|proxy| proxy.status == "attested");
    Ok(attested.map(|proxy| proxy.name).collect())
}

/// Replaces version `policy.version` of the policy. Returns `None` if that version is no longer the current one.
async fn set(
    client: &Client,
    policy: &FleetPolicy,
    reason: &str,
    dry_run: bool,
) -> Result<Option<wire::SetPolicyResponse>> {
    let request = wire::SetPolicyRequest {
        request_id: new_ulid(),
        policy: Some(policy.clone()),
        expected_version: policy.version,
        reason: reason.to_owned(),
        dry_run,
    };
    match client.set_worker_policy(request).await {
        Err(error) if error.class == Class::Conflict => Ok(None),
        answer => Ok(Some(answer?)),
    }
}

/// Waits until the worker has no leases, and asks the admin to restart it.
async fn drain(guide: &Guide<'_>, machine: &Machine, now: &WorkerInfo) -> Result {
    let name = &machine.name;
    if now.drain.is_none() {
        let request = wire::DrainRequest {
            request_id: new_ulid(),
            id: machine.device_id.clone(),
            reason: DRAIN.to_owned(),
            ..wire::DrainRequest::default()
        };
        guide.client.drain_worker(request).await?;
    }
    note(&format!(
        "{name} gets no new runs; to undo that: palyra worker release {}",
        now.id
    ));
    watch(guide, machine, "its runs to finish", &|worker| {
        worker.slots_used == 0
    })
    .await?;
    note(&format!(
        "Restart {name} now. On the machine: systemctl restart palyra-node, or: palyra node restart"
    ));
    Ok(())
}

/// Waits until the worker has attested the described software. Fails if it is refused after `refused_at`.
async fn settled(guide: &Guide<'_>, machine: &Machine, refused_at: u64) -> Result<WorkerInfo> {
    let is_refused = |worker: &WorkerInfo| worker.refusal.as_ref().is_some_and(|it| it.at_ms > refused_at);
    let is_settled = |worker: &WorkerInfo| {
        let is_new = |it: &wire::AttestationInfo| trust::is_attested(&machine.description, it);
        let is_ready = matches!(
            worker.lifecycle.as_str(),
            "available" | "busy" | "draining" | "failed"
        );
        is_refused(worker)
            || (is_ready && worker.reconciled && worker.attestation.as_ref().is_some_and(is_new))
    };
    let worker = watch(guide, machine, "its attestation", &is_settled).await?;
    if let Some(refusal) = worker.refusal.as_ref().filter(|_| is_refused(&worker)) {
        let next = format!(
            "if its files changed after it started, restart it; then: palyra worker upgrade {}",
            worker.id
        );
        return Err(unfit(
            machine,
            &format!("{}: {}", refusal.code, refusal.message),
            &next,
        ));
    }
    if let Some(failure) = &worker.failure {
        return Err(unfit(
            machine,
            &failure.reason,
            &format!("palyra worker describe {}", worker.id),
        ));
    }
    Ok(worker)
}

async fn watch(
    guide: &Guide<'_>,
    machine: &Machine,
    what: &str,
    is_done: &dyn Fn(&WorkerInfo) -> bool,
) -> Result<WorkerInfo> {
    let done = async |client: Client| Ok(look(&client, machine).await?.filter(is_done));
    guide.wait(what, until(guide.client, done)).await
}

/// The machine's worker record, which exists once it has tried to attest.
async fn look(client: &Client, machine: &Machine) -> Result<Option<WorkerInfo>> {
    let request = wire::GetWorkerRequest {
        id: machine.device_id.clone(),
        read: None,
    };
    Ok(existing(client.get_worker(request).await)?.and_then(|answer| answer.worker))
}

fn is_drifted(worker: &WorkerInfo) -> bool {
    worker.quarantine.as_ref().is_some_and(|hold| hold.cause == DRIFT)
}

fn request(machine: &Machine, reason: &str) -> wire::WorkerRequest {
    wire::WorkerRequest {
        request_id: new_ulid(),
        id: machine.device_id.clone(),
        reason: reason.to_owned(),
        force: false,
    }
}

/// Removes every digest from the policy that no worker has attested.
pub(super) async fn prune(global: &Global, client: &Client, yes: bool) -> Result {
    let removed = remove_unused(client, None, yes).await?;
    let text = format!(
        "removed {} unused digests from the worker policy\n",
        removed.len()
    );
    global
        .out()
        .plain(&serde_json::json!({"removed": removed}), &text)
}

/// Removes and returns the digests that no worker has attested, online or not. With `only`, considers just those of
/// that attestation.
async fn remove_unused(
    client: &Client,
    only: Option<&wire::AttestationInfo>,
    yes: bool,
) -> Result<Vec<String>> {
    const AGAIN: &str = "palyra worker prune --yes";
    let mut accepted = Vec::new();
    for _ in 0..TRIES {
        let mut policy = client.worker_policy().await?.policy.unwrap_or_default();
        let (mut workers, _) = ALL
            .all(async |page| {
                let request = wire::ListWorkersRequest {
                    page: Some(page),
                    ..wire::ListWorkersRequest::default()
                };
                let answer = client.list_workers(request).await?;
                Ok((answer.workers, answer.page, answer.read.into()))
            })
            .await?;
        workers.retain(|worker| worker.lifecycle_reason != "device_revoked");
        let mut removed = Vec::new();
        for (at, (kind, list)) in trust::digests(&mut policy).into_iter().enumerate() {
            list.retain(|digest| {
                let has = |it: &wire::AttestationInfo| trust::attested(it)[at] == digest;
                let is_used = workers
                    .iter()
                    .any(|worker| worker.attestation.as_ref().is_some_and(has));
                let stays = is_used || only.is_some_and(|only| !has(only));
                if !stays {
                    removed.push(format!("{kind} {digest}"));
                }
                stays
            });
        }
        if removed.is_empty() {
            return Ok(removed);
        }
        if !removed.iter().all(|entry| accepted.contains(entry)) {
            removed.iter().for_each(|entry| note(&format!("- {entry}")));
            if !yes {
                confirm(
                    "a worker that starts with one of these digests is refused or quarantined",
                    AGAIN,
                )?;
            }
            // Look again, because a worker may have attested one of the digests while the admin was reading.
            accepted = removed;
        } else if set(client, &policy, "no worker uses these digests", false)
            .await?
            .is_some()
        {
            return Ok(removed);
        }
    }
    Err(contended(AGAIN))
}

fn contended(again: &str) -> Failure {
    Failure::local(
        Class::Conflict,
        "the worker policy or its workers keep changing",
        again,
    )
}

fn unfit(machine: &Machine, cause: &str, next: &str) -> Failure {
    let message = format!("{} cannot be admitted as a worker: {cause}", machine.name);
    palyra_node::Error::new(palyra_node::Kind::Precondition, "N1161", message, next).into()
}
