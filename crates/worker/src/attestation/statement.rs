//! Builds the worker's attestation statement. The caller signs it with the node's key.
//!
//! Invariants: the statement has the same digests that tool files are checked against before a run (see the `tools`
//! module); it never claims an egress binding or a hardware quote that it does not include; it has the fields
//! `isolation` and `local` only if the challenge allows them, because older replicas reject unknown fields.

use std::sync::Arc;

use palyra_client::context::read_text;
use palyra_pki::attestation::{QuoteProvider, TestProvider};
use palyra_proto::worker::v1 as wire;
use prost::Message;

use crate::config::Config;
use crate::lease::Shared;
use crate::tools::Digests;
use crate::{Error, Result};

/// A signer that certifies the worker's digests, in the role of a TPM.
pub(crate) type Provider = dyn QuoteProvider + Send + Sync;

/// Loads the configured quote provider, which stands in for a TPM. Only a test provider exists: it signs with a key
/// from a file, and proves nothing about the machine.
///
/// Errors: the key cannot be read.
pub(crate) fn provider(config: &Config) -> Result<Option<Arc<Provider>>> {
    let Some(named) = &config.provider else {
        return Ok(None);
    };
    let path = &named.key;
    let text = read_text(path).map_err(|error| Error::io("read", path, &error))?;
    let key = palyra_pki::KeyPair::from_pem(&text).map_err(|error| {
        crate::config::bad(format!(
            "provider.key: {} is not a P-256 key in PEM: {error}",
            path.display()
        ))
    })?;
    Ok(Some(Arc::new(TestProvider::new(&named.name, key))))
}

/// Encodes the statement that answers `challenge`.
///
/// Errors: the quote provider fails.
pub(crate) fn statement(
    shared: &Shared,
    provider: Option<&Provider>,
    challenge: &wire::Challenge,
    egress: Option<wire::EgressBinding>,
) -> Result<Vec<u8>> {
    let (config, measured) = (&shared.config, shared.measured());
    let digests = &measured.digests;
    let quote = provider
        .map(|provider| quote(provider, digests, challenge))
        .transpose()?;
    let statement = wire::Statement {
        cluster_id: challenge.cluster_id.clone(),
        worker_id: ulid_bytes(&shared.device_id)?.to_vec().into(),
        nonce: challenge.nonce.clone(),
        image: digests.image.to_vec().into(),
        build: digests.build.to_vec().into(),
        artifact: digests.artifact.to_vec().into(),
        supervisor: digests
            .supervisor
            .map(|digest| digest.to_vec())
            .unwrap_or_default()
            .into(),
        evidence: config.evidence.number(),
        egress,
        capabilities: config
            .tools
            .iter()
            .map(|tool| wire::ClaimedCapability {
                name: tool.name.clone(),
                authority: tool.authority.clone(),
                isolation: if challenge.isolation {
                    shared.claims.isolation(tool)
                } else {
                    0
                },
            })
            .collect(),
        sdk_protocol: config.sdk_protocol,
        wit_abi: measured.wit_abi.clone(),
        issued_at_ms: challenge.now_ms,
        expires_at_ms: challenge.now_ms + challenge.max_life_ms,
        slots: config.slots,
        quote,
        local: challenge.isolation && shared.claims.is_local(),
        blobs: challenge.isolation,
    };
    Ok(statement.encode_to_vec())
}

fn quote(provider: &Provider, digests: &Digests, challenge: &wire::Challenge) -> Result<wire::HardwareQuote> {
    let failed = |why: String| Error::internal(format!("there is no quote: {why}"));
    let nonce = <[u8; 32]>::try_from(challenge.nonce.as_ref());
    let nonce = nonce.map_err(|_| failed("the challenge's nonce is not 32 bytes long".to_owned()))?;
    let quote = provider.quote(nonce, [digests.image, digests.build, digests.artifact]);
    let quote = quote.map_err(|error| failed(error.to_string()))?;
    Ok(wire::HardwareQuote {
        provider: quote.provider,
        nonce: quote.nonce.to_vec().into(),
        digests: quote.digests.to_vec().into(),
        signature: quote.signature.into(),
    })
}

/// Parses a ULID into its 16 bytes.
fn ulid_bytes(text: &str) -> Result<[u8; 16]> {
    let id = palyra_types::Id::parse(text).map(palyra_types::Id::to_bytes);
    id.ok_or_else(|| Error::internal(format!("{text:?} is not a device id")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ulid_parses_to_sixteen_bytes() {
        assert_eq!(ulid_bytes("00000000000000000000000001").unwrap()[15], 1);
        assert_eq!(ulid_bytes("7ZZZZZZZZZZZZZZZZZZZZZZZZZ").unwrap(), [255; 16]);
        for bad in [
            "",
            "U0000000000000000000000001",
            "8ZZZZZZZZZZZZZZZZZZZZZZZZZ",
            "0000000000000000000000001",
        ] {
            assert!(ulid_bytes(bad).is_err(), "{bad}");
        }
    }
}
