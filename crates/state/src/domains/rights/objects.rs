//! The objects that a command or an open record acts on: its capability, tool, bundle or port.
//!
//! The table of commands names a command's right. For a credential with a list, [`check_command`] then checks that
//! right on each object, and the further rights that the command's effect needs. A job that installs a bundle, for
//! example, needs `deploy`. A record that does not exist passes, and its command reports that.

use palyra_types::names::BUNDLE_CAPABILITIES;
use palyra_types::rights::permissions::{
    APPROVE, CONFIGURE, CONNECT, DEPLOY, DEVICES, ISSUE, JOBS, LOGS, MAINTAIN, PUSH, RUNS,
};
use palyra_types::rights::{Permission, areas};

use super::{APPROVED_RUN, Kind, Rights, TRUSTED_LABELS, decide};
use crate::actor::Actor;
use crate::ids::Id;
use crate::read::Read;
use crate::reject::Reject;
use crate::{Command, approvals, bundles, deployments, dispatch, extras, pairing, ports, rollouts, runs};

/// Checks the objects of commands and records against the rights of one credential.
#[derive(Clone, Copy)]
pub(crate) struct Objects<'a> {
    pub(crate) r: &'a dyn Read,
    pub(crate) rights: &'a Rights,
}

/// Checks that the actor's rights cover every object of a command, for a preview that does not apply it.
///
/// # Errors
/// As [`decide`].
pub fn require_objects(r: &dyn Read, actor: &Actor, command: &Command) -> Result<(), Reject> {
    match Rights::of_actor(r, actor).filter(Rights::has_list) {
        Some(rights) => check_command(r, &rights, command),
        None => Ok(()),
    }
}

/// Checks that the rights cover every object of the command.
pub(crate) fn check_command(r: &dyn Read, rights: &Rights, command: &Command) -> Result<(), Reject> {
    let objects = Objects { r, rights };
    match command {
        Command::Dispatch(command) => match &command.action {
            Some(dispatch::Action::Submit(submit)) => objects.capability(&submit.capability),
            Some(dispatch::Action::Cancel(cancel)) => objects.job(cancel.dispatch_id),
            _ => Ok(()),
        },
        Command::Runs(command) => match &command.action {
            Some(runs::Action::StartRun(start)) => objects.tool(&start.tool),
            Some(runs::Action::CancelRun(cancel)) => objects.run(cancel.run_id),
            Some(runs::Action::RevokeLease(revoke)) => {
                runs::lease(r, revoke.lease_id).map_or(Ok(()), |lease| objects.run(lease.run_id))
            }
            _ => Ok(()),
        },
        Command::Approvals(command) => match &command.action {
            Some(approvals::Action::CreateGrant(create)) => objects.tool(&create.tool),
            Some(approvals::Action::RevokeGrant(revoke)) => objects.grant(revoke.grant_id),
            _ => Ok(()),
        },
        Command::Rollouts(command) => match &command.action {
            Some(rollouts::Action::Start(start)) => objects.new_rollout(start),
            Some(rollouts::Action::Pause(pause)) => objects.rollout(pause.rollout_id),
            Some(rollouts::Action::Resume(resume)) => objects.rollout(resume.rollout_id),
            Some(rollouts::Action::Cancel(cancel)) => objects.rollout(cancel.rollout_id),
            Some(rollouts::Action::Retry(retry)) => objects.rollout(retry.rollout_id),
            _ => Ok(()),
        },
        Command::Deployments(command) => match &command.action {
            Some(deployments::Action::Set(set)) => objects.revision(&set.spec),
            Some(deployments::Action::Pause(pause)) => objects.deployment(&pause.name),
            Some(deployments::Action::Remove(remove)) => objects.deployment(&remove.name),
            Some(deployments::Action::Resume(resume)) => objects.latest_revision(&resume.name),
            Some(deployments::Action::Retry(retry)) => objects.latest_revision(&retry.name),
            None => Ok(()),
        },
        Command::Bundles(command) => match &command.action {
            Some(bundles::Action::Push(push)) => objects.need(PUSH.on(&push.content.name)),
            Some(bundles::Action::Remove(remove)) => objects.need(PUSH.on(&remove.name)),
            None => Ok(()),
        },
        Command::Ports(command) => match &command.action {
            Some(ports::Action::RequestAccess(request)) => objects.ports(&request.ports),
            Some(ports::Action::Cut(cut)) => objects.connection(cut.id),
            _ => Ok(()),
        },
        Command::Journal(command) => match &command.action {
            Some(crate::journal::Action::OpenStream(open)) => objects.stream(&open.stream),
            _ => Ok(()),
        },
        other => extras::check_objects(objects, other),
    }
}

/// Checks that the rights are enough to keep an open record going.
pub(super) fn check_record(r: &dyn Read, rights: &Rights, kind: Kind, name: &str) -> Result<(), Reject> {
    let objects = Objects { r, rights };
    let id = Id::parse(name).unwrap_or_default();
    match kind {
        Kind::JoinToken => objects.need(ISSUE),
        Kind::PairingCode | Kind::PairingRequest | Kind::Extension => objects.need(DEVICES),
        Kind::EnrolmentKey => objects.key(id),
        Kind::Grant => objects.grant(id),
        Kind::Job => objects.job(id),
        Kind::Run => objects.run(id),
        Kind::Rollout | Kind::Resumption => objects.rollout(id),
        Kind::Receiver => objects.need(CONFIGURE.on(areas::RECEIVERS)),
        Kind::Silence => objects.need(MAINTAIN),
        Kind::DataRestore => objects.need(crate::saved_data::RIGHT),
        Kind::Connection => objects.connection(id),
        Kind::PortAccess => {
            let access = approvals::approval(r, id).and_then(|approval| approval.access);
            access.map_or(Ok(()), |access| objects.ports(&access.ports))
        }
        Kind::Decision => {
            let is_taken_over = !name.starts_with(APPROVED_RUN)
                && approvals::approval(r, id).is_some_and(|approval| !approval.upheld_by.is_empty());
            if is_taken_over {
                Ok(())
            } else {
                objects.need(APPROVE)
            }
        }
        Kind::Schedule | Kind::ResumedSchedule | Kind::Occurrence | Kind::Task => {
            extras::check_record_objects(objects, kind, name)
        }
    }
}

impl Objects<'_> {
    pub(crate) fn need(self, permission: Permission<'_>) -> Result<(), Reject> {
        decide(self.r, self.rights, permission)
    }

    /// The input of a job is opaque, so one that changes bundles needs the right to deploy all of them.
    pub(crate) fn capability(self, name: &str) -> Result<(), Reject> {
        self.need(JOBS.on(name))?;
        if BUNDLE_CAPABILITIES.contains(&name) {
            return self.need(DEPLOY.on_all());
        }
        Ok(())
    }

    pub(crate) fn tool(self, name: &str) -> Result<(), Reject> {
        self.need(RUNS.on(name))
    }

    pub(crate) fn new_rollout(self, start: &rollouts::Start) -> Result<(), Reject> {
        self.capability(&start.capability)?;
        self.check(&start.pace.check)
    }

    /// Checks the capability that a rollout runs after each change, if it has one.
    fn check(self, name: &str) -> Result<(), Reject> {
        if name.is_empty() {
            Ok(())
        } else {
            self.capability(name)
        }
    }

    fn job(self, id: Id) -> Result<(), Reject> {
        dispatch::dispatch(self.r, id).map_or(Ok(()), |job| self.capability(&job.capability))
    }

    fn run(self, id: Id) -> Result<(), Reject> {
        runs::run(self.r, id).map_or(Ok(()), |run| self.tool(&run.tool))
    }

    fn grant(self, id: Id) -> Result<(), Reject> {
        approvals::grant(self.r, id).map_or(Ok(()), |grant| self.tool(&grant.tool))
    }

    fn rollout(self, id: Id) -> Result<(), Reject> {
        let Some(rollout) = rollouts::rollout(self.r, id) else {
            return Ok(());
        };
        if let Some(revision) = deployments::revision_of(self.r, &rollout) {
            return self.revision(&revision.spec);
        }
        self.capability(&rollout.capability)?;
        self.check(&rollout.pace.check)
    }

    /// A revision may use any capability as its check. Only the bundle's own ones come with the right to deploy it.
    fn revision(self, spec: &deployments::Spec) -> Result<(), Reject> {
        self.need(DEPLOY.on(&spec.bundle))?;
        let bundle = bundles::bundle(self.r, &spec.bundle, &spec.version);
        if bundle.is_some_and(|bundle| bundle.content.capabilities.contains(&spec.pace.check)) {
            return Ok(());
        }
        self.check(&spec.pace.check)
    }

    fn deployment(self, name: &str) -> Result<(), Reject> {
        let found = deployments::deployment(self.r, name);
        found.map_or(Ok(()), |deployment| self.need(DEPLOY.on(&deployment.bundle)))
    }

    fn latest_revision(self, name: &str) -> Result<(), Reject> {
        let latest = deployments::deployment(self.r, name).map_or(0, |deployment| deployment.latest);
        let revision = deployments::revision(self.r, name, latest);
        revision.map_or(Ok(()), |revision| self.revision(&revision.spec))
    }

    fn key(self, id: Id) -> Result<(), Reject> {
        let key = pairing::key(self.r, id).unwrap_or_default();
        self.need(if key.approve {
            DEVICES.and(APPROVE)
        } else {
            DEVICES
        })?;
        if key.by_admin && key.has_trusted_labels(self.r) {
            return self.need(TRUSTED_LABELS);
        }
        Ok(())
    }

    fn ports(self, names: &[String]) -> Result<(), Reject> {
        names.iter().try_for_each(|port| self.need(CONNECT.on(port)))
    }

    fn connection(self, id: Id) -> Result<(), Reject> {
        ports::connection(self.r, id).map_or(Ok(()), |connection| self.stream(&connection.opened.stream))
    }

    fn stream(self, stream: &crate::journal::Stream) -> Result<(), Reject> {
        match stream.run_id {
            Some(run_id) => self.run(run_id),
            None if !stream.unit.is_empty() => self.need(LOGS),
            None => self.need(CONNECT.on(&stream.port)),
        }
    }
}
