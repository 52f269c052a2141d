//! Approval channels: posts each approval, edits it when anybody decides anywhere, and carries out the buttons.
//!
//! A channel follows the cluster's events with the token of its `read_as` user. A button decides with the token of the
//! person who clicks. Allow exists only if the message shows everything that the approval binds.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use palyra_client::ids::is_ulid;
use palyra_client::{Bookmark, Class, Client, Error, Event, wall_ms};
use palyra_proto::approval::v1::{ApprovalInfo, DecideRequest, GetApprovalRequest, ListApprovalsRequest};
use palyra_proto::common::v1::Page;
use palyra_proto::journal::v1::StreamEventsRequest;
use serde_json::Value;

use crate::config::Channel;
use crate::rest::{Failure, message};
use crate::store::{Feed, Posted, Request};
use crate::{Backoff, Bridge, Result, access, is_temporary, text};

/// The lengths of a message's code blocks. They leave 400 characters for the headings and the link.
const TERMS_MAX: usize = 1_300;
const REMARK_MAX: usize = 150;
/// The number of decided approvals whose messages are still updated, for example after a withdrawal.
const DECIDED_KEPT: usize = 500;

/// Lists what the approver must know, one fact on each line. It omits the risk level, which the requester chooses.
fn terms(it: &ApprovalInfo) -> String {
    let prompt = it.prompt.clone().unwrap_or_default();
    let mut lines = vec![prompt.title, format!("requested by: {}", it.requested_by)];
    // A schedule's name is only in the first clause of the summary.
    if it.subject == "schedule" {
        lines.extend(prompt.summary.split(',').next().map(str::to_owned));
    }
    lines.extend(prompt.secrets.iter().map(|secret| format!("secret: {secret}")));
    lines.extend(
        prompt
            .terms
            .iter()
            .map(|term| format!("{}: {}", term.name, term.value)),
    );
    // The summary of a pairing describes the machine to the person who stands in front of it.
    if prompt.terms.is_empty() && it.subject != "pairing" {
        lines.push(prompt.summary);
    }
    lines
        .iter()
        .map(|line| text::line(line))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Returns why the approval cannot be allowed in Discord, if that is so.
fn obstacle(it: &ApprovalInfo) -> Option<&'static str> {
    let has_terms = it.prompt.as_ref().is_some_and(|prompt| !prompt.terms.is_empty());
    match it.subject.as_str() {
        "grant" | "schedule" if !has_terms => Some("The request does not name its arguments."),
        "grant" | "schedule" if !text::fits(&terms(it), TERMS_MAX) => {
            Some("The arguments do not fit into this message.")
        }
        "grant" | "schedule" => None,
        "pairing" => Some("A pairing needs a check of the machine."),
        _ => Some("This message cannot show all that would be allowed."),
    }
}

fn render(console: &str, buttons: bool, it: &ApprovalInfo) -> Value {
    let (id, is_pending) = (&it.id, it.state == "pending");
    let mut lines = vec![format!("Approval `{id}`"), text::block(&terms(it), TERMS_MAX)];
    if let Some(prompt) = it.prompt.as_ref().filter(|prompt| !prompt.note.is_empty()) {
        lines.push("The requester's note, which is not enforced:".to_owned());
        lines.push(text::block(&text::line(&prompt.note), REMARK_MAX));
    }
    lines.push(match it.state.as_str() {
        "pending" => format!(
            "**Pending**, expires <t:{}:R>. <{console}/approvals>",
            it.expires_at_ms / 1_000
        ),
        "allowed" => "**Allowed**".to_owned(),
        "denied" => "**Denied**".to_owned(),
        "withdrawn" => "**Withdrawn**".to_owned(),
        _ => "**Expired**".to_owned(),
    });
    // A withdrawn approval may still name the person who allowed it, who did not withdraw it.
    if matches!(it.state.as_str(), "allowed" | "denied") && !it.decided_by.is_empty() {
        let scope = match (it.subject.as_str(), it.scope.as_str()) {
            ("schedule", "once") => "every run",
            (_, scope) => scope,
        };
        let parts = [it.decided_by.as_str(), scope, it.reason.as_str()];
        let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        lines.push(text::block(
            &text::line(&format!("by {}", parts.join("; "))),
            REMARK_MAX,
        ));
    }
    let mut offered = Vec::new();
    match obstacle(it) {
        _ if !is_pending => {}
        Some(obstacle) => lines.push(format!("{obstacle} Allow it only in the console or the CLI.")),
        None if it.subject == "schedule" => offered.push(("Allow every run", 3, format!("allow:{id}"))),
        None => offered.push(("Allow once", 3, format!("allow:{id}"))),
    }
    offered.push(("Deny", 4, format!("deny:{id}")));
    message(
        &lines.join("\n"),
        if buttons && is_pending { &offered } else { &[] },
    )
}

async fn get(client: Client, id: &str) -> Result<ApprovalInfo> {
    let answer = client
        .get_approval(GetApprovalRequest {
            read: None,
            id: id.to_owned(),
        })
        .await?;
    Ok(answer.approval.unwrap_or_default())
}

/// Carries out a click on Allow or Deny, and returns the private reply.
pub(crate) async fn decide(bridge: &Bridge, request: &Request, id: &str, allow: bool) -> Result<String> {
    let found = request.ask(bridge, |client| get(client, id)).await?;
    // The button's id comes from Discord, so it does not prove that the bridge offered the button.
    if let Some(obstacle) = obstacle(&found).filter(|_| allow && found.state == "pending") {
        return Ok(format!("{obstacle} Allow it only in the console or the CLI."));
    }
    let decide = DecideRequest {
        request_id: request.request_id(),
        id: id.to_owned(),
        decision: if allow { "allow" } else { "deny" }.to_owned(),
        reason: format!("in Discord, user {}", request.user),
        ..Default::default()
    };
    let call = |client: Client| {
        let decide = decide.clone();
        async move { client.decide_approval(decide).await }
    };
    request.ask(bridge, call).await?;
    Ok(if allow { "Allowed." } else { "Denied." }.to_owned())
}

/// Keeps the channel at `index` of the configuration up to date, for as long as the program runs.
pub(crate) async fn watch(bridge: Arc<Bridge>, index: usize) {
    let board = Board {
        bridge: &bridge,
        settings: &bridge.config.approvals[index],
    };
    let mut backoff = Backoff::default();
    loop {
        let Err(error) = Box::pin(board.follow(&mut backoff)).await;
        let channel = &board.settings.channel;
        backoff
            .wait(&format!(
                "the channel {channel} is out of date: {error}; next: {}",
                error.next
            ))
            .await;
    }
}

struct Board<'a> {
    bridge: &'a Bridge,
    settings: &'a Channel,
}

impl Board<'_> {
    fn with_feed<T>(&self, change: impl FnOnce(&mut Feed) -> T) -> T {
        let mut state = self.bridge.store.state();
        change(state.approvals.entry(self.settings.channel.clone()).or_default())
    }

    fn client(&self) -> Result<Client> {
        self.bridge.client(&self.settings.read_as)
    }

    fn refused(&self, failure: &Failure) -> Error {
        failure.explain(
            "post approvals",
            &format!("check the bot's permissions in {}", self.settings.channel),
        )
    }

    /// Follows the cluster's events from the saved position until something fails.
    async fn follow(&self, backoff: &mut Backoff) -> Result<std::convert::Infallible> {
        let (bridge, channel) = (self.bridge, &self.settings.channel);
        access::channel(&bridge.rest, &bridge.config, channel).await?;
        let saved = self.with_feed(|feed| feed.bookmark.parse::<Bookmark>());
        let request = StreamEventsRequest {
            action_prefix: "approval.".to_owned(),
            ..saved.map(|it| it.request()).unwrap_or_default()
        };
        let mut events = self.client()?.events(request, None);
        loop {
            match events.next().await {
                Ok(Event::Rows(rows)) => {
                    for row in rows.iter().filter(|row| is_ulid(&row.subject)) {
                        self.show(&row.subject, row.action == "approval.opened").await?;
                    }
                }
                Ok(Event::CaughtUp { .. }) => {
                    self.compare(false).await?;
                    self.notify(false).await;
                    *backoff = Backoff::default();
                }
                Ok(Event::Gap { .. }) => self.compare(true).await?,
                Ok(Event::Lost { cause }) => crate::log(&format!("no replica is reachable: {cause}")),
                Ok(Event::Moved { endpoint, .. }) => {
                    crate::log(&format!("following approvals at {endpoint}"))
                }
                Err(error) => {
                    if error.class == Class::Denied {
                        // After the first refusal, the file may already hold a new token.
                        if backoff.failures > 0 {
                            self.notify(true).await;
                        }
                    } else if !is_temporary(&error) {
                        // The position belongs to another cluster, or to this one before a restore.
                        self.with_feed(|feed| feed.bookmark.clear());
                    }
                    return Err(error);
                }
            }
            if let Some(bookmark) = events.bookmark() {
                self.with_feed(|feed| {
                    feed.bookmark = bookmark.to_string();
                    let decided = feed.posted.values().filter(|it| !it.is_pending).count();
                    let mut excess = decided.saturating_sub(DECIDED_KEPT);
                    feed.posted.retain(|_, it| {
                        let is_dropped = excess > 0 && !it.is_pending;
                        excess -= usize::from(is_dropped);
                        !is_dropped
                    });
                });
                bridge.store.save().await;
            }
        }
    }

    /// Tells the channel once that it has stopped, or that it works again.
    async fn notify(&self, is_stopped: bool) {
        if self.with_feed(|feed| feed.is_stopped) == is_stopped {
            return;
        }
        let (Channel { channel, read_as, .. }, now) = (self.settings, wall_ms());
        let content = match is_stopped {
            true => format!("This channel is out of date: Palyra refuses the token of <@{read_as}>."),
            false => "This channel is up to date again.".to_owned(),
        };
        let nonce = format!("{now}n{}", &channel[channel.len().saturating_sub(9)..]);
        if self
            .bridge
            .post(channel, &nonce, message(&content, &[]))
            .await
            .is_ok()
        {
            self.with_feed(|feed| feed.is_stopped = is_stopped);
            self.bridge.store.save().await;
        }
    }

    /// Shows all pending approvals and updates those that were pending. With `all`, also updates the decided ones.
    async fn compare(&self, all: bool) -> Result<()> {
        let mut ids: Vec<String> = self.with_feed(|feed| {
            let stale = feed.posted.iter().filter(|(_, it)| all || it.is_pending);
            stale.map(|(id, _)| id.clone()).collect()
        });
        let mut after = String::new();
        loop {
            let request = ListApprovalsRequest {
                page: Some(Page { after, limit: 0 }),
                ..Default::default()
            };
            let found = self.client()?.list_approvals(request).await?;
            ids.extend(found.approvals.into_iter().map(|it| it.id));
            after = found.page.unwrap_or_default().next;
            if after.is_empty() {
                break;
            }
        }
        ids.sort();
        ids.dedup();
        for id in &ids {
            self.show(id, true).await?;
        }
        Ok(())
    }

    /// Updates the message of an approval. If there is none and `may_post` is set, posts one.
    async fn show(&self, id: &str, may_post: bool) -> Result<()> {
        let (bridge, channel) = (self.bridge, &self.settings.channel);
        let known = self.with_feed(|feed| feed.posted.get(id).cloned());
        if known.is_none() && !may_post {
            return Ok(());
        }
        let found = match get(self.client()?, id).await {
            Err(error) if error.class == Class::NotFound => {
                self.with_feed(|feed| feed.posted.remove(id));
                return Ok(());
            }
            found => found?,
        };
        let body = render(&bridge.config.cluster.console, self.settings.buttons, &found);
        let mut hasher = DefaultHasher::new();
        body.to_string().hash(&mut hasher);
        let (shown, is_pending) = (hasher.finish(), found.state == "pending");
        let message = match known {
            Some(known) if known.shown == shown => return Ok(()),
            Some(Posted { message, .. }) => {
                match bridge
                    .rest
                    .call("PATCH", &format!("/channels/{channel}/messages/{message}"), &body)
                    .await
                {
                    // A message that somebody deleted stays deleted, and a blocked text must not stop the channel.
                    Err(failure) if matches!(failure.status, 400 | 404) => {
                        crate::log(&format!("cannot update the approval {id}: {failure}"));
                    }
                    Err(failure) => return Err(self.refused(&failure)),
                    Ok(_) => {}
                }
                message
            }
            None if !self.settings.subjects.contains(&found.subject) => return Ok(()),
            None => {
                // A nonce has at most 25 characters. The last 16 of a ULID are its random part.
                let nonce = format!("{}{}", &id[10..], &channel[channel.len().saturating_sub(9)..]);
                bridge
                    .post(channel, &nonce, body)
                    .await
                    .map_err(|failure| self.refused(&failure))?
            }
        };
        self.with_feed(|feed| {
            feed.posted.insert(
                id.to_owned(),
                Posted {
                    message,
                    shown,
                    is_pending,
                },
            )
        });
        bridge.store.save().await;
        Ok(())
    }
}
