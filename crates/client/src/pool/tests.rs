//! Tests of the order in which a pool tries replicas, and of what its errors say.

use super::*;
use palyra_pki::tls::SeenServer;

fn pool(addresses: &[&str]) -> Pool {
    let tls = crate::connect::enrol_recording(SeenServer::new()).unwrap();
    Pool::new(
        &Endpoints::new(addresses).unwrap(),
        tls,
        ConnectOptions::default(),
    )
}

#[test]
fn endpoints_are_validated_and_deduplicated() {
    let list = Endpoints::parse("a:1, b:2,https://A:1/,,[::1]:3,::1:7441,c").unwrap();
    let read = ["a:1", "b:2", "[::1]:3", "[::1]:7441", "c:7441"];
    assert_eq!(list.as_slice(), read);
    let kept = Endpoints::kept(&["a:".to_owned(), "b:2".to_owned()]).unwrap();
    assert_eq!(
        kept.as_slice(),
        ["b:2"],
        "one that is wrong costs none that is right"
    );
    assert!(Endpoints::kept(&["a:".to_owned()]).is_err());
    for bad in ["", "a:", ":1", "a:0", "a:70000", "a:b"] {
        assert_eq!(
            Endpoints::parse(bad).unwrap_err().class,
            Class::Invalid,
            "{bad:?}"
        );
    }
}

#[test]
fn pool_tries_the_preferred_replica_first_and_the_others_in_random_order() {
    let pool = pool(&["a:1", "b:2", "c:3", "d:4"]);
    pool.inner.preferred.store(2, Ordering::Relaxed);
    let mut seconds = std::collections::BTreeSet::new();
    for _ in 0..200 {
        let order: Vec<usize> = pool.order().iter().map(|(index, _)| *index).collect();
        assert_eq!(order[0], 2);
        let mut sorted = order.clone();
        sorted.sort_unstable();
        assert_eq!(sorted, [0, 1, 2, 3]);
        seconds.insert(order[1]);
    }
    assert_eq!(
        seconds.into_iter().collect::<Vec<_>>(),
        [0, 1, 3],
        "any other may come second"
    );
}

#[tokio::test(start_paused = true)]
async fn mutation_on_an_already_closed_connection_is_reported_as_not_sent() {
    use palyra_proto::access::v1::RemoveOperatorRequest;
    use palyra_proto::access::v1::access_service_client::AccessServiceClient;
    type Opened = std::io::Result<hyper_util::rt::TokioIo<tokio::io::DuplexStream>>;
    let ended = |_: tonic::transport::Uri| async { Opened::Err(std::io::ErrorKind::NotConnected.into()) };
    let endpoint = tonic::transport::Endpoint::from_static("http://r1");
    let pool = pool(&["127.0.0.1:1"]);
    let limits = Limits {
        total: Duration::from_secs(1),
        attempt: Duration::from_secs(1),
    };
    let send = |channel| async move {
        let mut client = AccessServiceClient::new(channel);
        client.remove_operator(RemoveOperatorRequest::default()).await
    };
    for repeat in [Repeat::WithRequestId, Repeat::Once] {
        let channel = endpoint.connect_with_connector_lazy(tower::service_fn(ended));
        *pool.replicas()[0].channel.lock().await = Some(channel);
        let error = pool.call(repeat, limits, send).await.unwrap_err();
        assert_eq!(
            (error.class, error.exit_code()),
            (Class::Unreachable, 4),
            "{repeat:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn connection_error_lists_every_unreachable_replica() {
    let limits = Limits {
        total: Duration::from_millis(200),
        attempt: Duration::from_millis(200),
    };
    let send = |_channel| async { Ok(Response::new(())) };
    let error = pool(&["127.0.0.1:1", "127.0.0.1:2"])
        .call(Repeat::Read, limits, send)
        .await
        .unwrap_err();
    assert_eq!((error.class, error.exit_code()), (Class::Unreachable, 4));
    assert!(
        error.message.contains("127.0.0.1:1") && error.message.contains("127.0.0.1:2"),
        "{error}"
    );
}
