//! The web console. Builds HTML pages from the responses of the operator API.
//!
//! This crate has no sockets, cookies, clocks or state; the server passes what a page needs in a [`Visit`]. Pages read
//! and write only through operator calls, so they have the API's roles and errors. Text reaches HTML only through the
//! templates, which escape it. Every page works without JavaScript.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod actions;
mod charts;
mod day;
mod history;
mod list;
mod navigation;
mod pages;
mod params;
mod progress;
mod render;
mod sentences;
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
pub use visit::{Calls, Failure, Offer, Visit};

/// The static files that pages load, as (name, media type, content).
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
