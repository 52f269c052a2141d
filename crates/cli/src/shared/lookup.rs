//! Maps command-line arguments to resource kinds, and lists the resources of a kind.
//!
//! Shell completion, the expansion of id suffixes and the journal's filters use it.

use palyra_client::context::Contexts;
use palyra_client::{Client, ConnectOptions, Endpoints};
use palyra_proto::access::v1::{ListOperatorsRequest, ListTokensRequest};
use palyra_proto::approval::v1::{ListApprovalsRequest, ListGrantsRequest};
use palyra_proto::browser::v1::ListBrowsersRequest;
use palyra_proto::common::v1::Query;
use palyra_proto::dispatch::v1::ListRequest;
use palyra_proto::node::v1::{ListDevicesRequest, ListNodesRequest};
use palyra_proto::pairing::v1::{ListCodesRequest, ListRequestsRequest};
use palyra_proto::rollout::v1::ListRolloutsRequest;
use palyra_proto::run::v1::{ListLeasesRequest, ListRunsRequest};
use palyra_proto::task::v1::ListTasksRequest;
use palyra_proto::worker::v1::ListWorkersRequest;

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::pages::ALL;

/// The kind of resource that an argument refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Approval,
    Browser,
    Capability,
    Code,
    Context,
    Deployment,
    Device,
    Grant,
    Job,
    Lease,
    Node,
    Operator,
    Pairing,
    Receiver,
    Replica,
    Rollout,
    Run,
    Schedule,
    Secret,
    Session,
    Task,
    Team,
    Token,
    Tool,
    Worker,
}

impl Kind {
    /// The kind of the argument `name` of the command `path`. `None` if it does not refer to an existing resource.
    pub(crate) fn of(path: &[&str], name: &str) -> Option<Kind> {
        let noun = path.first().copied().unwrap_or_default();
        let verb = path.get(1).copied().unwrap_or_default();
        Some(match (noun, name) {
            (_, "context") | ("context", "name") => Kind::Context,
            ("operator", "name") if verb != "add" => Kind::Operator,
            ("journal", "actor") | ("token", "operator") | ("policy", "principal") => Kind::Operator,
            ("token", "name") if verb != "create" => Kind::Token,
            ("schedule", "name") if verb != "create" => Kind::Schedule,
            ("notify", "name") if verb != "create" => Kind::Receiver,
            (_, "team" | "teams") | ("team", "to") => Kind::Team,
            ("deployment", "name") => Kind::Deployment,
            ("secret", "name") => Kind::Secret,
            ("journal", "subject") => Kind::Device,
            // Jobs that wait for consent are listed by the node itself, so the cluster cannot look them up.
            ("node", "id") => return None,
            ("node" | "policy" | "rollout", "capability") | ("rollout", "check") => Kind::Capability,
            (_, "rollout") => Kind::Rollout,
            (_, "node") => Kind::Node,
            (_, "device") => Kind::Device,
            (_, "worker") => Kind::Worker,
            ("cluster", "to") | (_, "replica") => Kind::Replica,
            ("session", "id") => Kind::Session,
            ("browser", "id") => Kind::Browser,
            ("job", "id") => Kind::Job,
            ("run", "id") => Kind::Run,
            ("task", "id") => Kind::Task,
            ("lease", "id") => Kind::Lease,
            ("approval", "id") => Kind::Approval,
            ("grant", "id") | ("run", "grant") => Kind::Grant,
            ("pairing", "id") => Kind::Pairing,
            ("pairing", "code") => Kind::Code,
            (_, "tool") => Kind::Tool,
            _ => return None,
        })
    }
}

/// An existing resource, such as a node or a job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Resource {
    /// The full id, or empty for a resource that has only a name.
    pub(crate) id: String,
    /// The display name. It may be empty, and need not be unique.
    pub(crate) name: String,
    /// A short description, shown next to the completion candidate.
    pub(crate) about: String,
}

fn known(id: String, name: String, about: String) -> Resource {
    Resource { id, name, about }
}

fn named(name: String, about: &str) -> Resource {
    known(String::new(), name, about.to_owned())
}

/// Builds a client for lookups. Unlike a `Session`, it writes no files and prints nothing.
pub(crate) fn client(
    context: Option<&str>,
    endpoints: Option<&str>,
    cacert: Option<&std::path::Path>,
) -> Result<Client> {
    if let Some((client, _)) = crate::shared::bearer::client(context, endpoints, cacert)? {
        return Ok(client);
    }
    let home = Global::home()?;
    let contexts = Contexts::load(&home)?;
    let (_, context) = contexts.select(context)?;
    let endpoints = match endpoints {
        Some(given) => Endpoints::parse(given)?,
        None => Endpoints::kept(&context.endpoints)?,
    };
    let credential = context.credential(&home)?;
    Ok(Client::new(
        &credential,
        Some(endpoints),
        ConnectOptions::default(),
    )?)
}

/// Lists the saved contexts. Needs no cluster.
pub(crate) fn contexts() -> Result<Vec<Resource>> {
    let contexts = Contexts::load(&Global::home()?)?.contexts;
    let rendered = contexts
        .into_iter()
        .map(|(name, context)| named(name, &context.endpoints.join(",")));
    Ok(rendered.collect())
}

/// Fetches all pages of a list, and maps each entry to a `Resource`.
macro_rules! all {
    ($client:ident.$list:ident($request:ident { $($field:ident: $value:expr),* }).$items:ident,
        |$item:ident| $known:expr) => {
        ALL.all(async |page| {
            let request = $request {
                $($field: $value,)*
                page: Some(page),
                ..$request::default()
            };
            let answer = $client.$list(request).await?;
            let items = answer.$items.into_iter().map(|$item| $known).collect();
            Ok((items, answer.page, answer.read.into()))
        })
        .await?
        .0
    };
}

/// Returns the devices whose name or id contains `text`, and possibly others, without listing the whole fleet.
pub(crate) async fn devices_like(client: &Client, text: &str) -> Result<Vec<Resource>> {
    let query = Query {
        text: text.to_owned(),
        ..Query::default()
    };
    Ok(all!(
        client
            .list_devices(ListDevicesRequest {
                status: "all".to_owned(),
                query: Some(query.clone())
            })
            .devices,
        |one| known(one.id, one.name, one.status)
    ))
}

async fn tasks(client: &Client) -> Result<Vec<Resource>> {
    Ok(all!(client.list_tasks(ListTasksRequest {}).tasks, |task| known(
        task.id,
        String::new(),
        task.state
    )))
}

async fn browsers(client: &Client) -> Result<Vec<Resource>> {
    Ok(all!(
        client.list_browsers(ListBrowsersRequest { all: true }).browsers,
        |it| known(it.id, String::new(), format!("{} {}", it.state, it.url))
    ))
}

async fn rollouts(client: &Client) -> Result<Vec<Resource>> {
    let mut found: Vec<Resource> = all!(client.list_rollouts(ListRolloutsRequest {}).rollouts, |it| known(
        it.id, it.name, it.state
    ));
    found.reverse();
    Ok(found)
}

/// Lists all resources of `kind`, oldest first if they have a creation time.
pub(crate) async fn list(client: &Client, kind: Kind) -> Result<Vec<Resource>> {
    let every = || "all".to_owned();
    Ok(match kind {
        Kind::Context => contexts()?,
        Kind::Node => all!(client.list_nodes(ListNodesRequest {}).nodes, |node| known(
            node.device_id,
            node.name,
            node.status
        )),
        Kind::Device => all!(
            client
                .list_devices(ListDevicesRequest { status: every() })
                .devices,
            |one| known(one.id, one.name, one.status)
        ),
        Kind::Worker => all!(client.list_workers(ListWorkersRequest {}).workers, |one| known(
            one.id,
            one.name,
            one.lifecycle
        )),
        Kind::Job => all!(client.list_dispatches(ListRequest {}).dispatches, |job| {
            known(job.id, String::new(), format!("{} {}", job.capability, job.state))
        }),
        Kind::Run => all!(client.list_runs(ListRunsRequest {}).runs, |run| known(
            run.id,
            String::new(),
            format!("{} {}", run.tool, run.state)
        )),
        Kind::Rollout => rollouts(client).await?,
        Kind::Browser => browsers(client).await?,
        Kind::Task => tasks(client).await?,
        Kind::Lease => all!(
            client.list_leases(ListLeasesRequest { state: every() }).leases,
            |lease| known(lease.id, String::new(), format!("{} {}", lease.tool, lease.state))
        ),
        Kind::Approval => all!(
            client
                .list_approvals(ListApprovalsRequest { state: every() })
                .approvals,
            |one| known(
                one.id,
                String::new(),
                format!("{}, {}", one.prompt.unwrap_or_default().title, one.state)
            )
        ),
        Kind::Grant => all!(client.list_grants(ListGrantsRequest {}).grants, |grant| {
            known(grant.id, String::new(), format!("{} {}", grant.tool, grant.state))
        }),
        Kind::Pairing => all!(
            client.list_requests(ListRequestsRequest {}).requests,
            |one| known(one.id, one.device_name, one.status)
        ),
        Kind::Code
        | Kind::Deployment
        | Kind::Operator
        | Kind::Receiver
        | Kind::Schedule
        | Kind::Secret
        | Kind::Session
        | Kind::Team
        | Kind::Token
        | Kind::Replica
        | Kind::Capability
        | Kind::Tool => short_list(client, kind).await?,
    })
}

/// Lists the resources of a kind that needs no pagination, or that is derived from another list.
async fn short_list(client: &Client, kind: Kind) -> Result<Vec<Resource>> {
    Ok(match kind {
        Kind::Code => {
            let answer = client.list_codes(ListCodesRequest::default()).await?;
            let codes = answer.codes.into_iter();
            codes
                .map(|code| known(code.id, format!("C{}", code.number), code.device_name))
                .collect()
        }
        Kind::Operator => {
            let answer = client.list_operators(ListOperatorsRequest::default()).await?;
            let all = answer.operators.into_iter();
            all.map(|one| named(one.name, &one.role)).collect()
        }
        Kind::Session => {
            let all = client.list_sessions(Default::default()).await?.sessions;
            Vec::from_iter(
                all.into_iter()
                    .map(|one| known(one.id, String::new(), one.operator)),
            )
        }
        Kind::Deployment => {
            let all = client.list_deployments(Default::default()).await?.deployments;
            all.into_iter().map(|one| named(one.name, &one.state)).collect()
        }
        Kind::Receiver => {
            let all = client.list_receivers(Default::default()).await?.receivers;
            all.into_iter().map(|one| named(one.name, &one.state)).collect()
        }
        Kind::Schedule => {
            let all = client.list_schedules(Default::default()).await?.schedules;
            all.into_iter().map(|one| named(one.name, &one.state)).collect()
        }
        Kind::Secret => {
            let secrets = client.list_secrets(Default::default()).await?.secrets;
            secrets.into_iter().map(|one| named(one.name, "")).collect()
        }
        Kind::Team => {
            let all = client.list_teams(Default::default()).await?.teams;
            all.into_iter().map(|one| named(one.name, "")).collect()
        }
        Kind::Token => {
            let answer = client.list_tokens(ListTokensRequest::default()).await?;
            let all = answer.tokens.into_iter();
            all.map(|one| named(one.name, &one.role)).collect()
        }
        Kind::Replica => {
            let replicas = client.status().await?.replicas.into_iter();
            let live = replicas.filter(|replica| replica.status != "removed");
            live.map(|replica| named(replica.name, &replica.role)).collect()
        }
        Kind::Capability => {
            let nodes = all!(client.list_nodes(ListNodesRequest {}).nodes, |node| {
                let offered = node.capabilities.into_iter();
                offered.map(|one| named(one.name, &node.name)).collect::<Vec<_>>()
            });
            nodes.into_iter().flatten().collect()
        }
        _ => {
            let workers = all!(client.list_workers(ListWorkersRequest {}).workers, |worker| {
                let tools = worker.attestation.unwrap_or_default().capabilities.into_iter();
                tools
                    .map(|tool| named(tool.name, &worker.name))
                    .collect::<Vec<_>>()
            });
            workers.into_iter().flatten().collect()
        }
    })
}
