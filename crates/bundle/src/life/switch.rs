//! The root runner's half of a bundle's life: the [`Step`]s with which it serves each request of the agent.
//!
//! The runner looks at its own files, gets the steps from here, and performs them until one fails. It may be killed
//! between any two, and the repeated request then gets the rest.
//!
//! Invariants for a bundle whose data go back with its version: the data are copied and restored only while the bundle
//! has no units, so that not even a boot starts a service on them; no version but the tried one runs while the copy
//! exists; the stored trial ends only after the data are back, and the copy is deleted only after that.

use std::collections::BTreeSet;

use crate::{Failure, State, Unpacked};

/// The copy of the services' data from before a trial. One that is not complete counts as none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DataCopy {
    /// There is no copy.
    #[default]
    None,
    /// The copy is complete.
    Complete,
    /// Some of its directories have been put back.
    Restoring,
}

/// The state of one bundle in the root runner's files and units.
#[derive(Debug, Clone, Default)]
pub struct Found {
    /// The runner's own stored state.
    pub state: State,
    /// The copy of the data.
    pub data_copy: DataCopy,
    /// Whether the manifest of the version on trial has `restore_data`.
    pub trial_restores_data: bool,
    /// Whether a unit runs the version on trial.
    pub trial_has_units: bool,
    /// Whether a copy of the data would fit. It matters only before the trial of a rollback.
    pub has_room: bool,
}

/// The version that the agent wants to run.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    /// The manifest's digest. `None` if the agent has no version that needs the runner.
    pub digest: Option<&'a str>,
    /// The digest of its configuration.
    pub config: &'a str,
    /// Whether the version is past its trial.
    pub is_accepted: bool,
}

/// One step of the root runner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Fail unless a copy of the data fits on the disk, if necessary in place of a failed version's data.
    CheckRoom,
    /// Stop all services of the bundle, and durably delete their units.
    DeleteUnits,
    /// Copy the data, and then mark the copy as [`DataCopy::Complete`].
    CopyData,
    /// Mark the copy as [`DataCopy::Restoring`], set the present data aside, and rename the copy into their place.
    RestoreData,
    /// Delete the copy.
    DeleteDataCopy,
    /// Delete the data that [`Step::RestoreData`] has set aside.
    DeleteFailedData,
    /// Delete the values of these secrets, and every file that was made from them.
    DeleteSecrets(BTreeSet<String>),
    /// Replace the stored state.
    Save(Box<State>),
    /// Make the units those of this version, or remove them, and start them. A failure is [`crate::code::NOT_STARTED`].
    RunUnits(Option<Unpacked>),
    /// Rewrite the present units for this version, without stopping or starting any.
    RewriteUnits(Unpacked),
    /// Restart the services that nobody has stopped. This step is performed even after an earlier one has failed.
    RestartServices,
    /// Fail with [`crate::code::NOT_STARTED`], because the runner does not have the wanted version.
    FailAsMissing,
    /// Fail, because the agent has not said how a trial has ended.
    FailAsUndecided,
}

/// Whether `copy` is refused unless the data can be copied. A rollback must work without free space.
#[must_use]
pub fn needs_room(state: &State, copy: &Unpacked, restores_data: bool) -> bool {
    restores_data && !state.is_current(copy) && !state.is_rollback(copy)
}

/// The steps before the runner takes another version.
#[must_use]
pub fn before_import(found: &Found) -> Vec<Step> {
    let has_copy = found.data_copy != DataCopy::None;
    match found.state.tried() {
        Some(_) if has_copy || found.trial_has_units => vec![Step::FailAsUndecided],
        None if has_copy => vec![Step::DeleteDataCopy],
        _ => Vec::new(),
    }
}

/// The steps that run the wanted version, and end the trial of any other.
#[must_use]
pub fn activate(found: &Found, wanted: Wanted<'_>) -> Vec<Step> {
    let (mut steps, mut state) = settle_trial(found, wanted);
    match state
        .running()
        .filter(|copy| Some(copy.release.digest.as_str()) == wanted.digest)
    {
        // The agent must not judge a configuration by the services of another.
        Some(copy) if !wanted.is_accepted && copy.config.digest() != wanted.config => {
            steps.push(Step::FailAsMissing)
        }
        // A withdrawal has changed the state, and perhaps not the units. If `RunUnits` stopped them and then failed,
        // the repeated withdrawal would take them for stopped by the owner.
        Some(copy) if found.state.tried().is_none() && copy.config.digest() != wanted.config => {
            steps.extend([
                Step::RewriteUnits(copy.clone()),
                Step::RunUnits(Some(copy.clone())),
            ]);
        }
        Some(copy) => steps.push(Step::RunUnits(Some(copy.clone()))),
        None if wanted.digest.is_some() => steps.push(Step::FailAsMissing),
        None => {
            steps.push(Step::RunUnits(None));
            // The agent has accepted a version that needs no runner, and no longer reports these secrets.
            let secrets = state.secrets();
            if wanted.is_accepted && !secrets.is_empty() {
                state.forget(&secrets);
                steps.extend([Step::DeleteSecrets(secrets), Step::Save(Box::new(state))]);
            }
        }
    }
    steps
}

/// The steps that withdraw secrets. The values go first, because deleting needs no space.
#[must_use]
pub fn forget(found: &Found, sources: &BTreeSet<String>) -> Vec<Step> {
    // Without the secrets, the tried and the current configuration may be equal, and no verdict could name one of them.
    if found.state.tried().is_some() {
        return vec![
            Step::DeleteSecrets(sources.clone()),
            Step::RestartServices,
            Step::FailAsUndecided,
        ];
    }
    let mut state = found.state.clone();
    state.forget(sources);
    let current = state.current().cloned();
    let mut steps = vec![Step::DeleteSecrets(sources.clone()), Step::Save(Box::new(state))];
    steps.extend(current.map(Step::RewriteUnits));
    steps.push(Step::RestartServices);
    steps
}

/// The steps that remove the bundle. The services' own data stay.
#[must_use]
pub fn remove(found: &Found) -> Vec<Step> {
    let nothing = Wanted {
        digest: None,
        config: "",
        is_accepted: true,
    };
    let (mut steps, mut state) = settle_trial(found, nothing);
    // The last step also stores the end of a trial, so a disk that refuses writes keeps no service and no secret.
    steps.retain(|step| !matches!(step, Step::Save(_)));
    state.remove();
    steps.extend([
        Step::RunUnits(None),
        Step::DeleteSecrets(found.state.secrets()),
        Step::DeleteFailedData,
        Step::Save(Box::new(state)),
    ]);
    steps
}

/// The steps that prepare, accept or undo the runner's trial, and the state after them.
fn settle_trial(found: &Found, wanted: Wanted<'_>) -> (Vec<Step>, State) {
    let mut state = found.state.clone();
    let has_copy = found.data_copy != DataCopy::None;
    let mut steps = Vec::new();
    let Some(tried) = found.state.tried() else {
        if has_copy {
            steps.push(Step::DeleteDataCopy);
        }
        return (steps, state);
    };
    if !is_wanted(tried, wanted) || found.data_copy == DataCopy::Restoring {
        if has_copy || found.trial_has_units {
            steps.push(Step::DeleteUnits);
        }
        // Planted: the old version gets the data of the failed one.
        if has_copy && !palyra_fault::planted("life-data-not-restored") {
            steps.push(Step::RestoreData);
        }
        state.end_trial(Some(Failure::cancelled()));
        // The agent no longer reports the secrets that only the tried version had.
        let unused = &found.state.secrets() - &state.secrets();
        if !unused.is_empty() {
            steps.push(Step::DeleteSecrets(unused));
        }
        steps.push(Step::Save(Box::new(state.clone())));
    } else if wanted.is_accepted {
        state.end_trial(None);
        steps.push(Step::Save(Box::new(state.clone())));
        if has_copy {
            steps.push(Step::DeleteDataCopy);
        }
    } else if !has_copy && !found.trial_has_units && found.trial_restores_data {
        if !state.is_rollback(tried) {
            steps.extend([Step::CheckRoom, Step::DeleteUnits, Step::CopyData]);
        } else if found.has_room {
            steps.extend([Step::DeleteUnits, Step::CopyData]);
        }
    }
    (steps, state)
}

fn is_wanted(tried: &Unpacked, wanted: Wanted<'_>) -> bool {
    Some(tried.release.digest.as_str()) == wanted.digest && tried.config.digest() == wanted.config
}
