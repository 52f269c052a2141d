//! Converts between the wire's `DeploymentSpec` and the command that sets a deployment.

use std::collections::BTreeMap;

use palyra_bundle::Rules;
use palyra_proto::deployment::v1 as wire;
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_state::bundles::{Content, INSTALL};
use palyra_state::deployments::{Override, Set, Spec, limits};
use palyra_state::{Code, Id, Read, Reject, facts, identity, rollouts};
use prost::Message as _;
use serde_json::Value;

use crate::base::error::Error;
use crate::base::selector::name_of;
use crate::base::{labels, selector};
use crate::domains::bundles;
use crate::domains::work::rollouts::spec::{spec_of, start_of};

type Map = BTreeMap<String, String>;

/// The waves of a deployment that names none.
const WAVES: [&str; 2] = ["1", "25%"];

/// Builds the command, with defaults filled in, names resolved, and settings in their usual spelling.
pub(crate) fn set_of(view: &dyn Read, asked: &wire::DeploymentSpec) -> Result<Set, Error> {
    if asked.encoded_len() > 4 * limits::SPEC_BYTES {
        let cause = format!("they have more than {} bytes", limits::SPEC_BYTES);
        return Err(Error::invalid(
            "settings",
            cause,
            "put large data into the bundle",
        ));
    }
    let Some((bundle, version)) = asked
        .bundle
        .split_once('@')
        .filter(|(_, version)| !["", "latest"].contains(&&*name_of(version)))
    else {
        let next = "write NAME@VERSION; `palyra bundle ls` lists the versions";
        return Err(Error::invalid(
            "bundle",
            "a deployment names one exact version",
            next,
        ));
    };
    let content = bundles::find(view, bundle, version)?.content;
    let rules = Rules::decode(&content.settings);
    let start = start(view, asked)?;
    let overrides = asked
        .overrides
        .iter()
        .map(|layer| override_of(view, &content, &rules, layer));
    let mut overrides = overrides.collect::<Result<Vec<_>, _>>()?;
    overrides.retain(|layer| !layer.settings.is_empty());
    let settings = checked("settings", &content, &rules, &asked.settings)?;
    let mut given = settings.clone();
    given.extend(overrides.iter().flat_map(|layer| layer.settings.clone()));
    if let Some(name) = rules.missing(&given) {
        let cause = format!(
            "{} needs the setting {name}, which has no default",
            content.label()
        );
        return Err(Error::invalid(
            "settings",
            cause,
            format!("add --set {name}=VALUE"),
        ));
    }
    let is_named = asked
        .rollout
        .as_ref()
        .is_some_and(|rollout| !rollout.teams.is_empty());
    // An admin who names no team means the whole fleet, and must not take over a team's deployment unawares.
    let inherits = !is_named && view.teams().is_some();
    let stored = palyra_state::deployments::deployment(view, &name_of(&asked.name)).filter(|_| inherits);
    let spec = Spec {
        teams: stored.map_or(start.selection.teams, |deployment| deployment.teams),
        bundle: content.name,
        version: content.version,
        selector: start.selection.selector,
        pace: start.pace,
        settings,
        overrides,
    };
    Ok(Set {
        name: name_of(&asked.name),
        spec,
        ..Set::default()
    })
}

fn start(view: &dyn Read, asked: &wire::DeploymentSpec) -> Result<rollouts::Start, Error> {
    let mut rollout = asked.rollout.clone().unwrap_or_default();
    // The HTTP API fills in an absent input with `{}`.
    let has_input = !matches!(&rollout.input[..], b"" | b"{}");
    let has_work = has_input || !rollout.capability.is_empty() || !rollout.files.is_empty();
    let refusals = [
        (
            "capability",
            has_work,
            "a deployment only installs its bundle",
            "leave it out",
        ),
        (
            "until_ms",
            rollout.until_ms != 0,
            "a deployment has no time limit",
            "leave out --until",
        ),
        (
            "nodes",
            !rollout.nodes.is_empty(),
            "a deployment cannot name nodes",
            "label them, and use -l SELECTOR",
        ),
        (
            "selector",
            rollout.selector.trim().is_empty() && !rollout.all,
            "no nodes are chosen",
            "add -l SELECTOR or --all",
        ),
    ];
    if let Some((field, _, cause, next)) = refusals.into_iter().find(|(_, applies, ..)| *applies) {
        return Err(Error::invalid(field, cause, next));
    }
    if rollout.waves.is_empty() {
        rollout.waves = WAVES.map(str::to_owned).into();
    }
    INSTALL.clone_into(&mut rollout.capability);
    rollout.until_ms = rollouts::limits::UNTIL_MAX;
    start_of(view, &rollout)
}

fn checked(field: &'static str, content: &Content, rules: &Rules, given: &Map) -> Result<Map, Error> {
    let mut settings = Map::new();
    for (name, value) in given {
        let text = match rules.accept(name.trim(), &value.as_str().into()) {
            Ok(Value::String(text)) => text,
            Ok(other) => other.to_string(),
            Err(why) => {
                let cause = format!("in {}, {}", content.label(), palyra_host::text::shorten(&why));
                let next =
                    "correct it, or remove it with --unset KEY; [settings] in bundle.toml has the rules";
                return Err(Error::invalid(field, cause, next));
            }
        };
        settings.insert(name.trim().to_owned(), text);
    }
    Ok(settings)
}

/// Whether this names a label, and neither a fact nor a negation.
fn is_label(name: &str) -> bool {
    !name.is_empty() && !name.starts_with(facts::PREFIX) && !name.ends_with('!')
}

fn override_of(
    view: &dyn Read,
    content: &Content,
    rules: &Rules,
    asked: &wire::Override,
) -> Result<Override, Error> {
    let labels = labels::trimmed("overrides", &asked.labels)?;
    let node = asked.node.trim();
    if labels.is_empty() == node.is_empty() || !labels.keys().all(|name| is_label(name)) {
        let cause = "each needs either a node, or operator labels with their values";
        return Err(Error::invalid(
            "overrides",
            cause,
            "write it as in: --set-for site=brno port=8080",
        ));
    }
    // The override of a machine that was removed must not block the next change.
    let device_id = match Id::parse(node) {
        None if node.is_empty() => None,
        None if identity::devices_by_name(view, node, None, 1).is_empty() => {
            let cause = format!("the cluster has no node {:?}", palyra_host::text::shorten(node));
            return Err(Reject::new(Code::ConfigNodeMissing, [&cause]).into());
        }
        None => Some(selector::device(view, node)?),
        id => id,
    };
    Ok(Override {
        labels,
        device_id: device_id.map(|id| identity::present_device(view, id)),
        settings: checked("overrides", content, rules, &asked.settings)?,
    })
}

/// The spec that [`set_of`] turns into this one.
pub(crate) fn wire_of(view: &dyn Read, name: &str, spec: &Spec) -> wire::DeploymentSpec {
    let mut rollout = RolloutSpec {
        capability: String::new(),
        input: bytes::Bytes::new(),
        follow_selector: false,
        until_ms: 0,
        ..spec_of(&spec.start(&Content::default()))
    };
    let usual = rollouts::Pace::unlimited();
    if rollout.max_in_flight == usual.max_in_flight {
        rollout.max_in_flight = 0;
    }
    if rollout.silence_ms == usual.silence_ms {
        rollout.silence_ms = 0;
    }
    wire::DeploymentSpec {
        name: name.to_owned(),
        bundle: spec.label(),
        rollout: Some(rollout),
        settings: spec.settings.clone(),
        overrides: spec
            .overrides
            .iter()
            .map(|layer| wire_override(view, layer))
            .collect(),
    }
}

fn wire_override(view: &dyn Read, layer: &Override) -> wire::Override {
    wire::Override {
        labels: layer.labels.clone(),
        node: layer
            .device_id
            .map(|id| selector::name_or_id(view, id))
            .unwrap_or_default(),
        settings: layer.settings.clone(),
    }
}
