//! The web console: pages as functions from the API's messages to HTML.
//!
//! What never lives here: sockets, cookies, clocks and state; the server brings them in a [`Visit`]. Invariants: a page
//! learns and changes things only through the operators' calls, so roles and errors are those of the API; text reaches
//! HTML only through the templates, which escape it; every page works without the script.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod actions;
mod charts;
mod list;
mod pages;
mod params;
mod render;
mod settings;
mod view;
mod visit;
mod words;

pub use actions::{Outcome, submit};
pub use pages::{failure, page};
pub use params::Params;
pub use render::{Fragment, SignIn};
pub use settings::Settings;
pub use view::Page;
pub use visit::{Calls, Failure, Visit};

/// The files that pages refer to: name, media type, content.
pub const ASSETS: &[(&str, &str, &str)] = &[
    (
        "console.css",
        "text/css; charset=utf-8",
        include_str!("../assets/console.css"),
    ),
    (
        "console.js",
        "text/javascript; charset=utf-8",
        include_str!("../assets/console.js"),
    ),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];
