//! Recovery: gets a new certificate at a replica's enrolment port after the old one expired. See
//! docs/design/protocol/recovery.md.
//!
//! Invariants: the server is verified against the node's root CAs before anything is sent; the signed request names the
//! server's certificate, so a man in the middle cannot relay it; an unanswered renewal's key and counter are reused.

use std::sync::Arc;
use std::time::Duration;

use palyra_client::error::{Failure, classify};
use palyra_client::{ConnectError, ConnectErrorKind, ConnectOptions, connect, fill_random};
use palyra_host::error::{Error, Kind, Result};
use palyra_pki::tls::{SeenServer, SharedTrust};
use palyra_pki::transcript::NONCE_LEN;
use palyra_pki::{ChainError, Credential, PeerIdentity, Recovery, sha256};
use palyra_proto::pairing::v1 as wire;
use palyra_proto::pairing::v1::enrol_service_client::EnrolServiceClient;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::data_dir::DataDir;
use crate::identity::credentials::accept;
use crate::identity::renewal::{self, Request};

const CALL: Duration = Duration::from_secs(10);

/// The result of a recovery attempt.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// Recovery succeeded, and the new credential is stored.
    Done,
    /// No replica could serve the request. A retry may succeed.
    Later(Error),
    /// The certificate expired too long ago. Recovery fails until an operator extends the time limit.
    Closed(Error),
    /// Recovery was refused permanently.
    Never(Error),
}

/// A credential that the node can sign a recovery request with.
pub(crate) struct Candidate {
    pub(crate) credential: Credential,
    pub(crate) peer: PeerIdentity,
}

/// Tries each replica in turn, with each credential in `known` (newest first).
pub(crate) async fn recover(data: &DataDir, known: &[Candidate], enrol: &[String]) -> Outcome {
    let held: Vec<[u8; 32]> = known.iter().map(|known| known.peer.spki_sha256).collect();
    let request = match renewal::prepare(data, &held) {
        Ok(request) => request,
        Err(error) => return Outcome::Later(error),
    };
    let mut last = Outcome::Later(unreachable_error("no enrol address is known"));
    let mut refusal = None;
    for address in enrol {
        for with in known {
            last = match one(data, with, &request, address).await {
                Ok(()) => return Outcome::Done,
                // An earlier replica's refusal tells the owner more than this replica's silence.
                Err(Try::Later(error)) => Outcome::Later(refusal.clone().unwrap_or(error)),
                // Try the node's next certificate, because the cluster may consider that one current.
                Err(Try::Unknown(error)) => {
                    refusal = Some(error.clone());
                    last = Outcome::Never(error);
                    continue;
                }
                Err(Try::Closed(error)) => return Outcome::Closed(error),
                Err(Try::Never(error)) => return Outcome::Never(error),
            };
            break;
        }
    }
    last
}

enum Try {
    Later(Error),
    Closed(Error),
    Unknown(Error),
    Never(Error),
}

impl From<Error> for Try {
    fn from(error: Error) -> Self {
        Self::Later(error)
    }
}

async fn one(
    data: &DataDir,
    with: &Candidate,
    request: &Request,
    address: &str,
) -> std::result::Result<(), Try> {
    let trust = with
        .credential
        .trust()
        .map_err(|error| unreachable_error(&error.to_string()))?;
    let seen = SeenServer::new();
    let tls = connect::enrol_trusted_recording(SharedTrust::new(trust.clone()), Arc::clone(&seen))
        .map_err(|error| unreachable_error(&error.to_string()))?;
    let channel = connect::connect(address, &tls, &ConnectOptions::default())
        .await
        .map_err(|error| match error.kind {
            ConnectErrorKind::WrongServer if is_about_time(&error) => {
                unreachable_error(&format!("{error}; set the clock that is wrong"))
            }
            _ => unreachable_error(&error.to_string()),
        })?;
    let end_point = seen
        .end_point()
        .ok_or_else(|| unreachable_error("the server showed no certificate"))?;
    let mut client = EnrolServiceClient::new(channel);
    let hello = answer(client.hello(wire::HelloRequest {})).await?;
    let ask = signed(with, request, &hello, end_point)?;
    let device_id = ask.device_id.clone();
    let recovered = answer(client.recover(ask)).await?;
    let chain: Vec<Vec<u8>> = recovered.chain.iter().map(|der| der.to_vec()).collect();
    let next = accept(&with.credential, &request.key, &chain, &device_id)?;
    renewal::answered(data, recovered.counter)?;
    data.set_credential(&next, true)?;
    renewal::stored(data)?;
    Ok(())
}

fn is_about_time(error: &ConnectError) -> bool {
    error.chain.as_ref().is_some_and(ChainError::is_about_time)
}

fn signed(
    with: &Candidate,
    request: &Request,
    hello: &wire::HelloResponse,
    server_end_point: [u8; 32],
) -> Result<wire::RecoverRequest> {
    let csr = request
        .key
        .make_csr()
        .map_err(|error| unreachable_error(&error.to_string()))?;
    let mut node_nonce = [0; NONCE_LEN];
    fill_random(&mut node_nonce);
    let server_nonce = hello
        .server_nonce
        .as_ref()
        .try_into()
        .map_err(|_| unreachable_error("the server's nonce has the wrong length"))?;
    let device_id = with.peer.id.id();
    // Use the cluster id from the node's own credential, because the id in the server's response is not trusted.
    let recovery = Recovery {
        cluster_id: &with.credential.cluster_id,
        device_id,
        certificate: with.peer.fingerprint,
        server_end_point,
        csr_sha256: sha256(&csr),
        node_nonce,
        server_nonce,
        counter: request.counter,
    };
    let key = with
        .credential
        .key_pair()
        .map_err(|error| unreachable_error(&error.to_string()))?;
    let signature = recovery
        .sign(&key)
        .map_err(|error| unreachable_error(&error.to_string()))?;
    Ok(wire::RecoverRequest {
        device_id: device_id.to_owned(),
        certificate_sha256: with.peer.fingerprint.to_vec().into(),
        csr: csr.into(),
        counter: request.counter,
        node_nonce: node_nonce.to_vec().into(),
        server_nonce: server_nonce.to_vec().into(),
        signature: signature.into(),
        chain: with
            .credential
            .chain()
            .into_iter()
            .flatten()
            .map(Into::into)
            .collect(),
    })
}

async fn answer<T>(
    call: impl Future<Output = std::result::Result<Response<T>, Status>>,
) -> std::result::Result<T, Try> {
    let status = match timeout(palyra_client::link::stretch(CALL), call).await {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) => status,
        Err(_) => return Err(unreachable_error("no answer in time").into()),
    };
    match classify(&status) {
        Failure::Answered(error) => Err(refused(error)),
        Failure::Lost { cause, .. } => Err(unreachable_error(&cause).into()),
    }
}

/// Classifies a replica's rejection of a recovery request.
fn refused(error: palyra_client::Error) -> Try {
    let words = error.to_string();
    let auth = |code: &str, message: String, next: &str| Error::new(Kind::Auth, code, message, next);
    match error.code.as_str() {
        // The node was revoked, or the cluster has deleted its record and certificates.
        "E0301" | "E0302" | "E0304" | "E0320" => Try::Never(auth(
            "N0501",
            format!("this node was revoked ({words})"),
            "ask the operator for a new PIN or ticket, then: palyra node pair --replace",
        )),
        "E0314" => Try::Never(copied(&words)),
        "E0303" | "E0316" => Try::Unknown(over(&words)),
        "E0315" => Try::Closed(Error {
            next: "the agent keeps retrying; an operator can allow more time: palyra device policy \
                --recovery 90d; or pair again: palyra node pair --replace"
                .to_owned(),
            ..over(&words)
        }),
        _ => Try::Later(error.into()),
    }
}

/// The error for an expired certificate that cannot be recovered.
pub(crate) fn over(words: &str) -> Error {
    Error::new(
        Kind::Auth,
        "N0503",
        format!("the certificate of this node has expired, and it cannot recover: {words}"),
        "pair again with a new PIN or ticket: palyra node pair --replace",
    )
}

/// The error for a data directory that is a copy or an old backup: the cluster has seen a newer state.
pub(crate) fn copied(words: &str) -> Error {
    Error::new(
        Kind::Auth,
        "N0801",
        format!("this data directory is a copy of another node's, or an old backup: {words}"),
        "give this machine its own identity: palyra node pair --replace; or ask the operator: palyra device ls",
    )
}

fn unreachable_error(why: &str) -> Error {
    Error::new(
        Kind::Unreachable,
        "N0802",
        format!("the certificate of this node has expired, and no replica was reached to recover it: {why}"),
        "see whether the cluster runs (palyra cluster status); the agent keeps retrying",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(code: &str) -> palyra_client::Error {
        palyra_client::Error::new(palyra_client::Class::Denied, code, "no")
    }

    #[test]
    fn certificate_recovery_gives_up_only_on_permanent_errors() {
        for (code, expected) in [("E0302", "N0501"), ("E0314", "N0801")] {
            let Try::Never(error) = refused(refusal(code)) else {
                panic!("{code} is final");
            };
            assert_eq!(error.code, expected);
        }
        assert!(matches!(refused(refusal("E0316")), Try::Unknown(_)));
        let Try::Closed(late) = refused(refusal("E0315")) else {
            panic!("an operator may change that")
        };
        assert!(
            late.code == "N0503" && late.next.contains("palyra device policy"),
            "{late}"
        );
        assert!(matches!(refused(refusal("E1012")), Try::Later(_)));
    }
}
