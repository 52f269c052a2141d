//! Routes operator calls from a transport ([`Router`]) to their handlers in [`Control`].
//!
//! The routes are generated from the table in `crates/proto/calls.txt`. A route is `unary`, `local` (unary, and served
//! without a quorum), `stream` (server streaming) or `duplex` (bidirectional streaming). Every route authenticates and
//! authorises the caller before it looks at the request.

mod check_rights;
mod dry_run;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use palyra_state::access::Role;
use palyra_state::rights::{areas, permissions};
use prost::Message;

pub use crate::base::caller::{Access, ForTeams};
use crate::base::caller::{Answers, Origin};
use crate::base::error::Error;
use crate::base::viewer;
use crate::components::pools::Permit;
use crate::control::Control;

/// A function that authorises the caller and returns the response `A` for the request `Q`.
pub type Handler<Q, A> = fn(Control, Origin, Q) -> Pending<A>;

/// The response that a handler will return.
type Pending<A> = BoxFuture<'static, Result<A, Error>>;

/// The requests of a bidirectional streaming call.
type Requests<Q> = BoxStream<'static, Result<Q, Error>>;

/// A transport that serves calls. Paths have the gRPC form `/package.Service/Method`.
pub trait Router {
    /// Registers a unary call.
    fn unary<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, A>,
    );

    /// Registers a server-streaming call.
    fn stream<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Q, Answers<A>>,
    );

    /// Registers a bidirectional streaming call.
    fn duplex<Q: Message + Default + 'static, A: Message + 'static>(
        &mut self,
        path: &'static str,
        handler: Handler<Requests<Q>, Answers<A>>,
    );
}

/// Keeps a permit for as long as a stream is open.
fn holding<A: 'static>(permit: Option<Permit>, answers: Answers<A>) -> Answers<A> {
    let held = answers.map(move |answer| {
        let _ = &permit;
        answer
    });
    held.boxed()
}

/// Registers one call. Its handler is a function and not a closure, because a closure would be compiled again for each
/// [`Router`], together with all the asynchronous code that it awaits.
macro_rules! route {
    (unary, $router:ident, $path:expr, $access:expr, $effect:literal, $method:ident, $request:ty, $response:ty) => {{
        fn handler(control: Control, origin: Origin, request: $request) -> Pending<$response> {
            Box::pin(async move {
                let answer = async {
                    let (own, caller) = control.admit_call(&origin.peer, $access)?;
                    let _permit = own.enter_call(&caller, stringify!($method))?;
                    let mut reply = own.$method(&caller, request).await?;
                    if let Some(write) = palyra_proto::calls::ending($path, &mut reply) {
                        control.confirm_ending(write).await;
                    }
                    // The caller may have lost a team while the call waited.
                    if $effect == "reads" && $access.teams != ForTeams::Own {
                        own.check_teams(&caller)?;
                    }
                    Ok::<_, Error>(viewer::redact(&caller, reply))
                };
                control.noted(&origin, $path, answer.await)
            })
        }
        $router.unary($path, handler)
    }};
    (local, $router:ident, $path:expr, $access:expr, $effect:literal, $method:ident, $request:ty, $response:ty) => {{
        fn handler(control: Control, origin: Origin, request: $request) -> Pending<$response> {
            Box::pin(async move {
                const { assert!(matches!($access.permission.role(), Role::Viewer)) };
                let (own, caller) =
                    control.noted(&origin, $path, control.admit_local_call(&origin.peer, $access))?;
                let reply = own.$method(&origin.peer, request).await?;
                Ok(viewer::redact(&caller, reply))
            })
        }
        $router.unary($path, handler)
    }};
    (stream, $router:ident, $path:expr, $access:expr, $effect:literal, $method:ident, $request:ty, $response:ty) => {{
        fn handler(control: Control, origin: Origin, request: $request) -> Pending<Answers<$response>> {
            Box::pin(async move {
                let (own, caller) =
                    control.noted(&origin, $path, control.admit_call(&origin.peer, $access))?;
                let permit = own.enter_call(&caller, stringify!($method))?;
                let answers = control.noted(&origin, $path, own.$method(origin.clone(), request).await)?;
                Ok(holding(permit, viewer::redact_each(&caller, answers)))
            })
        }
        $router.stream($path, handler)
    }};
    (duplex, $router:ident, $path:expr, $access:expr, $effect:literal, $method:ident, $request:ty, $response:ty) => {{
        fn handler(
            control: Control,
            origin: Origin,
            requests: Requests<$request>,
        ) -> Pending<Answers<$response>> {
            Box::pin(async move {
                let (own, caller) =
                    control.noted(&origin, $path, control.admit_call(&origin.peer, $access))?;
                let permit = own.enter_call(&caller, stringify!($method))?;
                Ok(holding(permit, own.$method(origin, requests)))
            })
        }
        $router.duplex($path, handler)
    }};
}

macro_rules! access {
    ($permission:tt $teams:ident) => {
        (const {
            #[allow(unused_parens, reason = "they make the expression one token of the table")]
            let permission = $permission;
            Access {
                permission,
                teams: ForTeams::$teams,
            }
        })
    };
}

macro_rules! calls {
    ($(
        $path:literal $permission:tt $teams:ident $effect:literal $kind:ident
        $method:ident ($request:ty) -> $response:ty;
    )*) => {
        /// The path of each call, and the lowest role that may make it.
        pub const ALL: &[(&str, Role)] = &[$(($path, $permission.role()),)*];

        /// The path of each call, and who may make it.
        pub const ACCESS: &[(&str, Access)] = &[$(($path, access!($permission $teams)),)*];

        /// The path of each call, and what it starts, changes or reveals.
        pub const EFFECTS: &[(&str, &str)] = &[$(($path, $effect),)*];

        /// Registers every operator call with a transport.
        pub fn route(router: &mut impl Router) {
            $(route!($kind, router, $path, access!($permission $teams), $effect, $method, $request, $response);)*
        }
    };
}

palyra_proto::with_routes!(calls);

/// Returns the gRPC path of a call, and who may make it. The call is named by that path, or as `Service/Method`.
#[must_use]
pub fn row(name: &str) -> Option<(&'static str, Access)> {
    let is_named = |path: &str| path == name || path.rsplit('.').next() == Some(name);
    ACCESS.iter().copied().find(|(path, _)| is_named(path))
}

/// Registers the egress calls of proxies and workers with a transport. These callers authenticate as nodes.
pub fn route_proxies(router: &mut impl Router) {
    macro_rules! of_nodes {
        ($($name:ident $method:ident;)*) => {$(
            router.unary(concat!("/palyra.egress.v1.ProxyService/", stringify!($name)), |control, origin, request| {
                Box::pin(async move {
                    let caller = control.admit_node(&origin.peer)?;
                    control.$method(&caller, request).await
                })
            });
        )*};
    }
    of_nodes! {
        FindProxies   find_proxies;
        GetChallenge  proxy_challenge;
        AttestProxy   attest_proxy;
        GetTerms      lease_terms;
        GetInjections lease_injections;
        ReportRefusal report_refusal;
    }
}
