//! Tests the list of holders on the page of a secret.

use palyra_proto::vault::v1::{GetSecretResponse, SecretHolder, SecretHolders, VersionHolders};

use crate::{Api, plain};

#[test]
fn page_names_the_holders_and_says_how_many_it_leaves_out() {
    let holder = SecretHolder {
        name: "till-1".to_owned(),
        device_id: "01J00000000000000000DEVJCE".to_owned(),
        offline: true,
        not_updated: "the deployment shop is paused".to_owned(),
        ..SecretHolder::default()
    };
    let versions = vec![VersionHolders {
        version: 2,
        status: "destroyed".to_owned(),
        total: 300,
        nodes: vec![holder],
        ..VersionHolders::default()
    }];
    let response = GetSecretResponse {
        holders: Some(SecretHolders { total: 300, versions }),
        ..GetSecretResponse::default()
    };
    let page = Api::default()
        .with("SecretService/GetSecret", &response)
        .open("secrets/db", "");
    let text = plain(&page["s-holders"]);
    for words in [
        "till-1 Version 2 destroyed yes offline",
        "shop is paused",
        "300 nodes",
        "1 of 300 listed",
    ] {
        assert!(text.contains(words), "{words}: {text}");
    }
}
