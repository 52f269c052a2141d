//! Tests of reading a journal that has gaps, of journal filters, and of the rows that record denied calls.

use std::any::Any;
use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use palyra_control::calls::{self, Handler, Router};
use palyra_control::{Answers, Error, Event, EventsRequest};
use palyra_proto::cluster::v1::StatusRequest;
use palyra_proto::journal::v1 as wire;
use palyra_state::Actor;
use palyra_state::journal::{self, Denial, RecordDenials};
use prost::Message;

use crate::hands::propose;
use crate::levels::upgrade;
use crate::operators::add;
use crate::requests::origin;
use crate::rollouts_support;
use crate::support::{Cluster, soon, until};

/// Reads the journal to its current end, and returns the reported gaps and the rows.
async fn tail(cluster: &Cluster, request: wire::TailRequest) -> (Vec<wire::Cursor>, Vec<wire::Row>) {
    let mut parts = cluster
        .control
        .tail(origin(&cluster.admin), request)
        .await
        .unwrap();
    let (mut gaps, mut rows) = (Vec::new(), Vec::new());
    while let Some(part) = soon(parts.next()).await {
        let part = part.unwrap();
        gaps.extend(part.gap_first);
        rows.extend(part.rows);
    }
    (gaps, rows)
}

fn actions(rows: &[wire::Row]) -> Vec<&str> {
    rows.iter().map(|row| row.action.as_str()).collect()
}

#[tokio::test]
async fn trimmed_journal_reports_a_gap_but_still_returns_older_audit_rows() {
    let cluster = Cluster::found().await;
    upgrade(&cluster).await;
    let (control, admin) = (&cluster.control, cluster.operator());
    let lower = wire::SetRetentionRequest {
        automatic_rows: 1_000,
        ..Default::default()
    };
    control.set_retention(&admin, lower).await.unwrap();
    for _ in 0..55 {
        let denials = vec![
            Denial {
                caller: "x".to_owned(),
                ..Denial::default()
            };
            20
        ];
        propose(&cluster.replica, Actor::System, RecordDenials { denials }).await;
    }
    let held = journal::last_rows(&cluster.replica.view(), usize::MAX);
    let (gaps, rows) = tail(&cluster, wire::TailRequest::default()).await;
    assert_eq!((gaps.len(), rows[0].action.as_str()), (1, "cluster.genesis"));
    let complete: Vec<_> = rows
        .iter()
        .skip_while(|row| row.cursor != Some(gaps[0]))
        .collect();
    assert!(rows.len() >= held.len() && complete.len() > 900);
    assert!(complete.windows(2).all(|pair| pair[0].hash == pair[1].prev_hash));

    let unharmed = wire::TailRequest {
        action_prefix: "cluster.genesis,journal.".to_owned(),
        ..Default::default()
    };
    let (no_gaps, rows) = tail(&cluster, unharmed).await;
    assert_eq!(
        (no_gaps, actions(&rows)),
        (vec![], vec!["cluster.genesis", "journal.retention_set"])
    );
    let listed = control
        .list_rows(&admin, wire::ListRowsRequest::default())
        .await
        .unwrap();
    assert_eq!(listed.gap_first, Some(gaps[0]));

    let resume = EventsRequest {
        after: Some(held[0].cursor()),
        ..EventsRequest::default()
    };
    let mut events = control.operator_events(&cluster.admin, resume).await.unwrap();
    assert!(matches!(soon(events.next()).await, Some(Ok(Event::Gap { .. }))));
    assert!(matches!(soon(events.next()).await, Some(Ok(Event::Rows { rows, .. })) if rows[0] == held[1]));

    let verified = control
        .verify_journal(&admin, wire::VerifyRequest::default())
        .await
        .unwrap();
    assert!(verified.intact && verified.audit_head.len() == 32, "{verified:?}");
    let status = control
        .cluster_status(&cluster.admin, StatusRequest {})
        .await
        .unwrap();
    assert_eq!(status.journal.unwrap().classes[0].oldest_at_ms, held[0].at_ms);
    assert!(
        status.warnings.iter().any(|warning| warning.starts_with("E1076")),
        "{:?}",
        status.warnings
    );
}

#[tokio::test]
async fn notable_rows_leave_out_routine_ones_and_include_new_changes() {
    let cluster = Cluster::found().await;
    let (control, admin) = (&cluster.control, cluster.operator());
    let shop = cluster.node("shop").await;
    let newest = async |states: &[&str]| {
        let query = palyra_proto::common::v1::Query {
            states: states.iter().map(|state| (*state).to_owned()).collect(),
            descending: true,
            ..Default::default()
        };
        let request = wire::ListRowsRequest {
            query: Some(query),
            ..Default::default()
        };
        control.list_rows(&admin, request).await.unwrap()
    };
    for name in ["anna", "bob"] {
        add(&cluster, name, "viewer").await;
        control.invoke(&admin, shop.invoke("echo", "{}")).await.unwrap();
        let notable = newest(&["notable"]).await.rows;
        assert_eq!(notable[0].subject, name);
        assert_eq!(notable.last().unwrap().action, "cluster.genesis");
        assert_eq!(notable.iter().filter(|row| row.subject == "anna").count(), 1);
        assert!(notable.iter().all(|row| !row.action.starts_with("dispatch.")));
    }
    let jobs = newest(&["dispatch.submitted"]).await;
    assert_eq!(jobs.titles[&jobs.rows[0].subject], "echo");
}

#[tokio::test]
async fn query_on_many_nodes_is_in_the_journal_but_is_not_notable() {
    let (cluster, agents) = rollouts_support::fleet(&["brno"]).await;
    let mut ids = Vec::new();
    for capability in ["echo", "pay"] {
        let mut spec = rollouts_support::all();
        spec.capability = capability.to_owned();
        ids.push(
            rollouts_support::start(&cluster, capability, spec)
                .await
                .unwrap()
                .id,
        );
        agents[0].run("succeeded").await;
        rollouts_support::wait_state(&cluster, capability, "succeeded").await;
    }
    let actions = async |state: &str, id: &str| {
        let query = palyra_proto::common::v1::Query {
            states: vec![state.to_owned()],
            descending: true,
            ..Default::default()
        };
        let request = wire::ListRowsRequest {
            query: Some(query),
            ..Default::default()
        };
        let found = cluster
            .control
            .list_rows(&cluster.operator(), request)
            .await
            .unwrap();
        let rows = found.rows.into_iter().filter(|row| row.subject == id);
        Vec::from_iter(rows.map(|row| row.action))
    };
    let (query, change) = (&ids[0], &ids[1]);
    assert!(
        actions("all", query)
            .await
            .contains(&"rollout.started".to_owned())
    );
    assert!(actions("notable", query).await.is_empty());
    assert_eq!(
        actions("notable", change).await,
        ["rollout.finished", "rollout.started"]
    );
}

#[tokio::test]
async fn journal_filtered_by_node_name_includes_the_nodes_jobs() {
    let cluster = Cluster::found().await;
    let (control, admin) = (&cluster.control, cluster.operator());
    let (shop, other) = (cluster.node("shop").await, cluster.node("other").await);
    for node in [&shop, &other] {
        control.invoke(&admin, node.invoke("echo", "{}")).await.unwrap();
    }
    let (subject, action_prefix) = ("shop".to_owned(), "node.,dispatch.".to_owned());
    let request = wire::ListRowsRequest {
        subject: vec![subject.clone()],
        action_prefix: action_prefix.clone(),
        ..Default::default()
    };
    let rows = control.list_rows(&admin, request).await.unwrap().rows;
    assert_eq!(actions(&rows), ["node.registered", "dispatch.submitted"]);
    assert_eq!(rows[1].names[&shop.device_id.to_string()], "shop");
    let last = wire::TailRequest {
        last: 1,
        subject,
        action_prefix,
        ..Default::default()
    };
    assert_eq!(tail(&cluster, last).await.1, rows[1..]);
}

/// The handlers of the unary calls, by path.
#[derive(Default)]
struct Handlers(BTreeMap<&'static str, Box<dyn Any + Send>>);

impl Router for Handlers {
    fn unary<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, A>,
    ) {
        self.0.insert(path, Box::new(handler));
    }

    fn stream<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        _: &'static str,
        _: Handler<Q, Answers<A>>,
    ) {
    }

    fn duplex<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        _: &'static str,
        _: Handler<BoxStream<'static, Result<Q, Error>>, Answers<A>>,
    ) {
    }
}

#[tokio::test]
async fn repeated_denied_calls_are_summed_in_one_journal_row() {
    let cluster = Cluster::found().await;
    upgrade(&cluster).await;
    let viewer = add(&cluster, "vera", "viewer").await;
    let mut handlers = Handlers::default();
    calls::route(&mut handlers);
    let set: Handler<wire::SetRetentionRequest, wire::SetRetentionResponse> =
        *handlers.0["/palyra.journal.v1.JournalService/SetRetention"]
            .downcast_ref()
            .unwrap();
    for _ in 0..500 {
        let refused = set(cluster.control.clone(), origin(&viewer), Default::default()).await;
        assert_eq!(refused.unwrap_err().code(), "E0206");
    }
    assert!(cluster.control.denied_calls().contains(&("role", 500)));
    until(&cluster.replica, |view| {
        journal::ledger(view, journal::Class::Denial).unwrap().rows > 0
    })
    .await;
    let denied = wire::TailRequest {
        action_prefix: "access.denied".to_owned(),
        ..Default::default()
    };
    let (_, rows) = tail(&cluster, denied).await;
    assert_eq!((rows.len(), rows[0].subject.as_str()), (1, "vera"));
    assert_eq!(rows[0].detail["calls"], "JournalService/SetRetention");
    assert_eq!(rows[0].detail["count"], "500");
}
