//! Opens browser sessions and takes their screenshots.

use palyra_proto::browser::v1::browser_service_client::BrowserServiceClient;
use palyra_proto::browser::v1::{
    BrowserChange, BrowserInfo, CreateBrowserRequest, GetBrowserRequest, GetBrowserResponse,
    GetScreenshotRequest, StartBrowserRequest,
};
use palyra_proto::calls;

use super::MAX_WAIT_MS;
use crate::client::Client;
use crate::error::{Class, Error};
use crate::pool::Repeat;

/// The error code when a browser session ended before it was ready.
const E_ENDED: &str = "E2244";
/// How long a replica may take to open a stream and get a screenshot.
const SCREENSHOT_WAIT: std::time::Duration = std::time::Duration::from_secs(30);

impl Client {
    /// Requests a browser session, waits for its approval, starts it, and returns it when it is ready. The wait ends
    /// when the approval or the session expires. To show the approval's id meanwhile, or to close the session after a
    /// timeout of your own, call [`Client::create_browser`] and [`Client::ready_browser`] instead.
    ///
    /// # Errors
    /// Fails if the request is refused, or if the session ends before it is ready.
    pub async fn create_browser_session(&self, request: CreateBrowserRequest) -> Result<BrowserInfo, Error> {
        let created = self.create_browser(request).await?;
        self.ready_browser(created.browser.unwrap_or_default()).await
    }

    /// Starts a requested session once it is approved, and returns it when it is ready.
    ///
    /// # Errors
    /// Fails with `E2244` if the session is denied, expires, fails or is closed first.
    pub async fn ready_browser(&self, mut browser: BrowserInfo) -> Result<BrowserInfo, Error> {
        while matches!(
            browser.state.as_str(),
            "awaiting_approval" | "approved" | "starting"
        ) {
            let request = StartBrowserRequest {
                id: browser.id,
                wait_ms: MAX_WAIT_MS,
            };
            browser = self.start_browser(request).await?.browser.unwrap_or_default();
        }
        let BrowserInfo { id, state, cause, .. } = &browser;
        let class = match state.as_str() {
            "ready" => return Ok(browser),
            "denied" => Class::Denied,
            "expired" => Class::Expired,
            _ => Class::Precondition,
        };
        let next = match browser.worker_id.is_empty() {
            true => format!("palyra approval show {}", browser.approval_id),
            false => format!("palyra run logs {id}"),
        };
        let message = format!("browser session {id} did not become ready; its state is {state} ({cause})");
        Err(Error::new(class, E_ENDED, message).with_next(next))
    }

    /// Requests a browser session, and waits up to `wait_ms` until it is ready or has ended.
    pub async fn create_browser(&self, request: CreateBrowserRequest) -> Result<BrowserChange, Error> {
        self.long_poll(calls::CREATE_BROWSER, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Starts a browser session once it is approved, and waits up to `wait_ms` until it is ready or has ended.
    pub async fn start_browser(&self, request: StartBrowserRequest) -> Result<BrowserChange, Error> {
        self.long_poll(calls::START_BROWSER, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Returns a browser session. Waits up to `wait_ms` while it is awaiting approval, starting or closing.
    pub async fn get_browser(&self, request: GetBrowserRequest) -> Result<GetBrowserResponse, Error> {
        self.long_poll(calls::GET_BROWSER, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Returns a new PNG image of the most recently used page of a browser session.
    pub async fn browser_screenshot(&self, id: &str) -> Result<Vec<u8>, Error> {
        let take = |channel| async move {
            let request = GetScreenshotRequest {
                id: id.to_owned(),
                ..GetScreenshotRequest::default()
            };
            let mut chunks = BrowserServiceClient::new(channel)
                .get_screenshot(request)
                .await?
                .into_inner();
            let mut png = Vec::new();
            while let Some(chunk) = chunks.message().await? {
                png.extend_from_slice(&chunk.png);
            }
            Ok(tonic::Response::new(png))
        };
        self.pool()
            .call(Repeat::Read, self.limits(SCREENSHOT_WAIT), take)
            .await
    }
}
