//! Palyra's protobuf messages and gRPC services, generated from `proto/*.proto`, and the table of [`calls`].
//!
//! These are wire types only. The state machine's durable records are separate types in `palyra-state`.
#![allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]

mod archival;
pub mod calls;
mod codec;
mod deployment_fallbacks;
pub mod failed_results;
mod placement;
pub mod redaction;

macro_rules! package {
    ($name:ident, $package:literal) => {
        #[doc = concat!("`", $package, "`.")]
        pub mod $name {
            #[doc = concat!("`", $package, "`.")]
            pub mod v1 {
                tonic::include_proto!($package);
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/packages.rs"));

/// The descriptors of all packages, with comments and options: an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// [`DESCRIPTORS`] without comments and source locations, which take most of the time to decode.
pub const SCHEMA: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/schema.bin"));

/// Converts between a wire message and a record that has the same fields and tags. Returns the default message if the
/// two do not match.
pub fn transcode<T: prost::Message + Default>(from: &impl prost::Message) -> T {
    T::decode(from.encode_to_vec().as_slice()).unwrap_or_default()
}
