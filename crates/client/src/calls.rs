//! The methods of [`Client`] that make operator calls.
//!
//! Most methods are generated from the table in `crates/proto/calls.txt`, so a new call needs no code in this crate.
//! The submodules contain the methods that have logic of their own. All unary calls share one retry loop, and return
//! the errors of [`crate::Pool::call`].

mod archive;
mod artifacts;
mod backup;
mod browsers;
mod bulk;
mod cluster;
mod long_poll;
mod mcp;
mod models;
mod trust;
mod unary;

pub use bulk::BulkAction;
pub use long_poll::MAX_WAIT_MS;
pub use models::ModelResponse;
pub use unary::MAX_ANSWER;

use crate::client::{Client, Mutation};
use crate::error::Error;

macro_rules! client_methods {
    (
        with_request { $($doc:literal $name:ident $call:ident ($request:ty) -> $response:ty;)* }
        without_request { $($doc0:literal $name0:ident $call0:ident ($request0:ty) -> $response0:ty;)* }
        mutations { $($mutation:ty;)* }
    ) => {
        impl Client {
            $(
                #[doc = $doc]
                pub async fn $name(&self, request: $request) -> Result<$response, Error> {
                    self.call(palyra_proto::calls::$call, request).await
                }
            )*
            $(
                #[doc = $doc0]
                pub async fn $name0(&self) -> Result<$response0, Error> {
                    self.call(palyra_proto::calls::$call0, <$request0>::default()).await
                }
            )*
        }

        $(
            impl Mutation for $mutation {
                fn request_id(&mut self) -> &mut String {
                    &mut self.request_id
                }
            }
        )*
    };
}

palyra_proto::with_client_methods!(client_methods);
