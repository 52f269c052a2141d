//! Turns a request for a browser session into a run, and refuses one that could not work before an approver is asked.

use palyra_proto::browser::v1::CreateBrowserRequest;
use palyra_proto::run::v1::{Limits, StartRequest};
use palyra_state::runs::StartRun;
use palyra_state::workers::{self, Lifecycle};
use palyra_state::{Read, limits, nodes};
use serde_json::{Map, Value};

use super::info::is_browser;
use crate::base::error::Error;
use crate::base::error::browser::BrowserRefusal;

/// The default lifetime of a session, in milliseconds.
const LIFETIME: u64 = 30 * limits::MINUTE;
/// The longest first URL, in bytes. With it, the run stays small enough for its approval to keep it.
pub(super) const URL_MAX: usize = 2_048;
/// The widths and heights that the browser accepts, in pixels.
const SIDES: std::ops::RangeInclusive<u32> = 100..=4_096;

/// Builds the session's run, without ids.
pub(super) fn run_of(request: &CreateBrowserRequest) -> Result<StartRequest, Error> {
    let tool = if request.tool.is_empty() {
        "browser"
    } else {
        &request.tool
    };
    if !is_browser(tool) {
        let next = "name the tool browser, or one that begins with \"browser.\"";
        return Err(Error::bad_value("tool", tool, "a browser", next));
    }
    let mut params = Map::new();
    params.extend(first_page(&request.url)?.map(|url| ("url".to_owned(), url.into())));
    for (field, pixels) in [("width", request.width), ("height", request.height)] {
        if SIDES.contains(&pixels) {
            params.insert(field.to_owned(), pixels.into());
        } else if pixels != 0 {
            let next = format!("give {} to {} pixels", SIDES.start(), SIDES.end());
            return Err(Error::invalid(field, format!("{pixels} is out of range"), next));
        }
    }
    Ok(StartRequest {
        tool: tool.to_owned(),
        params: Value::Object(params).to_string().into(),
        limits: Some(Limits {
            network: true,
            ..Limits::default()
        }),
        timeout_ms: if request.timeout_ms == 0 {
            LIFETIME
        } else {
            request.timeout_ms
        },
        labels: request.labels.clone(),
        min_evidence: request.min_evidence.clone(),
        min_isolation: request.min_isolation.clone(),
        prefer_local: request.prefer_local,
        ..StartRequest::default()
    })
}

/// Validates the first page. Like an address bar, it reads `example.com` as `https://example.com`.
fn first_page(typed: &str) -> Result<Option<String>, Error> {
    let typed = typed.trim();
    if typed.is_empty() || typed.eq_ignore_ascii_case("about:blank") {
        return Ok(None);
    }
    if typed.len() > URL_MAX {
        let cause = format!("it has {} bytes; the limit is {URL_MAX}", typed.len());
        return Err(Error::invalid(
            "url",
            cause,
            "leave it out, and navigate after connecting",
        ));
    }
    let (scheme, rest) = match typed.split_once(':') {
        // In `example.com:8443`, the colon starts a port.
        Some((scheme, rest))
            if scheme
                .bytes()
                .all(|byte| byte.is_ascii_alphabetic() || byte == b'-')
                && !rest.starts_with(|first: char| first.is_ascii_digit()) =>
        {
            (
                scheme.to_ascii_lowercase(),
                rest.strip_prefix("//").unwrap_or_default(),
            )
        }
        _ => ("https".to_owned(), typed),
    };
    let has_host = rest.starts_with(|first: char| first.is_alphanumeric() || first == '[');
    let is_one_word = !rest.contains(|it: char| it.is_whitespace() || it.is_control());
    if matches!(scheme.as_str(), "http" | "https") && has_host && is_one_word {
        return Ok(Some(format!("{scheme}://{rest}")));
    }
    let next = "give an address such as https://example.com/, and write a space as %20";
    Err(Error::bad_value("url", typed, "an http or https URL", next))
}

/// Refuses a run that no worker could take. A worker that is busy or reconnecting counts, because the run can wait.
pub(super) fn check_workers(view: &dyn Read, run: &StartRun) -> Result<(), Error> {
    let mut is_offered = false;
    let isolation = run.min_isolation().max(workers::min_isolation(view, &run.tool));
    if let Some(least) = workers::min_evidence(view, &run.tool) {
        for lifecycle in [Lifecycle::Available, Lifecycle::Busy, Lifecycle::Degraded] {
            for worker in workers::by_lifecycle(view, lifecycle, None, usize::MAX) {
                let Some(attested) = worker.attested.filter(|it| it.tools.contains(&run.tool)) else {
                    continue;
                };
                is_offered = true;
                if attested.evidence() >= least.max(run.min_evidence())
                    && attested.isolation_of(&run.tool) >= isolation
                    && nodes::has_labels(view, worker.id, &run.labels)
                {
                    return Ok(());
                }
            }
        }
    }
    let tool = run.tool.chars().take(limits::NAME_MAX).collect();
    Err(BrowserRefusal::NoWorker { tool, is_offered }.into())
}

#[cfg(test)]
mod tests {
    use super::first_page;

    #[test]
    fn first_page_accepts_only_http_and_https_as_people_type_them() {
        for (typed, url) in [
            (" example.com/a?b=c:d\r\n", "https://example.com/a?b=c:d"),
            ("intranet:8443", "https://intranet:8443"),
            ("HTTP://Example.com", "http://Example.com"),
            ("[::1]:80", "https://[::1]:80"),
            ("a.example/?next=http://b", "https://a.example/?next=http://b"),
        ] {
            assert_eq!(first_page(typed).unwrap().as_deref(), Some(url));
        }
        assert_eq!(first_page("About:Blank").unwrap(), None);
        let long = "a".repeat(2_049);
        for typed in [
            "file:///etc",
            "javascript:a()",
            "view-source:a",
            "--flag",
            "http://",
            "http:a",
            "a b",
            &long,
        ] {
            assert!(first_page(typed).is_err(), "{typed}");
        }
    }
}
