//! Starts a rollout in two steps: a form ([`Plan`]), then a preview that the user confirms.
//!
//! Invariants: the start carries the number of nodes that the preview showed, so it never runs on more. An empty
//! selector or list of nodes never means all nodes. Every step carries what the user typed.

mod preview;

use std::collections::BTreeSet;

use palyra_host::schema::Parameter;
use palyra_proto::node::v1::{ListNodesResponse, NodeInfo};
use palyra_proto::rollout::v1::{PreviewRolloutResponse, RolloutChange};
use palyra_types::limits::rollouts::NAMED_NODES;

use super::input::{self, InputField};
use super::table::START_ROLLOUT;
use super::{Outcome, targets};
use crate::pages;
use crate::params::Params;
use crate::view::{Body, Button, Page, Section};
use crate::visit::{Failure, Result, Visit, refusal};
use crate::words::{count, grouped, quoted};

/// How many nodes are asked for their capabilities, which the form then suggests.
const SAMPLE: u32 = 50;

/// An optional text field of the form.
#[derive(Debug)]
pub(crate) struct Setting {
    /// The name of the form field, and of the CLI option.
    pub(crate) name: &'static str,
    /// The field of the API request. Its value is a duration if it ends in `_ms`.
    field: &'static str,
    pub(crate) label: &'static str,
    pub(crate) hint: &'static str,
}

const fn setting(
    name: &'static str,
    field: &'static str,
    label: &'static str,
    hint: &'static str,
) -> Setting {
    Setting {
        name,
        field,
        label,
        hint,
    }
}

/// The number of leading [`SETTINGS`] that are always visible.
const COMMON: usize = 4;
#[rustfmt::skip]
static SETTINGS: [Setting; 12] = [
    setting("waves", "spec.waves", "Waves", "Cumulative sizes, such as 1, 10%, 50%. Default: one wave."),
    setting("max-failures", "spec.max_failures", "Failures allowed",
        "Such as 3 or 5%. Default: 0 with waves or a check."),
    setting("max-in-flight", "spec.max_in_flight", "Nodes at once", "Default: 10,000."),
    setting("soak", "spec.soak_ms", "Soak time", "The wait after each wave, such as 5m."),
    setting("name", "name", "Name", "Default: the capability and a number."),
    setting("check", "spec.check", "Check", "A capability that must succeed after each job."),
    setting("per-label", "spec.per_label", "Limit per label", "site=1 runs one node at a time at each site."),
    setting("until", "spec.until_ms", "Time limit", "How long nodes may wait for their turn. Default: 7d."),
    setting("window", "spec.window", "Time of day", "When jobs may start, such as 22:00-05:00."),
    setting("zone", "spec.zone", "Time zone", "Such as Europe/Prague. Default: UTC."),
    setting("timeout", "spec.timeout_ms", "Job timeout", "Default: 30s, or the capability's own if longer."),
    setting("silence", "spec.silence_ms", "Silence timeout", "How long a node may be away after its job. Default: 1m."),
];
/// The form's other fields.
const FIELDS: [&str; 7] = [
    "scope",
    "ids",
    "selector",
    "nodes",
    "follow",
    "capability",
    "input",
];

/// The form that describes a rollout.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) values: Params,
    /// The nodes that were selected in the node list.
    pub(crate) picked: Params,
    /// Describes `picked`; empty if no nodes were selected.
    pub(crate) picked_label: String,
    pub(crate) capabilities: BTreeSet<String>,
    /// The fields for the parameters of the chosen capability.
    pub(crate) inputs: Vec<InputField>,
    pub(crate) submit: Button,
}

impl Plan {
    pub(crate) fn common(&self) -> &'static [Setting] {
        &SETTINGS[..COMMON]
    }

    pub(crate) fn further(&self) -> &'static [Setting] {
        &SETTINGS[COMMON..]
    }

    pub(crate) fn uses_further(&self) -> bool {
        self.further().iter().any(|setting| self.values.has(setting.name)) || self.values.has("follow")
    }
}

/// Builds the form. Without `scope`, `given` is the selection of the node list: ticked rows, filters, or nothing.
pub(crate) async fn page(visit: &Visit<'_>, given: &Params) -> Result<Page> {
    let values = match given.has("scope") {
        true => typed(given),
        false if given.has("ids") => typed(given).and("scope", "picked"),
        false if given.has("text") || given.has("states") || given.has("team") => {
            matching(visit, given).await?.and("scope", "picked")
        }
        false if given.has("selector") => typed(given).and("scope", "selector"),
        false => typed(given).and("scope", "all"),
    };
    Ok(form(visit, values).await)
}

/// Previews or starts the rollout, or returns to the form. After an error, the user sees the same step again.
pub(super) async fn submit(visit: &Visit<'_>, given: &Params) -> Outcome {
    let entered = typed(given);
    if given.has("edit") {
        return Outcome::Page(form(visit, entered).await);
    }
    let values = match with_whole_input(visit, given).await {
        Ok(values) => values,
        Err(failure) => return Outcome::Page(with_error(form(visit, entered).await, failure)),
    };
    let (mut refused, mut request_id) = (None, visit.request_id.as_str());
    if given.has("max_targets") {
        match start(visit, given).await {
            Ok(id) => return Outcome::Redirect(format!("rollouts/{id}")),
            Err(failure) => refused = Some(failure),
        }
    }
    let may_repeat = refused.as_ref().is_some_and(|it| it.unknown || it.retryable);
    if may_repeat {
        request_id = given.get("request_id");
    }
    let page = match (previewed(visit, &values).await, may_repeat) {
        (Ok(found), _) => preview::page(visit, &values, Some(&found), found.total, request_id),
        // Keep the request id even if no preview is available, so that a second attempt cannot start a second rollout.
        (Err(_), true) => {
            let confirmed = given.get("max_targets").parse().unwrap_or(0);
            preview::page(visit, &values, None, confirmed, request_id)
        }
        (Err(failure), false) => {
            refused.get_or_insert(failure);
            form(visit, entered).await
        }
    };
    Outcome::Page(match refused {
        Some(failure) => with_error(page, failure),
        None => page,
    })
}

fn with_error(mut page: Page, failure: Failure) -> Page {
    page.sections.insert(0, pages::refused(&failure));
    Page {
        refused: failure.class,
        ..page
    }
}

async fn previewed(visit: &Visit<'_>, values: &Params) -> Result<PreviewRolloutResponse> {
    visit
        .ask(
            "RolloutService/PreviewRollout",
            request(values)?.without(&["name"]),
        )
        .await
}

async fn start(visit: &Visit<'_>, given: &Params) -> Result<String> {
    // The API reads 0 as "no limit".
    let confirmed = given.get("max_targets").parse::<u32>().unwrap_or(0).max(1);
    let request = request(given)?
        .and("max_targets", confirmed)
        .and("request_id", given.get("request_id"));
    let started: RolloutChange = visit.ask(START_ROLLOUT.call, request).await?;
    Ok(started.rollout.unwrap_or_default().id)
}

/// Returns the form's values with the generated fields merged into `input`, which the preview then shows and carries.
async fn with_whole_input(visit: &Visit<'_>, given: &Params) -> Result<Params> {
    let values = fixed(given);
    if given.has("max_targets") || input::is_raw(given, input(given)) {
        return Ok(values);
    }
    let parameters = parameters(visit, &values, &sample(visit, &values).await).await;
    Ok(values.with("input", input::json(&parameters, given, input(given))?))
}

/// The parameters of the chosen capability on one node: the first that is named, or else the first that offers it.
async fn parameters(visit: &Visit<'_>, values: &Params, sample: &[NodeInfo]) -> Vec<Parameter> {
    let name = values.get("capability");
    let offers = |node: &&NodeInfo| node.capabilities.iter().any(|it| it.name == name);
    let sampled = sample.iter().find(offers).map(|node| node.device_id.as_str());
    let node = nodes(values).first().copied().or(sampled);
    match node.filter(|_| !name.is_empty()) {
        Some(node) => targets::parameters(visit, node, name).await.unwrap_or_default(),
        None => Vec::new(),
    }
}

/// Some nodes that match the form's selector. Empty if they cannot be listed; the preview reports an invalid selector.
async fn sample(visit: &Visit<'_>, values: &Params) -> Vec<NodeInfo> {
    let request = values.only(&["selector"]).and("limit", SAMPLE);
    let found: Result<ListNodesResponse> = visit.ask("FleetService/ListNodes", request).await;
    found.unwrap_or_default().nodes
}

/// Keeps only the fields of the form.
fn typed(given: &Params) -> Params {
    input::carry(given, fixed(given))
}

/// Keeps only the fields that the form has for every capability.
fn fixed(given: &Params) -> Params {
    let names: Vec<&str> = SETTINGS
        .iter()
        .map(|setting| setting.name)
        .chain(FIELDS)
        .collect();
    given.only(&names)
}

/// Lists the ids of the nodes that match the node list's filters, because a selector cannot express them all.
async fn matching(visit: &Visit<'_>, filters: &Params) -> Result<Params> {
    let request = filters.only(crate::list::FILTERS).and("limit", 1_000);
    let (mut ids, mut after) = (Params::default(), String::new());
    loop {
        let found: ListNodesResponse = visit
            .ask("FleetService/ListNodes", request.with("after", &after))
            .await?;
        ids = found
            .nodes
            .iter()
            .fold(ids, |ids, node| ids.and("ids", &node.device_id));
        after = found.page.unwrap_or_default().next;
        if ids.pairs().count() > NAMED_NODES {
            let cause = format!("more than {} nodes match the search", grouped(NAMED_NODES as u64));
            return Err(refusal("invalid", cause, "filter the nodes by labels only"));
        }
        if after.is_empty() {
            return Ok(ids);
        }
    }
}

async fn form(visit: &Visit<'_>, values: Params) -> Page {
    let sample = sample(visit, &values).await;
    let inputs = input::fields(&parameters(visit, &values, &sample).await, &values);
    let offered = sample.into_iter().flat_map(|node| node.capabilities);
    let picked = values.only(&["ids"]);
    let picked_label = match picked.pairs().count() {
        0 if values.get("scope") != "picked" => String::new(),
        sum => format!("{} from the list", count(sum as u64, "node")),
    };
    let plan = Plan {
        picked,
        picked_label,
        inputs,
        capabilities: offered.map(|capability| capability.name).collect(),
        submit: START_ROLLOUT.control(visit, &Params::default()),
        values,
    };
    let sections = vec![Section::new("Plan", Body::Plan(Box::new(plan)))];
    Page::new("rollouts", START_ROLLOUT.label, Vec::new(), sections).still()
}

fn invalid(cause: impl Into<String>) -> Failure {
    refusal("invalid", cause, "correct the form")
}

/// Splits a list that is separated by commas, semicolons or line breaks.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', ';', '\n'])
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// The sizes of the waves, which may also be separated by spaces.
fn waves(list: &str) -> Vec<String> {
    let list = list.replace(" %", "%");
    items(&list)
        .flat_map(str::split_whitespace)
        .map(str::to_owned)
        .collect()
}

/// The ids or names of the nodes, if the form lists them one by one.
fn nodes(values: &Params) -> Vec<&str> {
    match values.get("scope") {
        "picked" => values
            .pairs()
            .filter(|pair| pair.0 == "ids")
            .map(|pair| pair.1)
            .collect(),
        "nodes" => items(values.get("nodes")).collect(),
        _ => Vec::new(),
    }
}

fn input(values: &Params) -> &str {
    values.get("input").trim_start_matches('\u{feff}')
}

/// Translates the form into a request. The API checks the values, except for those that are converted here.
fn request(values: &Params) -> Result<Params> {
    let mut request = match values.get("scope") {
        "all" => Params::of("spec.all", true),
        "selector" => Params::of("spec.selector", values.get("selector")),
        _ => nodes(values)
            .iter()
            .fold(Params::default(), |all, node| all.and("spec.nodes", node)),
    };
    if request == Params::default() {
        return Err(invalid(
            "no nodes are selected: enter a selector or names, or choose all nodes",
        ));
    }
    if !values.has("capability") {
        return Err(invalid("“Capability” is empty"));
    }
    if !input(values).is_empty() {
        palyra_host::json::parse(input(values).as_bytes())
            .map_err(|cause| invalid(format!("the input is not JSON: {cause}")))?;
    }
    request = request
        .and("spec.capability", values.get("capability"))
        .and("spec.input", input(values))
        .and(
            "spec.follow_selector",
            if values.has("follow") { "true" } else { "" },
        );
    for Setting {
        name, field, label, ..
    } in SETTINGS.iter().filter(|it| values.has(it.name))
    {
        let (value, wrong) = (values.get(name), |cause: &str| {
            invalid(format!("{label}: {cause}"))
        });
        request = match *name {
            "waves" => waves(value)
                .iter()
                .fold(request, |request, size| request.and(field, size)),
            "max-in-flight" => match palyra_host::count::parse(value).map(u32::try_from) {
                Ok(Ok(most @ 1..)) => request.and(field, most),
                _ => return Err(wrong(&format!("{value:?} is not a number above 0"))),
            },
            _ if field.ends_with("_ms") => {
                let duration = palyra_host::duration::parse(value).map_err(|cause| wrong(&cause))?;
                // The API reads 0 as "the default", which only for the soak time is the same.
                if duration.is_zero() && *name != "soak" {
                    return Err(wrong("it cannot be 0"));
                }
                request.and(field, duration.as_millis())
            }
            _ => request.and(field, value),
        };
    }
    Ok(request)
}

/// Writes the CLI command that starts the same rollout.
fn command(values: &Params) -> String {
    let mut words = vec![
        "palyra".to_owned(),
        "rollout start".to_owned(),
        quoted(values.get("capability")),
    ];
    let mut option = |name: &str, value: &str| words.push(format!("--{name} {}", quoted(value)));
    nodes(values).iter().for_each(|node| option("node", node));
    if values.get("scope") == "selector" {
        option("selector", values.get("selector"));
    }
    if !["", "{}"].contains(&input(values)) {
        option("input", input(values));
    }
    for Setting { name, .. } in SETTINGS.iter().filter(|it| values.has(it.name)) {
        match *name {
            "waves" => option(name, &waves(values.get(name)).join(",")),
            "max-in-flight" => match palyra_host::count::parse(values.get(name)) {
                Ok(most) => option(name, &most.to_string()),
                Err(_) => option(name, values.get(name)),
            },
            _ => option(name, values.get(name)),
        }
    }
    words.extend((values.get("scope") == "all").then(|| "--all".to_owned()));
    words.extend(values.has("follow").then(|| "--follow-selector".to_owned()));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(fields: &str) -> Params {
        Params::parse(format!("capability=patch&{fields}").as_bytes())
    }

    #[test]
    fn form_becomes_the_same_request_and_command_however_lists_are_separated() {
        for waves in ["1,10%25", "1,+10+%25,", "1+10%25", "1;10%25"] {
            let values = form(&format!(
                "scope=nodes&nodes=a,%0D%0Ab&selector=unused&waves={waves}&soak=1.5+min&input=%EF%BB%BF[1]"
            ));
            assert_eq!(
                request(&values).unwrap().to_string(),
                "spec.nodes=a&spec.nodes=b&spec.capability=patch&spec.input=%5B1%5D&spec.waves=1&spec.waves=10%25\
                 &spec.soak_ms=90000"
            );
            assert_eq!(
                command(&values),
                "palyra rollout start patch --node a --node b --input '[1]' --waves '1,10%' --soak '1.5 min'"
            );
        }
    }

    #[test]
    fn empty_selection_and_invalid_values_are_refused_by_name() {
        for (fields, cause) in [
            ("", "no nodes are selected"),
            ("scope=selector&selector=+", "no nodes are selected"),
            ("scope=picked&selector=a%3Db", "no nodes are selected"),
            ("scope=nodes&nodes=,", "no nodes are selected"),
            ("scope=all&input={a", "the input is not JSON"),
            ("scope=all&soak=soon", "Soak time: \"soon\""),
            ("scope=all&until=0s", "Time limit: it cannot be 0"),
            ("scope=all&max-in-flight=0", "Nodes at once"),
        ] {
            let refused = request(&form(fields)).unwrap_err();
            assert!(
                refused.message.starts_with(cause),
                "{fields}: {}",
                refused.message
            );
        }
    }
}
