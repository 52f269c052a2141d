//! The handler that replaces a device, and its description of what the new machine gets.

use palyra_proto::node::v1 as wire;
use palyra_state::identity::{self, ReplaceDevice};
use palyra_state::vault::{self, Recipient};
use palyra_state::{Id, Read, Reply, deployments, nodes, saved_data};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::{ENFORCE_WAIT, ENFORCE_WAIT_MAX};
use crate::base::selector;
use crate::control::{Control, bounded_wait};
use crate::domains::work::deployments::secrets_to_rotate;

impl Control {
    /// Gives a device's place to another, and waits like [`Control::revoke_device`].
    pub async fn replace_device(
        &self,
        caller: &Caller,
        request: wire::ReplaceDeviceRequest,
    ) -> Result<wire::ReplaceDeviceResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.handle()
            .require_level(&ReplaceDevice::default().into())
            .await?;
        let (view, _) = self.read(None).await?;
        let command = ReplaceDevice {
            old_id: selector::device(&view, request.device_id.trim())?,
            new_id: selector::device(&view, request.new_device_id.trim())?,
            reason: request.reason,
        };
        let old_id = command.old_id;
        let inputs = (view.clone(), command.clone());
        let now = self.now_ms(&view);
        let mut response = palyra_platform::blocking(move || describe(&inputs.0, &inputs.1, now)).await;
        let reply = if request.dry_run {
            self.handle().preview(&view, caller, command.into())?
        } else {
            let written = self.propose(request_id, caller.actor(), command).await?;
            response.write = Some(written.info);
            written.reply
        };
        let Reply::Revoked(revoked) = reply else {
            return Err(self.unexpected_reply("a replacement"));
        };
        response.already = revoked.already;
        if !request.dry_run {
            let wait = bounded_wait(request.wait_ms.into(), ENFORCE_WAIT, ENFORCE_WAIT_MAX);
            response.index = revoked.index;
            (response.enforced, response.pending) = self
                .enforce_everywhere(revoked.index, &old_id.to_string(), wait)
                .await;
        }
        Ok(response)
    }
}

/// Describes the effect of a replacement. If the view has it already, as for a retry, describes its result.
fn describe(view: &dyn Read, command: &ReplaceDevice, now: u64) -> wire::ReplaceDeviceResponse {
    let ReplaceDevice { old_id, new_id, .. } = *command;
    let [old_name, new_name] = [old_id, new_id].map(|id| identity::device_name(view, id).unwrap_or_default());
    let mut response = wire::ReplaceDeviceResponse {
        device_id: old_id.to_string(),
        new_device_id: new_id.to_string(),
        new_name_before: new_name.clone(),
        name: new_name,
        old_name_after: old_name.clone(),
        secrets_to_rotate: secrets_to_rotate(view, || vec![old_id]),
        ..wire::ReplaceDeviceResponse::default()
    };
    let present = identity::present_device(view, old_id);
    let mut after = Recipient::of(view, new_id);
    if present == old_id {
        after = command.recipient(view);
        response.warnings = warnings(view, command, &after);
        if identity::device(view, old_id).is_some() {
            response.old_name_after = identity::name_after_replacement(&old_name, old_id);
        }
        response.name = old_name;
    }
    let overridden = deployments::with_override_for(view, present).into_iter();
    response.overrides = overridden.map(|deployment| deployment.name).collect();
    for (name, is_paused) in palyra_state::scheduled_on(view, present) {
        if is_paused {
            let warning = format!("the schedule {name} stays paused until `palyra schedule resume {name}`");
            response.warnings.push(warning);
        }
        response.schedules.push(name);
    }
    for record in saved_data::of_device(view, present) {
        let saved_at = record.copy_for_successor().map_or(now, |copy| copy.saved_at);
        let age = palyra_state::duration(now.saturating_sub(saved_at) / 1_000 * 1_000);
        response.saved_data.push(format!("{} ({age} old)", record.bundle));
    }
    let mut secrets = vault::secrets(view);
    secrets.retain(|secret| secret.service().is_some_and(|scope| scope.reaches(&after)));
    response.secrets = secrets.into_iter().map(|secret| secret.name).collect();
    response.labels = after.labels;
    response.team = after.team;
    response
}

fn warnings(view: &dyn Read, command: &ReplaceDevice, after: &Recipient) -> Vec<String> {
    let ReplaceDevice { old_id, new_id, .. } = *command;
    let mut all = Vec::new();
    let is_connected = |id: Id| nodes::node(view, id).is_some_and(|node| node.session.is_some());
    if is_connected(old_id) {
        all.push("the old machine is connected now, and will be revoked for good".to_owned());
    }
    if !is_connected(new_id) {
        all.push("the new machine is not connected now".to_owned());
    }
    if nodes::node(view, new_id).is_some_and(|node| node.cordon.is_some()) {
        all.push(
            "the new machine is cordoned, and gets no deployment before `palyra node uncordon NODE`"
                .to_owned(),
        );
    }
    if identity::device(view, old_id).is_none() {
        all.push(
            "the old machine was removed with its labels; run `palyra node label NODE KEY=VALUE`".to_owned(),
        );
    }
    all.extend(warnings_about_data(view, command));
    let mut dropped = nodes::operator_labels(view, new_id);
    dropped.retain(|name, _| !after.labels.contains_key(name));
    if !dropped.is_empty() {
        all.push(format!("the new machine will lose the labels {}", pairs(dropped)));
    }
    let losses = nodes::Losses::of(view, new_id, after).describe(view.teams());
    if !losses.is_empty() {
        all.push(format!("the new machine will lose {}", losses.join(", ")));
    }
    let claimed_by_new = nodes::node(view, new_id).unwrap_or_default().labels;
    let mut claimed = nodes::node(view, old_id).unwrap_or_default().labels;
    claimed.retain(|name, value| !after.labels.contains_key(name) && claimed_by_new.get(name) != Some(value));
    if !claimed.is_empty() {
        all.push(format!(
            "only the old machine claimed {}; to keep that, run `palyra node label NODE KEY=VALUE`",
            pairs(claimed)
        ));
    }
    all
}

fn warnings_about_data(view: &dyn Read, command: &ReplaceDevice) -> Vec<String> {
    let ReplaceDevice { old_id, new_id, .. } = *command;
    let mut all = Vec::new();
    // A deployment that the caller cannot see may save the data of the caller's machine.
    for (_, deployment) in saved_data::schedules(view.whole()) {
        let bundle = &deployment.bundle;
        if saved_data::saved(view, old_id, bundle).is_none()
            && nodes::is_selected_by(view, old_id, &deployment)
        {
            all.push(format!("the old machine has saved no data of {bundle}"));
        }
    }
    let installed = nodes::reported_facts(view, new_id).values;
    for record in saved_data::of_device(view, old_id) {
        let bundle = &record.bundle;
        if !installed.contains_key(&palyra_state::facts::bundle(bundle)) {
            continue;
        }
        all.push(if record.may_be_outdated(view) {
            format!(
                "the new machine runs {bundle} already, and the copy is from before the cluster was restored; it \
                 keeps its data, and saves nothing until you run `palyra data restore {bundle} NODE`, or add --cancel"
            )
        } else {
            format!("the new machine runs {bundle} already, and will set its own data aside")
        });
    }
    all
}

fn pairs(labels: std::collections::BTreeMap<String, String>) -> String {
    Vec::from_iter(labels.into_iter().map(|(name, value)| format!("{name}={value}"))).join(",")
}
