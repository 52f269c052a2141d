//! The HTTP client for the receivers of notifications.
//!
//! A receiver's name is resolved once for each request, and the client connects only to addresses that the egress
//! rules allow. An error names at most the host and port, because the rest of the URL is a secret.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use http::{HeaderValue, Request};
use palyra_control::{ReceiverObject, ReceiverRequest, ReceiverResponse, ReceiverTransport};

use crate::net::outbound::{Client, Trust, certificates};
use crate::services::backup::s3::{Bucket, Settings};
use crate::services::providers;

/// The number of clients that are kept. Each receiver may have its own CA, and replace it any number of times.
const CLIENTS_MAX: usize = 128;
/// The timeout for reading a response's body.
const BODY_WAIT: Duration = Duration::from_secs(2);

/// Sends to receivers, with one client for each CA.
#[derive(Clone, Default)]
pub(crate) struct Http {
    clients: Arc<Mutex<BTreeMap<String, Client>>>,
}

impl Http {
    fn client(&self, ca: &str) -> Result<Client> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(ca) {
            return Ok(client.clone());
        }
        let mut trust = Trust::system("set the receiver again, with --ca for its CA certificate");
        if !ca.is_empty() {
            trust = trust.and(certificates(ca).context("the receiver's CA cannot be used")?);
        }
        let client = Client::new(trust)?;
        if clients.len() >= CLIENTS_MAX {
            clients.clear();
        }
        clients.insert(ca.to_owned(), client.clone());
        Ok(client)
    }

    async fn send(&self, message: ReceiverRequest) -> Result<ReceiverResponse> {
        let (client, route) = (self.client(&message.route.ca)?, &message.route);
        let mut request = Request::post(message.url.as_str());
        for (name, value) in &message.headers {
            let mut value = HeaderValue::from_bytes(value.as_bytes())?;
            value.set_sensitive(true);
            request = request.header(name, value);
        }
        let response = providers::send_on(&client, route, &route.target, request.body(message.body)?).await?;
        let (parts, body) = response.into_parts();
        let (mut pieces, mut body) = (body.into_data_stream(), Vec::new());
        let read = async {
            while body.len() < ReceiverResponse::BODY_MAX
                && let Some(Ok(piece)) = pieces.next().await
            {
                let room = ReceiverResponse::BODY_MAX - body.len();
                body.extend_from_slice(&piece[..piece.len().min(room)]);
            }
        };
        // The status decides, so a body that is slow or cut off is no failure.
        let _ = tokio::time::timeout(BODY_WAIT, read).await;
        Ok(ReceiverResponse {
            status: parts.status.as_u16(),
            retry_after: palyra_openai::retry_after(&parts.headers, SystemTime::now()),
            body,
        })
    }
}

async fn store(object: ReceiverObject) -> Result<()> {
    // Creating a client reads the system's certificates from disk.
    let open = move || {
        let [access_key, secret_key, session_token] = object.keys.each_ref().map(|key| key.as_str());
        let bucket = Bucket::new(Settings {
            endpoint: &object.store.endpoint,
            region: &object.store.region,
            bucket: &object.bucket,
            access_key,
            secret_key,
            session_token,
            virtual_host: object.store.virtual_host,
            ca: &object.route.ca,
        });
        (bucket, object)
    };
    let (bucket, object) = tokio::task::spawn_blocking(open).await?;
    bucket?
        .put_once(object.route, object.headers, &object.key, object.body)
        .await
}

impl ReceiverTransport for Http {
    fn put(&self, object: ReceiverObject) -> BoxFuture<'static, Result<(), String>> {
        // The client's advice is worded for backups.
        let reworded = |cause: String| {
            cause
                .replace("--s3-ca", "--ca")
                .replace("the schedule", "the export")
        };
        Box::pin(async move {
            store(object)
                .await
                .map_err(|error| reworded(format!("{error:#}")))
        })
    }

    fn post(&self, request: ReceiverRequest) -> BoxFuture<'static, Result<ReceiverResponse, String>> {
        let http = self.clone();
        Box::pin(async move { http.send(request).await.map_err(|error| format!("{error:#}")) })
    }
}
