//! One request of a signed-in operator, and the way from a page to the cluster.

use bytes::Bytes;
use futures::future::BoxFuture;
use palyra_proto::cluster::v1::FleetCounts;
use palyra_proto::common::v1::ErrorDetail;
use palyra_state::access::Role;

use crate::params::Params;
use crate::settings::Settings;

/// A refusal, as the API tells it.
pub type Failure = Box<ErrorDetail>;
pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// The operators' calls, made in the visitor's name. A call is named `Service/Method`.
pub trait Calls: Sync {
    /// The encoded answer to a request whose fields are named as in a query of the API; of a stream, the last answer.
    fn call<'a>(&'a self, call: &'a str, request: Params) -> BoxFuture<'a, Result<Bytes>>;

    /// The least role that may make a call.
    fn role_for(&self, call: &str) -> Role;
}

/// What every page knows.
pub struct Visit<'a> {
    /// The cluster.
    pub calls: &'a dyn Calls,
    /// The path of the console, without a last slash.
    pub root: &'a str,
    /// The operator's name.
    pub operator: String,
    /// The role that the session has.
    pub role: Role,
    /// The browser's preferences.
    pub settings: Settings,
    /// The name of the replica that serves.
    pub replica: String,
    /// Where machines enrol at that replica.
    pub enrol_addr: String,
    /// Whether that replica hears a quorum.
    pub has_quorum: bool,
    /// The figures beside the navigation.
    pub fleet: FleetCounts,
    /// Milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// A fresh request id, so that a form that is sent twice acts once.
    pub request_id: String,
}

impl Visit<'_> {
    pub(crate) async fn ask<A: prost::Message + Default>(&self, call: &str, request: Params) -> Result<A> {
        decode(self.calls.call(call, request).await?)
    }

    /// [`Visit::ask`] with an empty request.
    pub(crate) async fn get<A: prost::Message + Default>(&self, call: &str) -> Result<A> {
        self.ask(call, Params::default()).await
    }
}

pub(crate) fn decode<A: prost::Message + Default>(answer: Bytes) -> Result<A> {
    A::decode(answer).map_err(|cause| refusal("internal", cause.to_string(), "see the replica's log"))
}

/// A refusal of the console's own; `class` is one of the API's.
pub(crate) fn refusal(class: &str, message: impl Into<String>, next: &str) -> Failure {
    Box::new(ErrorDetail {
        class: class.to_owned(),
        message: message.into(),
        next: next.to_owned(),
        ..ErrorDetail::default()
    })
}
