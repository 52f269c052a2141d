//! The exact format of a worker's signed attestation [`Statement`], including its egress binding and hardware quote.

use bytes::Bytes;
use prost::Message as _;

/// The prefix of the bytes signed for a statement.
pub const STATEMENT_LABEL: &[u8] = b"palyra worker attestation v1\0";
/// The prefix of the bytes signed for an egress binding.
pub const EGRESS_LABEL: &[u8] = b"palyra egress binding v1\0";
/// The prefix of the bytes signed for a hardware quote.
pub const QUOTE_LABEL: &[u8] = b"palyra hardware quote v1\0";

/// A worker's signed description of what it runs; `palyra.worker.v1.Statement` on the wire.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Statement {
    /// The cluster id, 16 bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub cluster_id: Bytes,
    /// The worker id, 16 bytes.
    #[prost(bytes = "bytes", tag = "2")]
    pub worker_id: Bytes,
    /// The nonce of the open challenge, 32 bytes.
    #[prost(bytes = "bytes", tag = "3")]
    pub nonce: Bytes,
    /// The SHA-256 of the image or root file system that the worker runs from.
    #[prost(bytes = "bytes", tag = "4")]
    pub image: Bytes,
    /// SHA-256 of the worker program.
    #[prost(bytes = "bytes", tag = "5")]
    pub build: Bytes,
    /// The SHA-256 of the set of tools that the worker offers.
    #[prost(bytes = "bytes", tag = "6")]
    pub artifact: Bytes,
    /// SHA-256 of the program that computed the digests; empty for self-reported ones.
    #[prost(bytes = "bytes", tag = "7")]
    pub supervisor: Bytes,
    /// The evidence level that the worker claims.
    #[prost(uint32, tag = "8")]
    pub evidence: u32,
    /// The worker's binding to an egress proxy.
    #[prost(message, optional, tag = "9")]
    pub egress: Option<EgressBinding>,
    /// The tools that the worker offers, sorted by name.
    #[prost(message, repeated, tag = "10")]
    pub capabilities: Vec<ClaimedCapability>,
    /// Version of the SDK's protocol.
    #[prost(uint32, tag = "11")]
    pub sdk_protocol: u32,
    /// Version of the WIT ABI.
    #[prost(string, tag = "12")]
    pub wit_abi: String,
    /// When the statement was made, by the cluster's clock.
    #[prost(uint64, tag = "13")]
    pub issued_at: u64,
    /// When the statement expires (exclusive).
    #[prost(uint64, tag = "14")]
    pub expires_at: u64,
    /// The number of leases that the worker can hold at a time.
    #[prost(uint32, tag = "15")]
    pub slots: u32,
    /// A hardware provider's signed confirmation of the digests.
    #[prost(message, optional, tag = "16")]
    pub quote: Option<HardwareQuote>,
    /// Whether the worker runs on a replica's machine. From feature level 5.
    #[prost(bool, tag = "17")]
    pub local: bool,
    /// Whether the worker can fetch inputs that are blobs. From feature level 5.
    #[prost(bool, tag = "18")]
    pub blobs: bool,
}

impl Statement {
    /// Decodes a statement as the cluster's feature level defines it. Below level 5 the newer fields are skipped,
    /// whatever their wire type, exactly as an older replica skips them.
    pub(super) fn decode_at(has_isolation: bool, encoded: &Bytes) -> Option<Statement> {
        if has_isolation {
            return Statement::decode(encoded.clone()).ok();
        }
        let known = Level4::decode(encoded.clone()).ok()?.encode_to_vec();
        Statement::decode(Bytes::from(known)).ok()
    }
}

/// The fields of a [`Statement`] up to feature level 4. This definition must not change.
#[derive(prost::Message)]
struct Level4 {
    #[prost(bytes = "bytes", tag = "1")]
    cluster_id: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    worker_id: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    nonce: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    image: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    build: Bytes,
    #[prost(bytes = "bytes", tag = "6")]
    artifact: Bytes,
    #[prost(bytes = "bytes", tag = "7")]
    supervisor: Bytes,
    #[prost(uint32, tag = "8")]
    evidence: u32,
    #[prost(message, optional, tag = "9")]
    egress: Option<EgressBinding>,
    #[prost(message, repeated, tag = "10")]
    capabilities: Vec<Level4Capability>,
    #[prost(uint32, tag = "11")]
    sdk_protocol: u32,
    #[prost(string, tag = "12")]
    wit_abi: String,
    #[prost(uint64, tag = "13")]
    issued_at: u64,
    #[prost(uint64, tag = "14")]
    expires_at: u64,
    #[prost(uint32, tag = "15")]
    slots: u32,
    #[prost(message, optional, tag = "16")]
    quote: Option<HardwareQuote>,
}

#[derive(prost::Message)]
struct Level4Capability {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    authority: String,
}

/// A tool that the worker offers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ClaimedCapability {
    /// The tool's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The name of the authority that endorses the tool.
    #[prost(string, tag = "2")]
    pub authority: String,
    /// The number of the [`super::Isolation`] that the worker guarantees for the tool. From feature level 5.
    #[prost(uint32, tag = "3")]
    pub isolation: u32,
}

/// An egress proxy's signed statement that one worker's traffic goes through it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct EgressBinding {
    /// Name of the proxy.
    #[prost(string, tag = "1")]
    pub proxy: String,
    /// The worker id, 16 bytes.
    #[prost(bytes = "bytes", tag = "2")]
    pub worker_id: Bytes,
    /// When the binding becomes valid.
    #[prost(uint64, tag = "3")]
    pub not_before: u64,
    /// When the binding expires (exclusive).
    #[prost(uint64, tag = "4")]
    pub expires_at: u64,
    /// The signature over [`EGRESS_LABEL`] and this message without its signature.
    #[prost(bytes = "bytes", tag = "5")]
    pub signature: Bytes,
}

/// A signed confirmation of a worker's digests, from hardware or a test provider.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HardwareQuote {
    /// Name of the provider.
    #[prost(string, tag = "1")]
    pub provider: String,
    /// The nonce of the enclosing statement.
    #[prost(bytes = "bytes", tag = "2")]
    pub nonce: Bytes,
    /// The image, build and artifact digests, concatenated: 96 bytes.
    #[prost(bytes = "bytes", tag = "3")]
    pub digests: Bytes,
    /// The signature over [`QUOTE_LABEL`] and this message without its signature.
    #[prost(bytes = "bytes", tag = "4")]
    pub signature: Bytes,
}

impl EgressBinding {
    /// The bytes signed after [`EGRESS_LABEL`]: the message without its signature.
    #[must_use]
    pub fn signed_bytes(&self) -> Vec<u8> {
        let mut unsigned = self.clone();
        unsigned.signature = Bytes::new();
        unsigned.encode_to_vec()
    }
}

impl HardwareQuote {
    /// The bytes signed after [`QUOTE_LABEL`]: the message without its signature.
    #[must_use]
    pub fn signed_bytes(&self) -> Vec<u8> {
        let mut unsigned = self.clone();
        unsigned.signature = Bytes::new();
        unsigned.encode_to_vec()
    }
}
