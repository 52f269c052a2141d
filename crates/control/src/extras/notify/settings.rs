//! Converts between a receiver's settings on the wire and in the state: [`set_command`] and [`to_request`].
//!
//! Invariants: the request made from a record gives a command that changes nothing; an option that cannot take effect
//! is refused; no error or note quotes more of a URL than its host.

use bytes::Bytes;
use palyra_pki::{WebhookSecret, layout};
use palyra_platform as platform;
use palyra_proto::notify::v1 as wire;
use palyra_state::allowlist::Target;
use palyra_state::notify::{self, Format, Receiver, Set, Spec};
use palyra_state::{Feature, Read, duration, limits};
use zeroize::Zeroizing;

use super::deliver::address::{check_address, check_ranges};
use super::destination::Destination;
use super::events::{self, CLUSTER_ALIVE, EVENT_TYPES, NODE_OFFLINE};
use super::{export, seal, unseal};
use crate::base::error::Error;
use crate::base::selector::name_of;
use crate::control::handle::Handle;
use crate::domains::work::rollouts::selection;

/// The events of a receiver that names none: those that need a person. A failed job or a finished rollout does not.
const DEFAULT_EVENTS: [&str; 10] = [
    events::APPROVAL_WAITING,
    events::BACKUP_FAILING,
    events::CERTIFICATE_EXPIRING,
    CLUSTER_ALIVE,
    NODE_OFFLINE,
    events::RECEIVER_FAILING,
    events::REPLICA_LOST,
    events::ROLLOUT_PAUSED,
    events::SCHEDULE_FAILING,
    events::WORKER_QUARANTINED,
];
/// The words that stand for the default events in a list.
const DEFAULT_NAMES: [&str; 2] = ["default", "defaults"];
/// The events that release 0.4 has added to [`DEFAULT_EVENTS`].
const NODE_PROBLEM_EVENTS: [&str; 3] = [
    events::DEPLOYMENT_STUCK,
    events::NODE_DEGRADED,
    events::NODE_UNHEALTHY,
];
/// The default time for which a node is offline before it is reported: longer than a reboot or a lost replica takes.
const OFFLINE_AFTER: u64 = 5 * limits::MINUTE;
/// The default interval of the sign of life.
const ALIVE_EVERY: u64 = limits::DAY;
/// The maximum of both times.
const LONGEST: u64 = 30 * limits::DAY;

/// A checked request, ready to be proposed.
pub(crate) struct Prepared {
    /// The command. A URL or secret that equals the stored one is left out, so it is no change.
    pub(crate) set: Set,
    /// Whether the command holds a signing secret that was generated here, and that nobody has seen.
    pub(crate) has_generated_secret: bool,
    /// Warnings about settings that may not do what their author expects.
    pub(crate) notes: Vec<String>,
}

/// Checks a request against `view` and builds its command, without proposing it. Ignores `request_id` and `dry_run`.
pub(crate) fn set_command(
    handle: &Handle,
    view: &dyn Read,
    request: &wire::CreateReceiverRequest,
) -> Result<Prepared, Error> {
    let (name, asked) = (name_of(&request.name), request.spec.clone().unwrap_or_default());
    let stored = notify::receiver(view, &name);
    let stored_text = |sealed: fn(&Receiver) -> &Bytes| {
        stored
            .as_ref()
            .and_then(|it| unseal(handle, &name, sealed(it)).ok())
    };
    let before = stored_text(|it| &it.spec.url_sealed).map(|text| Destination::parse(&text));
    let destination = Destination::of(request, before.as_ref())?;
    let url = destination.url.as_str();
    let allow_private = check_ranges(&asked.allow_private)?;
    let bucket = export::destination(handle, (&name, url), request, stored.as_ref())?;
    let store_url = bucket.as_ref().map_or(url, |bucket| &bucket.store_url);
    let target = check_address(view, store_url, asked.loopback, &allow_private)?;
    let mut spec = Spec {
        format: format_of(&asked.format, &target, url)?.into(),
        address: address_of(&target),
        allow_private,
        loopback: asked.loopback,
        ca: ca_of(&asked.ca, &target)?,
        headers: destination.headers.keys().cloned().collect(),
        proxy_resolves: asked.proxy_resolves,
        ..Spec::default()
    };
    if spec.loopback && !spec.allow_private.is_empty() {
        let next = "leave out --allow-private";
        return Err(Error::invalid("allow_private", "the URL is on loopback", next));
    }
    if spec.proxy_resolves && (spec.loopback || target.host.address().is_some()) {
        let cause = "the URL has no name for a proxy to resolve";
        return Err(Error::invalid("proxy_resolves", cause, "leave it out"));
    }
    destination.check(spec.format(), bucket.is_some())?;
    export::complete(&mut spec, &asked, bucket, stored.as_ref())?;
    subscribe(view, &mut spec, &asked, stored.as_ref())?;
    if before.as_ref() != Some(&destination) {
        spec.url_sealed = seal(handle, &name, &destination.to_text())?;
    }
    let has_generated_secret = stored.is_none() && spec.s3.is_none() && request.secret.trim().is_empty();
    let secret = (stored.is_none() || !request.secret.trim().is_empty())
        .then(|| secret_of(&request.secret))
        .transpose()?
        .filter(|secret| Some(secret) != stored_text(|it| &it.secret_sealed).as_ref());
    let secret_sealed = secret.map(|secret| seal(handle, &name, &secret)).transpose()?;
    Ok(Prepared {
        notes: [
            notes(&spec, &target, stored.as_ref()),
            selection::selector_warnings(view, &spec.selector),
        ]
        .concat(),
        has_generated_secret,
        set: Set {
            name,
            spec,
            secret_sealed: secret_sealed.unwrap_or_default(),
            replace: request.replace,
        },
    })
}

/// Returns the request that sets a receiver to what it is. It has no URL and no secret, and so keeps the stored ones.
pub(crate) fn to_request(it: &Receiver) -> wire::CreateReceiverRequest {
    let spec = &it.spec;
    let wants = |event| events::wants(&spec.events, event);
    wire::CreateReceiverRequest {
        name: it.name.clone(),
        spec: Some(wire::ReceiverSpec {
            format: spec.format().as_str().to_owned(),
            events: spec.events.clone(),
            selector: spec.selector.clone(),
            offline_after_ms: wants(NODE_OFFLINE).then_some(spec.offline_after_ms),
            alive_every_ms: wants(CLUSTER_ALIVE).then_some(spec.alive_every_ms),
            console_url: spec.console_url.clone(),
            allow_private: spec.allow_private.clone(),
            loopback: spec.loopback,
            ca: spec.ca.clone(),
            proxy_resolves: spec.proxy_resolves,
            ..export::to_wire(spec)
        }),
        replace: true,
        ..wire::CreateReceiverRequest::default()
    }
}

/// Returns a supplied signing secret in its canonical form, or a new one if `typed` is blank.
pub(super) fn secret_of(typed: &str) -> Result<Zeroizing<String>, Error> {
    if typed.trim().is_empty() {
        return Ok(WebhookSecret::generate(&mut platform::fill_random).to_text());
    }
    let wrong = || {
        let cause = "it is not whsec_ followed by 24 to 64 bytes in base64";
        Error::invalid("secret", cause, "leave it out, and the cluster generates one")
    };
    Ok(WebhookSecret::parse(typed).ok_or_else(wrong)?.to_text())
}

fn address_of(target: &Target) -> String {
    let whole = target.to_string();
    let usual = if target.scheme == "https" { ":443" } else { ":80" };
    whole.strip_suffix(usual).unwrap_or(&whole).to_owned()
}

/// Parses a format. Without one, a well-known service gets the only format that it accepts.
fn format_of(typed: &str, target: &Target, url: &str) -> Result<Format, Error> {
    // Discord's test versions hand out webhooks on hosts of their own.
    let host = target.host.as_str();
    let host = host.trim_start_matches("ptb.").trim_start_matches("canary.");
    let path = url.split(['?', '#']).next().unwrap_or(url).trim_end_matches('/');
    Ok(match (name_of(typed).as_str(), host) {
        ("", "hooks.slack.com") | ("mattermost", _) => Format::Slack,
        ("", "discord.com" | "discordapp.com") if path.ends_with("/slack") => Format::Slack,
        ("", "discord.com" | "discordapp.com") => Format::Discord,
        ("", "ntfy.sh") => Format::Ntfy,
        ("", "events.pagerduty.com" | "events.eu.pagerduty.com") => Format::Pagerduty,
        ("" | "webhook", _) => Format::Json,
        ("audit", _) => Format::Journal,
        ("msteams", _) => Format::Teams,
        (name, _) => Format::parse(name).ok_or_else(|| {
            let next = format!("use one of {}", Format::ALL.map(Format::as_str).join(", "));
            Error::invalid("format", "it is unknown", next)
        })?,
    })
}

/// Keeps only the certificates of a PEM text, because it may also hold a private key and viewers can read it.
fn ca_of(typed: &str, target: &Target) -> Result<String, Error> {
    if typed.is_empty() {
        return Ok(String::new());
    }
    if target.scheme == "http" {
        let next = "use an https URL, or leave out the CA";
        return Err(Error::invalid("ca", "an http URL has no certificate", next));
    }
    let certificates = layout::certificates_from_pem(typed).unwrap_or_default();
    if certificates.is_empty() {
        let next = "give the certificate of the receiver's CA, or the receiver's own if it is self-signed";
        return Err(Error::invalid("ca", "it contains no certificate in PEM", next));
    }
    Ok(layout::certificates_to_pem(&certificates))
}

/// Sets the events, and the options that say which of them are sent and when.
fn subscribe(
    view: &dyn Read,
    spec: &mut Spec,
    asked: &wire::ReceiverSpec,
    stored: Option<&Receiver>,
) -> Result<(), Error> {
    if spec.format() == Format::Journal {
        let given = [
            ("events", !asked.events.is_empty()),
            ("selector", !asked.selector.is_empty()),
            ("offline_after_ms", asked.offline_after_ms.is_some()),
            ("alive_every_ms", asked.alive_every_ms.is_some()),
            ("console_url", !asked.console_url.is_empty()),
        ];
        let cause = "an audit export sends every journal row, and no events";
        let wrong = given.into_iter().find(|(_, is_given)| *is_given);
        return wrong.map_or(Ok(()), |(field, _)| {
            Err(Error::invalid(field, cause, "leave it out"))
        });
    }
    spec.events = events_of(asked, &default_events(view, stored))?;
    // A daily sign of life must not page anyone, unless it is asked for.
    if spec.format() == Format::Pagerduty && asked.events.is_empty() && asked.alive_every_ms.is_none() {
        spec.events.retain(|event| event != CLUSTER_ALIVE);
    }
    spec.selector = asked.selector.trim().to_owned();
    if !spec.selector.is_empty() {
        let next = "write it as site=berlin,role!=test";
        selection::check(view, &spec.selector, next)?;
        if !events::any_about_nodes(&spec.events) {
            let next = "leave it out, or add an event such as node.offline";
            return Err(Error::invalid(
                "selector",
                "none of the events is about nodes",
                next,
            ));
        }
    }
    if events::wants(&spec.events, NODE_OFFLINE) {
        spec.offline_after_ms = time_of("offline_after_ms", asked.offline_after_ms, OFFLINE_AFTER)?;
    } else if asked.offline_after_ms.is_some() {
        let (cause, next) = (
            "node.offline is not among the events",
            "add it, or leave the time out",
        );
        return Err(Error::invalid("offline_after_ms", cause, next));
    }
    if events::wants(&spec.events, CLUSTER_ALIVE) {
        spec.alive_every_ms = time_of("alive_every_ms", asked.alive_every_ms, ALIVE_EVERY)?;
    }
    if spec.events == [CLUSTER_ALIVE] && spec.alive_every_ms == 0 {
        let (cause, next) = (
            "the only event is turned off",
            "give an interval, or add another event",
        );
        return Err(Error::invalid("alive_every_ms", cause, next));
    }
    spec.console_url = console_url_of(&asked.console_url)?;
    Ok(())
}

/// A receiver with the defaults of release 0.3 keeps them, so that its unchanged file shows no difference.
fn default_events(view: &dyn Read, stored: Option<&Receiver>) -> Vec<&'static str> {
    let mut defaults = DEFAULT_EVENTS.to_vec();
    let has_old_defaults = stored.is_some_and(|receiver| has_events(receiver, &defaults));
    if palyra_state::cluster::has(view, Feature::NodeProblems) && !has_old_defaults {
        defaults.extend(NODE_PROBLEM_EVENTS);
    }
    defaults
}

/// Whether the receiver has exactly these sorted events, apart from the sign of life, which a pager lacks by default.
fn has_events(receiver: &Receiver, events: &[&str]) -> bool {
    let stored = receiver
        .spec
        .events
        .iter()
        .filter(|event| *event != CLUSTER_ALIVE);
    stored.eq(events.iter().filter(|event| **event != CLUSTER_ALIVE))
}

fn events_of(asked: &wire::ReceiverSpec, defaults: &[&str]) -> Result<Vec<String>, Error> {
    let typed = asked.events.iter().flat_map(|list| list.split(','));
    let (usual, named): (Vec<&str>, _) = typed.filter(|one| !one.trim().is_empty()).partition(|one| {
        DEFAULT_NAMES
            .iter()
            .any(|name| one.trim().eq_ignore_ascii_case(name))
    });
    let parsed = named.into_iter().map(events::parse);
    let next = "see `palyra notify create --help`";
    let mut all: Vec<String> = parsed
        .collect::<Result<_, _>>()
        .map_err(|cause| Error::invalid("events", cause, next))?;
    if all.is_empty() || !usual.is_empty() {
        all.extend(defaults.iter().copied().map(str::to_owned));
    }
    // An interval asks for the sign of life.
    if asked.alive_every_ms.is_some_and(|every| every > 0) && !events::wants(&all, CLUSTER_ALIVE) {
        all.push(CLUSTER_ALIVE.to_owned());
    }
    for it in EVENT_TYPES
        .iter()
        .filter(|it| all.iter().any(|one| one == it.name))
    {
        if let Some(start) = it.ends.filter(|start| !events::wants(&all, start)) {
            let cause = format!("{} is sent only after {start}", it.name);
            return Err(Error::invalid("events", cause, format!("add {start}")));
        }
    }
    all.sort();
    all.dedup();
    Ok(all)
}

fn time_of(field: &'static str, asked: Option<u64>, default: u64) -> Result<u64, Error> {
    match asked.unwrap_or(default) {
        time @ (0 | 1_000..=LONGEST) => Ok(time),
        time => {
            let next = format!("give a time from 1s to {}", duration(LONGEST));
            Err(Error::invalid(
                field,
                format!("{} is out of range", duration(time)),
                next,
            ))
        }
    }
}

fn console_url_of(typed: &str) -> Result<String, Error> {
    let url = typed.trim().trim_end_matches('/');
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~%:/[]".contains(&byte);
    let is_web = |target: Target| ["http", "https"].contains(&target.scheme.as_str());
    if url.is_empty() || (url.bytes().all(is_plain) && Target::from_url(url).is_ok_and(is_web)) {
        return Ok(url.to_owned());
    }
    let (cause, next) = (
        "it is not an http or https URL without a query",
        "write it as https://palyra.example.com:7440",
    );
    Err(Error::invalid("console_url", cause, next))
}

fn notes(spec: &Spec, target: &Target, stored: Option<&Receiver>) -> Vec<String> {
    let mut notes = Vec::new();
    let before = stored.iter().flat_map(|it| &it.spec.headers);
    for name in before.filter(|name| !spec.headers.contains(name)) {
        notes.push(format!("the header {name} is no longer sent"));
    }
    if target.scheme == "http" && !spec.loopback {
        notes.push("an http URL and its messages travel unencrypted".to_owned());
    }
    let is_new = stored.is_none_or(|it| it.spec.events != spec.events);
    if is_new && events::wants(&spec.events, "job.failed") && !events::wants(&spec.events, "rollout.finished")
    {
        notes.push(
            "job.failed leaves out jobs on many nodes; for those, add rollout.finished and node.unhealthy"
                .to_owned(),
        );
    }
    if let Some(Receiver { name, .. }) = stored.filter(|it| !it.is_active()) {
        notes.push(format!("the receiver stays paused: palyra notify resume {name}"));
    }
    notes
}
