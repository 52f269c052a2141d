//! The open browser sessions, with a screenshot of each one that the user may connect to.
//!
//! An image's URL changes every [`REFRESH_MS`], and a live update then makes the browser load it again. A hidden or
//! paused page gets no updates, so it takes no screenshots.

use palyra_proto::browser::v1::{BrowserInfo, ListBrowsersResponse};

use crate::actions::table as action;
use crate::params::Params;
use crate::view::{Body, Line, Page, Row, Section, Span, because, item, mono, quiet, row, state, text, time};
use crate::visit::{Result, Visit};
use crate::words::short;

/// The interval between screenshots of a session. Each one opens a stream, which the journal records.
const REFRESH_MS: u64 = 20_000;
/// The most screenshots on the page. The newest sessions get them.
const SCREENSHOTS: usize = 12;

/// One session's screenshot.
#[derive(Debug)]
pub(crate) struct Screen {
    pub(crate) id: String,
    /// The image's URL relative to the console's root, or empty if the user may not see it.
    pub(crate) image: String,
    pub(crate) caption: Line,
}

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page> {
    let request = Params::of("page.limit", 1_000);
    let found: ListBrowsersResponse = visit.ask("BrowserService/ListBrowsers", request).await?;
    let newest_first = || found.browsers.iter().rev();
    let headings = [
        "Session", "State", "Owner", "Worker~", "Opened~", "Expires", "Actions",
    ];
    let rows = newest_first().map(|it| session_row(visit, it)).collect();
    let list = match found.browsers.is_empty() {
        true => {
            let line = vec![
                text("No browser session is open. To open one:"),
                mono("palyra browser open URL"),
            ];
            Section::note("Open sessions", "idle", line)
        }
        false => Section::table("Open sessions", &headings, rows),
    };
    let is_cut = found.page.as_ref().is_some_and(|page| !page.next.is_empty());
    let list = list.aside(vec![quiet("only the oldest 1,000").when(is_cut)]);
    let mut sections = vec![list.command("palyra browser ls")];
    let mut ready: Vec<_> = newest_first().filter(|it| it.state == "ready").collect();
    ready.sort_by_key(|it| !it.may_connect);
    if !ready.is_empty() {
        let screens = ready
            .iter()
            .take(SCREENSHOTS)
            .map(|it| screen(visit, it))
            .collect();
        let aside = quiet(format!("{SCREENSHOTS} of {}", ready.len())).when(ready.len() > SCREENSHOTS);
        sections.push(Section::new("Screenshots", Body::Screens(screens)).aside(vec![aside]));
    }
    Ok(Page::new("browsers", "Browsers", Vec::new(), sections))
}

fn session_row(visit: &Visit<'_>, it: &BrowserInfo) -> Row {
    let name = match it.state.as_str() {
        "awaiting_approval" => Span::Link("mono", "approvals".to_owned(), short(&it.id).to_owned()),
        "approved" => mono(short(&it.id)),
        _ => item("runs", &it.id, ""),
    };
    row![it.id;
        [name],
        [state(&it.state), because(&it.cause)],
        [text(&it.owner)],
        [item("workers", &it.worker_id, &it.worker_name)],
        [time(it.created_at_ms)],
        [time(it.expires_at_ms)],
        [action::CLOSE_BROWSER.button(visit, &it.id).when(it.state != "closing")],
    ]
}

fn screen(visit: &Visit<'_>, it: &BrowserInfo) -> Screen {
    let (id, tick) = (&it.id, visit.now_ms / REFRESH_MS);
    let image = format!("../v1/browsers/{id}/screenshot?cached=true&tick={tick}");
    Screen {
        id: id.clone(),
        image: if it.may_connect { image } else { String::new() },
        caption: vec![
            item("runs", id, ""),
            text(&it.owner),
            quiet(format!("· opened at {}", it.url)).when(!it.url.is_empty()),
        ],
    }
}
