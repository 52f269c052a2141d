//! The operators of the `deployment` workload: one changes the deployment, and one the secrets and labels.
//!
//! Each repeats a request until it knows the outcome, so that [`Fleet`] has the true labels and secrets in the end.

use std::collections::BTreeMap;
use std::rc::Rc;

use palyra_control::{Caller, Control, Error};
use palyra_proto::deployment::v1 as wire;
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_proto::vault::v1::{ServiceScope, SetSecretRequest};
use palyra_state::blobs::{CommitBlob, Holder};
use palyra_state::bundles::{Content, INSTALL, Part, Push};
use palyra_state::cluster::RaiseFeatureLevel;
use palyra_state::nodes::{Capability, Effect, Label, Register};
use palyra_state::rights::permissions;
use palyra_state::{Actor, Digest, limits};

use super::host::catalog::VERSIONS;
use super::{Fleet, NAME, sleep};
use crate::cluster::{Cluster, Phase};
use crate::history::{Asked, Deed, Outcome};
use crate::keys::decided;
use crate::{chance, commands};

/// The sites. The last has no secret, so its machines are stuck.
const SITES: [&str; 3] = ["brno", "oslo", "riga"];
/// A second deployment of the bundle, which puts the machines of one site in conflict.
const RIVAL: &str = "rival";

fn map(name: &str, value: impl ToString) -> BTreeMap<String, String> {
    BTreeMap::from([(name.to_owned(), value.to_string())])
}

/// Repeats a call at any replica until it has an outcome. Returns `None` if it is refused, or never answered.
pub(crate) async fn ask<T, F>(
    cluster: &Cluster,
    what: &'static str,
    call: impl Fn(Control, Caller) -> F + Clone + Send + 'static,
) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    for _ in 0..200 {
        let at = cluster.any_member();
        let invoked = cluster.history.borrow_mut().tick();
        let peer = commands::operator_peer(&cluster.papers);
        let call = call.clone();
        let answer = cluster.call(at, |control| async move {
            let caller = control.admit_operator(&peer, permissions::CONFIGURE)?;
            call(control, caller).await
        });
        let (outcome, output) = match answer.await.filter(|_| !cluster.bus.loses_answer()) {
            Some(Ok(output)) => (Outcome::Quiet(0), Some(output)),
            Some(Err(error)) if !error.is_unknown() && !error.is_retryable() => {
                cluster.world.note(format_args!("{what} is refused: {error}"));
                (Outcome::Refused, None)
            }
            _ => (Outcome::Unknown, None),
        };
        let deed = Deed::Plain(what);
        let request = palyra_state::Id::ZERO;
        cluster.record(at, Asked::Command { deed, request }, outcome.clone(), invoked);
        if outcome != Outcome::Unknown {
            return output.inspect(|_| cluster.world.reach(&format!("deployment-{what}")));
        }
        sleep(200).await;
    }
    None
}

/// Raises the feature level, pushes the versions, registers and labels the machines, and sets the secrets.
pub(super) async fn prepare(fleet: &Fleet) {
    let cluster = &fleet.cluster;
    let level = limits::FEATURE_LEVEL;
    let mut all = Vec::from_iter(cluster.members().into_iter().map(commands::announce_level));
    all.push(commands::envelope(Actor::System, RaiseFeatureLevel { level }));
    // The machines fetch nothing, so one blob without bytes serves as every head and archive.
    let digest = Digest::of(b"blob");
    let size = 1;
    let holder = Holder::Upload(commands::OPERATOR.into());
    all.push(commands::envelope(
        commands::operator(),
        CommitBlob { digest, size, holder },
    ));
    let part = |platform: &str| Part {
        platform: platform.to_owned(),
        digest,
        size,
    };
    for build in &fleet.catalog.released {
        let content = Content {
            name: NAME.to_owned(),
            version: build.number.to_string(),
            manifest: Digest::of(build.manifest.as_bytes()),
            head: part(""),
            archives: vec![part("any")],
            signers: vec!["SHA256:key".to_owned()],
            settings: r#"{"greeting":{"type":"string"}}"#.to_owned(),
            secrets: Vec::from_iter(build.has_services().then(|| "password".to_owned())),
            ..Content::default()
        };
        let owner = String::new();
        all.push(commands::envelope(
            commands::operator(),
            Push {
                content,
                owner,
                teams: None,
            },
        ));
    }
    for device_id in fleet.machines.iter().map(|machine| machine.borrow().id) {
        let register = Register {
            device_id,
            platform: "sim/x".into(),
            agent_version: "1".into(),
            capabilities: vec![Capability {
                name: INSTALL.to_owned(),
                effect: Effect::Idempotent.into(),
                max_concurrency: 1,
                ..Capability::default()
            }],
            ..Register::default()
        };
        all.push(commands::envelope(commands::node(device_id, 0), register));
    }
    for envelope in all {
        let _ = cluster.insist(envelope).await;
    }
    for number in 0..fleet.machines.len() {
        label(fleet, number, SITES[number % 2], true).await;
    }
    for site in &SITES[..2] {
        rotate(fleet, site, 0).await;
    }
}

/// Awaits a request that may give the machines their tries again, and restarts the counts.
async fn resetting<T>(fleet: &Fleet, request: impl Future<Output = T>) -> T {
    fleet.resets.update(|count| count + 1);
    let output = request.await;
    fleet.resets.update(|count| count - 1);
    fleet
        .machines
        .iter()
        .for_each(|machine| machine.borrow_mut().tries.clear());
    output
}

async fn label(fleet: &Fleet, number: usize, site: &'static str, is_selected: bool) {
    let mut set = map("site", site);
    set.extend(map("role", if is_selected { "till" } else { "desk" }));
    let label = Label {
        device_id: fleet.machines[number].borrow().id,
        set,
        ..Label::default()
    };
    let envelope = commands::envelope(commands::operator(), label);
    let reply = resetting(fleet, decided(&fleet.cluster, || envelope.clone())).await;
    if !matches!(reply, Some(Ok(_))) {
        fleet
            .cluster
            .problem(format!("a label never committed: {reply:?}"));
    }
    let mut machine = fleet.machines[number].borrow_mut();
    (machine.site, machine.is_selected) = (site, is_selected);
}

/// Replaces this version of a site's secret; 0 creates it.
async fn rotate(fleet: &Fleet, site: &str, version: u64) {
    let value = format!("{site} {}", version + 1);
    let request = SetSecretRequest {
        request_id: commands::fresh().to_string(),
        name: site.to_owned(),
        value: value.clone(),
        version,
        service: Some(ServiceScope {
            bundle: NAME.to_owned(),
            credential: "password".to_owned(),
            labels: map("site", site),
            team: String::new(),
        }),
        ..Default::default()
    };
    let set = ask(&fleet.cluster, "rotate", move |control, caller| {
        let request = request.clone();
        async move { control.set_secret(&caller, request).await }
    });
    if set.await.is_none() {
        fleet
            .cluster
            .problem(format!("the secret {value:?} never committed"));
    }
    fleet.secrets.borrow_mut().insert(site.to_owned(), value);
}

/// Relabels machines and rotates secrets until the faults end.
pub(super) async fn administer(fleet: Rc<Fleet>) {
    let mut versions = [1, 1];
    while fleet.cluster.phase.get() == Phase::Faults {
        let site = chance::below(2) as usize;
        if chance::percent(25) {
            rotate(&fleet, SITES[site], versions[site]).await;
            versions[site] += 1;
        } else {
            let number = chance::below(fleet.machines.len() as u64) as usize;
            let site = SITES[if chance::percent(20) { 2 } else { site }];
            label(&fleet, number, site, chance::percent(80)).await;
        }
        sleep(chance::between(300, 3_000)).await;
    }
}

/// Sets a revision with random settings and a random pace.
async fn set(fleet: &Fleet, name: &str, selector: &str, version: u64) {
    let greeting = || map("greeting", format!("hello{}", chance::below(3)));
    let overrides = SITES
        .iter()
        .filter(|_| chance::percent(40))
        .map(|site| wire::Override {
            labels: map("site", site),
            settings: greeting(),
            ..Default::default()
        });
    let waves: &[&str] = [&[][..], &["1"], &["50%"], &["100%"]][chance::below(4) as usize];
    let spec = wire::DeploymentSpec {
        name: name.to_owned(),
        bundle: format!("{NAME}@{version}"),
        rollout: Some(RolloutSpec {
            selector: selector.to_owned(),
            waves: waves.iter().map(|wave| (*wave).to_owned()).collect(),
            max_in_flight: chance::below(4) as u32,
            per_label: if chance::percent(20) { "site=1" } else { "" }.to_owned(),
            max_failures: if chance::percent(40) { "2" } else { "" }.to_owned(),
            timeout_ms: chance::between(2_000, 6_000),
            silence_ms: 1_000,
            ..Default::default()
        }),
        settings: greeting(),
        overrides: overrides.collect(),
    };
    let request = wire::SetDeploymentRequest {
        request_id: commands::fresh().to_string(),
        spec: Some(spec),
        ..Default::default()
    };
    ask(&fleet.cluster, "set", move |control, caller| {
        let request = request.clone();
        async move { control.set_deployment(&caller, request).await }
    })
    .await;
}

/// Pauses, resumes, retries or rolls back the deployment, or removes its rival.
pub(super) async fn change(fleet: &Fleet, what: &'static str) {
    let request = wire::DeploymentRequest {
        request_id: commands::fresh().to_string(),
        name: if what == "remove" { RIVAL } else { NAME }.to_owned(),
        ..Default::default()
    };
    ask(&fleet.cluster, what, move |control, caller| {
        let request = request.clone();
        async move {
            match what {
                "pause" => control.pause_deployment(&caller, request).await,
                "resume" => control.resume_deployment(&caller, request).await,
                "retry" => control.retry_deployment(&caller, request).await,
                "remove" => control.remove_deployment(&caller, request).await,
                _ => {
                    let request = wire::RollbackDeploymentRequest {
                        request_id: request.request_id,
                        name: request.name,
                        ..Default::default()
                    };
                    control.rollback_deployment(&caller, request).await
                }
            }
        }
    })
    .await;
}

/// Creates the deployment, and changes it until the faults end.
pub(super) async fn deploy(fleet: Rc<Fleet>) {
    let mut version = 1;
    set(&fleet, NAME, "role=till", version).await;
    while fleet.cluster.phase.get() == Phase::Faults {
        sleep(chance::between(100, 2_000)).await;
        match chance::below(20) {
            0..=6 => {
                if chance::percent(70) {
                    version += 1;
                }
                version = VERSIONS.min(version);
                set(&fleet, NAME, "role=till", version).await;
            }
            7 | 8 => change(&fleet, "pause").await,
            9..=12 => change(&fleet, "resume").await,
            13..=15 => resetting(&fleet, change(&fleet, "retry")).await,
            16 | 17 => change(&fleet, "rollback").await,
            18 => set(&fleet, RIVAL, "role=till,site=oslo", version).await,
            _ => resetting(&fleet, change(&fleet, "remove")).await,
        }
    }
    // Most seeds end with a version that the machines can install.
    if chance::percent(70) {
        set(&fleet, NAME, "role=till", VERSIONS).await;
    }
}

/// Reads the deployment with all its nodes.
pub(super) async fn status(fleet: &Fleet) -> Option<wire::GetDeploymentResponse> {
    ask(&fleet.cluster, "get", |control, caller| async move {
        let request = wire::GetDeploymentRequest {
            name: NAME.to_owned(),
            all_nodes: true,
            ..Default::default()
        };
        control.get_deployment(&caller, request).await
    })
    .await
}
