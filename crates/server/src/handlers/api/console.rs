//! Serves the web console: routes, headers and cookies. The `palyra-console` crate builds the pages.
//!
//! Every page has a Content-Security-Policy. Forms are accepted only from the console's own origin. The only redirect
//! that leaves the console goes to the identity provider.

mod company;
mod live;
mod sign_in;
mod visitor;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use palyra_console::{ASSETS, Outcome, Page, Params, Settings, Visit};

use super::answer::{gzip, takes_gzip, weak_tag};
use super::guesses::Guesses;
use super::oidc::Provider;
use super::problem::Problem;
use super::{Api, browser, text_of};
use visitor::Visitor;

const SETTINGS_COOKIE: &str = "__Host-palyra-settings";
/// The maximum size in bytes of a form from an unauthenticated client.
const SMALL_FORM: usize = 64 * 1024;
/// How long a page waits to catch up with the leader before it shows this replica's local state.
const CATCH_UP: Duration = Duration::from_millis(500);

/// The console's state on one replica.
pub(super) struct Console {
    /// The console's root path as browsers see it, without a trailing slash.
    root: String,
    spent: sign_in::SpentTickets,
    provider: Option<Provider>,
    /// Rate-limits the log lines about failed single sign-on attempts.
    logged: Guesses,
}

impl Console {
    pub(super) fn new(path_prefix: &str, provider: Option<Provider>) -> Console {
        Console {
            root: format!("{path_prefix}/console"),
            spent: sign_in::SpentTickets::default(),
            provider,
            logged: Guesses::default(),
        }
    }
}

pub(super) fn routes() -> Router<Arc<Api>> {
    let home = get(async |State(api): State<Arc<Api>>| api.redirect(""));
    let mut router = Router::new()
        .route("/", home.clone())
        .route("/console", home)
        .route("/console/", get(show))
        .route("/console/{*page}", get(show).post(submit))
        .route("/console/settings", get(show).post(save_settings))
        .route("/console/sign-in", get(sign_in::form).post(sign_in::sign_in))
        .route("/console/sign-out", post(sign_in::sign_out))
        .route("/console/oidc/start", get(company::start))
        .route("/console/oidc/callback", get(company::callback))
        .route("/console/ready", get(live::ready));
    for (name, kind, content) in ASSETS {
        let tag = weak_tag(content.as_bytes());
        let serve = async move |asked: HeaderMap| {
            let headers = [
                (header::CONTENT_TYPE, *kind),
                (header::CACHE_CONTROL, "no-cache"),
                (header::ETAG, &tag),
            ];
            match text_of(&asked, "if-none-match") == Some(&tag) {
                true => (StatusCode::NOT_MODIFIED, headers).into_response(),
                false => (headers, *content).into_response(),
            }
        };
        router = router.route(&format!("/console/assets/{name}"), get(serve));
    }
    router
}

/// Returns the request's path relative to the console's root, and its query.
fn address(parts: &Parts) -> (&str, Params) {
    let path = parts.uri.path().strip_prefix("/console/").unwrap_or_default();
    (
        path,
        Params::parse(parts.uri.query().unwrap_or_default().as_bytes()),
    )
}

fn settings(parts: &Parts) -> Settings {
    Settings::read(&Params::parse(
        browser::cookie(&parts.headers, SETTINGS_COOKIE)
            .unwrap_or_default()
            .as_bytes(),
    ))
}

async fn show(State(api): State<Arc<Api>>, parts: Parts) -> Response {
    let (path, view) = address(&parts);
    let visitor = Visitor::of(&api, &parts).await;
    if text_of(&parts.headers, "accept") == Some("text/event-stream") {
        return live::stream(&api, visitor, path, view);
    }
    let visitor = match visitor {
        Ok(visitor) => visitor,
        Err(error) => return api.signed_out(&parts, &error, &view.at(path)),
    };
    if let Err(late) = tokio::time::timeout(CATCH_UP, api.control.read(None)).await {
        tracing::debug!(%late, "serving a console page without confirming freshness with the leader");
    }
    let (begun, visit) = (Instant::now(), visitor.visit());
    let page = palyra_console::page(&visit, path, &view).await;
    let page = api.page(&parts, &visit, &page.unwrap_or_else(palyra_console::failure));
    let cost = format!(
        "page;dur={}, calls;desc={}",
        begun.elapsed().as_millis(),
        visitor.calls.load(Ordering::Relaxed)
    );
    ([("server-timing", cost)], page).into_response()
}

async fn submit(State(api): State<Arc<Api>>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    api.check_origin(&parts)?;
    let (path, visitor) = (address(&parts).0, Visitor::of(&api, &parts).await);
    let upload = visitor
        .as_ref()
        .ok()
        .map(|it| api.control.enter_upload(&it.principal.identity));
    let _upload = upload.transpose().map_err(|error| api.fail(&error))?;
    let given = Params::parse(
        &api.body(body, if visitor.is_ok() { api.largest } else { SMALL_FORM })
            .await?,
    );
    let visitor = match visitor {
        Ok(visitor) => visitor,
        // After sign-in, return to the form with the values that the user typed.
        Err(error) => return Ok(api.signed_out(&parts, &error, &given.without_secrets().at(path))),
    };
    let visit = visitor.visit();
    Ok(
        match palyra_console::submit(&visit, path.strip_prefix("do/").unwrap_or_default(), &given).await {
            Ok(Outcome::Redirect(to)) => api.redirect(&to),
            Ok(Outcome::Page(page)) => api.page(&parts, &visit, &page),
            Err(failure) => api.page(&parts, &visit, &palyra_console::failure(failure)),
        },
    )
}

async fn save_settings(State(api): State<Arc<Api>>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    api.check_origin(&parts)?;
    let chosen = Settings::read(&Params::parse(&api.body(body, SMALL_FORM).await?)).params();
    let cookie =
        format!("{SETTINGS_COOKIE}={chosen}; Path=/; Max-Age=31536000; Secure; HttpOnly; SameSite=Lax");
    Ok(([(header::SET_COOKIE, cookie)], api.redirect("settings")).into_response())
}

impl Api {
    /// Redirects to a path relative to the console's root, or to the overview if the path is unsafe.
    fn redirect(&self, to: &str) -> Response {
        let path = to.split('?').next().unwrap_or_default();
        let is_below = to.bytes().all(|byte| byte.is_ascii_graphic())
            && !path.contains("..")
            && !path.contains(['%', '\\']);
        let location = format!("{}/{}", self.console.root, if is_below { to } else { "" });
        (StatusCode::SEE_OTHER, [(header::LOCATION, location)]).into_response()
    }

    fn page(&self, parts: &Parts, visit: &Visit<'_>, page: &Page) -> Response {
        let status = match page.refused.as_str() {
            "" => StatusCode::OK,
            "not_found" => StatusCode::NOT_FOUND,
            "denied" => StatusCode::FORBIDDEN,
            "unavailable" | "stale" | "unknown" => StatusCode::SERVICE_UNAVAILABLE,
            "internal" => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        };
        // Allow the page's script to contact other replicas, but only at their readiness endpoints.
        let others = self.control.standing().others;
        let probes: Vec<String> = others
            .iter()
            .map(|(_, address)| format!(" {}/ready", self.console_at(address)))
            .collect();
        html(parts, status, visit.render(page), &probes.concat())
    }

    /// Returns the console URL of the replica at `address`.
    fn console_at(&self, address: &str) -> String {
        format!("https://{address}{}", self.console.root)
    }
}

fn html(parts: &Parts, status: StatusCode, text: String, also_connect: &str) -> Response {
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; form-action 'self'; \
         frame-ancestors 'none'; base-uri 'none'; connect-src 'self'{also_connect}"
    );
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, &policy),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "same-origin"),
    ];
    // Compress only `GET` responses. A form's response may contain a secret that its compressed size could leak.
    match (parts.method == Method::GET && takes_gzip(&parts.headers))
        .then(|| gzip(text.as_bytes()))
        .flatten()
    {
        Some(packed) => (
            status,
            headers,
            [(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"))],
            packed,
        )
            .into_response(),
        None => (status, headers, text).into_response(),
    }
}
