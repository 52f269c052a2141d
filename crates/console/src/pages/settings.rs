//! The settings page: this browser's preferences, the keyboard shortcuts, and the pages that the navigation hides.

use std::collections::BTreeSet;

use crate::params::Params;
use crate::settings::{DENSITIES, THEMES};
use crate::view::{Body, Button, Field, Form, Page, Section, link, text};
use crate::visit::Visit;

pub(super) fn page(visit: &Visit<'_>) -> Page {
    let now = visit.settings.params();
    let field = |name, label: &str, options: Vec<String>| Field {
        name,
        label: label.to_owned(),
        value: now.get(name).to_owned(),
        options: options
            .into_iter()
            .map(|option| (option.clone(), option))
            .collect(),
        ..Field::default()
    };
    let known = jiff::tz::db().available().map(|zone| zone.to_string());
    let zones: BTreeSet<String> = known
        .filter(|zone| zone.contains('/') && zone.starts_with(char::is_uppercase))
        .collect();
    let form = Form {
        to: "settings".to_owned(),
        lead: "These settings are stored in this browser.".to_owned(),
        hidden: Params::default(),
        fields: vec![
            field("theme", "Theme", THEMES.map(String::from).into()),
            field("density", "Rows", DENSITIES.map(String::from).into()),
            field(
                "zone",
                "Time zone of all pages",
                ["UTC".to_owned()].into_iter().chain(zones).collect(),
            ),
        ],
        submit: Button {
            label: "Save".into(),
            ..Button::default()
        },
        back: String::new(),
        pattern: String::new(),
        edits: false,
    };
    let areas = visit.groups().into_iter().flat_map(|group| group.areas);
    let letters = Vec::from_iter(areas.map(|(_, name, key)| format!("{key}\u{a0}{name}")));
    let keys = [
        ("/", "search"),
        ("j, k", "next and previous row; Enter opens it"),
        ("x", "select the row"),
        ("arrow keys", "move in the grid of a rollout's targets"),
        ("p", "pause and resume live updates"),
        ("g, then a key", &format!("go to a page: {}", letters.join(", "))),
        ("m", "move to the navigation; the arrow keys move in it"),
        ("?", "this page"),
    ];
    let keys = Section::facts("Keyboard", keys.map(|(key, does)| (key, vec![text(does)])).into());
    let mut sections = vec![Section::new("Appearance", Body::Form(form))];
    sections.extend(unused_pages(visit));
    sections.push(keys);
    Page::new("settings", "Settings", Vec::new(), sections).still()
}

/// Links to the pages that the navigation hides until the cluster uses them.
fn unused_pages(visit: &Visit<'_>) -> Option<Section> {
    let mut rows = Vec::new();
    for group in visit.groups().into_iter().filter(|group| group.is_unused) {
        let links = group.areas.iter().map(|(path, name, _)| link(*path, name));
        rows.push((group.heading, links.collect()));
    }
    (!rows.is_empty()).then(|| Section::facts("Not set up yet", rows))
}
