//! Removes from a reply what viewers may not see.
//!
//! The rule: a viewer sees no address that a client or node connected from, no replica's peer address, and no id of a
//! credential for an outside system. `calls` applies it to every unary reply, so it holds for gRPC, HTTP and the
//! console. Journal rows follow the same rule through `palyra_state::journal::audience`.
//!
//! A viewer also sees no output of a bundle's services. The handlers for a rollout's results remove that themselves,
//! because they must do so before they truncate a result.

use std::any::Any;

use palyra_proto::access::v1::ListSessionsResponse;
use palyra_proto::approval::v1::{ApprovalInfo, GetApprovalResponse, ListApprovalsResponse};
use palyra_proto::backup::v1::{BackupStatus, GetBackupsResponse};
use palyra_proto::cluster::v1::StatusResponse;
use palyra_proto::deployment::v1::{DeploymentSpec, GetDeploymentResponse, ListDeploymentsResponse};
use palyra_proto::dispatch::v1 as dispatch;
use palyra_proto::node::v1::{DeviceInfo, GetDeviceResponse, ListDevicesResponse};
use palyra_proto::pairing::v1::{GetRequestResponse, ListRequestsResponse};
use palyra_proto::rollout::v1::{
    GetRolloutResponse, GroupRolloutResultsResponse, ListRolloutTargetsResponse, ListRolloutsResponse,
    RolloutInfo,
};
use palyra_proto::schedule::v1::{GetScheduleResponse, ListSchedulesResponse, ScheduleInfo};
use palyra_state::bundles::service_output;
use palyra_state::facts;
use palyra_state::labels::Selector;

use crate::base::caller::Caller;
use crate::base::error::Error;

/// Whether the caller lacks the right `results`, as a viewer does.
pub(crate) fn is_viewer(caller: &Caller) -> bool {
    !matches!(
        caller,
        Caller::Operator {
            sees_results: true,
            ..
        }
    )
}

/// Rejects a viewer's selector that uses the addresses of nodes, because its matches would reveal them.
pub(crate) fn check_selector(caller: &Caller, selector: &Selector) -> Result<(), Error> {
    if is_viewer(caller) && selector.facts().any(|name| name == facts::ADDRESS) {
        let next = "select by another fact or label, or use a credential with the operator role";
        return Err(Error::invalid(
            "selector",
            "viewers cannot use fact.address",
            next,
        ));
    }
    Ok(())
}

/// Removes the fields that viewers may not see from the reply, if the caller is a viewer.
pub(crate) fn redact<A: 'static>(caller: &Caller, mut reply: A) -> A {
    if is_viewer(caller) {
        hide(&mut reply);
    }
    reply
}

fn hide(reply: &mut dyn Any) {
    if let Some(it) = reply.downcast_mut::<StatusResponse>() {
        it.replicas
            .iter_mut()
            .for_each(|replica| replica.peer_addr.clear());
        it.backups.iter_mut().for_each(hide_in_backups);
    } else if let Some(it) = reply.downcast_mut::<GetBackupsResponse>() {
        it.status.iter_mut().for_each(hide_in_backups);
    } else if let Some(it) = reply.downcast_mut::<ListRequestsResponse>() {
        it.requests.iter_mut().for_each(|request| request.source.clear());
    } else if let Some(it) = reply.downcast_mut::<GetRequestResponse>() {
        it.request.iter_mut().for_each(|request| request.source.clear());
    } else if let Some(it) = reply.downcast_mut::<ListApprovalsResponse>() {
        it.approvals.iter_mut().for_each(hide_in_approval);
    } else if let Some(it) = reply.downcast_mut::<GetApprovalResponse>() {
        it.approval.iter_mut().for_each(hide_in_approval);
    } else if let Some(it) = reply.downcast_mut::<ListDevicesResponse>() {
        it.devices.iter_mut().for_each(hide_in_device);
    } else if let Some(it) = reply.downcast_mut::<GetDeviceResponse>() {
        it.device.iter_mut().for_each(hide_in_device);
    } else if let Some(it) = reply.downcast_mut::<ListRolloutsResponse>() {
        it.rollouts.iter_mut().for_each(hide_in_rollout);
    } else if let Some(it) = reply.downcast_mut::<GetRolloutResponse>() {
        it.rollout.iter_mut().for_each(hide_in_rollout);
    } else if let Some(it) = reply.downcast_mut::<GroupRolloutResultsResponse>() {
        it.rollout.iter_mut().for_each(hide_in_rollout);
    } else if let Some(it) = reply.downcast_mut::<ListDeploymentsResponse>() {
        it.deployments
            .iter_mut()
            .for_each(|it| hide_in_deployment(&mut it.spec));
    } else if let Some(it) = reply.downcast_mut::<GetDeploymentResponse>() {
        it.nodes.iter_mut().for_each(|node| node.service_output.clear());
        it.deployment
            .iter_mut()
            .for_each(|it| hide_in_deployment(&mut it.spec));
        it.revisions
            .iter_mut()
            .for_each(|it| hide_in_deployment(&mut it.spec));
    } else if let Some(it) = reply.downcast_mut::<ListSchedulesResponse>() {
        it.schedules.iter_mut().for_each(hide_in_schedule);
    } else if let Some(it) = reply.downcast_mut::<GetScheduleResponse>() {
        it.schedule.iter_mut().for_each(hide_in_schedule);
    } else if let Some(it) = reply.downcast_mut::<ListSessionsResponse>() {
        it.sessions.iter_mut().for_each(|session| session.source.clear());
    } else if let Some(it) = reply.downcast_mut::<dispatch::GetResponse>() {
        it.dispatch.iter_mut().for_each(hide_in_job);
    } else if let Some(it) = reply.downcast_mut::<dispatch::WaitResponse>() {
        it.dispatch.iter_mut().for_each(hide_in_job);
    } else if let Some(it) = reply.downcast_mut::<dispatch::LogsResponse>() {
        it.dispatch.iter_mut().for_each(hide_in_job);
    } else if let Some(it) = reply.downcast_mut::<ListRolloutTargetsResponse>() {
        it.targets
            .iter_mut()
            .for_each(|target| hide_digests(&mut target.files));
    }
}

fn hide_in_job(job: &mut dispatch::DispatchInfo) {
    hide_digests(&mut job.files);
    job.result = service_output::remove(&job.capability, std::mem::take(&mut job.result));
}

/// Hides the digests of a job's files, with which a viewer could test a guess of their content.
fn hide_digests(files: &mut Option<palyra_proto::files::v1::JobFiles>) {
    let all = files
        .iter_mut()
        .flat_map(|it| it.inputs.iter_mut().chain(&mut it.outputs));
    all.for_each(|file| file.digest.clear());
}

fn hide_in_backups(status: &mut BackupStatus) {
    if let Some(schedule) = &mut status.schedule {
        schedule.s3_access_key.clear();
    }
}

/// Hides the digests of files. Also hides a selector that uses the addresses of nodes, because the rollout's targets
/// would reveal them.
fn hide_in_rollout(rollout: &mut RolloutInfo) {
    let files = rollout.spec.iter_mut().flat_map(|spec| &mut spec.files);
    files.for_each(|file| file.digest.clear());
    rollout
        .spec
        .iter_mut()
        .for_each(|spec| hide_selector(&mut spec.selector));
}

fn hide_in_deployment(spec: &mut Option<DeploymentSpec>) {
    let rollouts = spec.iter_mut().flat_map(|it| &mut it.rollout);
    rollouts.for_each(|it| hide_selector(&mut it.selector));
}

const HIDDEN: &str = "(hidden from viewers)";

/// Hides a text that has a condition on the addresses of nodes.
pub(crate) fn hide_selector(text: &mut String) {
    if text.contains(&format!("{}{}", facts::PREFIX, facts::ADDRESS)) {
        HIDDEN.clone_into(text);
    }
}

fn hide_in_schedule(schedule: &mut ScheduleInfo) {
    let selector = schedule.rollout.iter_mut().map(|spec| &mut spec.selector);
    selector
        .chain([&mut schedule.target])
        .chain(&mut schedule.notes)
        .for_each(hide_selector);
}

fn hide_in_device(device: &mut DeviceInfo) {
    device.counter_source.clear();
    if let Some(suspicion) = &mut device.suspicion {
        suspicion.taken_from.clear();
        suspicion.refused_from.clear();
    }
}

/// Hides the client address in a pairing approval, by cutting "; from ADDRESS, by METHOD" off its summary. In the
/// approval of a rollout, hides the digests of its files and a selector of addresses.
fn hide_in_approval(approval: &mut ApprovalInfo) {
    let Some(prompt) = &mut approval.prompt else {
        return;
    };
    if approval.subject == "pairing"
        && let Some(at) = prompt.summary.find("; from ")
    {
        prompt.summary.truncate(at);
    } else if approval.subject == "rollout" {
        let terms = prompt.terms.iter_mut().map(|term| &mut term.value);
        for text in terms.chain([&mut prompt.summary]) {
            *text = without_digests(text);
            hide_selector(text);
        }
    }
}

/// Removes the digests from a text of [`palyra_state::files::describe`], which may be truncated.
fn without_digests(text: &str) -> String {
    let mut parts = text.split(" bytes, sha256 ");
    let first = parts.next();
    let rest = parts.map(|part| part.trim_start_matches(|c: char| c.is_ascii_hexdigit()));
    Vec::from_iter(first.into_iter().chain(rest)).join(" bytes")
}
