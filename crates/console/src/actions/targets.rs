//! Looks up the [`Target`] of an action, so that the form can show it before the user confirms.

use palyra_host::schema::{self, Parameter};
use palyra_proto::approval::v1::{ApprovalInfo, GetApprovalResponse, GetGrantResponse};
use palyra_proto::bulk::v1::BulkResponse;
use palyra_proto::cluster::v1::StatusResponse;
use palyra_proto::deployment::v1::DeploymentChange;
use palyra_proto::memory::v1::GetMemoryResponse;
use palyra_proto::node::v1::{GetDeviceResponse, GetNodeResponse};
use palyra_proto::pairing::v1::GetRequestResponse;
use palyra_proto::policy::v1::ExplainPolicyResponse;
use palyra_proto::rollout::v1::GetRolloutResponse;

use super::{Action, input, results};
use crate::charts::Bar;
use crate::pages::deployments;
use crate::params::Params;
use crate::progress::by_state;
use crate::view::{Field, Section, Span, actor, mono, quiet, row, state, text, time};
use crate::visit::{Result, Visit, refusal};
use crate::words::{count, duration, short};

/// If a target's name is longer than this, the user confirms by typing its short id.
const TYPED_MAX: usize = 40;

pub(super) enum Target {
    None,
    /// A target that needs no lookup. The string names the request field that holds its name.
    Named(&'static str),
    Device,
    Worker,
    Capability,
    Pairing,
    Approval,
    Rollout,
    /// A deployment, with the warnings from a dry run of the action.
    Deployment,
    MemoryItem,
    Grant,
    /// A version of a bundle. The fields `name` and `version` identify it.
    Bundle,
    /// A replica. The string names the request field that holds its id.
    Replica(&'static str),
    /// The selected rows of a list, or all rows that match its filters. The string is the singular noun for a row.
    Selection(&'static str),
}

#[derive(Default)]
pub(super) struct Found {
    pub(super) name: String,
    pub(super) to_type: String,
    /// The label of the form's button, if it says more than the action's.
    pub(super) submit_label: Option<String>,
    /// The form's values, with the target identified by id.
    pub(super) given: Params,
    pub(super) sections: Vec<Section>,
    /// The reason why the cluster would reject the action, or empty if none is known.
    pub(super) obstacle: String,
    /// The parameters in the input schema of a capability.
    pub(super) parameters: Vec<Parameter>,
    /// Typed values whose fields cannot be shown, because the schema cannot be read at the moment.
    pub(super) kept: Params,
    /// The scope of an approval, if the approver cannot choose it.
    covers: Option<&'static str>,
}

impl Found {
    /// Returns a placeholder for a target that cannot be looked up at the moment.
    pub(super) fn unseen(given: &Params) -> Found {
        Found {
            to_type: "its name".to_owned(),
            given: given.clone(),
            kept: given.clone(),
            ..Found::default()
        }
    }

    /// Adds the capability's parameters to the form's `payload` field. Returns the request that the form would make.
    pub(super) fn add_inputs(&self, fields: &mut [Field], request: &Params) -> Params {
        let Some(raw) = fields.iter_mut().find(|field| field.name == "payload") else {
            return request.clone();
        };
        raw.inputs = input::fields(&self.parameters, &self.given);
        let whole = input::json(&self.parameters, &self.given, &raw.value);
        if raw.value.is_empty() && raw.inputs.is_empty() {
            "{}".clone_into(&mut raw.value);
        }
        request.with("payload", whole.as_deref().unwrap_or(&raw.value))
    }

    /// Leaves one choice in the form's `scope` field, if the approval has only one.
    pub(super) fn limit_scope(&self, fields: &mut [Field]) {
        let field = fields.iter_mut().find(|field| field.name == "scope");
        if let Some((field, covers)) = field.zip(self.covers) {
            field.options = vec![("once".to_owned(), covers.to_owned())];
        }
    }

    fn new(name: &str, id: &str, given: Params, sections: Vec<Section>) -> Found {
        let can_type =
            (1..=TYPED_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
        let to_type = if can_type { name } else { short(id) }.to_owned();
        Found {
            name: name.to_owned(),
            to_type,
            given,
            sections,
            ..Found::default()
        }
    }

    fn unless(mut self, refused: bool, why: &str) -> Found {
        if refused {
            why.clone_into(&mut self.obstacle);
        }
        self
    }
}

impl Target {
    /// Returns the name of the request field that identifies the target.
    pub(super) fn field(&self) -> &'static str {
        match self {
            Target::None => "",
            Target::Named(field) | Target::Replica(field) => field,
            Target::Device | Target::Capability => "device_id",
            Target::Worker | Target::Pairing | Target::Approval | Target::MemoryItem | Target::Grant => "id",
            Target::Rollout => "rollout",
            Target::Bundle | Target::Deployment => "name",
            Target::Selection(_) => "ids",
        }
    }

    pub(super) async fn find(&self, visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Found> {
        let (field, key) = (self.field(), given.get(self.field()));
        match self {
            Target::None | Target::Named(_) => Ok(Found::new(key, key, given.with(field, key), Vec::new())),
            Target::Device | Target::Worker => {
                let found: GetDeviceResponse = visit
                    .ask("FleetService/GetDevice", Params::of("device_id", key))
                    .await?;
                let device = found.device.unwrap_or_default();
                let facts = vec![
                    ("Id", vec![mono(&device.id)]),
                    ("State", vec![state(&device.status)]),
                    ("Paired", vec![time(device.paired_at_ms)]),
                ];
                Ok(Found::new(
                    &device.name,
                    &device.id,
                    given.with(field, &device.id),
                    vec![Section::facts("Machine", facts)],
                ))
            }
            Target::Replica(_) => {
                let status: StatusResponse = visit.get("ClusterService/Status").await?;
                let replica = status
                    .replicas
                    .iter()
                    .find(|replica| replica.id.to_string() == key);
                let replica = replica.ok_or_else(|| {
                    refusal("not_found", "there is no such replica", "palyra cluster status")
                })?;
                Ok(Found::new(&replica.name, key, given.clone(), Vec::new()))
            }
            Target::Capability => capability(visit, given).await,
            Target::Pairing => pairing(visit, given).await,
            Target::Rollout => rollout(visit, given).await,
            Target::Deployment => deployment(visit, action, given).await,
            Target::Approval => approval(visit, given).await,
            Target::MemoryItem => memory_item(visit, given).await,
            Target::Bundle => {
                let label = format!("{key}@{}", given.get("version"));
                Ok(Found::new(&label, "", given.clone(), Vec::new()))
            }
            Target::Grant => grant(visit, given).await,
            Target::Selection(noun) => selection(visit, action, noun, given).await,
        }
    }
}

async fn capability(visit: &Visit<'_>, given: &Params) -> Result<Found> {
    let found: GetNodeResponse = visit
        .ask("FleetService/GetNode", given.only(&["device_id"]))
        .await?;
    let node = found.node.unwrap_or_default();
    let offered = node
        .capabilities
        .iter()
        .find(|one| one.name == given.get("capability"));
    let offered = offered.ok_or_else(|| {
        refusal(
            "not_found",
            "the node offers no such capability",
            "choose one on the node's page",
        )
    })?;
    let question = Params::of("node", &node.device_id).and("capability", &offered.name);
    let verdict: ExplainPolicyResponse = visit.ask("PolicyService/ExplainPolicy", question).await?;
    let effect = if offered.effect == "once" {
        "never started twice"
    } else {
        "may run again after a lost connection"
    };
    let facts = vec![
        ("Description", vec![text(&offered.description)]),
        (
            "Node",
            vec![
                state(&node.status),
                text("· the job waits until the node reconnects").when(node.status != "online"),
            ],
        ),
        ("Effect", vec![text(effect)]),
        (
            "Time limit",
            vec![text(duration(offered.timeout_ms)).when(offered.timeout_ms > 0)],
        ),
        (
            "Consent",
            vec![text("someone at the machine must allow it").when(offered.local_mediation)],
        ),
    ];
    let parameters = schema::parameters(&offered.input_schema);
    let example = if parameters.is_empty() {
        example(&offered.description)
    } else {
        ""
    };
    let given = given.with("device_id", &node.device_id).and("payload", example);
    let mut found = Found::new(
        &format!("{} on {}", offered.name, node.name),
        "",
        given,
        vec![Section::facts("Capability", facts)],
    );
    found.parameters = parameters;
    Ok(found
        .unless(node.cordon.is_some(), "the node is cordoned")
        .unless(!verdict.allowed, &verdict.reason))
}

/// The parameters in the input schema of a node's capability; empty if it has none.
pub(super) async fn parameters(visit: &Visit<'_>, node: &str, capability: &str) -> Result<Vec<Parameter>> {
    let found: GetNodeResponse = visit
        .ask("FleetService/GetNode", Params::of("device_id", node))
        .await?;
    let mut offered = found.node.unwrap_or_default().capabilities.into_iter();
    let offered = offered.find(|one| one.name == capability).unwrap_or_default();
    Ok(schema::parameters(&offered.input_schema))
}

/// Extracts the example JSON object from a description. Returns `{}` if there is none.
fn example(description: &str) -> &str {
    let between = description
        .find('{')
        .zip(description.rfind('}'))
        .and_then(|(first, last)| description.get(first..=last));
    between
        .filter(|json| serde_json::from_str::<serde_json::Value>(json).is_ok())
        .unwrap_or("{}")
}

/// Describes a pairing request. The check digits are hidden, so the approver must read them from the machine.
async fn pairing(visit: &Visit<'_>, given: &Params) -> Result<Found> {
    let found: GetRequestResponse = visit
        .ask("PairingService/GetRequest", given.only(&["id"]))
        .await?;
    let request = found.request.unwrap_or_default();
    let replaces = "A machine with this id is paired already, and loses its certificates if you approve.";
    let facts = vec![
        (
            "Warning",
            vec![
                Span::State("bad", String::new()).when(request.replaces_device),
                text(replaces).when(request.replaces_device),
            ],
        ),
        ("From", vec![mono(&request.source)]),
        ("Authenticated by", vec![text(&request.method)]),
        (
            "Enrolment key",
            vec![text(&request.enrolment_key).when(!request.enrolment_key.is_empty())],
        ),
        (
            "Labels",
            request
                .labels
                .iter()
                .map(|(name, value)| mono(format!("{name}={value}")))
                .collect(),
        ),
        ("Id", vec![mono(&request.device_id)]),
        ("Expires", vec![Span::Countdown(request.expires_at_ms)]),
    ];
    let found = Found::new(
        &request.device_name,
        &request.id,
        given.with("id", &request.id),
        vec![Section::facts("Machine", facts)],
    );
    Ok(found.unless(
        request.status != "pending_approval",
        &format!("it is {} already", request.status),
    ))
}

/// Describes everything that an approver must see. `expires` shows the deadline for the decision.
pub(crate) fn request_sections(approval: &ApprovalInfo, expires: Span) -> Vec<Section> {
    let prompt = approval.prompt.clone().unwrap_or_default();
    let has_terms = !prompt.terms.is_empty();
    let facts = vec![
        ("Request", vec![text(&prompt.title)]),
        ("Summary", vec![text(&prompt.summary).when(!has_terms)]),
        (
            "Requester's note, not enforced",
            vec![quiet(&prompt.note).when(has_terms)],
        ),
        ("Secrets", vec![text(prompt.secrets.join("; "))]),
        ("Risk", vec![text(&prompt.risk)]),
        ("Requested by", vec![actor(&approval.requested_by)]),
        ("Expires", vec![expires]),
    ];
    let mut sections = vec![Section::facts("Request", facts)];
    if has_terms {
        let terms = prompt.terms.iter().enumerate();
        let rows = terms.map(|(at, term)| row![at; [text(&term.name)], [mono(&term.value)]]);
        sections.push(Section::table(
            if approval.subject == "connection" {
                "What will be allowed"
            } else {
                "What will run"
            },
            &["Setting", "Value"],
            rows.collect(),
        ));
    }
    sections
}

async fn approval(visit: &Visit<'_>, given: &Params) -> Result<Found> {
    let found: GetApprovalResponse = visit.ask("ApprovalService/Get", given.only(&["id"])).await?;
    let approval = found.approval.unwrap_or_default();
    let sections = request_sections(&approval, Span::Countdown(approval.expires_at_ms));
    let mut found = Found::new(
        if approval.rollout.is_empty() {
            &approval.tool
        } else {
            &approval.rollout
        },
        &approval.id,
        given.with("id", &approval.id),
        sections,
    );
    found.covers = match approval.subject.as_str() {
        "schedule" => Some("every run of the schedule, until the schedule changes"),
        "rollout" => Some("this rollout"),
        _ => None,
    };
    Ok(found
        .unless(
            approval.subject == "pairing",
            "a pairing request must be approved with its check digits",
        )
        .unless(
            approval.state != "pending",
            &format!("it is {} already", approval.state),
        ))
}

async fn rollout(visit: &Visit<'_>, given: &Params) -> Result<Found> {
    let found: GetRolloutResponse = visit
        .ask("RolloutService/GetRollout", given.only(&["rollout"]))
        .await?;
    let rollout = found.rollout.unwrap_or_default();
    let counts = rollout.targets.unwrap_or_default();
    let facts = vec![
        ("State", vec![state(&rollout.state), quiet(&rollout.reason)]),
        (
            "Capability",
            vec![mono(rollout.spec.unwrap_or_default().capability)],
        ),
        ("Nodes", vec![text(Bar::in_order(&by_state(&counts)).legend)]),
        (
            "A retry would take",
            vec![text(count(counts.retriable.into(), "node")).when(counts.retriable > 0)],
        ),
    ];
    let given = given.with("rollout", &rollout.id);
    Ok(Found::new(
        &rollout.name,
        &rollout.id,
        given,
        vec![Section::facts("Rollout", facts)],
    ))
}

async fn deployment(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Found> {
    let request = action.request(given).only(&["name", "revision"]);
    let preview: DeploymentChange = visit.ask(action.call, request.and("dry_run", true)).await?;
    let (info, spec) = deployments::required(&preview.deployment)?;
    // A rollback's preview shows the revision that it would add. The cluster refuses it if another one comes first.
    let values = given.with("expected_revision", info.revision.saturating_sub(1));
    let mut found = Found::new(&info.name, "", values, deployments::preview(&preview, "")?);
    if action.name == super::table::ROLLBACK_DEPLOYMENT.name {
        found.submit_label = Some(match given.get("revision").parse::<u32>() {
            Ok(number @ 1..) => format!("Deploy revision {number} ({})", spec.bundle),
            _ => format!("Deploy {} as revision {}", spec.bundle, info.revision),
        });
    }
    Ok(found.unless(!preview.changed, "nothing would change"))
}

async fn memory_item(visit: &Visit<'_>, given: &Params) -> Result<Found> {
    let found: GetMemoryResponse = visit.ask("MemoryService/GetMemory", given.only(&["id"])).await?;
    let item = found.item.unwrap_or_default();
    let name = format!("item {} of {}", short(&item.id), item.scope);
    let sections = vec![Section::text("Text", &item.text)];
    Ok(Found::new(&name, &item.id, given.with("id", &item.id), sections))
}

async fn grant(visit: &Visit<'_>, given: &Params) -> Result<Found> {
    let found: GetGrantResponse = visit.ask("GrantService/Get", given.only(&["id"])).await?;
    let it = found.grant.unwrap_or_default();
    let facts = vec![
        ("State", vec![state(&it.state)]),
        ("Requested", vec![time(it.created_at_ms), actor(&it.requested_by)]),
    ];
    let (name, sections) = (format!("for {}", it.tool), vec![Section::facts("Grant", facts)]);
    Ok(Found::new(&name, &it.id, given.with("id", &it.id), sections))
}

async fn selection(visit: &Visit<'_>, action: &Action, noun: &str, given: &Params) -> Result<Found> {
    let picked = given.only(if given.has("ids") {
        &["ids"]
    } else {
        crate::list::FILTERS
    });
    let all = picked == Params::default();
    let mut preview: BulkResponse = visit
        .ask(
            action.call,
            picked
                .and("all", all)
                .and("dry_run", true)
                .and("reason", "preview"),
        )
        .await?;
    if action.changes_labels() {
        // The labels are typed after the preview, so any target that is not refused may change.
        for one in preview
            .results
            .iter_mut()
            .filter(|one| one.outcome == "unchanged")
        {
            "changed".clone_into(&mut one.outcome);
        }
        let unchanged = preview.outcomes.remove("unchanged").unwrap_or(0);
        *preview.outcomes.entry("changed".to_owned()).or_default() += unchanged;
    }
    let due: Vec<_> = preview
        .results
        .iter()
        .filter(|one| one.outcome == "changed")
        .collect();
    let name = match due.as_slice() {
        [one] => one.name.clone(),
        _ => count(due.len() as u64, noun),
    };
    let given = due
        .iter()
        .fold(given.without(&["ids"]), |given, one| given.and("ids", &one.id));
    let total = preview.page.as_ref().map_or(0, |page| page.total);
    let too_many = format!(
        "{} match: narrow the filter, or use the command line",
        count(total, noun)
    );
    let found = Found::new(&name, "", given, vec![results::outcomes(action, &preview)]);
    Ok(found
        .unless(due.is_empty(), "nothing would change")
        .unless(total > preview.results.len() as u64, &too_many))
}
