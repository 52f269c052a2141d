//! Renders pages from prepared API responses. The tests in a browser are in `tests/e2e/console`.
#![allow(clippy::unwrap_used)]

mod deployments;
mod node;
mod overview;
mod secrets;
mod sentences;

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use palyra_console::{Calls, Failure, Offer, Params, Settings, Visit};
use palyra_types::Role;

/// The response to each call. Any other call gets an empty message.
#[derive(Default)]
struct Api(BTreeMap<&'static str, Bytes>);

impl Calls for Api {
    fn call<'a>(&'a self, call: &'a str, _: Params) -> BoxFuture<'a, Result<Bytes, Failure>> {
        Box::pin(std::future::ready(Ok(self
            .0
            .get(call)
            .cloned()
            .unwrap_or_default())))
    }

    fn offer(&self, _: &str) -> Offer {
        Offer::Enabled
    }
}

const NOW_MS: u64 = 1_800_000_000_000;

impl Api {
    fn with(mut self, call: &'static str, response: &impl prost::Message) -> Api {
        self.0.insert(call, response.encode_to_vec().into());
        self
    }

    /// Returns the HTML of a page's parts, by element id.
    fn open(&self, path: &str, query: &str) -> BTreeMap<String, String> {
        let visit = Visit {
            calls: self,
            root: "",
            operator: "anna".to_owned(),
            role: Role::Admin,
            teams: Vec::new(),
            settings: Settings::read(&Params::default()),
            replica: "r1".to_owned(),
            replica_names: Vec::new(),
            enrol_addr: String::new(),
            has_quorum: true,
            fleet: Default::default(),
            uses_workers: true,
            uses_models: true,
            now_ms: NOW_MS,
            request_id: String::new(),
            overrides_owners: true,
            sees_results: true,
        };
        let view = Params::parse(query.as_bytes());
        let page = Box::pin(palyra_console::page(&visit, path, &view)).now_or_never();
        visit.fragments(&page.unwrap().unwrap()).into_iter().collect()
    }
}

/// Removes the tags from HTML, and joins its words with single spaces.
fn plain(html: &str) -> String {
    let text = html
        .split('<')
        .map(|part| part.split_once('>').map_or(part, |(_, text)| text));
    Vec::from_iter(text.flat_map(str::split_whitespace)).join(" ")
}

#[test]
fn navigation_has_unique_shortcuts_and_each_entry_opens_a_page() {
    let api = Api::default();
    let areas = &api.open("", "")["areas"];
    let mut keys = BTreeMap::new();
    for link in areas.split("href=\"/").skip(1) {
        let parts = Vec::from_iter(link.split('"'));
        let (path, key) = (parts[0], parts[2]);
        assert_eq!(keys.insert(key, path), None, "{path} repeats the shortcut {key}");
        let current = format!("href=\"/{path}\" data-go=\"{key}\" aria-current=\"page\"");
        assert!(api.open(path, "")["areas"].contains(&current), "{path}");
    }
    assert!(keys.len() > 18, "{keys:?}");
}
