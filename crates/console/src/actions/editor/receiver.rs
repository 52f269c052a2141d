//! The forms that add a receiver of notifications, or an audit export to an HTTP server.

use super::{Editor, Widget, choice, control, millis, optional};
use crate::actions::table::ADD_EXPORT;
use crate::actions::{Action, Outcome};
use crate::params::Params;
use crate::visit::{Result, Visit};

#[rustfmt::skip]
pub(super) fn editor(visit: &Visit<'_>, action: &Action, given: &Params) -> Editor {
    let formats = [("json", "JSON"), ("slack", "Slack"), ("discord", "Discord"), ("ntfy", "ntfy")];
    let formats = optional("by the URL's host", formats.map(|(value, label)| choice(value, label)).into());
    let mut controls = vec![
        control("name", "Name", Widget::Line, "Lower-case letters, digits, “.”, “_” and “-”.").required(),
        control("secret_url", "URL", Widget::Line, "It is stored encrypted, and never shown again.").required(),
    ];
    let mut more = vec![
        control("allow_private", "Private ranges", Widget::Line,
            "If the host has a private address, such as 10.1.0.0/16."),
        control("ca", "Certificate of a private CA", Widget::Lines(3), "In PEM."),
        control("loopback", "The server runs on each replica's own machine (loopback)", Widget::Check, ""),
    ];
    if action.name != ADD_EXPORT.name {
        controls.extend([
            control("format", "Format", formats, ""),
            control("events", "Events", Widget::Line,
                "Such as node.offline, rollout.*. Empty: the default events."),
            control("selector", "Only nodes with these labels", Widget::Line, "Such as site=brno. Default: all nodes."),
            control("offline_after", "Report a node that is offline for", Widget::Line, "Default: 5m."),
        ]);
        more.insert(0, control("console_url", "Address of this console", Widget::Line,
            "For links in messages. Default: a replica's address."));
    }
    Editor { more, ..Editor::new(visit, action, given, controls) }
}

pub(super) async fn save(visit: &Visit<'_>, action: &Action, given: &Params) -> Result<Outcome> {
    let format = if action.name == ADD_EXPORT.name {
        "journal"
    } else {
        given.get("format")
    };
    let mut request = (given.only(&["request_id", "name", "selector", "console_url", "ca", "loopback"]))
        .and("url", given.get("secret_url"))
        .and("format", format)
        .and(
            "offline_after_ms",
            millis("Report a node that is offline for", given.get("offline_after"))?,
        );
    for list in ["events", "allow_private"] {
        let entries = given.get(list).split([',', ' ']);
        request = entries.fold(request, |request, entry| request.and(list, entry));
    }
    (action.then).outcome(
        visit,
        action,
        given,
        visit.calls.call(action.call, request).await?,
    )
}
