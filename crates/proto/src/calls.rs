//! The table of operator calls, generated from `crates/proto/calls.txt`.
//!
//! Each unary call has a [`Call`] constant, named after its handler. Two macros pass the table to a macro of the
//! caller: `with_routes!` for the routes in `palyra-control`, and `with_client_methods!` for `palyra-client`.

use std::any::Any;
use std::marker::PhantomData;
use std::time::Duration;

use prost::Message as _;

use crate::common::v1::{ReadOptions, WriteInfo};

/// Describes a unary call with the request `Q` and the response `A`.
pub struct Call<Q, A> {
    /// The gRPC path: `/package.Service/Method`.
    pub path: &'static str,
    /// Returns the request's `request_id` field. Only mutations have one.
    pub request_id: Option<fn(&mut Q) -> &mut String>,
    /// Returns the request's `read` field, if it has one.
    pub read: Option<fn(&mut Q) -> &mut Option<ReadOptions>>,
    /// Whether the client's read options replace those that the caller put in the request.
    pub overwrite_read: bool,
    /// How long the server may work or wait before it responds. Zero for an ordinary call.
    pub wait: Duration,
    /// Marks the response type.
    pub response: PhantomData<fn() -> A>,
}

/// Defines the items that concern the calls with the option `ends-access`.
macro_rules! endings {
    ($($path:literal $response:ty;)*) => {
        /// The paths of the calls that can end an access.
        pub const ENDINGS: &[&str] = &[$($path),*];

        /// Returns the write in a response, if the call at `path` can end an access.
        pub fn ending<'a>(path: &str, response: &'a mut dyn Any) -> Option<&'a mut WriteInfo> {
            match path {
                $($path => response.downcast_mut::<$response>()?.write.as_mut(),)*
                _ => None,
            }
        }

        /// Like [`ending`], for an encoded response.
        #[must_use]
        pub fn encoded_ending(path: &str, response: &[u8]) -> Option<WriteInfo> {
            match path {
                $($path => <$response>::decode(response).ok()?.write,)*
                _ => None,
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/calls.rs"));
