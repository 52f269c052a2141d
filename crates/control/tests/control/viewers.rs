//! Tests that no call shows a viewer the network addresses that the journal hides from viewers.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use palyra_control::calls::{self, Handler, Router};
use palyra_control::{Answers, Control, Error, Origin};
use palyra_proto::approval::v1::{GetApprovalRequest, ListApprovalsRequest, WaitApprovalRequest};
use palyra_proto::common::v1::Query;
use palyra_proto::pairing::v1::GetRequestRequest;
use palyra_state::access::Role;
use prost::Message;

use crate::operators::add;
use crate::requests::{VIEWER, origin, request};
use crate::support::{Cluster, Machine, addresses, source};

type Call = Box<dyn Fn(Control, Origin, &[u8]) -> BoxFuture<'static, Result<Vec<u8>, Error>>>;

/// The unary calls by path, from encoded request to encoded reply.
#[derive(Default)]
pub(crate) struct Unary(pub(crate) BTreeMap<&'static str, Call>);

impl Router for Unary {
    fn unary<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, A>,
    ) {
        let call: Call = Box::new(move |control, origin, request| {
            let reply = handler(control, origin, Q::decode(request).unwrap());
            Box::pin(async { reply.await.map(|reply| reply.encode_to_vec()) })
        });
        self.0.insert(path, call);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unary_calls_hide_client_and_peer_addresses_from_viewers() {
    let cluster = Cluster::found().await;
    crate::levels::upgrade(&cluster).await;
    Machine::new("cam").pair_by_ticket(&cluster, 1).await.unwrap();
    let listed = cluster
        .control
        .list_approvals(&VIEWER, ListApprovalsRequest::default())
        .await;
    let id = listed.unwrap().approvals.remove(0).id;
    let request_of = |path: &str| match path.rsplit('.').next().unwrap() {
        "ApprovalService/Get" => request!(GetApprovalRequest, id = &id).encode_to_vec(),
        "ApprovalService/Wait" => request!(WaitApprovalRequest, id = &id, wait_ms = 1).encode_to_vec(),
        "PairingService/GetRequest" => request!(GetRequestRequest, id = &id).encode_to_vec(),
        _ => Vec::new(),
    };
    let mut unary = Unary::default();
    calls::route(&mut unary);
    let hidden = [source(1).address, addresses().peer];
    let mut showing = Vec::new();
    for role in ["viewer", "operator"] {
        let (peer, mut paths) = (add(&cluster, role, role).await, BTreeSet::new());
        for (path, _) in calls::ALL.iter().filter(|(_, needed)| *needed == Role::Viewer) {
            let Some(call) = unary.0.get(path) else { continue };
            let reply = call(cluster.control.clone(), origin(&peer), &request_of(path))
                .await
                .unwrap_or_default();
            if hidden
                .iter()
                .any(|address| String::from_utf8_lossy(&reply).contains(address))
            {
                paths.insert(path.rsplit('.').next().unwrap());
            }
        }
        showing.push(paths);
    }
    assert_eq!(showing[0], BTreeSet::new());
    let expected = [
        "ApprovalService/Get",
        "ApprovalService/List",
        "ApprovalService/Wait",
        "ClusterService/Status",
        "PairingService/GetRequest",
        "PairingService/ListRequests",
    ];
    assert!(
        showing[1].is_superset(&expected.into()),
        "operators see {:?}",
        showing[1]
    );

    let search = request!(ListApprovalsRequest, query = request!(Query, text = &hidden[0]));
    for (caller, hits) in [(&VIEWER, 0), (&cluster.operator(), 1)] {
        let found = cluster
            .control
            .list_approvals(caller, search.clone())
            .await
            .unwrap();
        assert_eq!(found.approvals.len(), hits);
    }
}
