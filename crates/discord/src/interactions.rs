//! Admits or refuses an interaction (`/task` or a button), acknowledges it, and carries it out as the person who asks.
//!
//! Every reply to an interaction is private. An interaction that Discord reported as failed is never carried out,
//! because the person will repeat it. The interaction's id gives the request id, so a retry has no second effect.

use std::sync::Arc;

use palyra_client::ids::is_ulid;
use palyra_client::{Class, Client, Error, wall_ms};
use palyra_proto::task::v1::CancelTaskRequest;
use serde_json::{Value, json};

use crate::rest::{items, message, string};
use crate::store::{Action, Progress, Request};
use crate::{Backoff, Bridge, DISCORD_EPOCH_MS, Result, access, approvals, is_temporary, log, tasks, text};

/// The message flag that shows a reply only to the person who asked.
const EPHEMERAL: u64 = 1 << 6;
/// How long an interaction's token is valid. The bridge begins nothing for an older interaction.
const TOKEN_LIFETIME_MS: u64 = 15 * 60_000;
/// How often the bridge repeats a call that the cluster did not answer, before it tells the person.
const RETRIES: u32 = 3;

/// Returns the definition of `/task`.
pub(crate) fn command() -> Value {
    json!({
        "name": "task",
        "type": 1,
        "description": "Give a model a task in Palyra. In a task's thread, continue its conversation",
        "options": [
            {"type": 3, "name": "prompt", "description": "What the model should do", "required": true},
            {"type": 3, "name": "model", "description": "Another model than the default", "max_length": 200},
        ],
    })
}

/// Starts the work for an interaction, or refuses it.
pub(crate) fn receive(bridge: &Arc<Bridge>, event: &Value) {
    let (id, token) = (
        string(&event["id"]).to_owned(),
        string(&event["token"]).to_owned(),
    );
    // Outside of a server, an interaction has no member.
    let user = event.get("member").unwrap_or(event)["user"]["id"].as_str();
    let (user, channel) = (
        user.unwrap_or_default().to_owned(),
        string(&event["channel_id"]).to_owned(),
    );
    if bridge.store.state().requests.contains_key(&id) {
        return;
    }
    match admit(bridge, event, &user, &channel) {
        Ok(action) => {
            let progress = Progress::default();
            let request = Request {
                id,
                token,
                user,
                channel,
                action,
                progress,
            };
            bridge
                .store
                .state()
                .requests
                .insert(request.id.clone(), request.clone());
            tokio::spawn(carry_out(bridge.clone(), request));
        }
        Err(reason) => {
            log(&format!("refused the user {user}: {reason}"));
            let (bridge, mut data) = (bridge.clone(), message(&reason, &[]));
            data["flags"] = (data["flags"].as_u64().unwrap_or(0) | EPHEMERAL).into();
            let (path, body) = (
                format!("/interactions/{id}/{token}/callback"),
                json!({"type": 4, "data": data}),
            );
            tokio::spawn(async move { bridge.rest.once("POST", &path, &body).await.is_ok() });
        }
    }
}

fn admit(bridge: &Bridge, event: &Value, user: &str, channel: &str) -> std::result::Result<Action, String> {
    let (config, data) = (&bridge.config, &event["data"]);
    if string(&event["guild_id"]) != config.server {
        return Err("This bot works only in the server that it was set up for.".to_owned());
    }
    if !config.users.contains_key(user) {
        return Err(format!(
            "Your Discord account is not linked to Palyra. Ask the bot's administrator to add your id, {user}."
        ));
    }
    let has_buttons = config
        .approvals
        .iter()
        .any(|it| it.channel == channel && it.buttons);
    match string(&data["custom_id"])
        .split_once(':')
        .filter(|(_, id)| is_ulid(id))
    {
        Some(("cancel", id)) => return Ok(Action::Cancel(id.to_owned())),
        Some(("allow", id)) if has_buttons => return Ok(Action::Allow(id.to_owned())),
        Some(("deny", id)) if has_buttons => return Ok(Action::Deny(id.to_owned())),
        None if data["name"] == "task" && config.tasks.is_some() => {}
        _ => return Err("This is switched off in the bot's configuration. Use Palyra's console.".to_owned()),
    }
    let (in_thread, needed) = match event["channel"]["type"].as_u64() {
        Some(0 | 5) => (false, access::FOR_TASKS),
        Some(10..=12) => (true, access::IN_THREADS),
        _ => return Err("Use `/task` in a text channel or in a thread.".to_owned()),
    };
    if let Some(missing) = access::missing(access::bits(&event["app_permissions"]), needed) {
        return Err(format!(
            "The bot needs these permissions in this channel: {missing}."
        ));
    }
    let option = |name: &str| {
        let found = items(&data["options"]).iter().find(|it| it["name"] == name);
        found.map_or("", |it| string(&it["value"])).trim().to_owned()
    };
    Ok(Action::Task {
        prompt: option("prompt"),
        model: option("model"),
        after: bridge
            .store
            .state()
            .threads
            .get(channel)
            .cloned()
            .unwrap_or_default(),
        in_thread,
    })
}

/// Takes a request through its remaining steps, also after a restart, and then forgets it.
pub(crate) async fn carry_out(bridge: Arc<Bridge>, mut request: Request) {
    if !request.progress.task.is_empty() || request.acknowledge(&bridge).await {
        // The request must be on disk before it has an effect.
        bridge.store.save().await;
        let outcome = match request.action.clone() {
            Action::Task { .. } => Box::pin(tasks::run(&bridge, &mut request)).await.map(|()| None),
            Action::Cancel(id) => Box::pin(cancel(&bridge, &request, &id)).await.map(Some),
            Action::Allow(id) => Box::pin(approvals::decide(&bridge, &request, &id, true))
                .await
                .map(Some),
            Action::Deny(id) => Box::pin(approvals::decide(&bridge, &request, &id, false))
                .await
                .map(Some),
        };
        let reply = outcome.unwrap_or_else(|error| {
            log(&format!(
                "the request {} of the user {} failed: {error}",
                request.id, request.user
            ));
            Some(explain(&error))
        });
        if let Some(reply) = reply {
            request.reply(&bridge, &reply).await;
        }
    } else {
        log(&format!(
            "dropped the request {} of the user {}: it expired",
            request.id, request.user
        ));
    }
    bridge.store.state().requests.remove(&request.id);
    bridge.store.save().await;
}

fn explain(error: &Error) -> String {
    let heading = match error.class {
        Class::Unknown => {
            "Palyra did not confirm this, so it may have happened. Look in the console before you retry."
        }
        _ if is_temporary(error) => "The bot cannot reach Palyra.",
        _ => "That did not work.",
    };
    let next = if error.next.is_empty() { "" } else { "\nnext: " };
    format!(
        "{heading}\n{}",
        text::block(&format!("{error}{next}{}", error.next), 1_500)
    )
}

async fn cancel(bridge: &Bridge, request: &Request, id: &str) -> Result<String> {
    let cancel = CancelTaskRequest {
        request_id: request.request_id(),
        id: id.to_owned(),
        reason: "cancelled in Discord".to_owned(),
    };
    let call = |client: Client| {
        let cancel = cancel.clone();
        async move { client.cancel_task(cancel).await }
    };
    request.ask(bridge, call).await?;
    Ok("Cancelled.".to_owned())
}

impl Request {
    fn number(&self) -> u64 {
        self.id.parse().unwrap_or(0)
    }

    fn created_at_ms(&self) -> u64 {
        (self.number() >> 22) + DISCORD_EPOCH_MS
    }

    fn is_expired(&self) -> bool {
        wall_ms().saturating_sub(self.created_at_ms()) > TOKEN_LIFETIME_MS
    }

    /// Returns the ULID with the interaction's time and id.
    pub(crate) fn request_id(&self) -> String {
        ulid::Ulid::from_parts(self.created_at_ms(), self.number().into()).to_string()
    }

    /// Defers the reply, which Discord requires within 3 s. Returns whether the person is now waiting for it.
    async fn acknowledge(&self, bridge: &Bridge) -> bool {
        let path = format!("/interactions/{}/{}/callback", self.id, self.token);
        let defer = json!({"type": 5, "data": {"flags": EPHEMERAL}});
        // An earlier attempt may have arrived, also before a restart. Only then is there a reply to edit.
        !self.is_expired()
            && (bridge.rest.once("POST", &path, &defer).await.is_ok() || self.reply(bridge, "Working…").await)
    }

    /// Replaces the private reply, unless the interaction has expired. Returns whether that worked.
    pub(crate) async fn reply(&self, bridge: &Bridge, content: &str) -> bool {
        let path = format!(
            "/webhooks/{}/{}/messages/@original",
            bridge.application, self.token
        );
        let (mut body, mut backoff) = (message(content, &[]), Backoff::default());
        // An edit must leave the reply's flags alone, since one of them makes it private.
        if let Some(fields) = body.as_object_mut() {
            fields.remove("flags");
        }
        while !self.is_expired() {
            match bridge.rest.once("PATCH", &path, &body).await {
                Err(failure) if failure.is_temporary() => backoff.wait(&failure.to_string()).await,
                answer => return answer.is_ok(),
            }
        }
        false
    }

    /// Calls the cluster with the token of the person who asks. `call` must be safe to repeat.
    pub(crate) async fn ask<T, F>(&self, bridge: &Bridge, call: impl Fn(Client) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (mut backoff, mut unknown) = (Backoff::default(), None);
        loop {
            let error = match call(bridge.client(&self.user)?).await {
                Err(error) if is_temporary(&error) => error,
                answer => return answer,
            };
            if backoff.failures == RETRIES {
                return Err(unknown.unwrap_or(error));
            }
            backoff.wait(&error.to_string()).await;
            if error.class == Class::Unknown {
                unknown = Some(error);
            }
        }
    }
}
