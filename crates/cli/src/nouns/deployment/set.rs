//! `palyra deployment set`: changes the latest revision by the options, and sends the result as a whole.

use std::collections::BTreeMap;

use clap::Args;
use palyra_client::{Class, Client};
use palyra_proto::deployment::v1 as wire;
use palyra_types::labels::Selector;

use super::{Named, Proceeding};
use crate::nouns::rollout::start::{selector, zone_name};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::pace::PaceArgs;

/// The options of `palyra deployment set`.
#[derive(Debug, Args)]
#[command(mut_arg("until", |arg| arg.hide(true)), mut_arg("follow_selector", |arg| arg.hide(true)))]
pub(crate) struct Set {
    #[command(flatten)]
    which: Named,
    /// The bundle and its version, such as till@4.2
    #[arg(long, value_name = "NAME@VERSION")]
    bundle: Option<String>,
    /// Deploy to the nodes with these labels or facts, now and later. If repeated, all selectors must match
    #[arg(short, long = "label", visible_alias = "selector", value_name = "SELECTOR")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    /// Deploy to all nodes
    #[arg(long, conflicts_with = "labels")]
    all: bool,
    /// A setting for all nodes. The bundle declares the names and rules. Can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// A setting for the nodes with an operator label, such as site=brno, or for one node. Can be repeated
    #[arg(long, num_args = 2, value_names = ["LABEL=VALUE|NODE", "KEY=VALUE"])]
    set_for: Vec<String>,
    /// Remove a setting with all its overrides, so that the bundle's default applies. Can be repeated
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    /// Remove one override. Can be repeated
    #[arg(long, num_args = 2, value_names = ["LABEL=VALUE|NODE", "KEY"])]
    unset_for: Vec<String>,
    /// Keep nothing from the latest revision, so that the options are the whole new one
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    pace: PaceArgs,
    /// The time zone of --window, such as Europe/Prague or local. Default: UTC
    #[arg(long)]
    zone: Option<String>,
    /// The time limit of each node's job. --timeout only limits how long this command waits
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    deadline: Option<std::time::Duration>,
    #[command(flatten)]
    how: Proceeding,
}

fn pair(typed: &str, option: &str) -> Result<(String, String)> {
    let found = typed
        .split_once('=')
        .map(|(key, value)| (key.trim().to_owned(), value.to_owned()));
    found.ok_or_else(|| {
        Failure::usage(
            format!("{typed:?} has no value"),
            format!("write {option} KEY=VALUE"),
        )
    })
}

/// The override for the labels or the node in `scope`, which is added if it is missing.
fn override_for<'a>(
    all: &'a mut Vec<wire::Override>,
    scope: &str,
) -> Result<&'a mut BTreeMap<String, String>> {
    let mut new = wire::Override::default();
    if scope.contains(['=', '!', '(', '<', '>']) {
        let cause = format!("{scope:?} is neither a node nor labels with their values");
        let labels = Selector::parse_any_name(scope)
            .ok()
            .and_then(|parsed| parsed.as_labels());
        new.labels =
            labels.ok_or_else(|| Failure::usage(cause, "write it as in: --set-for site=brno port=8080"))?;
    } else {
        scope.trim().clone_into(&mut new.node);
    }
    let at = all
        .iter()
        .position(|layer| layer.labels == new.labels && layer.node.eq_ignore_ascii_case(&new.node));
    let at = at.unwrap_or_else(|| {
        all.push(new);
        all.len() - 1
    });
    Ok(&mut all[at].settings)
}

impl Set {
    fn not_set(&self, key: &str) -> Failure {
        Failure::usage(
            format!("{key:?} is not set there"),
            format!("palyra deployment describe {}", self.which.name),
        )
    }

    fn change(&self, spec: &mut wire::DeploymentSpec) -> Result {
        spec.name.clone_from(&self.which.name);
        spec.bundle = self.bundle.clone().unwrap_or(spec.bundle.clone());
        for key in &self.unset {
            let layers = spec
                .overrides
                .iter_mut()
                .map(|layer| &mut layer.settings)
                .chain([&mut spec.settings]);
            if layers.filter_map(|layer| layer.remove(key.trim())).count() == 0 {
                return Err(self.not_set(key));
            }
        }
        for [scope, key] in self.unset_for.as_chunks().0 {
            override_for(&mut spec.overrides, scope)?
                .remove(key.trim())
                .ok_or_else(|| self.not_set(key))?;
        }
        for typed in &self.settings {
            spec.settings.extend([pair(typed, "--set")?]);
        }
        for [scope, typed] in self.set_for.as_chunks().0 {
            override_for(&mut spec.overrides, scope)?.extend([pair(typed, "--set-for LABEL=VALUE")?]);
        }
        let rollout = spec.rollout.get_or_insert_default();
        if self.all || !self.labels.is_empty() {
            rollout.all = self.all;
            rollout.selector = selector(&self.labels);
        }
        self.pace.fill(rollout);
        rollout.zone = zone_name(self.zone.clone().unwrap_or(rollout.zone.clone()))?;
        rollout.timeout_ms = self.deadline.map_or(rollout.timeout_ms, millis);
        Ok(())
    }

    /// The parts of the spec that the user has given, and that are not copied from the latest revision.
    fn stated(&self) -> wire::StatedParts {
        let for_some = self.set_for.iter().chain(&self.unset_for).skip(1).step_by(2);
        let typed = self.settings.iter().chain(&self.unset).chain(for_some);
        let key = |text: &String| text.split('=').next().unwrap_or_default().trim().to_owned();
        wire::StatedParts {
            all: self.replace,
            version: self.bundle.is_some(),
            settings: typed.map(key).collect(),
        }
    }

    pub(super) async fn run(&self, global: &Global, client: &Client) -> Result {
        let request = wire::GetDeploymentRequest {
            name: self.which.name.clone(),
            ..Default::default()
        };
        let stored = match client.get_deployment(request).await {
            Err(error) if error.class == Class::NotFound && self.bundle.is_some() => Default::default(),
            found => super::required(&found?.deployment)?.clone(),
        };
        let mut spec = stored.spec.filter(|_| !self.replace).unwrap_or_default();
        self.change(&mut spec)?;
        crate::shared::teams::require(client, !self.pace.teams.is_empty()).await?;
        let call = async |seen: Option<u32>| {
            let request = wire::SetDeploymentRequest {
                request_id: global.request_id(),
                spec: Some(spec.clone()),
                reason: self.which.reason.clone(),
                dry_run: seen.is_none(),
                expected_revision: Some(stored.revision),
                stated: Some(self.stated()),
            };
            Ok(client.set_deployment(request).await?)
        };
        self.how.run(global, client, call).await
    }
}
