//! Renders an event as the body and headers of a request, for programs, chat services or PagerDuty.
//!
//! Names, labels and error messages come from users and machines. Invariants: in every format they stay text, and
//! cannot mention a person, add markup or add a header; every part stays within its service's documented limit; equal
//! input gives equal bytes. Limits are applied in bytes, which is at least as strict as any count of characters.

use std::fmt::Write as _;

use palyra_state::notify::{Body, Event, Format, Message, Receiver, Severity};
use palyra_state::{Read, cluster};
use serde_json::{Value, json};

/// The detail of an item that chat formats show after its name.
pub(super) const SUMMARY: &str = "summary";
/// The number of items that a chat message lists. More would not fit on a phone's screen.
const LISTED: usize = 10;
/// The longest title. Slack's header block takes 150 characters, and Discord's embed title 256.
const TITLE: usize = 150;
/// The longest text. Slack's section takes 3,000 characters, Discord's description 4,096, and ntfy 4,096 bytes.
const TEXT: usize = 3_000;
/// The longest line of a list, so that one long error cannot push out the other items.
const LINE: usize = 160;

/// The content of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rendered {
    /// The value of the `content-type` header.
    pub content_type: &'static str,
    /// Further headers, with names in lower case and values in printable ASCII.
    pub headers: Vec<(&'static str, String)>,
    /// The body.
    pub body: String,
}

/// Renders a message with the id `id` in the receiver's format. Audit exports are rendered elsewhere.
#[must_use]
pub fn render(receiver: &Receiver, id: &str, message: &Message) -> Rendered {
    let empty = Event::default();
    let event = match &message.body {
        Some(Body::Event(event)) => event,
        _ => &empty,
    };
    let link = link(&receiver.spec.console_url, &event.path);
    let body = match receiver.spec.format() {
        Format::Ntfy => return ntfy(event, link),
        Format::Slack => slack(event, link, receiver.spec.address == "https://hooks.slack.com"),
        Format::Teams => teams(event, link),
        Format::Pagerduty => pagerduty(event, link, receiver, message),
        Format::Discord => discord(event, link, message.at_ms),
        Format::Json | Format::Journal => json!({
            "type": event.kind,
            "timestamp": timestamp(message.at_ms),
            "data": {
                "id": id,
                "receiver": receiver.name,
                "severity": event.severity().as_str(),
                "title": event.title,
                "text": event.text,
                "url": link,
                "count": event.count,
                "items": items(event),
            },
        }),
    };
    Rendered {
        content_type: "application/json",
        headers: Vec::new(),
        body: body.to_string(),
    }
}

/// Turns the event's page into a link to this replica's console, unless the receiver names a console.
pub(super) fn add_default_link(view: &dyn Read, receiver: &Receiver, replica: u64, event: &mut Event) {
    let addresses = cluster::replica(view, replica).unwrap_or_default().addresses;
    if receiver.spec.console_url.is_empty() && !addresses.http.is_empty() {
        let host = if addresses.public.is_empty() {
            addresses.http
        } else {
            addresses.public
        };
        event.path = link(&format!("https://{host}"), &event.path).unwrap_or_default();
    }
}

/// The link to a page of the console. `path` may already be a whole URL. `None` if there is no page or no address.
fn link(console_url: &str, path: &str) -> Option<String> {
    let base = console_url.trim_end_matches('/').trim_end_matches("/console");
    let url = match path.chars().next()? {
        '/' if base.is_empty() => return None,
        '/' => format!("{base}/console{path}"),
        _ => path.to_owned(),
    };
    let mut encoded = String::new();
    for byte in url.bytes() {
        if byte.is_ascii_graphic() && !b"<>|\"`\\".contains(&byte) {
            encoded.push(byte.into());
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    Some(encoded)
}

/// A time in RFC 3339, in UTC.
pub(super) fn timestamp(ms: u64) -> String {
    let at = jiff::Timestamp::from_millisecond(i64::try_from(ms).unwrap_or_default());
    at.unwrap_or_default().to_string()
}

fn items(event: &Event) -> Vec<Value> {
    let items = event.items.iter();
    items
        .map(|it| json!({ "id": it.id, "name": it.name, "details": it.details }))
        .collect()
}

/// Puts text on one line of at most `max` bytes, without the characters that reverse the direction of writing.
pub(super) fn one_line(text: &str, max: usize) -> String {
    let is_hidden =
        |one: char| one.is_control() || matches!(one, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    fit(text.replace(is_hidden, " ").trim(), max, |one, to| to.push(one))
}

/// Like [`one_line`], but cuts out the middle, because a program's error message is usually at the end of its output.
pub(super) fn one_line_with_end(text: &str, max: usize) -> String {
    let line = one_line(text, usize::MAX);
    if line.len() <= max {
        return line;
    }
    one_line(&line, max / 3) + &line[line.ceil_char_boundary(line.len() - max * 2 / 3)..]
}

/// Escapes each character, and shortens the result to `max` bytes without splitting an escape sequence.
fn fit(text: &str, max: usize, escape: fn(char, &mut String)) -> String {
    let (mut fitted, mut cut) = (String::new(), 0);
    for one in text.chars() {
        escape(one, &mut fitted);
        if fitted.len() > max {
            fitted.truncate(cut);
            return fitted + "…";
        }
        if fitted.len() + '…'.len_utf8() <= max {
            cut = fitted.len();
        }
    }
    fitted
}

fn title(event: &Event) -> String {
    let title = one_line(&event.title, TITLE);
    if title.is_empty() {
        "Palyra".to_owned()
    } else {
        title
    }
}

/// The text for people, with a digest's first items. It is never empty, which the services would refuse or replace.
fn text(event: &Event) -> String {
    let mut lines: Vec<String> = event.text.lines().map(|line| one_line(line, TEXT)).collect();
    if event.count > 1 {
        let listed = &event.items[..event.items.len().min(LISTED)];
        lines.extend(listed.iter().map(|it| match it.details.get(SUMMARY) {
            Some(summary) => one_line(&format!("• {}: {summary}", it.name), LINE),
            None => one_line(&format!("• {}", it.name), LINE),
        }));
        let more = event.count.saturating_sub(listed.len() as u64);
        lines.extend((more > 0).then(|| format!("and {more} more")));
    }
    lines.retain(|line| !line.is_empty());
    if lines.is_empty() {
        title(event)
    } else {
        lines.join("\n")
    }
}

fn slack(event: &Event, link: Option<String>, shows_blocks: bool) -> Value {
    let escape = |one, to: &mut String| match one {
        '&' => to.push_str("&amp;"),
        '<' => to.push_str("&lt;"),
        '>' => to.push_str("&gt;"),
        _ => to.push(one),
    };
    let plain =
        |text: &str, max| json!({ "type": "plain_text", "text": fit(text, max, escape), "emoji": false });
    let mut blocks = vec![
        json!({ "type": "header", "text": plain(&title(event), TITLE) }),
        json!({ "type": "section", "text": plain(&text(event), TEXT) }),
    ];
    blocks.extend(link.as_ref().map(|url| {
        let text = format!("<{}|Open in the console>", url.replace('&', "&amp;"));
        json!({ "type": "context", "elements": [{ "type": "mrkdwn", "text": text, "verbatim": true }] })
    }));
    // Push notifications show only `text`. A zero-width space keeps servers that imitate Slack from resolving `@all`.
    let quiet = |text: String| fit(&text.replace('@', "@\u{200b}").replace('`', "'"), TEXT, escape);
    let mut preview = quiet(title(event));
    if !shows_blocks {
        // Mattermost and others ignore the blocks, and read `text` as Markdown, which a code block turns off.
        let link = link.unwrap_or_default().replace('&', "%26");
        preview = format!("{preview}\n```\n{}\n```\n{link}", quiet(text(event)));
    }
    json!({ "text": preview, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false, "blocks": blocks })
}

fn discord(event: &Event, link: Option<String>, at_ms: u64) -> Value {
    // An escaped colon also keeps a URL in the text from becoming a link.
    let escape = |one, to: &mut String| {
        to.extend("\\*_~`|<>[]#@:-".contains(one).then_some('\\'));
        to.push(one);
    };
    let mut embed = json!({
        "title": fit(&title(event), 256, escape),
        "description": fit(&text(event), TEXT, escape),
        "timestamp": timestamp(at_ms),
        "color": match event.severity() {
            Severity::Info => 0x002e_8b57,
            Severity::Warning => 0x00e6_a100,
            Severity::Critical => 0x00d1_2f2f,
        },
    });
    // Discord refuses the whole message if the link's host has no dot.
    if let Some(url) = link.filter(|url| url.split('/').nth(2).is_some_and(|host| host.contains('.'))) {
        embed["url"] = url.into();
    }
    json!({ "embeds": [embed], "allowed_mentions": { "parse": [] } })
}

/// An Adaptive Card. Unlike a `TextBlock`, a `TextRun` is not read as Markdown.
fn teams(event: &Event, link: Option<String>) -> Value {
    let block = |run: Value| json!({ "type": "RichTextBlock", "inlines": [run] });
    let color = match event.severity() {
        Severity::Info => "Good",
        Severity::Warning => "Warning",
        Severity::Critical => "Attention",
    };
    let heading = json!({ "type": "TextRun", "text": title(event), "weight": "Bolder", "color": color });
    let text = fit(&text(event), TEXT, |one, to| to.push(one));
    let lines = text
        .lines()
        .take(2 * LISTED)
        .map(|line| json!({ "type": "TextRun", "text": line }));
    let action =
        link.map(|url| json!({ "type": "Action.OpenUrl", "title": "Open in the console", "url": url }));
    let card = json!({
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": Vec::from_iter([heading].into_iter().chain(lines).map(block)),
        "actions": Vec::from_iter(action),
    });
    let attachment = json!({ "contentType": "application/vnd.microsoft.card.adaptive", "content": card });
    json!({ "type": "message", "attachments": [attachment] })
}

/// An event without its routing key. Each type of problem has one incident, because the digest that ends some problems
/// groups them differently from the digests that reported them.
fn pagerduty(event: &Event, link: Option<String>, receiver: &Receiver, message: &Message) -> Value {
    let ended = super::events::ended_by(&event.kind);
    let mut key = format!("palyra-{}-{}", receiver.created_at, ended.unwrap_or(&event.kind));
    if ended.is_none() && super::events::end_of(&event.kind).is_none() {
        // Nothing resolves this incident, so the next event of its type needs another.
        let _ = write!(key, "-{}-{}", message.at_ms, message.sequence);
    }
    if ended.is_some() {
        return json!({ "event_action": "resolve", "dedup_key": key });
    }
    json!({
        "event_action": "trigger",
        "dedup_key": key,
        "payload": {
            "summary": title(event),
            "source": "palyra",
            "class": event.kind,
            "severity": event.severity().as_str(),
            "timestamp": timestamp(message.at_ms),
            "custom_details": { "text": fit(&text(event), TEXT, |one, to| to.push(one)), "count": event.count },
        },
        "links": Vec::from_iter(link.map(|url| json!({ "href": url, "text": "Open in the console" }))),
    })
}

fn ntfy(event: &Event, link: Option<String>) -> Rendered {
    let (priority, tag) = match event.severity() {
        Severity::Info => ("2", "information_source"),
        Severity::Warning => ("3", "warning"),
        Severity::Critical => ("4", "rotating_light"),
    };
    let mut headers = vec![
        ("x-title", header_text(&title(event))),
        ("x-priority", priority.to_owned()),
        ("x-tags", format!("{tag},{}", event.kind)),
    ];
    headers.extend(link.map(|url| ("x-click", url)));
    Rendered {
        content_type: "text/plain; charset=utf-8",
        headers,
        body: fit(&text(event), TEXT, |one, to| to.push(one)),
    }
}

/// Encodes text as RFC 2047 specifies, unless it is ASCII that ntfy would not mistake for that encoding.
fn header_text(text: &str) -> String {
    if text.is_ascii() && !text.contains("=?") {
        return text.to_owned();
    }
    let mut encoded = "=?UTF-8?Q?".to_owned();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() {
            encoded.push(byte.into());
        } else {
            let _ = write!(encoded, "={byte:02X}");
        }
    }
    encoded + "?="
}
