//! Checks that the identity files of release 9dfe7bb (`tests/golden`) are read and rewritten byte for byte.

use crate::data_dir::DataDir;
use crate::identity::pair::Pending;
use crate::identity::renewal;

/// Creates a data directory whose file `name` contains `text`.
fn folder(name: &str, text: &str) -> (tempfile::TempDir, DataDir) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("identity")).unwrap();
    std::fs::write(dir.path().join(name), text).unwrap();
    std::fs::write(
        dir.path().join("PALYRA-NODE"),
        include_str!("../../tests/golden/PALYRA-NODE"),
    )
    .unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    (dir, data)
}

fn written(data: &DataDir, name: &str) -> String {
    std::fs::read_to_string(data.dir().join(name)).unwrap()
}

#[test]
fn node_record_from_an_earlier_release_is_rewritten_unchanged() {
    let text = include_str!("../../tests/golden/node.json");
    let (_dir, data) = folder("identity/node.json", text);
    let record = data.record().unwrap().unwrap();
    assert_eq!(record.replicas[2].quic_addr, "127.0.0.1:7463");
    data.set_record(&record).unwrap();
    assert_eq!(written(&data, "identity/node.json"), text);
}

#[test]
fn pending_renewal_from_an_earlier_release_can_be_resumed() {
    let text = include_str!("../../tests/golden/renewal.json");
    let (_dir, data) = folder("identity/renewal.json", text);
    let request = renewal::prepare(&data, &[]).unwrap();
    assert_eq!(request.counter, 2);
    assert_eq!(
        written(&data, "identity/renewal.json"),
        text,
        "the same request again"
    );
    renewal::answered(&data, 2).unwrap();
    assert_eq!(renewal::counter(&data), 2);
}

#[test]
fn pending_pairing_from_an_earlier_release_is_rewritten_unchanged() {
    let text = include_str!("../../tests/golden/pending.json");
    let (_dir, data) = folder("identity/pending.json", text);
    let pending: Pending = data.read_json("identity/pending.json").unwrap().unwrap();
    data.write_json("identity/pending.json", &pending, 0o600).unwrap();
    assert_eq!(written(&data, "identity/pending.json"), text);
}

#[test]
fn passive_replica_keeps_its_format() {
    let text = include_str!("../../tests/golden/passive-replica.json").trim_end();
    let replica: crate::data_dir::KnownReplica = serde_json::from_str(text).unwrap();
    assert!(replica.passive);
    assert_eq!(serde_json::to_string(&replica).unwrap(), text);
}
