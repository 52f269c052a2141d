//! Tests of features that work only once every replica supports them: recovering admin access from a replica's machine,
//! and distinct names for intermediate CAs.

use palyra_control::Error;
use palyra_pki::{KeyPair, PeerIdentity};
use palyra_platform as platform;
use palyra_proto::ca::v1::RotateAuthorityRequest;
use palyra_state::cluster::{self, ReplicaStatus, UpdateReplicaAddresses};
use palyra_state::rights::permissions;
use palyra_state::{Actor, Code, Envelope, ca, limits};

use crate::requests::request;
use crate::support::{Cluster, addresses, fresh_id, until};

/// Makes replica `id` announce this build's feature level.
async fn announce_level(one: &Cluster, id: u64) {
    let announce = UpdateReplicaAddresses {
        replica_id: id,
        addresses: addresses(),
        feature_level: limits::FEATURE_LEVEL,
        max_staleness_ms: 0,
    };
    let envelope = Envelope::new(fresh_id(), Actor::Replica { id }, announce);
    one.replica.propose(envelope).await.unwrap().reply.unwrap();
}

/// Makes replica 1 announce this build's feature level, and waits until the leader raises the cluster's level.
pub(crate) async fn upgrade(one: &Cluster) {
    announce_level(one, 1).await;
    until(&one.replica, |view| {
        cluster::cluster(view).is_some_and(|born| born.feature_level == limits::FEATURE_LEVEL)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_replica_gets_a_vote_only_after_it_announces_the_level() {
    let one = Cluster::found().await;
    upgrade(&one).await;
    // The leader handles both in the same passes, so the first has had every chance when the second votes.
    let (_silent, _current) = (one.join("r2").await, one.join("r3").await);
    announce_level(&one, 3).await;
    until(&one.replica, |view| {
        cluster::replica(view, 3).is_some_and(|record| record.status() == ReplicaStatus::Voter)
    })
    .await;
    let members = one.replica.status().members;
    assert_eq!((members.voters, members.learners), ([1, 3].into(), [2].into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_recovery_is_refused_until_all_replicas_support_it() {
    let one = Cluster::found().await;
    let csr = KeyPair::generate(&mut platform::fill_random)
        .unwrap()
        .make_csr()
        .unwrap();
    let request = fresh_id().to_string();
    let recover = || one.control.recover_admin(&request, "ann", "root on r1", &csr);
    let before = one.last_log();
    let Error::Rejected(refused) = recover().await.unwrap_err() else {
        panic!("the cluster has no reason to refuse");
    };
    assert_eq!(refused.kind(), Code::FeatureMissing);
    assert!(
        refused.message().contains("highest that r1 supports"),
        "{refused}"
    );
    assert_eq!(
        one.last_log(),
        before,
        "a replica of the release would stop at it"
    );

    upgrade(&one).await;
    let recovered = recover().await.unwrap();
    assert_eq!(recovered.endpoints, [addresses().node]);
    let ann = PeerIdentity::from_der(&recovered.chain[0]).unwrap();
    assert!(one.control.admit_operator(&ann, permissions::CONFIGURE).is_ok());
    // A retry after a lost response returns the same certificate.
    assert_eq!(recover().await.unwrap().chain, recovered.chain);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn intermediate_cas_get_distinct_names_after_feature_level_upgrade() {
    let one = Cluster::found().await;
    let next = async |number: u32| {
        let operator = one.operator();
        let asked = one
            .control
            .rotate_authorities(&operator, request!(RotateAuthorityRequest, reason = "due"));
        asked.await.unwrap();
        until(&one.replica, |view| {
            ca::active_authority(view, 1).is_some_and(|active| active.number == number)
        })
        .await;
        let active = ca::active_authority(&one.replica.view(), 1).unwrap();
        let name = format!("palyra replica 1 authority {number}");
        let der = active.certificates[0].der.clone();
        der.windows(name.len()).any(|text| text == name.as_bytes())
    };
    assert!(!next(2).await);
    upgrade(&one).await;
    assert!(next(3).await);
}
