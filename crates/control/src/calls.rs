//! Routes operator calls from a transport ([`Router`]) to their handlers in [`Control`].
//!
//! The routes are generated from the table in `crates/proto/calls.txt`. A route is `unary`, `local` (unary, and served
//! without a quorum), `stream` (server streaming) or `duplex` (bidirectional streaming). Every route authenticates and
//! authorises the caller before it looks at the request.

mod dry_run;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use palyra_state::access::Role;
use prost::Message;

use crate::base::caller::{Answers, Origin};
use crate::base::error::Error;
use crate::base::viewer;
use crate::components::pools::Permit;
use crate::control::Control;

/// A function that authorises the caller and returns the response `A` for the request `Q`.
pub type Handler<Q, A> = fn(Control, Origin, Q) -> BoxFuture<'static, Result<A, Error>>;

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
        handler: Handler<BoxStream<'static, Result<Q, Error>>, Answers<A>>,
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

macro_rules! route {
    ($router:ident, $path:expr, $role:ident, unary, $method:ident) => {
        $router.unary($path, |control, origin, request| {
            Box::pin(async move {
                let answer = async {
                    let caller = control.admit_operator(&origin.peer, Role::$role)?;
                    let _permit = control.enter_call(&caller, stringify!($method))?;
                    let reply = control.$method(&caller, request).await?;
                    Ok::<_, Error>(viewer::redact(&caller, reply))
                };
                control.noted(&origin, $path, answer.await)
            })
        })
    };
    ($router:ident, $path:expr, Viewer, local, $method:ident) => {
        $router.unary($path, |control, origin, request| {
            Box::pin(async move {
                let caller = control.noted(&origin, $path, control.admit_operator_local(&origin.peer))?;
                let reply = control.$method(&origin.peer, request).await?;
                Ok(viewer::redact(&caller, reply))
            })
        })
    };
    ($router:ident, $path:expr, $role:ident, stream, $method:ident) => {
        $router.stream($path, |control, origin, request| {
            Box::pin(async move {
                let caller =
                    control.noted(&origin, $path, control.admit_operator(&origin.peer, Role::$role))?;
                let permit = control.enter_call(&caller, stringify!($method))?;
                let answers =
                    control.noted(&origin, $path, control.$method(origin.clone(), request).await)?;
                Ok(holding(permit, answers))
            })
        })
    };
    ($router:ident, $path:expr, $role:ident, duplex, $method:ident) => {
        $router.duplex($path, |control, origin, requests| {
            Box::pin(async move {
                let caller =
                    control.noted(&origin, $path, control.admit_operator(&origin.peer, Role::$role))?;
                let permit = control.enter_call(&caller, stringify!($method))?;
                Ok(holding(permit, control.$method(origin, requests)))
            })
        })
    };
}

macro_rules! calls {
    ($($path:literal $role:ident $effect:literal $kind:ident $method:ident;)*) => {
        /// The path of each call, and the lowest role that may make it.
        pub const ALL: &[(&str, Role)] = &[$(($path, Role::$role),)*];

        /// The path of each call, and what it starts, changes or reveals.
        pub const EFFECTS: &[(&str, &str)] = &[$(($path, $effect),)*];

        /// Registers every operator call with a transport.
        pub fn route(router: &mut impl Router) {
            $(route!(router, $path, $role, $kind, $method);)*
        }
    };
}

palyra_proto::with_routes!(calls);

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
