//! Renews the certificate of the current context, on request or automatically.
//!
//! The key is generated locally and never sent. The old credential works until the new one is saved and first used, so
//! a crash at any point leaves a working credential. Only one command renews at a time, because otherwise one command
//! could invalidate the certificate that another has just saved.

use std::time::Duration;

use palyra_client::context::{claim, write_private};
use palyra_client::{Class, Client, ConnectOptions, Endpoints, fill_random, new_ulid, wall_ms};
use palyra_pki::{Credential, KeyPair};
use palyra_proto::access::v1::{ConfirmCertificateRequest, RenewCertificateRequest};

use super::Session;
use crate::shared::failure::{Failure, Result};
use crate::shared::output::note;
use crate::shared::output::time::{Moment, span};

/// The longest that an automatic renewal may delay a finished command.
const AUTO_RENEW_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to try confirming a new certificate, which a replica may not know about yet.
const CONFIRM_TRIES: u32 = 20;
const CONFIRM_PAUSE: Duration = Duration::from_millis(100);
const UNKNOWN_CERTIFICATE: &str = "E0303";

/// Obtains a certificate for a new key, saves it and confirms it. `None` if another command has renewed the certificate
/// since this one started.
pub(crate) async fn exchange(
    session: &Session,
    request_id: String,
    ttl_ms: u64,
) -> Result<Option<Credential>> {
    let stored = session.stored()?;
    let path = stored.context.credential_path(&stored.home);
    let _claim = claim(&path).await?;
    if stored.context.credential(&stored.home)?.certificates != stored.credential.certificates {
        return Ok(None);
    }
    let key = KeyPair::generate(&mut fill_random).map_err(|error| unusable(&error.to_string()))?;
    let csr = key.make_csr().map_err(|error| unusable(&error.to_string()))?;
    let answer = session
        .client
        .renew_certificate(RenewCertificateRequest {
            request_id,
            csr: csr.into(),
            ttl_ms,
        })
        .await?;
    // Read the file again: its roots may have been updated since the session opened.
    let mine = stored.context.credential(&stored.home)?;
    let trust = mine.trust().map_err(|error| unusable(&error.to_string()))?;
    let chain: Vec<Vec<u8>> = answer.chain.iter().map(|der| der.to_vec()).collect();
    let next = Credential::new(&trust, mine.endpoints.clone(), &chain, &key)
        .and_then(|next| next.with_trust(&trust, mine.trust_generation))
        .map_err(|error| unusable(&error.to_string()))?;
    let text = next.to_json().map_err(|error| unusable(&error.to_string()))?;
    write_private(&path, text.as_bytes())?;
    // The key was generated here, so no copies of this credential exist.
    stored.context.note_copies(&stored.home, false)?;
    confirm(session, &next).await?;
    Ok(Some(next))
}

/// Returns a client of the session's cluster that uses the renewed credential.
pub(crate) fn client_with(session: &Session, next: &Credential) -> Result<Client> {
    let endpoints = Endpoints::kept(&session.stored()?.context.endpoints)?;
    Ok(Client::new(next, Some(endpoints), ConnectOptions::default())?)
}

/// Uses the new certificate once, which invalidates the old one.
async fn confirm(session: &Session, next: &Credential) -> Result {
    let client = client_with(session, next)?;
    let request = ConfirmCertificateRequest {
        request_id: new_ulid(),
    };
    for _ in 0..CONFIRM_TRIES {
        match client.confirm_certificate(request.clone()).await {
            Err(error) if error.code == UNKNOWN_CERTIFICATE => tokio::time::sleep(CONFIRM_PAUSE).await,
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(()),
        }
    }
    // Not confirmed yet: both certificates stay valid until the next write with the new one.
    Ok(())
}

pub(crate) fn unusable(why: &str) -> Failure {
    Failure::local(
        Class::Internal,
        format!("the new certificate is unusable: {why}"),
        "the old certificate works until it expires; try again: palyra operator renew",
    )
}

/// Renews the certificate once two thirds of its lifetime have passed, and returns whether it did. Only warns if
/// renewal fails, or if the credential may have copies that renewal would invalidate.
pub(crate) async fn renew_if_due(session: &Session) -> bool {
    let Ok(stored) = session.stored() else {
        return false;
    };
    let Ok(peer) = stored.credential.identity() else {
        return false;
    };
    let (now, life) = (wall_ms(), peer.not_after_ms.saturating_sub(peer.not_before_ms));
    let left = peer.not_after_ms.saturating_sub(now);
    if left == 0 || left > life / 3 {
        return false;
    }
    if stored.context.may_have_copies(&stored.home) {
        note(&format!(
            "the certificate of {} expires in {}; it is not renewed automatically, because the credential was \
             imported from a file that others may use. To renew it here and invalidate the copies: palyra operator \
             renew",
            peer.id.id(),
            span(left)
        ));
        return false;
    }
    let done = tokio::time::timeout(AUTO_RENEW_TIMEOUT, exchange(session, new_ulid(), 0)).await;
    match done {
        Ok(Ok(None)) => return true,
        Ok(Ok(Some(next))) => {
            let ends = next.identity().map_or(0, |peer| peer.not_after_ms);
            note(&format!(
                "the certificate of {} was renewed; it expires {}",
                peer.id.id(),
                Moment(ends).to_text(now)
            ));
            return true;
        }
        Ok(Err(_)) | Err(_) => note(&format!(
            "the certificate of {} expires in {}, and renewing it failed: palyra operator renew",
            peer.id.id(),
            span(left)
        )),
    }
    false
}
