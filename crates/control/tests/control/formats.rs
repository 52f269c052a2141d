//! Tests of event names, and of the message formats against the limits that each service documents.

use palyra_control::event_format::{Rendered, render};
use palyra_control::event_types::{EVENT_TYPES, parse, wants};
use palyra_state::notify::{Body, Event, Format, Item, Message, Receiver, Severity};
use serde_json::{Value, json};

fn rendered(format: Format, event: &Event) -> Rendered {
    let mut receiver = Receiver {
        name: "ops".to_owned(),
        ..Receiver::default()
    };
    receiver.spec.set_format(format);
    receiver.spec.address = "https://hooks.slack.com".to_owned();
    receiver.spec.console_url = "https://palyra.example/console".to_owned();
    let message = Message {
        sequence: 1,
        at_ms: 1_700_000_000_000,
        body: Some(Body::Event(event.clone())),
    };
    render(&receiver, "msg_1", &message)
}

fn body(format: Format, event: &Event) -> Value {
    serde_json::from_str(&rendered(format, event).body).unwrap()
}

fn event(text: &str, count: u64) -> Event {
    let item = Item {
        id: "7".to_owned(),
        name: text.to_owned(),
        details: [("summary".to_owned(), text.to_owned())].into(),
    };
    Event {
        kind: "node.offline".to_owned(),
        severity: Severity::Warning.into(),
        title: text.to_owned(),
        text: text.to_owned(),
        path: "/nodes".to_owned(),
        count,
        items: vec![item; count.min(20) as usize],
    }
}

#[test]
fn json_has_the_shape_of_standard_webhooks() {
    let data = json!({
        "id": "msg_1", "receiver": "ops", "severity": "warning", "title": "till", "text": "till", "count": 1,
        "url": "https://palyra.example/console/nodes",
        "items": [{ "id": "7", "name": "till", "details": { "summary": "till" } }],
    });
    let expected = json!({ "type": "node.offline", "timestamp": "2023-11-14T22:13:20Z", "data": data });
    assert_eq!(body(Format::Json, &event("till", 1)), expected);
}

#[test]
fn chat_digest_lists_the_first_items_and_counts_the_rest() {
    let text = rendered(Format::Ntfy, &event("till", 300)).body;
    assert_eq!(text, format!("till\n{}and 290 more", "• till: till\n".repeat(10)));
}

/// The length as the strictest of the services counts it.
fn length(value: &Value) -> usize {
    value.as_str().unwrap().encode_utf16().count()
}

fn check_slack(message: &Value) {
    let texts = [&message["blocks"][0]["text"], &message["blocks"][1]["text"]];
    for (text, max) in texts.into_iter().zip([150, 3_000]) {
        assert!(
            text["type"] == "plain_text" && (1..=max).contains(&length(&text["text"])),
            "{text}"
        );
    }
    for text in [&message["text"], &texts[0]["text"], &texts[1]["text"]] {
        let rest = text
            .as_str()
            .unwrap()
            .replace("&amp;", "")
            .replace("&lt;", "")
            .replace("&gt;", "");
        assert!(!rest.contains(['<', '>', '&']), "{text}");
    }
    assert!(!message["text"].to_string().contains("@everyone"));
    let link = &message["blocks"][2]["elements"][0]["text"];
    assert_eq!(link, "<https://palyra.example/console/nodes|Open in the console>");
}

fn check_discord(message: &Value) {
    assert_eq!(message["allowed_mentions"], json!({ "parse": [] }));
    for (part, max) in [("title", 256), ("description", 4_096)] {
        let text = &message["embeds"][0][part];
        assert!((1..=max).contains(&length(text)), "{text}");
        let mut characters = text.as_str().unwrap().chars();
        while let Some(one) = characters.next() {
            match one {
                '\\' => assert!(characters.next().unwrap().is_ascii_punctuation(), "{text}"),
                _ => assert!(!"*_~`|<>[]#@:".contains(one), "{text}"),
            }
        }
    }
}

fn check_teams(message: &Value) {
    let blocks = message["attachments"][0]["content"]["body"].as_array().unwrap();
    assert!(blocks.iter().all(|it| it["inlines"][0]["type"] == "TextRun"));
    assert!(!blocks.is_empty() && message.to_string().len() < 28_000);
}

#[test]
fn slack_format_has_the_whole_message_in_text_for_other_servers() {
    let mut receiver = Receiver::default();
    receiver.spec.set_format(Format::Slack);
    receiver.spec.console_url = "https://palyra.example".to_owned();
    let message = Message {
        body: Some(Body::Event(event("``` @all", 1))),
        ..Message::default()
    };
    let body: Value = serde_json::from_str(&render(&receiver, "msg_1", &message).body).unwrap();
    let quiet = "''' @\u{200b}all";
    assert_eq!(
        body["text"],
        format!("{quiet}\n```\n{quiet}\n```\nhttps://palyra.example/console/nodes")
    );
}

fn check_ntfy(message: &Rendered) {
    // ntfy turns a longer body into an attachment.
    assert!((1..4_096).contains(&message.body.len()));
    for (_, value) in &message.headers {
        assert!(
            value.len() < 1_024 && value.bytes().all(|byte| (32..127).contains(&byte)),
            "{value:?}"
        );
        assert!(!value.contains("=?UTF-8?B?"), "{value}");
    }
}

#[test]
fn any_text_stays_text_within_the_limits() {
    let pieces = [
        "<!channel>",
        "<@U1>",
        "@everyone",
        "<@&1>",
        "[a](https://a.example)",
        "**",
        "`",
        "\\",
        "&",
        "\r\nx-delay: 1d",
        "\n# ",
        "\0",
        "\u{202e}",
        "=?UTF-8?B?QQ==?=",
        "žluťoučký",
        "🦀",
        " ",
        "till",
    ];
    let mut seed = 7u64;
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    };
    for round in 0..200 {
        let text: String = (0..below([3, 40, 900][round % 3]))
            .map(|_| pieces[below(pieces.len())])
            .collect();
        let event = event(&text, [1, 300][round % 2]);
        check_slack(&body(Format::Slack, &event));
        check_discord(&body(Format::Discord, &event));
        check_ntfy(&rendered(Format::Ntfy, &event));
        check_teams(&body(Format::Teams, &event));
        assert!((1..=1_024).contains(&length(&body(Format::Pagerduty, &event)["payload"]["summary"])));
        assert_eq!(body(Format::Json, &event)["data"]["title"], text);
    }
}

#[test]
fn event_names_are_accepted_as_people_type_them() {
    for (typed, stored) in [
        (" Node-Offline\r", "node.offline"),
        ("nodes.down", "node.offline"),
        ("backup_failed", "backup.failing"),
        ("rollouts", "rollout.*"),
        ("NODE.*", "node.*"),
        ("offline", "node.offline"),
        ("All", "*"),
    ] {
        assert_eq!(parse(typed).as_deref(), Ok(stored));
    }
    assert_eq!(
        parse("node.ofline").unwrap_err(),
        "\"node.ofline\" is not an event; choose from node.offline, node.online, node.degraded, node.repaired, \
         node.unhealthy, node.healthy, node.cloned"
    );
    assert!(parse("").is_err() && parse("nod.*").is_err());
    let subscribed = ["node.offline".to_owned(), "rollout.*".to_owned()];
    assert_eq!(
        ["node.online", "rollout.paused", "job.failed"].map(|it| wants(&subscribed, it)),
        [true, true, false]
    );
}

#[test]
fn reference_lists_every_event() {
    #[allow(clippy::disallowed_methods)]
    let reference = std::fs::read_to_string("../../docs/reference/events.md").unwrap();
    for it in EVENT_TYPES {
        assert_eq!(parse(it.name).as_deref(), Ok(it.name));
        assert!(reference.contains(&format!("| `{}` |", it.name)), "{}", it.name);
    }
}
