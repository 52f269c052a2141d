//! The tools that start no work: nodes, the list of sandboxed tools, search and memory.

use std::collections::BTreeSet;

use palyra_proto::calls;
use palyra_proto::common::v1::{Page, Query};
use palyra_proto::journal::v1::{SearchHit, SearchRequest};
use palyra_proto::memory::v1::{ForgetRequest, RecallRequest, RememberRequest};
use palyra_proto::node::v1::{GetNodeRequest, ListNodesRequest, NodeInfo};
use palyra_proto::worker::v1::{GetPolicyRequest, ListWorkersRequest};
use palyra_state::rights::permissions::MEMORY;
use serde_json::{Value, json};

use super::Exchange;
use super::catalog::Arguments;
use super::message::quoted;
use super::output::{Failure, Outcome, RESULT_MAX, compact, start, time};

/// The most items in a page, and the most notes that `recall` returns.
const LIMIT_MAX: (u32, u32) = (100, 20);

/// Whether a page must be fetched again with fewer items. If so, halves `page.limit`.
fn shrinks(page: &mut Page, items: &Value) -> bool {
    let count = items.as_array().map_or(0, Vec::len);
    let is_too_large = count > 1 && items.to_string().len() > RESULT_MAX;
    if is_too_large {
        page.limit = u32::try_from(count / 2).unwrap_or(1);
    }
    is_too_large
}

fn summary(node: &NodeInfo) -> Value {
    compact(json!({
        "name": node.name, "id": node.device_id, "status": node.status, "cordoned": node.cordon.as_ref().map(|_| true),
        "platform": node.platform, "labels": node.labels,
        "capabilities": node.capabilities.iter().map(|it| &it.name).collect::<Vec<_>>(),
    }))
}

pub(super) async fn list_nodes(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let mut page = Page {
        after: arguments.text("after"),
        limit: arguments.count("limit", 25, LIMIT_MAX.0),
    };
    loop {
        let request = ListNodesRequest {
            page: Some(page.clone()),
            status: arguments.text("status").trim().to_lowercase(),
            query: Some(Query {
                text: arguments.text("text"),
                selector: arguments.text("selector"),
                sort: "name".to_owned(),
                counts: true,
                ..Query::default()
            }),
            ..ListNodesRequest::default()
        };
        let found = exchange.call(calls::LIST_NODES, request).await?;
        let (nodes, info): (Value, _) = (
            found.nodes.iter().map(summary).collect(),
            found.page.unwrap_or_default(),
        );
        if !shrinks(&mut page, &nodes) {
            return Ok(compact(
                json!({"total": info.total, "after": info.next, "untrusted_data": nodes}),
            ));
        }
    }
}

pub(super) async fn node(exchange: &Exchange, name: &str) -> Result<NodeInfo, palyra_control::Error> {
    let request = GetNodeRequest {
        read: None,
        device_id: name.trim().to_owned(),
    };
    Ok(exchange
        .call(calls::GET_NODE, request)
        .await?
        .node
        .unwrap_or_default())
}

/// Adds each item's schema while the schemas fit into a result. `only` selects one item by the argument of that name.
fn with_schemas(items: Vec<(Value, &str)>, arguments: &Arguments, only: &str) -> Result<Vec<Value>, Failure> {
    let (wanted, mut room) = (arguments.text(only), RESULT_MAX);
    let mut shown = Vec::new();
    for (mut item, schema) in items {
        if !wanted.is_empty() && item["name"] != wanted.trim() {
            continue;
        }
        item["input_schema"] = match room.checked_sub(schema.len()) {
            Some(left) => {
                room = left;
                palyra_host::json::parse(schema.as_bytes()).unwrap_or_default()
            }
            None => format!("omitted; call again with the argument {only}").into(),
        };
        shown.push(compact(item));
    }
    if shown.is_empty() && !wanted.is_empty() {
        let cause = format!("there is no {only} {}", quoted(&wanted));
        return Err(Failure::new(
            "E2280",
            &cause,
            &format!("call again without {only} to list them"),
        ));
    }
    Ok(shown)
}

pub(super) async fn describe_node(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let node = node(exchange, &arguments.text("node")).await?;
    let capabilities = node.capabilities.iter().map(|it| {
        let item = json!({
            "name": it.name, "description": it.description, "effect": it.effect,
            "needs_person_at_node": it.local_mediation.then_some(true),
        });
        (item, it.input_schema.as_str())
    });
    let mut about = summary(&node);
    about["status_since"] = json!(time(node.status_since_ms));
    about["facts"] = json!(node.facts);
    about["capabilities"] = with_schemas(capabilities.collect(), arguments, "capability")?.into();
    Ok(json!({"untrusted_data": compact(about)}))
}

pub(super) async fn list_run_tools(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let policy = exchange
        .call(calls::FLEET_POLICY, GetPolicyRequest::default())
        .await?;
    let mut request = ListWorkersRequest {
        query: Some(Query {
            states: vec!["available,busy".to_owned()],
            ..Query::default()
        }),
        ..ListWorkersRequest::default()
    };
    let mut offered = BTreeSet::new();
    loop {
        let found = exchange.call(calls::LIST_WORKERS, request.clone()).await?;
        let attested = found.workers.into_iter().filter_map(|worker| worker.attestation);
        offered.extend(attested.flat_map(|it| it.capabilities).map(|tool| tool.name));
        let after = found.page.unwrap_or_default().next;
        if after.is_empty() {
            break;
        }
        request.page = Some(Page { after, limit: 0 });
    }
    let trusted = policy.policy.unwrap_or_default().capabilities;
    let tools = trusted.iter().map(|it| {
        let item = json!({"name": it.name, "has_worker": offered.contains(&it.name)});
        (item, it.input_schema.as_str())
    });
    Ok(json!({"tools": with_schemas(tools.collect(), arguments, "tool")?}))
}

fn hit(hit: &SearchHit) -> Value {
    let row = hit.row.clone().unwrap_or_default();
    let detail = row
        .detail
        .iter()
        .map(|(name, text)| (name.clone(), start(text, 200)));
    compact(json!({
        "at": time(row.at_ms), "actor": row.actor, "action": row.action, "subject": row.subject,
        "nodes": row.names.values().collect::<Vec<_>>(), "detail": compact(detail.collect()),
        "excerpt": start(&hit.excerpt, 500),
    }))
}

pub(super) async fn search(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let mut page = Page {
        after: arguments.text("after"),
        limit: arguments.count("limit", 10, LIMIT_MAX.0),
    };
    loop {
        let request = SearchRequest {
            read: None,
            page: Some(page.clone()),
            text: arguments.text("query"),
        };
        let found = exchange.call(calls::SEARCH_RECORD, request).await?;
        let hits: Value = found.hits.iter().map(hit).collect();
        if !shrinks(&mut page, &hits) {
            return Ok(compact(json!({
                "count": found.hits.len(), "after": found.page.map(|page| page.next),
                "note": (!found.complete).then_some("the index does not cover the whole journal"),
                "untrusted_data": hits,
            })));
        }
    }
}

pub(super) async fn remember(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let request = RememberRequest {
        request_id: exchange.write(arguments).await?.request_id,
        scope: arguments.text("scope"),
        key: arguments.text("name"),
        text: arguments.text("text"),
        ttl_ms: arguments.millis("ttl_seconds"),
    };
    let change = exchange.call(calls::REMEMBER, request).await?;
    let item = change.item.unwrap_or_default();
    Ok(compact(
        json!({"id": item.id, "scope": item.scope, "replaced": change.forgotten}),
    ))
}

pub(super) async fn recall(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let request = RecallRequest {
        scope: arguments.text("scope"),
        query: arguments.text("query"),
        limit: arguments.count("limit", 5, LIMIT_MAX.1),
        ..RecallRequest::default()
    };
    let found = exchange.call(calls::RECALL, request).await?;
    let (count, mut room) = (found.hits.len(), RESULT_MAX);
    let mut notes = Vec::new();
    for item in found.hits.into_iter().filter_map(|hit| hit.item) {
        let text = start(&item.text, room / (count - notes.len()));
        room -= text.len();
        notes.push(compact(json!({
            "id": item.id, "name": item.key, "text": text, "truncated": (text.len() < item.text.len()).then_some(true),
            "at": time(item.created_at_ms), "author": item.author, "token": item.token, "task": item.task_id,
        })));
    }
    Ok(compact(
        json!({"count": count, "method": found.method, "note": found.note, "untrusted_data": notes}),
    ))
}

pub(super) async fn forget(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    // The API lets viewers delete their own notes, but a viewer's assistant only reads.
    exchange.control.admit_operator(&exchange.origin.peer, MEMORY)?;
    let request = ForgetRequest {
        request_id: exchange.request_id.clone(),
        id: arguments.text("id"),
        ..ForgetRequest::default()
    };
    Ok(json!({"forgotten": exchange.call(calls::FORGET, request).await?.forgotten}))
}
