//! A client of the `key` workload: a node reports a check and its packages, and an operator silences checks.
//!
//! - `health.listed`: after each change, a linearizable read at any replica lists the node as unhealthy exactly if its
//!   check is not `ok`, and has exactly the operator's silences.
//! - `inventory.current`: such a read finds the node's history at the system in its facts, and the list that the node
//!   has uploaded for it.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::facts::{Health, INVENTORY};
use palyra_state::health::{self, Scope, Silence, Unsilence};
use palyra_state::inventory::{self, ReportInventory};
use palyra_state::nodes::{self, ReportFacts};
use palyra_state::{Command, Digest, Id, Read, limits};

use crate::cluster::{Cluster, Phase};
use crate::keys::decided;
use crate::{chance, commands};

/// Sets or ends the silence of a check.
fn toggle(silenced: &mut BTreeSet<String>, check: String) -> Command {
    let scope = Scope {
        check: check.clone(),
        ..Scope::default()
    };
    if silenced.remove(&check) {
        return Unsilence { scope }.into();
    }
    silenced.insert(check);
    let silence = Silence {
        id: commands::fresh(),
        scope,
        duration_ms: limits::SILENCE_MAX,
        reason: String::new(),
    };
    silence.into()
}

/// Returns whether the list of unhealthy nodes agrees with the node's facts, and the silenced checks.
fn stored(view: &dyn Read, id: Id) -> (bool, BTreeSet<String>) {
    let fails = nodes::reported_facts(view, id)
        .checks()
        .any(|(_, state, _)| state != Health::Ok);
    let silences = health::silences(view, 0).into_iter();
    (
        health::unhealthy(view, None, usize::MAX).contains(&id) == fails,
        silences.map(|silence| silence.scope.check).collect(),
    )
}

/// Whether the node's history ends with the system in its facts, and that system's list is stored.
fn is_current(view: &dyn Read, id: Id) -> bool {
    let reported = inventory::digest_in(&nodes::reported_facts(view, id));
    let recorded = inventory::history_of(view, id)
        .at(u64::MAX)
        .and_then(|change| change.digest);
    let stored = recorded.and_then(|digest| inventory::list(view, digest));
    reported == recorded && reported == stored.map(|list| Digest::of(&list))
}

/// Runs until the faults end. Returns `None` if it stopped earlier, because a command was refused or got no response.
pub(crate) async fn client(cluster: Rc<Cluster>) -> Option<()> {
    let device_id = commands::fresh();
    let mut silenced = BTreeSet::new();
    let node = commands::node(device_id, 0);
    let register = commands::write(node.clone(), device_id, 0);
    for envelope in commands::pair(device_id, None).into_iter().chain([register]) {
        decided(&cluster, || envelope.clone()).await?.ok()?;
    }
    while cluster.phase.get() == Phase::Faults {
        let state = Health::ALL[chance::below(3) as usize].as_str();
        let list = format!("system {}", chance::below(3));
        let digest = Digest::of(list.as_bytes());
        let facts = [("check.disk", state.to_owned()), (INVENTORY, digest.to_string())];
        let values = facts.map(|(name, value)| (name.to_owned(), value)).into();
        let report = commands::envelope(
            node.clone(),
            ReportFacts {
                device_id,
                values,
                ..ReportFacts::default()
            },
        );
        // The limit on the rate of changes may refuse a report.
        drop(decided(&cluster, || report.clone()).await?);
        let upload = ReportInventory {
            device_id,
            digest,
            list: list.into(),
        };
        let upload = commands::envelope(node.clone(), upload);
        decided(&cluster, || upload.clone()).await?.ok()?;
        let read = cluster.read(cluster.any_member(), move |view| is_current(view, device_id));
        if let Some((index, false)) = read.await {
            cluster.problem(format!(
                "inventory.current: at index {index}, the history or its list is not the node's"
            ));
        }
        let change = toggle(&mut silenced, format!("c{}", chance::below(3)));
        let change = commands::envelope(commands::operator(), change);
        decided(&cluster, || change.clone()).await?.ok()?;
        let read = cluster.read(cluster.any_member(), move |view| stored(view, device_id));
        if let Some((index, (agrees, found))) = read.await
            && (!agrees || found != silenced)
        {
            cluster.problem(format!(
                "health.listed: at index {index}, the list agrees with the facts: {agrees}; \
                 the silences are {found:?}, and should be {silenced:?}"
            ));
        }
        platform::sleep(Duration::from_millis(chance::between(200, 1_000))).await;
    }
    Some(())
}
