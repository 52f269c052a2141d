//! Reads the status of the cluster's CAs, and keeps an operator's credential up to date with the trust bundle.
//!
//! The client acknowledges a trust bundle only after it has written the bundle to the credential file.

use std::path::Path;

use palyra_pki::{Credential, TrustBundle, TrustDomain};
use palyra_proto::ca::v1::{StatusRequest, StatusResponse, TrustRequest, TrustResponse};
use palyra_proto::calls;

use crate::client::Client;
use crate::context::{claim, read_credential, write_private};
use crate::error::{Class, Error};

impl Client {
    /// Returns the status of the CAs, listing at most `names` nodes that have not acknowledged the trust bundle.
    pub async fn ca_status(&self, names: u32) -> Result<StatusResponse, Error> {
        self.call(calls::CA_STATUS, StatusRequest { read: None, names })
            .await
    }

    /// Reports the generation of the caller's trust bundle, and returns a newer bundle if there is one.
    pub async fn trust(&self, generation: u64) -> Result<TrustResponse, Error> {
        self.call(calls::OPERATOR_TRUSTS, TrustRequest { generation })
            .await
    }

    /// Updates the credential in `path` to the cluster's trust bundle, and acknowledges the bundle. Returns the new
    /// generation if the credential changed.
    ///
    /// # Errors
    /// Fails if [`Client::trust`] fails, or the file cannot be read or written.
    pub async fn follow_trust(&self, path: &Path) -> Result<Option<u64>, Error> {
        let credential = read_credential(path)?;
        let answer = self.trust(credential.trust_generation).await?;
        if answer.generation <= credential.trust_generation || answer.roots.is_empty() {
            return Ok(None);
        }
        let unusable = |cause: String| {
            let message = format!("the cluster's trust bundle is unusable: {cause}");
            Error::local(Class::Denied, message, "palyra ca status")
        };
        let roots = answer.roots.iter().map(|root| root.to_vec()).collect();
        // Read the file again under the lock: another command may have renewed the certificate during the call.
        let claim = claim(path).await?;
        let credential = read_credential(path)?;
        if credential.trust_generation >= answer.generation {
            return Ok(None);
        }
        let next = updated(&credential, roots, answer.generation).map_err(unusable)?;
        let text = next.to_json().map_err(|error| unusable(error.to_string()))?;
        write_private(path, text.as_bytes())?;
        drop(claim);
        self.trust(answer.generation).await?;
        Ok(Some(answer.generation))
    }
}

fn updated(credential: &Credential, roots: Vec<Vec<u8>>, generation: u64) -> Result<Credential, String> {
    let domain = TrustDomain::new(&credential.trust_domain).map_err(|error| error.to_string())?;
    let trust = TrustBundle::new(&credential.cluster_id, domain, roots).map_err(|error| error.to_string())?;
    credential
        .with_trust(&trust, generation)
        .map_err(|error| error.to_string())
}
