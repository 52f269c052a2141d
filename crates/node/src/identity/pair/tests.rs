//! Tests how a node handles the operator's decision, including false responses from the server.

use std::path::Path;
use std::sync::Arc;

use super::*;
use crate::identity::enrol::tests::{Decision, Fake, Lie, Quiet, listener};

async fn pair_at(dir: &Path, method: PairMethod) -> Result<Paired> {
    let config = PairConfig {
        data_dir: dir.to_owned(),
        name: Some("m".to_owned()),
        method,
        wait: Duration::from_millis(400),
        replace: false,
    };
    pair(config, &Quiet).await
}

fn ticket(fake: &Arc<Fake>) -> PairMethod {
    PairMethod::Ticket(fake.ticket.to_text().unwrap())
}

async fn decided(decision: Decision) -> (tempfile::TempDir, Arc<Fake>, Result<Paired>) {
    let (fake, _) = listener(Lie::Nothing).await;
    *fake.decision.lock().unwrap() = decision;
    let dir = tempfile::tempdir().unwrap();
    let paired = pair_at(dir.path(), ticket(&fake)).await;
    (dir, fake, paired)
}

fn is_pending(dir: &Path) -> bool {
    dir.join(PENDING).exists()
}

#[tokio::test]
async fn approved_pairing_stores_the_node_identity() {
    let (dir, fake, paired) = decided(Decision::Approved).await;
    let paired = paired.unwrap();
    assert_eq!(paired.cluster_id, fake.cluster.id);
    let data = DataDir::create(dir.path()).unwrap();
    assert_eq!(data.record().unwrap().unwrap().device_id, paired.device_id);
    assert!(!is_pending(dir.path()));
    let again = pair_at(dir.path(), ticket(&fake)).await.unwrap_err();
    assert_eq!(again.code, "N0105", "{again}");
}

#[tokio::test]
async fn pairing_does_not_store_a_certificate_for_another_machine() {
    for decision in [Decision::OtherDevice, Decision::OtherKey, Decision::OtherCluster] {
        let (dir, fake, paired) = decided(decision).await;
        let error = paired.unwrap_err();
        assert_eq!(
            (error.code.as_str(), error.exit_code()),
            ("N0213", 3),
            "{decision:?}: {error}"
        );
        let data = DataDir::create(dir.path()).unwrap();
        assert!(data.record().unwrap().is_none(), "{decision:?}");
        // The proof is kept, so pairing resumes once the server returns the right certificate.
        *fake.decision.lock().unwrap() = Decision::Approved;
        pair_at(dir.path(), PairMethod::Resume).await.unwrap();
    }
}

#[tokio::test]
async fn pairing_is_discarded_when_rejected_expired_or_unknown() {
    for (decision, code) in [
        (Decision::Rejected, "N0211"),
        (Decision::Expired, "N0212"),
        (Decision::Forgotten, "N0214"),
    ] {
        let (dir, fake, paired) = decided(decision).await;
        let error = paired.unwrap_err();
        assert_eq!(error.code, code, "{error}");
        assert_eq!(error.message.contains("not ours"), code == "N0211", "{error}");
        assert!(
            !is_pending(dir.path()),
            "{decision:?} stands in the way of a new pairing"
        );
        *fake.decision.lock().unwrap() = Decision::Approved;
        pair_at(dir.path(), ticket(&fake)).await.unwrap();
    }
}

#[tokio::test]
async fn pairing_reports_an_unresponsive_replica_as_unreachable() {
    let (dir, fake, paired) = decided(Decision::Silence).await;
    let error = paired.unwrap_err();
    assert_eq!((error.code.as_str(), error.exit_code()), ("N0201", 4), "{error}");
    assert!(is_pending(dir.path()), "the proof is kept");
    *fake.decision.lock().unwrap() = Decision::Approved;
    pair_at(dir.path(), PairMethod::Resume).await.unwrap();
}

#[tokio::test]
async fn interrupted_pairing_resumes_at_new_addresses() {
    let (dir, fake, paired) = decided(Decision::Silence).await;
    paired.unwrap_err();
    *fake.decision.lock().unwrap() = Decision::Approved;
    let here = fake.ticket.endpoints.clone();
    // A bound socket that does not listen refuses connections, and keeps other tests from taking its port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let nobody = closed.local_addr().unwrap();
    let pending = std::fs::read_to_string(dir.path().join(PENDING)).unwrap();
    let moved = pending.replace(&here[0], &nobody.to_string());
    assert_ne!(moved, pending);
    std::fs::write(dir.path().join(PENDING), moved).unwrap();
    assert_eq!(
        pair_at(dir.path(), PairMethod::Resume).await.unwrap_err().code,
        "N0201"
    );
    pair_at(dir.path(), PairMethod::ResumeAt(here)).await.unwrap();
}
