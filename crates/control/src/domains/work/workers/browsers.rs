//! Handlers for browser sessions. A session is a grant and then a run of a browser tool, and has no record of its own.
//!
//! Every change is an ordinary grant or run command by the caller, so approvals, shares and the access policy apply
//! unchanged. A session is ready when its tool reports 100 percent progress. A screenshot, even a cached one, is
//! returned only to a caller who may connect to the session.

mod info;
mod request;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use palyra_pki::PeerIdentity;
use palyra_platform::{self as platform, Instant};
use palyra_proto::approval::v1::CreateGrantRequest;
use palyra_proto::browser::v1::{self as wire, BrowserInfo};
use palyra_proto::common::v1::{PageInfo, WriteInfo};
use palyra_proto::stream::v1::{RunPort, Target, target};
use palyra_state::approvals::{self, RevokeGrant};
use palyra_state::rights::permissions::RESULTS;
use palyra_state::runs::{self, CancelRun, Run, RunState, StartRun};
use palyra_state::{Code, Id, cluster};

use self::info::{APPROVED, AWAITING_APPROVAL, CLOSING, READY, STARTING};
use super::runs::start_of;
use crate::base::caller::{Answers, Caller, Origin};
use crate::base::error::Error;
use crate::base::error::browser::BrowserRefusal;
use crate::base::limits::DISPATCH_WAIT_MAX;
use crate::base::pages::{next_page, page_size, page_start};
use crate::base::selector;
use crate::base::sync::Mutex;
use crate::control::{Control, bounded_wait};

/// The longest pause of a waiting call between two looks at a session. Most changes wake the call earlier.
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// How long another replica has to report a tool's progress.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// A session whose progress is unknown counts as ready this many milliseconds after it started. Progress is kept in a
/// bounded buffer, from which newer runs can evict it.
const READY_AFTER: u64 = 60_000;
/// How long closing waits for the worker's cleanup.
const CLEANUP_WAIT: Duration = Duration::from_secs(5);
/// The number of sessions of a list that are examined at the same time.
const CONCURRENT: usize = 32;
/// How long a screenshot is cached, and how many are.
const CACHE: (Duration, usize) = (Duration::from_secs(15), 16);
/// The size of a screenshot's chunks, in bytes.
const CHUNK: usize = 256 * 1024;

/// Takes a PNG screenshot of a session, over a stream that it opens for an operator at a source address. The server
/// provides it.
pub type Screenshotter = fn(Control, PeerIdentity, String, Id) -> BoxFuture<'static, Result<Bytes, Error>>;

#[derive(Default)]
struct Screenshots {
    take: OnceLock<Screenshotter>,
    cache: Mutex<BTreeMap<Id, Bytes>>,
}

/// Returns the target of a stream to a session's browser.
#[must_use]
pub fn port_of(session: Id) -> Target {
    let port = RunPort {
        run_id: session.to_string(),
        ..RunPort::default()
    };
    Target {
        kind: Some(target::Kind::Run(port)),
    }
}

fn until(wait_ms: u32) -> Instant {
    platform::now() + bounded_wait(wait_ms.into(), Duration::ZERO, DISPATCH_WAIT_MAX)
}

impl Control {
    /// Installs the function that takes screenshots. Later calls have no effect.
    pub fn take_screenshots_with(&self, take: Screenshotter) {
        let _ = self.handle().local::<Screenshots>().take.set(take);
    }

    /// Requests a grant for a session, starts it if it is approved, and waits up to `wait_ms` until it is ready.
    ///
    /// Fails for an invalid field, and if no worker could run the session.
    pub async fn create_browser(
        &self,
        caller: &Caller,
        request: wire::CreateBrowserRequest,
    ) -> Result<wire::BrowserChange, Error> {
        let until = until(request.wait_ms);
        let request_id = self.request_id(&request.request_id)?.to_string();
        let asked = request::run_of(&request)?;
        let run = start_of(asked.clone(), Id::ZERO)?;
        request::check_workers(&self.read(None).await?.0, &run)?;
        let grant = CreateGrantRequest {
            request_id: request_id.clone(),
            session: request.session,
            summary: request.summary,
            run: Some(asked),
            ..CreateGrantRequest::default()
        };
        let created = self.create_grant(caller, grant).await?;
        let grant = created.grant.unwrap_or_default();
        let run_id = selector::parse_id("run_id", &grant.run_id)?;
        let advanced = self.start_when_approved(caller, run_id, Some(StartRun { run_id, ..run }), until);
        match advanced.await {
            Ok(change) => Ok(wire::BrowserChange {
                write: created.write,
                ..change
            }),
            // The grant is committed, so only the same request id may be retried.
            Err(error) if error.is_retryable() => Err(Error::Unknown { request_id }),
            Err(error) if created.write.is_some_and(|write| write.duplicate) => Err(error),
            Err(error) => {
                // The error does not name the session, so its caller could not close it.
                let close = wire::CloseBrowserRequest {
                    id: grant.run_id,
                    reason: format!("it could not start: {}", error.code()),
                    ..wire::CloseBrowserRequest::default()
                };
                if let Err(error) = self.close_browser(caller, close).await {
                    tracing::debug!(%error, "the grant of a browser session is left to expire");
                }
                Err(error)
            }
        }
    }

    /// Starts a session once it is approved, and waits up to `wait_ms` until it is ready or has ended.
    pub async fn start_browser(
        &self,
        caller: &Caller,
        request: wire::StartBrowserRequest,
    ) -> Result<wire::BrowserChange, Error> {
        let until = until(request.wait_ms);
        let (id, run) = {
            let (view, _) = self.read(None).await?;
            let id = info::find(&view, &request.id)?;
            let grant = approvals::grant_of_run(&view, id);
            (id, grant.and_then(|grant| info::approved_run(&view, &grant)))
        };
        self.start_when_approved(caller, id, run, until)
            .await
            .map_err(|error| match error {
                // The call has no request id, and is safe to repeat.
                Error::Unknown { .. } => Error::Unavailable { leader_hint: None },
                other => other,
            })
    }

    async fn start_when_approved(
        &self,
        caller: &Caller,
        id: Id,
        run: Option<StartRun>,
        until: Instant,
    ) -> Result<wire::BrowserChange, Error> {
        let mut browser = self.wait_browser(caller, id, until).await?;
        let mut write = None;
        if browser.state == APPROVED {
            let next = "repeat the request that created it, with the same request id";
            let run =
                run.ok_or_else(|| Error::invalid("id", "the session's settings are not stored", next))?;
            write = self.start_approved(caller, run, &browser).await?;
            browser = self.wait_browser(caller, id, until).await?;
        }
        let browser = Some(browser);
        Ok(wire::BrowserChange { browser, write })
    }

    async fn start_approved(
        &self,
        caller: &Caller,
        run: StartRun,
        seen: &BrowserInfo,
    ) -> Result<Option<WriteInfo>, Error> {
        let id = run.run_id;
        match self.propose_governed(self.fresh_id(), caller.actor(), run).await {
            Ok(written) => self.applied(written.receipt).await.map(|()| Some(written.info)),
            Err(Error::Rejected(reject)) => {
                // Another call may have started or closed the session meanwhile.
                let (view, _) = self.read(None).await?;
                let has_moved = info::describe(&view, id, self.now_ms(&view))?.state != seen.state;
                if has_moved { Ok(None) } else { Err(reject.into()) }
            }
            Err(error) => Err(error),
        }
    }

    /// Returns one session. Waits up to `wait_ms` while it is awaiting approval, starting or closing.
    pub async fn get_browser(
        &self,
        caller: &Caller,
        request: wire::GetBrowserRequest,
    ) -> Result<wire::GetBrowserResponse, Error> {
        let until = until(request.wait_ms);
        let id = info::find(&self.read(request.read).await?.0, &request.id)?;
        Ok(wire::GetBrowserResponse {
            browser: Some(self.wait_browser(caller, id, until).await?),
            read: Some(self.read_info(self.replica().view().index())),
        })
    }

    /// Returns one page of sessions, oldest first.
    pub async fn list_browsers(
        &self,
        caller: &Caller,
        request: wire::ListBrowsersRequest,
    ) -> Result<wire::ListBrowsersResponse, Error> {
        let (after, limit) = (
            page_start(request.page.as_ref())?,
            page_size(request.page.as_ref()),
        );
        let (view, read) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let all = platform::blocking(move || info::list(&view, request.all, now)).await;
        let mut ids: Vec<Id> = all.into_iter().filter(|id| Some(*id) > after).collect();
        let next = next_page(&mut ids, limit, Id::to_string);
        let found = stream::iter(ids)
            .map(|id| self.browser(caller, id))
            .buffered(CONCURRENT);
        // A session that was pruned meanwhile is left out.
        let browsers = found.collect::<Vec<_>>().await.into_iter().flatten().collect();
        Ok(wire::ListBrowsersResponse {
            browsers,
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(read),
        })
    }

    /// Cancels a session's run or revokes its unused grant, and waits briefly for the cleanup.
    pub async fn close_browser(
        &self,
        caller: &Caller,
        request: wire::CloseBrowserRequest,
    ) -> Result<wire::BrowserChange, Error> {
        let (request_id, reason) = (self.request_id(&request.request_id)?, request.reason);
        let (run_id, before) = {
            let (view, _) = self.read(None).await?;
            let id = info::find(&view, &request.id)?;
            (id, info::describe(&view, id, self.now_ms(&view))?)
        };
        let written = match before.state.as_str() {
            AWAITING_APPROVAL | APPROVED => {
                // `cancel_run` covers a start that is committed between the read above and this command.
                let revoke = RevokeGrant {
                    grant_id: selector::parse_id("grant_id", &before.grant_id)?,
                    reason,
                    cancel_run: true,
                };
                Some(self.write(request_id, caller.actor(), revoke).await?)
            }
            STARTING => match self
                .write(request_id, caller.actor(), CancelRun { run_id, reason })
                .await
            {
                Err(Error::Rejected(reject)) if reject.kind() == Code::RunEnded => {
                    self.barrier().await?;
                    None
                }
                written => Some(written?),
            },
            _ => None,
        };
        let browser = match self
            .wait_browser(caller, run_id, platform::now() + CLEANUP_WAIT)
            .await
        {
            Ok(browser) => browser,
            // The wait is a courtesy, and its failure must not hide the committed write.
            Err(_) => self.browser(caller, run_id).await?,
        };
        Ok(wire::BrowserChange {
            browser: Some(browser),
            write: written.map(|written| written.info),
        })
    }

    /// Resolves the id or id prefix of a session whose tool has been started.
    ///
    /// Fails with [`BrowserRefusal::NotRunning`] for a session in any other state.
    pub async fn running_browser(&self, text: &str) -> Result<Id, Error> {
        let (view, _) = self.read(None).await?;
        let id = info::find(&view, text)?;
        let BrowserInfo { state, cause, .. } = info::describe(&view, id, self.now_ms(&view))?;
        if runs::run(&view, id).is_some_and(|run| run.state() == RunState::Running) {
            return Ok(id);
        }
        let state = if cause.is_empty() {
            state
        } else {
            format!("{state} ({cause})")
        };
        Err(BrowserRefusal::NotRunning { id, state }.into())
    }

    /// Streams a screenshot of a session. Needs the right to connect to the session.
    pub async fn get_screenshot(
        &self,
        origin: Origin,
        request: wire::GetScreenshotRequest,
    ) -> Result<Answers<wire::GetScreenshotResponse>, Error> {
        let caller = self.admit_operator(&origin.peer, RESULTS)?;
        let id = self.running_browser(&request.id).await?;
        let shots = self.handle().local::<Screenshots>();
        let cached = shots.cache.lock().get(&id).cloned().filter(|_| request.cached);
        let png = match cached {
            Some(png) if self.may_connect(&caller, id).await => png,
            _ => {
                let take = shots.take.get().ok_or(Error::Unavailable { leader_hint: None })?;
                let source = self.connections().source(origin.connection).unwrap_or_default();
                let png = take(self.clone(), origin.peer, source, id).await?;
                let mut cache = shots.cache.lock();
                if request.cached && cache.len() < CACHE.1 && cache.insert(id, png.clone()).is_none() {
                    let shots = std::sync::Arc::clone(&shots);
                    let expire = async move {
                        platform::sleep(CACHE.0).await;
                        shots.cache.lock().remove(&id);
                    };
                    platform::spawn(expire).detach();
                }
                png
            }
        };
        let chunks = (0..png.len()).step_by(CHUNK).map(move |at| {
            let png = png.slice(at..png.len().min(at + CHUNK));
            Ok(wire::GetScreenshotResponse { png })
        });
        Ok(stream::iter(chunks).boxed())
    }

    /// Returns a session as soon as it is not awaiting approval, starting or closing, and at the latest at `until`.
    async fn wait_browser(&self, caller: &Caller, id: Id, until: Instant) -> Result<BrowserInfo, Error> {
        loop {
            let browser = self.browser(caller, id).await?;
            let wait = until.saturating_duration_since(platform::now()).min(LOOK_AGAIN);
            if wait.is_zero() || !matches!(browser.state.as_str(), AWAITING_APPROVAL | STARTING | CLOSING) {
                return Ok(browser);
            }
            self.check_fresh()?;
            match runs::run(&self.replica().view(), id) {
                Some(run) if run.state() == RunState::Running => drop(self.is_ready(&run, wait).await),
                run => {
                    let subject = Id::parse(&browser.grant_id)
                        .filter(|_| run.is_none())
                        .unwrap_or(id);
                    let mut was_woken = false;
                    let look = || ((), std::mem::replace(&mut was_woken, true));
                    self.waiters().until(subject, wait, look).await?;
                }
            }
        }
    }

    /// Describes a session, including whether it is ready and where the caller can connect to it.
    async fn browser(&self, caller: &Caller, id: Id) -> Result<BrowserInfo, Error> {
        let (mut browser, run) = {
            let view = self.replica().view();
            (
                info::describe(&view, id, self.now_ms(&view))?,
                runs::run(&view, id),
            )
        };
        if let Some(run) = run.filter(|run| run.state() == RunState::Running)
            && self.is_ready(&run, Duration::ZERO).await
        {
            let mut members = cluster::replicas(&self.replica().view());
            members.retain(|one| one.serves_clients() && !one.addresses.http.is_empty());
            members.sort_by_key(|one| one.id != self.replica_id());
            let url = |one: &cluster::Replica| format!("wss://{}/v1/browsers/{id}/cdp", one.addresses.http);
            browser.cdp_urls = members.iter().map(url).collect();
            browser.cdp_url = browser.cdp_urls.first().cloned().unwrap_or_default();
            browser.may_connect = self.may_connect(caller, id).await;
            READY.clone_into(&mut browser.state);
        }
        Ok(browser)
    }

    /// Whether a running tool has reported that it is ready. First waits up to `wait` for new progress.
    async fn is_ready(&self, run: &Run, wait: Duration) -> bool {
        let past_all_lines = (u32::MAX, u64::MAX);
        let asked = async {
            match self.holder(run) {
                Some(replica) if replica != self.replica_id() => {
                    Some(self.run_output_there(replica, run.id, past_all_lines, wait).await)
                }
                _ => self.run_output_here(run.id, past_all_lines, wait).await.ok(),
            }
        };
        let piece = platform::timeout(wait + PEER_TIMEOUT, asked).await.ok().flatten();
        if piece.is_none() {
            // Keep a waiting caller from spinning while the replica has too many waiters.
            platform::sleep(wait).await;
        }
        match piece.and_then(|piece| piece.progress) {
            Some(progress) => progress.percent == Some(100),
            None => {
                let view = self.replica().view();
                let lease = run.lease_id.and_then(|id| runs::lease(&view, id));
                lease.is_some_and(|lease| self.now_ms(&view) > lease.accepted_at + READY_AFTER)
            }
        }
    }

    async fn may_connect(&self, caller: &Caller, id: Id) -> bool {
        self.may_open_stream(caller, &port_of(id)).await
    }
}
