//! A program for the `palyra-client` of release 0.2. It is compiled and never run. If it stops compiling, change the
//! client and not this file.
#![allow(dead_code)]

use std::path::Path;
use std::time::Duration;

use palyra_client::{Client, ConnectOptions, Contexts, Error};
use palyra_proto::access::v1::CreateTokenRequest;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::node::v1::ListNodesRequest;

async fn invoke_each_node(home: &Path) -> Result<String, Error> {
    let contexts = Contexts::load(home)?;
    let (_, context) = contexts.select(None)?;
    let client = Client::new(&context.credential(home)?, None, ConnectOptions::default())?;
    let client = client.with_timeout(Duration::from_secs(30));

    let online = ListNodesRequest {
        status: "online".to_owned(),
        ..Default::default()
    };
    for node in client.list_nodes(online).await?.nodes {
        let request = InvokeRequest {
            device_id: node.name,
            capability: "echo".to_owned(),
            payload: "{}".into(),
            ..Default::default()
        };
        let job = client.invoke(request).await?.dispatch.unwrap_or_default();
        let response = client.wait_dispatch(&job.id, 10_000).await?;
        let job = response.dispatch.unwrap_or_default();
        println!("{}: {}", job.state, String::from_utf8_lossy(&job.result));
    }

    let request = CreateTokenRequest {
        name: "ci".to_owned(),
        role: "viewer".to_owned(),
        ttl_ms: 3_600_000,
        ..Default::default()
    };
    Ok(client.create_token(request).await?.secret)
}
