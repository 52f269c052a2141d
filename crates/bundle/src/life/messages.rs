//! The [`Event`]s that a bundle's life receives, and the [`Effect`]s that it asks its driver for.

use std::collections::BTreeSet;

use super::Millis;
use crate::{Condition, Error, Manifest, Report, Result, State, SystemFile, Trial, Unpacked, Version};

/// Something that has happened to a bundle.
#[derive(Debug, Clone)]
pub enum Event {
    /// The agent has started, and has found the bundle in its store.
    AgentStarted {
        /// How long an application may postpone its stop.
        postpone_ms: Millis,
    },
    /// A job asks for a change.
    Ordered {
        /// The job's id.
        job: String,
        /// The change.
        order: Order,
        /// How long an application may still postpone its stop.
        postpone_ms: Millis,
        /// How long it could postpone that at first, and may again for a retry.
        postpone_limit_ms: Millis,
    },
    /// A job was cancelled, or its deadline has passed.
    Cancelled {
        /// The job's id.
        job: String,
        /// How long an application may postpone the undo.
        postpone_ms: Millis,
    },
    /// The deadline of the job with this id is near. It then gives its result without waiting for the services, unless
    /// a trial needs them.
    DeadlineNear(String),
    /// The machine may no longer have the secrets with these sources.
    SecretsWithdrawn(BTreeSet<String>),
    /// The owner has had the agent read its files again.
    Reloaded,
    /// The time of [`Effect::SleepUntil`] has come.
    Woke,
    /// The answer to [`Effect::Observe`].
    Observed(Observation),
    /// The answer to [`Effect::Run`].
    Done(Result<Answer>),
}

/// The change that a job asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Install a version, which the machine has not fetched yet.
    Install,
    /// Install the version that [`Effect::Fetch`] has brought.
    InstallFetched {
        /// Whether a deployment has sent the job.
        is_deployed: bool,
    },
    /// Go back to the kept version.
    Rollback,
    /// Remove the bundle.
    Remove,
}

/// Something that the driver must do.
#[derive(Debug, Clone)]
pub enum Effect {
    /// Perform the action to its end, and answer with [`Event::Done`].
    Run(Action),
    /// Look at the services and checks, and answer with [`Event::Observed`]. Any other event cancels this.
    Observe(Look),
    /// Send [`Event::Woke`] at this time. Any other event cancels this.
    SleepUntil(Millis),
    /// Download and verify the version of the job with this id, and then order [`Order::InstallFetched`]. The life goes
    /// on meanwhile. If the download fails, so does the job, and nothing has changed.
    Fetch(String),
    /// Log this message, and show it as the progress of the job with this id, if there is one.
    Progress(String, String),
    /// Tell the cluster.
    Report(Box<Status>),
    /// End the job with this id, once the cluster has the last report.
    Finish(String, Box<Conclusion>),
}

/// A step that reads or changes the machine. Each can be repeated. The answer is [`Answer::Done`], unless
/// another is named.
#[derive(Debug, Clone)]
pub enum Action {
    /// Read the stored state: [`Answer::Loaded`].
    Load,
    /// Replace the stored state, atomically and durably.
    Save(Box<State>),
    /// Make the files of a version ready, and check that the machine can offer it: [`Answer::Staged`].
    Stage {
        /// The job, which has the fetched version and its configuration. Empty for a retried rollback.
        job: String,
        /// For a rollback: the kept copy, in place of a fetched version.
        kept: Option<Unpacked>,
    },
    /// Give the root runner its own copy of a staged version, if it needs one, with the values of its secrets.
    Import {
        /// The job, which has those values. Empty for a retried rollback.
        job: String,
        /// The staged version.
        copy: Unpacked,
    },
    /// Have the root runner run the services of a version. The error has the code [`crate::code::NOT_STARTED`] if the
    /// runner has ended its trial, and only the services are not as they should be.
    Activate(Activation),
    /// Have the root runner restore the originals of the current version's system files until the next request: of
    /// those with the secrets of these sources, or of all. The error has the code [`crate::code::NOT_STARTED`] if the
    /// runner could not write the files again.
    Rehearse(Option<BTreeSet<String>>),
    /// Make a new connection to the cluster.
    Dial,
    /// Ask the root runner whether the units that it has reloaded run. The error has the code [`crate::code::UNDONE`]
    /// if the runner has ended the trial or the rehearsal by itself.
    Confirm,
    /// Have the root runner delete the secrets with these sources, and restart the services without them.
    Forget(BTreeSet<String>),
    /// Have the root runner remove the bundle's services, files and secrets.
    Remove {
        /// How long the services may postpone their stop.
        postpone_ms: Millis,
    },
    /// Ask the root runner for the last output of these services: [`Answer::Output`].
    ReadOutput(Vec<String>),
    /// Offer the capabilities and checks of the stored state.
    Offer,
    /// Delete the files that the stored state does not name.
    Collect,
    /// Compare this version's files, and the root runner's copy and units, with what was installed:
    /// [`Answer::Inspected`].
    Inspect(Unpacked),
}

/// The version whose services should run.
#[derive(Debug, Clone)]
pub struct Activation {
    /// `None` stops the bundle's services.
    pub copy: Option<Unpacked>,
    /// Whether the version is past its trial.
    pub is_accepted: bool,
    /// Whether to restore a unit that somebody has edited, stopped or disabled.
    pub repairs: bool,
    /// How long the services may postpone their stop.
    pub postpone_ms: Millis,
}

/// The result of an [`Action`].
#[derive(Debug, Clone)]
pub enum Answer {
    /// The action is complete.
    Done,
    /// The stored state, which is the default one if there is none, and the secrets in the root runner's state.
    Loaded(Box<State>, BTreeSet<String>),
    /// The version is ready.
    Staged {
        /// Its directory and its configuration.
        copy: Box<Unpacked>,
        /// The services, checks and trial in its manifest.
        profile: Profile,
        /// Whether its settings file had to be written.
        is_rewritten: bool,
    },
    /// The output, with secrets masked. Empty if it may not leave the machine.
    Output(String),
    /// The version has been compared.
    Inspected {
        /// `None` if its manifest cannot be read.
        profile: Option<Profile>,
        /// Names a file or unit that differs.
        difference: Option<String>,
        /// The least time until the next inspection, so that a bundle with many files costs little.
        rest_ms: Millis,
    },
}

/// The part of a manifest that a bundle's life depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// The hex digest of the manifest.
    pub digest: String,
    /// The trial. A bundle with services has one.
    pub trial: Option<Trial>,
    /// The names of the services.
    pub services: Vec<String>,
    /// The checks that say whether the bundle works: that of its trial, or else all.
    pub checks: Vec<String>,
    /// Whether the bundle owns system files.
    pub has_system_files: bool,
    /// The names of the credentials in those files.
    pub file_secrets: Vec<String>,
    /// The units that those files reload.
    pub readers: BTreeSet<String>,
}

impl Profile {
    /// Describes the manifest with this digest.
    #[must_use]
    pub fn of(manifest: &Manifest, digest: &str) -> Profile {
        let checks = match &manifest.trial {
            None => Vec::new(),
            Some(trial) if trial.check.is_empty() => manifest.check_names(),
            Some(trial) => vec![trial.check.clone()],
        };
        Profile {
            digest: digest.to_owned(),
            trial: manifest.trial.clone(),
            services: manifest
                .services
                .iter()
                .map(|service| service.name.clone())
                .collect(),
            checks,
            has_system_files: !manifest.system_files.is_empty(),
            file_secrets: manifest
                .system_files
                .iter()
                .flat_map(|file| file.secrets.clone())
                .collect(),
            readers: manifest.system_files.iter().flat_map(SystemFile::units).collect(),
        }
    }

    /// Whether the trial names a check.
    pub(super) fn has_trial_check(&self) -> bool {
        self.trial.as_ref().is_some_and(|trial| !trial.check.is_empty())
    }
}

/// The services and checks to observe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Look {
    /// The names of the services.
    pub services: Vec<String>,
    /// The names of the checks. They are left out unless every service runs.
    pub checks: Vec<String>,
    /// Whether to run the checks now. Otherwise the last result of each counts, if it has one.
    pub reruns_checks: bool,
    /// The [`Profile::readers`].
    pub readers: BTreeSet<String>,
}

/// The services and checks of a [`Look`], as they are now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observation {
    /// The name and the state of each service.
    pub services: Vec<(String, ServiceState)>,
    /// The result of each check.
    pub checks: Vec<CheckResult>,
    /// The first of the readers that is not running.
    pub stopped_reader: Option<String>,
}

/// The state of a service's unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceState {
    /// Its program runs.
    Running {
        /// A number that is different for each start.
        run: u64,
        /// The time since that start.
        for_ms: Millis,
        /// Whether that start followed an exit that nobody had asked for.
        is_restarted: bool,
    },
    /// It is being started or restarted on request.
    Starting,
    /// Its program has exited, and will be started again.
    Exited(Exit),
    /// Somebody has stopped it.
    Stopped,
    /// It has no unit.
    Missing,
    /// The system did not say, for this reason.
    Unknown(String),
}

/// How a service's program ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exit {
    /// With this exit status.
    Status(i32),
    /// By this signal.
    Signal(i32),
    /// The system could not start it. The text continues the sentence "the service web ...".
    NotStarted(String),
}

/// One run of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckResult {
    /// The check's name.
    pub name: String,
    /// How it ended.
    pub end: CheckEnd,
    /// Its first line, or why it did not run.
    pub cause: String,
}

/// How a check ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckEnd {
    /// With this exit code.
    Exited(i32),
    /// It took too long.
    TimedOut,
    /// It could not be started.
    NotRun,
}

/// Whether a bundle works, and why not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// The condition.
    pub condition: Condition,
    /// Empty if it works.
    pub cause: String,
}

impl Health {
    pub(super) fn working() -> Health {
        Health {
            condition: Condition::Working,
            cause: String::new(),
        }
    }

    pub(super) fn unknown(cause: &str) -> Health {
        Health {
            condition: Condition::Unknown,
            cause: cause.to_owned(),
        }
    }
}

/// A bundle's status, as it is reported to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The current version, for the fact `bundle.NAME`.
    pub version: Option<Version>,
    /// The fact `state.NAME`.
    pub report: Report,
    /// The step that has failed and is being retried.
    pub pending: Option<String>,
}

/// The result of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conclusion {
    /// `None` if the job has succeeded.
    pub error: Option<JobError>,
    /// The version that is current now.
    pub version: Option<Version>,
    /// The version that is kept now, or the one that was removed.
    pub previous: Option<Version>,
    /// Whether the version, its configuration or its files have changed.
    pub is_changed: bool,
    /// Whether the current version works.
    pub health: Option<Health>,
    /// The last output of the services that have failed.
    pub output: String,
}

/// Why a job has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobError {
    /// It was cancelled while it waited for an earlier change.
    NotBegun,
    /// A step was refused or has failed.
    Step(Error),
    /// A version does not work.
    Unhealthy {
        /// The job's error code.
        code: String,
        /// Describes the failure, and the version that runs now.
        message: String,
    },
}
