//! [`Visit`] is the context of one request by a signed-in operator. Pages reach the cluster through [`Calls`].

use bytes::Bytes;
use futures::future::BoxFuture;
use palyra_proto::cluster::v1::FleetCounts;
use palyra_proto::common::v1::ErrorDetail;
use palyra_types::Role;

use crate::params::Params;
use crate::settings::Settings;

/// An error returned by the API.
pub type Failure = Box<ErrorDetail>;
pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// Makes operator API calls on behalf of the signed-in user. Calls are named `Service/Method`.
pub trait Calls: Sync {
    /// Makes a call and returns the encoded response (the last message, for a stream). `request` uses HTTP query names.
    fn call<'a>(&'a self, call: &'a str, request: Params) -> BoxFuture<'a, Result<Bytes>>;

    /// How pages offer the call to the visitor. It follows from the decision that the call itself would get.
    fn offer(&self, call: &str) -> Offer;

    /// Whether the visitor's teams and list of rights allow the call.
    fn is_open(&self, call: &str) -> bool {
        self.offer(call) != Offer::Hidden
    }
}

/// How pages offer a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Offer {
    /// The visitor may make the call.
    Enabled,
    /// The call needs this role, which is above the visitor's.
    NeedsRole(Role),
    /// An option of the session forbids the call, for the reason in the text.
    Disabled(String),
    /// The call is outside the visitor's teams or list of rights.
    Hidden,
}

/// The request context that is available to every page.
pub struct Visit<'a> {
    /// The interface for calling the cluster.
    pub calls: &'a dyn Calls,
    /// The console's root path, without a trailing slash.
    pub root: &'a str,
    /// The operator's name.
    pub operator: String,
    /// The role that the session has.
    pub role: Role,
    /// Whether the session sees what is hidden from viewers.
    pub sees_results: bool,
    /// Whether the session's rights also apply to what others own.
    pub overrides_owners: bool,
    /// The teams to which the visitor is limited; empty if there is no limit.
    pub teams: Vec<String>,
    /// The browser's preferences.
    pub settings: Settings,
    /// The name of the replica that serves this request.
    pub replica: String,
    /// The id and name of every replica.
    pub replica_names: Vec<(u64, String)>,
    /// The enrolment address of the serving replica.
    pub enrol_addr: String,
    /// Whether the serving replica is in contact with a quorum.
    pub has_quorum: bool,
    /// The counts shown in the navigation.
    pub fleet: FleetCounts,
    /// Whether anything is set up for untrusted tools. Until then, the navigation hides their pages.
    pub uses_workers: bool,
    /// Whether anything is set up for language models. Until then, the navigation hides their pages.
    pub uses_models: bool,
    /// The current time in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// A new request id, so that a form that is submitted twice takes effect once.
    pub request_id: String,
}

impl Visit<'_> {
    pub(crate) async fn ask<A: prost::Message + Default>(&self, call: &str, request: Params) -> Result<A> {
        decode(self.calls.call(call, request).await?)
    }

    /// Makes an API call with an empty request, and decodes the response.
    pub(crate) async fn get<A: prost::Message + Default>(&self, call: &str) -> Result<A> {
        self.ask(call, Params::default()).await
    }

    /// Like [`Visit::ask`], for a part of a page that is left out if the visitor's limit does not allow the call.
    pub(crate) async fn if_open<A: prost::Message + Default>(
        &self,
        call: &str,
        request: Params,
    ) -> Result<Option<A>> {
        if !self.calls.is_open(call) {
            return Ok(None);
        }
        self.ask(call, request).await.map(Some)
    }

    /// Whether the visitor may make the call.
    pub(crate) fn may(&self, call: &str) -> bool {
        self.calls.offer(call) == Offer::Enabled
    }

    /// Whether the visitor can change nothing but their own credentials. Pages then show no disabled buttons.
    pub(crate) fn is_viewer(&self) -> bool {
        self.role == Role::Viewer
    }

    /// Whether the visitor sees the whole cluster.
    pub(crate) fn is_unlimited(&self) -> bool {
        self.teams.is_empty()
    }
}

pub(crate) fn decode<A: prost::Message + Default>(answer: Bytes) -> Result<A> {
    A::decode(answer).map_err(|cause| refusal("internal", cause.to_string(), "see the replica's log"))
}

/// Builds an error raised by the console itself. `class` must be one of the API's error classes.
pub(crate) fn refusal(class: &str, message: impl Into<String>, next: &str) -> Failure {
    Box::new(ErrorDetail {
        class: class.to_owned(),
        message: message.into(),
        next: next.to_owned(),
        ..ErrorDetail::default()
    })
}
