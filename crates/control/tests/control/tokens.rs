//! Tests of API tokens on several replicas: replication lag, last-use times and revocation.

use palyra_control::TokenSecret;
use palyra_proto::access::v1::{CreateTokenRequest, ListTokensRequest, RevokeTokenRequest};
use palyra_state::access::TokenKind;
use palyra_state::cluster::{self, UpdateReplicaAddresses};
use palyra_state::{Actor, Envelope, limits};

use crate::support::{Cluster, fresh_id, quick, soon};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_replica_never_reports_new_token_as_unknown() {
    let (one, _two, three) = Cluster::of_three(quick()).await;
    for replica in cluster::replicas(&one.replica.view()) {
        let announce = UpdateReplicaAddresses {
            replica_id: replica.id,
            addresses: replica.addresses,
            feature_level: limits::FEATURE_LEVEL,
            max_staleness_ms: 0,
        };
        let envelope = Envelope::new(fresh_id(), Actor::Replica { id: replica.id }, announce);
        one.replica.propose(envelope).await.unwrap().reply.unwrap();
    }
    crate::levels::upgrade(&one).await;
    let (caller, name) = (one.operator(), "ci".to_owned());

    one.bus.isolate(3);
    let create = CreateTokenRequest {
        name: name.clone(),
        ..Default::default()
    };
    let made = one.control.create_token(&caller, create).await.unwrap();
    let secret = TokenSecret::parse(TokenKind::Api, &made.secret);
    assert!(three.control.identify(secret).is_err(), "the replica lags");
    let asked = async {
        loop {
            match three.control.identify_confirmed(secret).await {
                Ok(identity) => return identity,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    };
    let (identity, ()) = tokio::join!(biased; soon(asked), async { one.bus.heal() });

    let listed = one
        .control
        .list_tokens(&caller, ListTokensRequest::default())
        .await
        .unwrap();
    assert_ne!(
        listed.tokens[0].last_used_at_ms, 0,
        "it was used at another replica"
    );

    let stream = three.control.accept(&identity, "192.0.2.1:1").unwrap();
    let revoke = RevokeTokenRequest {
        name,
        ..Default::default()
    };
    one.control.revoke_token(&caller, revoke).await.unwrap();
    soon(stream.closed()).await;
    assert_eq!(three.control.identify(secret).unwrap_err().code(), "E0208");
}
