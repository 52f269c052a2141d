//! The output of `palyra notify`.

use palyra_client::wall_ms;
use palyra_proto::notify::v1::{GetReceiverResponse, ReceiverChange, ReceiverInfo, ReceiverSpec};

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Format, Source, note};

const RECEIVERS: &[Field<ReceiverInfo>] = &[
    column("NAME").cell(|it, _| it.name.clone()),
    column("STATE").cell(|it, _| it.state.clone()),
    column("FORMAT").cell(|it, _| spec(it).format),
    column("ADDRESS").cell(|it, _| it.address.clone()),
    column("UNSENT").cell(|it, _| it.unsent.to_string()),
    column("DELIVERED").cell(|it, now| Moment(it.delivered_at_ms).to_text(now)),
    wide("OWNER").cell(|it, _| it.owner.clone()),
    wide("SELECTOR").cell(|it, _| spec(it).selector),
    text("EVENTS").cell(|it, _| brief(&spec(it).events)),
];

fn spec(it: &ReceiverInfo) -> ReceiverSpec {
    it.spec.clone().unwrap_or_default()
}

/// The events for a table's cell. `palyra notify get NAME` lists them all.
fn brief(events: &[String]) -> String {
    match events.len() {
        ..=3 => events.join(","),
        count => format!("{count} events"),
    }
}

fn facts(it: &ReceiverInfo) -> Vec<(&'static str, String)> {
    let (spec, now) = (spec(it), wall_ms());
    let moment = |prefix: &str, ms| match ms {
        0 => String::new(),
        _ => format!("{prefix}{}", Moment(ms).to_text(now)),
    };
    let alive = |ms| if ms == 0 { "off".to_owned() } else { span(ms) };
    let count = |count: u64, then: String| match count {
        0 => String::new(),
        _ => format!("{count}{then}"),
    };
    let ca = if spec.ca.is_empty() { "" } else { "its own" };
    vec![
        ("state", it.state.clone()),
        ("reason", it.pause_reason.clone()),
        ("failing since", moment("", it.failing_since_at_ms)),
        ("address", it.address.clone()),
        ("headers", it.headers.join(", ")),
        (
            "resolved by",
            if spec.proxy_resolves { "the proxy" } else { "" }.to_owned(),
        ),
        ("s3 endpoint", spec.s3_endpoint),
        ("s3 region", spec.s3_region),
        ("format", spec.format),
        ("start", spec.start),
        ("events", spec.events.join(", ")),
        ("selector", spec.selector),
        (
            "offline after",
            spec.offline_after_ms.map(span).unwrap_or_default(),
        ),
        ("alive every", spec.alive_every_ms.map(alive).unwrap_or_default()),
        ("console", spec.console_url),
        ("allow private", spec.allow_private.join(", ")),
        ("ca", ca.to_owned()),
        ("owner", it.owner.clone()),
        (
            "delivered",
            count(it.delivered, moment(", the last ", it.delivered_at_ms)),
        ),
        (
            "unsent",
            count(it.unsent, moment(", the oldest ", it.oldest_unsent_at_ms)),
        ),
        ("old secret", moment("stops signing ", it.old_secret_until_at_ms)),
    ]
}

fn print_problem(global: &Global, it: &ReceiverInfo) {
    if global.output.is_table() && !it.problem.is_empty() {
        note(&format!("{}: {}; {}", it.name, it.problem, it.fix));
    }
}

pub(super) fn list(global: &Global, all: &[ReceiverInfo], source: Source) -> Result {
    global.out().messages(all, RECEIVERS, source)?;
    all.iter().for_each(|it| print_problem(global, it));
    Ok(())
}

pub(super) fn describe(global: &Global, answer: &GetReceiverResponse) -> Result {
    let it = answer.receiver.clone().unwrap_or_default();
    let mut all = vec![("receiver", it.name.clone())];
    all.extend(facts(&it));
    all.extend(answer.unsent.iter().map(|one| {
        let made = Moment(one.at_ms).to_text(wall_ms());
        ("waiting", format!("{made}  {}  {}", one.event, one.title))
    }));
    global.out().message(answer, answer.read.into(), &all)?;
    print_problem(global, &it);
    Ok(())
}

pub(super) fn change(global: &Global, change: &ReceiverChange) -> Result {
    let it = change.receiver.clone().unwrap_or_default();
    let mut all = vec![(change.outcome.as_str(), it.name.clone())];
    all.extend(facts(&it));
    all.push(("secret", change.secret.clone()));
    global.out().message(change, change.write.into(), &all)?;
    if !change.secret.is_empty() && global.output == Format::Name {
        let next = format!("palyra notify rotate {}", it.name);
        note(&format!(
            "-o name omits the signing secret; get a new one with {next}"
        ));
    } else if !change.secret.is_empty() && global.output.is_table() {
        note("the secret is shown only now: give it to the program that verifies the messages' signatures");
    }
    change.notes.iter().for_each(|text| note(text));
    print_problem(global, &it);
    Ok(())
}
