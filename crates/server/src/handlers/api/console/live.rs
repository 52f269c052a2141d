//! The event stream that updates an open console page with changed HTML fragments, and sends a heartbeat every second.
//!
//! A stream starts with the whole page, so it needs no cursor and can resume at any replica. Renders are rate-limited,
//! even if the log changes often. If rendering fails, the page keeps its content and shows the error.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use http::{StatusCode, header};
use palyra_console::{Fragment, Params};
use palyra_control::Error;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use super::sign_in::TICKET;
use super::visitor::Visitor;
use crate::handlers::api::Api;

const BEAT: Duration = Duration::from_secs(1);
/// How often the applied log index is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum interval between renders, since times and replica status change without a log entry.
const QUIET: Duration = Duration::from_secs(5);
/// The delay before the next render is this multiple of the last render time, capped at [`QUIET`].
const REST: u32 = 10;
/// The stream path for pages with a form. It sends heartbeats but no fragments.
const BEATS_ONLY: &str = "beats";

/// Reports whether this replica is ready to take over console pages. Any origin may ask, since the reply has no data.
pub(super) async fn ready(State(api): State<Arc<Api>>) -> Response {
    let is_ready = api.control.hears_quorum() && !api.control.is_draining();
    let status = if is_ready {
        StatusCode::NO_CONTENT
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (
        status,
        [
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
            (header::CACHE_CONTROL, "no-store"),
        ],
    )
        .into_response()
}

pub(super) fn stream(api: &Api, visitor: Result<Visitor, Error>, path: &str, view: Params) -> Response {
    let (visitor, permit) = match visitor {
        Ok(visitor) => match api.control.enter_live_page(&visitor.principal.identity) {
            Ok(permit) => (Arc::new(visitor), permit),
            Err(error) => return api.fail(&error).into_response(),
        },
        // The browser's `EventSource` hides HTTP statuses from scripts, so report the ended session as an event.
        Err(Error::Rejected(_) | Error::Refused(_) | Error::Busy { .. }) => {
            return Sse::new(stream::iter([Ok::<_, Infallible>(
                Event::default().event("ended").data("{}"),
            )]))
            .into_response();
        }
        Err(_) => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
    };
    let (problem, told) = watch::channel(String::new());
    let page = LivePage {
        visitor: Arc::clone(&visitor),
        path: path.to_owned(),
        view,
        shown: Vec::new(),
        problem,
        last: None,
    };
    let updates = stream::unfold(page, |mut page| async move {
        if page.path == BEATS_ONLY {
            return None;
        }
        Some((Some(page.next().await), page))
    });
    let pauses = stream::iter([()]).chain(stream::repeat(BEAT).then(sleep));
    let beats = pauses.map(move |()| beat(&visitor, &told.borrow()));
    let events = stream::select(beats, updates).scan(permit, |_, event| {
        std::future::ready(event.map(Ok::<_, Infallible>))
    });
    // nginx buffers streams unless this header is set.
    (
        [("x-accel-buffering", "no"), ("cache-control", "no-store")],
        Sse::new(events),
    )
        .into_response()
}

/// Builds a heartbeat event. Returns `None` if the session has ended or this replica is shutting down.
fn beat(visitor: &Visitor, problem: &str) -> Option<Event> {
    let (api, control) = (&visitor.api, &visitor.api.control);
    if control.is_draining() || control.identify(visitor.principal.secret).is_err() {
        return None;
    }
    let standing = control.standing();
    let others = standing.others.iter().filter_map(|(id, address)| {
        let ticket = hex::encode(control.seal_hand_over(&visitor.cookie, *id)?);
        Some(json!({ "root": api.console_at(address), "ticket": format!("{TICKET}{ticket}") }))
    });
    let beat = json!({
        "replica": standing.name,
        "quorum": standing.has_quorum,
        "problem": problem,
        "others": Vec::from_iter(others),
    });
    Some(Event::default().event("beat").data(beat.to_string()))
}

struct LivePage {
    visitor: Arc<Visitor>,
    path: String,
    view: Params,
    shown: Vec<Fragment>,
    problem: watch::Sender<String>,
    last: Option<Rendering>,
}

#[derive(Clone, Copy)]
struct Rendering {
    index: u64,
    not_before: Instant,
    not_after: Instant,
}

impl LivePage {
    /// Waits until the page changes, and returns the update event.
    async fn next(&mut self) -> Event {
        loop {
            let (index, now) = (self.visitor.api.control.enforced_index(), Instant::now());
            let is_due = self
                .last
                .is_none_or(|last| now >= last.not_before && (index != last.index || now >= last.not_after));
            if is_due && let Some(event) = self.render(index).await {
                return event;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn render(&mut self, index: u64) -> Option<Event> {
        let (visit, begun) = (self.visitor.visit(), Instant::now());
        let page = palyra_console::page(&visit, &self.path, &self.view).await;
        let pause = if page.as_ref().is_ok_and(|page| !page.restless) {
            QUIET
        } else {
            BEAT / 2
        };
        self.problem.send_replace(
            page.as_ref()
                .err()
                .map(|failure| format!("{}; {}", failure.message, failure.next))
                .unwrap_or_default(),
        );
        let fragments = page.ok().map(|page| visit.fragments(&page));
        let now = Instant::now();
        self.last = Some(Rendering {
            index,
            not_before: now + ((now - begun) * REST).min(QUIET),
            not_after: now + pause,
        });
        let fragments = fragments.filter(|fragments| *fragments != self.shown)?;
        let order: Vec<&String> = fragments.iter().map(|(id, _)| id).collect();
        let changed: Vec<&Fragment> = fragments.iter().filter(|one| !self.shown.contains(one)).collect();
        let event = Event::default()
            .event("page")
            .data(json!({ "order": order, "changed": changed }).to_string());
        self.shown = fragments;
        Some(event)
    }
}
