//! Compatibility tests: files from a released build (`golden/`) must parse and serialise unchanged. Their keys belong
//! to a throwaway cluster.
#![allow(clippy::unwrap_used)]

use palyra_pki::{Authority, Credential, Kek, KeyPair, Purpose, layout};

const CLUSTER: &str = "01MAMB7WAGCVPVNRBXXA2PJE0S";

#[test]
fn credential_files_from_a_released_version_round_trip() {
    for text in [
        include_str!("golden/node.json"),
        include_str!("golden/operator.json"),
    ] {
        let credential = Credential::from_json(text).unwrap();
        assert_eq!(credential.cluster_id, CLUSTER);
        assert_eq!(*credential.to_json().unwrap(), text);
    }
}

#[test]
fn encrypted_key_from_a_released_version_still_decrypts() {
    let text = include_str!("golden/kek.key");
    let kek = Kek::from_text(text).unwrap();
    assert_eq!(*kek.to_text(), text);
    let lines = include_str!("golden/authority.key.sealed.txt").lines();
    let digits: String = lines.filter(|line| !line.starts_with('#')).collect();
    let context = layout::authority_context(CLUSTER, 1);
    let key = kek
        .open(Purpose::ReplicaKey, &context, &hex::decode(digits).unwrap())
        .unwrap();
    let certificate = layout::certificates_from_pem(include_str!("golden/authority.pem"))
        .unwrap()
        .remove(0);
    Authority::new(certificate, KeyPair::from_pkcs8(&key).unwrap()).unwrap();
}
