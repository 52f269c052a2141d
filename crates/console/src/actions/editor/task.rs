//! The forms that start a task and that continue one.
//!
//! The form lists the capabilities of a few nodes only. A search shows the form again with other nodes, and keeps the
//! capabilities that are already ticked.

use palyra_proto::model::v1::{ListProjectsResponse, ListProvidersResponse};
use palyra_proto::node::v1::{GetNodeResponse, ListNodesResponse, NodeInfo};
use palyra_proto::task::v1::TaskChange;
use palyra_proto::worker::v1::GetPolicyResponse;
use palyra_types::limits::TASK_TOOLS;
use serde_json::{Value, json};

use super::{
    Choice, Control, Editor, Widget, boxes, choice, choices, control, invalid, is_typed, listed, millis,
    models, optional,
};
use crate::actions::Action;
use crate::actions::table::{CONTINUE_TASK, START_TASK};
use crate::params::Params;
use crate::visit::{Result, Visit};
use crate::words::{count, excerpt, visible};

/// The number of nodes whose capabilities the form lists.
const NODES_SHOWN: u64 = 12;

const MEMORY: [(&str, &str); 4] = [
    ("own", "my memory: recall, remember and forget"),
    ("own-read", "my memory: recall only"),
    ("project", "the project's memory: recall, remember and forget"),
    ("project-read", "the project's memory: recall only"),
];

pub(super) async fn start(visit: &Visit<'_>, given: &Params) -> Result<Editor> {
    let providers: ListProvidersResponse = listed(visit, "ModelService/ListProviders", given).await?;
    let projects: ListProjectsResponse = listed(visit, "ModelService/ListProjects", given).await?;
    let workers: GetPolicyResponse = listed(visit, "WorkerService/GetPolicy", given).await?;
    let mut values = given.clone();
    let offered = models::offered(&providers);
    if !is_typed(given) && !given.has("model") {
        values = values.and("model", offered.first().map_or("", String::as_str));
    }
    let projects = projects.projects.into_iter().map(|project| project.name);
    let projects = optional("automatic", choices(projects.collect(), given, "project"));
    let tools = workers.policy.unwrap_or_default().capabilities.into_iter();
    let tools = choices(tools.map(|tool| tool.name).collect(), given, "tool");
    let about_tools = if tools.is_empty() {
        "The worker policy has no tools yet."
    } else {
        "Each run waits for an approval, which you can give on the task's page."
    };
    let memory = optional("none", MEMORY.map(|(value, label)| choice(value, label)).into());
    let controls = vec![
        control("prompt", "Prompt", Widget::Lines(5), "").required(),
        control(
            "model",
            "Model",
            Widget::Select(choices(offered, given, "model")),
            "",
        ),
        control("memory", "Memory", memory, ""),
        capabilities(visit, &mut values).await,
        control("tool", "Worker tools", boxes(tools), about_tools),
    ];
    let mut editor = Editor::new(visit, &START_TASK, &values, controls);
    editor.more = vec![
        control(
            "instructions",
            "Instructions",
            Widget::Lines(3),
            "The system message.",
        ),
        control(
            "project",
            "Project",
            projects,
            "Choose one if you belong to several.",
        ),
        control("max_turns", "Model calls at most", Widget::Line, "Default: 20."),
        control(
            "deadline",
            "Time limit",
            Widget::Line,
            "Includes waits for approval. Default: 1h.",
        ),
    ];
    if !values.has("model") && editor.submit.off.is_empty() {
        "no provider offers a model".clone_into(&mut editor.submit.off);
    }
    Ok(editor)
}

/// Lists the ticked capabilities, then those of the nodes that match the search. Rewrites the ticked values in
/// `values` to `DEVICE_ID:NAME`, because a link may name the node in another way.
async fn capabilities(visit: &Visit<'_>, values: &mut Params) -> Control {
    let ticked = values.only(&["capability"]);
    *values = values.without(&["capability"]);
    let mut chosen = Vec::new();
    for (at, (_, typed)) in ticked.pairs().enumerate() {
        let mut one = choice(typed, typed);
        if let Some((node, name)) = typed.rsplit_once(':').filter(|_| at < 2 * TASK_TOOLS)
            && let Ok(GetNodeResponse { node: Some(node), .. }) = visit
                .ask("FleetService/GetNode", Params::of("device_id", node))
                .await
        {
            one = choice(
                &format!("{}:{name}", node.device_id),
                &format!("{}:{name}", node.name),
            );
        }
        *values = std::mem::take(values).and("capability", &one.value);
        chosen.push(one);
    }
    let search = values.get("search");
    let request = Params::of(if search.contains('=') { "selector" } else { "text" }, search)
        .and("states", "!gone")
        .and("sort", "name")
        .and("counts", true)
        .and("limit", NODES_SHOWN);
    let (nodes, found) = match visit
        .ask::<ListNodesResponse>("FleetService/ListNodes", request)
        .await
    {
        Err(failure) => (Vec::new(), format!("{}; {}.", failure.message, failure.next)),
        Ok(found) => {
            let total = found.page.unwrap_or_default().total;
            let summary = match total {
                0 if search.is_empty() => "No machine is paired yet. Add one under Approvals.".to_owned(),
                0 => "No node matches.".to_owned(),
                1..=NODES_SHOWN => String::new(),
                _ => format!(
                    "Showing {NODES_SHOWN} of {}. Search to find others.",
                    count(total, "node")
                ),
            };
            (found.nodes, summary)
        }
    };
    let group = |node: &NodeInfo| {
        let offered = node.capabilities.iter().map(|offered| Choice {
            about: visible(&excerpt(&offered.description, 120)),
            ..choice(&format!("{}:{}", node.device_id, offered.name), &offered.name)
        });
        let unticked = offered.filter(|one| chosen.iter().all(|other| other.value != one.value));
        let heading = match node.status.as_str() {
            "online" => node.name.clone(),
            status => format!("{} ({status})", node.name),
        };
        (visible(&heading), unticked.collect())
    };
    let mut groups: Vec<_> = nodes.iter().map(group).collect();
    groups.insert(0, ("Chosen".to_owned(), chosen));
    let hint = format!("{found} The model runs these without an approval, with any input.");
    control(
        "capability",
        "Capabilities",
        Widget::Boxes {
            groups,
            has_search: true,
        },
        hint.trim(),
    )
}

/// Builds the form that continues the task `id`. The new task takes its settings from that one.
pub(crate) fn follow_up(visit: &Visit<'_>, id: &str, given: &Params) -> Editor {
    let prompt = control("prompt", "Your next message", Widget::Lines(3), "").required();
    Editor {
        hidden: Params::of("after", id).and("request_id", &visit.request_id),
        back: String::new(),
        ..Editor::new(visit, &CONTINUE_TASK, given, vec![prompt])
    }
}

fn tools(given: &Params) -> Result<Vec<Value>> {
    let tool = |(field, value): (&str, &str)| {
        Ok(match field {
            "capability" => {
                let (node, name) = value.rsplit_once(':').unwrap_or(("", value));
                json!({ "job": { "device_id": node, "capability": name } })
            }
            "tool" => json!({ "run": { "tool": value } }),
            _ => {
                let scope = match (value.starts_with("project"), given.get("project")) {
                    (false, _) => String::new(),
                    (true, "") => return Err(invalid("Memory", "choose the project under “More options”")),
                    (true, project) => format!("project:{project}"),
                };
                json!({ "memory": { "scope": scope, "read_only": value.ends_with("-read") } })
            }
        })
    };
    given
        .only(&["capability", "tool", "memory"])
        .pairs()
        .map(tool)
        .collect()
}

/// Starts the task, and returns the address of its page.
pub(super) async fn save(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<String> {
    if !given.has("prompt") {
        return Err(invalid("Prompt", "it is empty"));
    }
    // Browsers send a text area's line breaks as CRLF.
    let lines = |field: &str| given.get(field).replace("\r\n", "\n");
    let request = given
        .only(&["request_id", "after", "model", "project", "max_turns"])
        .and("prompt", lines("prompt"))
        .and("instructions", lines("instructions"))
        .and("timeout_ms", millis("Time limit", given.get("deadline"))?)
        .and(Params::JSON, json!({ "tools": tools(given)? }));
    let started: TaskChange = visit.ask(action.call, request).await?;
    Ok(format!("tasks/{}", started.task.unwrap_or_default().id))
}
