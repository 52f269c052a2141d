//! Renders a [`Page`] as a complete HTML document, or as fragments for live updates.

use askama::Template;
use askama::filters::HtmlSafe;

use crate::actions::editor::Widget;
use crate::settings::Settings;
use crate::view::{Body, Page, Section, Span};
use crate::visit::Visit;
use crate::words;

/// The id of an element, and its HTML.
pub type Fragment = (String, String);

#[derive(Template)]
#[template(path = "page.html", blocks = ["areas", "head"])]
struct Whole<'a> {
    visit: &'a Visit<'a>,
    page: &'a Page,
    root: &'a str,
    settings: &'a Settings,
}

#[derive(Template)]
#[template(path = "section.html")]
struct Sheet<'a> {
    visit: &'a Visit<'a>,
    section: &'a Section,
}

#[derive(Template)]
#[template(path = "line.html", whitespace = "suppress")]
struct Spans<'a> {
    visit: &'a Visit<'a>,
    spans: &'a [Span],
}

// Both types are templates, so their text is already escaped.
impl HtmlSafe for Sheet<'_> {}
impl HtmlSafe for Spans<'_> {}

/// The sign-in page, shown to a browser that has no session.
#[derive(Template)]
#[template(path = "sign-in.html")]
pub struct SignIn<'a> {
    /// The console's root path, without a trailing slash.
    pub root: &'a str,
    /// The browser's preferences.
    pub settings: &'a Settings,
    /// A message that explains why sign-in is needed. May be empty.
    pub notice: &'a str,
    /// The page to open after sign-in, relative to the root.
    pub next: &'a str,
    /// The URL that starts single sign-on, relative to the root, if single sign-on is configured.
    pub company: Option<String>,
}

impl Visit<'_> {
    /// Renders the page as a complete HTML document.
    pub fn render(&self, page: &Page) -> String {
        self.whole(page).to_string()
    }

    /// Renders the navigation, the header and each section as separate fragments, in page order.
    pub fn fragments(&self, page: &Page) -> Vec<Fragment> {
        let whole = self.whole(page);
        let frame = [
            ("areas".to_owned(), whole.as_areas().to_string()),
            ("head".to_owned(), whole.as_head().to_string()),
        ];
        let sections = page
            .sections
            .iter()
            .map(|section| (section.id(), self.sheet(section).to_string()));
        frame.into_iter().chain(sections).collect()
    }

    fn whole<'a>(&'a self, page: &'a Page) -> Whole<'a> {
        Whole {
            visit: self,
            page,
            root: self.root,
            settings: &self.settings,
        }
    }

    fn sheet<'a>(&'a self, section: &'a Section) -> Sheet<'a> {
        Sheet { visit: self, section }
    }

    /// Renders a section inside another one. A template cannot contain itself, so this returns the escaped HTML.
    fn nested(&self, section: &Section) -> String {
        self.sheet(section).to_string()
    }

    fn line<'a>(&'a self, spans: &'a [Span]) -> Spans<'a> {
        Spans { visit: self, spans }
    }

    /// Returns the count shown next to a navigation entry, unless it is zero, and a word for screen readers.
    fn badge(&self, area: &str) -> Option<(String, &'static str)> {
        let (figure, meaning) = match area {
            "nodes" => (self.fleet.nodes, "registered"),
            "jobs" => (self.fleet.open_dispatches, "open"),
            "approvals" => (self.fleet.pending_approvals, "waiting"),
            _ => return None,
        };
        (figure > 0).then(|| (words::grouped(figure), meaning))
    }

    fn relative(&self, ms: &u64) -> String {
        words::relative(*ms, self.now_ms)
    }

    fn left(&self, ms: &u64) -> u64 {
        ms.saturating_sub(self.now_ms)
    }

    /// Formats an absolute time. The date is omitted if it is today.
    fn exact(&self, ms: &u64) -> String {
        let today = self.settings.time(*ms, "%F") == self.settings.time(self.now_ms, "%F");
        self.settings.time(*ms, if today { "%T" } else { "%F %H:%M" })
    }

    fn iso(&self, ms: &u64) -> String {
        self.settings.time(*ms, "%FT%T%:z")
    }
}
