//! `/task`: starts a task, opens its thread, shows its steps, and posts its answer.
//!
//! Each finished step is saved in the request's [`Progress`](crate::store::Progress), so a restart continues with the
//! next one. The thread gets ordinary messages, because a task can outlast the 15 minutes of its interaction. It shows
//! the prompt, the names of the tools and the answer, but not the tools' arguments or results.

use std::time::Duration;

use palyra_client::{Client, Error};
use palyra_proto::task::v1::{ReadTapeRequest, StartTaskRequest, TapeEntry, TaskInfo};
use serde_json::{Value, json};

use crate::rest::{Answer, message};
use crate::store::{Action, Request};
use crate::{Backoff, Bridge, Result, is_temporary, log, text};

/// The least time between two edits of a task's status.
const PACE: Duration = Duration::from_secs(2);
/// The duration of one long poll. Between polls, the client can leave a replica that has no quorum.
const WAIT_MS: u64 = 10_000;
const STEPS_SHOWN: usize = 8;
/// The most messages that one answer takes.
const PARTS: usize = 4;
/// The length of a message's code block. The rest is for its heading and a link.
const BLOCK_MAX: usize = text::MESSAGE_MAX - 300;
/// The number of threads that can be continued. The cluster keeps as many tasks.
const THREADS: usize = 10_000;
/// Discord's error code for a message that already has a thread.
const HAS_THREAD: u64 = 160_004;

async fn save(bridge: &Bridge, request: &Request) {
    bridge
        .store
        .state()
        .requests
        .insert(request.id.clone(), request.clone());
    bridge.store.save().await;
}

pub(crate) async fn run(bridge: &Bridge, request: &mut Request) -> Result<()> {
    let Action::Task {
        prompt,
        model,
        after,
        in_thread,
    } = request.action.clone()
    else {
        return Ok(());
    };
    if request.progress.task.is_empty() {
        let settings = bridge.config.tasks.as_ref();
        let default = settings.filter(|_| model.is_empty() && after.is_empty());
        let start = StartTaskRequest {
            request_id: request.request_id(),
            model: default.map_or(model, |it| it.model.clone()),
            prompt: prompt.clone(),
            instructions: settings.map(|it| it.instructions.clone()).unwrap_or_default(),
            project: settings.map(|it| it.project.clone()).unwrap_or_default(),
            tools: settings.map(|it| it.tools()).unwrap_or_default(),
            max_turns: settings.map_or(0, |it| it.max_turns),
            after,
            ..Default::default()
        };
        let call = |client: Client| {
            let start = start.clone();
            async move { client.start_task(start).await }
        };
        request.progress.task = request.ask(bridge, call).await?.task.unwrap_or_default().id;
        log(&format!(
            "the user {} started the task {}",
            request.user, request.progress.task
        ));
        save(bridge, request).await;
    }
    let next = format!("palyra task tape {} --follow", request.progress.task);
    let shown = async {
        open(bridge, request, &prompt, in_thread).await?;
        follow(bridge, request).await
    };
    shown
        .await
        .map_err(|failure| failure.explain("show the task, which continues", &next))
}

/// Posts the prompt, opens the thread, and posts the status message.
async fn open(bridge: &Bridge, request: &mut Request, prompt: &str, in_thread: bool) -> Answer<()> {
    let (id, channel, user) = (
        request.progress.task.clone(),
        request.channel.clone(),
        request.user.clone(),
    );
    if request.progress.opening.is_empty() {
        let content = format!(
            "<@{user}> started the task `{id}`\n{}",
            text::block(prompt, BLOCK_MAX)
        );
        let nonce = format!("{}o", request.id);
        request.progress.opening = bridge.post(&channel, &nonce, message(&content, &[])).await?;
        save(bridge, request).await;
    }
    if request.progress.thread.is_empty() {
        // A thread has the id of the message that it starts from.
        let thread = if in_thread {
            &channel
        } else {
            &request.progress.opening
        }
        .clone();
        if !in_thread {
            let name = text::cut(&text::line(prompt.lines().next().unwrap_or(&id).trim()), 80);
            let path = format!("/channels/{channel}/messages/{thread}/threads");
            match bridge.rest.call("POST", &path, &json!({"name": name})).await {
                Err(failure) if failure.code != HAS_THREAD => return Err(failure),
                _ => {}
            }
            // Members of a thread see its new messages. The task works without this.
            let path = format!("/channels/{thread}/thread-members/{user}");
            let _ = bridge.rest.once("PUT", &path, &Value::Null).await;
        }
        remember_thread(bridge, &thread, &id);
        request.progress.thread = thread;
        save(bridge, request).await;
    }
    if request.progress.status.is_empty() {
        let (thread, nonce) = (request.progress.thread.clone(), format!("{}s", request.id));
        request.reply(bridge, &format!("Started in <#{thread}>.")).await;
        request.progress.status = bridge
            .post(&thread, &nonce, status(bridge, &id, "accepted", &[]))
            .await?;
        save(bridge, request).await;
    }
    Ok(())
}

fn remember_thread(bridge: &Bridge, thread: &str, task: &str) {
    let threads = &mut bridge.store.state().threads;
    threads.insert(thread.to_owned(), task.to_owned());
    if threads.len() > THREADS {
        // A task's id starts with its time.
        let oldest = threads.values().min().cloned();
        threads.retain(|_, task| Some(&*task) != oldest.as_ref());
    }
}

/// Returns the message that shows a task's state and latest steps.
fn status(bridge: &Bridge, id: &str, state: &str, tape: &[TapeEntry]) -> Value {
    let console = &bridge.config.cluster.console;
    let is_open = matches!(state, "accepted" | "running");
    let heading = match state {
        _ if is_open && tape.last().is_some_and(|it| it.kind == "approval") => "Waiting for an approval",
        _ if is_open => "Running",
        "succeeded" => "Succeeded",
        "cancelled" => "Cancelled",
        "timed_out" => "Timed out",
        "failed" => "Failed",
        _ => "No longer shown here",
    };
    let step = |entry: &TapeEntry| {
        let what = match entry.kind.as_str() {
            "model_call" => "asked the model",
            "model_error" => "the model call failed",
            "approval" => "requested an approval for ",
            "job" | "run" => "called ",
            _ => return None,
        };
        Some(format!("{what}{}", text::line(&entry.tool)))
    };
    let mut steps: Vec<String> = tape.iter().rev().filter_map(step).take(STEPS_SHOWN).collect();
    steps.reverse();
    let mut content = format!("Task `{id}`\n**{heading}** <{console}/tasks/{id}>");
    if !steps.is_empty() {
        content = format!("{content}\n{}", text::block(&steps.join("\n"), BLOCK_MAX));
    }
    let cancel = [("Cancel", 2, format!("cancel:{id}"))];
    message(&content, if is_open { &cancel } else { &[] })
}

/// Appends the next entries to `tape`. Waits for a cluster that is down, but gives up on a refusal that repeats.
async fn read(bridge: &Bridge, request: &Request, tape: &mut Vec<TapeEntry>) -> Result<TaskInfo> {
    let (mut backoff, mut refusals) = (Backoff::default(), 0);
    loop {
        let ask = ReadTapeRequest {
            id: request.progress.task.clone(),
            after: tape.last().map_or(0, |it| it.number),
            wait_ms: WAIT_MS,
            ..Default::default()
        };
        let error: Error = match async { bridge.client(&request.user)?.read_tape(ask).await }.await {
            Ok(answer) => {
                tape.extend(answer.entries);
                return Ok(answer.task.unwrap_or_default());
            }
            Err(error) => error,
        };
        // The token file may be in the middle of being replaced.
        refusals += u32::from(!is_temporary(&error));
        if refusals == 3 {
            return Err(error);
        }
        backoff
            .wait(&format!(
                "cannot read the task {}: {error}",
                request.progress.task
            ))
            .await;
    }
}

/// Edits the status until the task finishes, and then posts the answer.
async fn follow(bridge: &Bridge, request: &mut Request) -> Answer<()> {
    let (id, thread) = (request.progress.task.clone(), request.progress.thread.clone());
    let path = format!("/channels/{thread}/messages/{}", request.progress.status);
    let (mut tape, mut shown) = (Vec::new(), status(bridge, &id, "accepted", &[]));
    let state = loop {
        let task = match read(bridge, request, &mut tape).await {
            Ok(task) => task,
            Err(error) => {
                log(&format!("stopped following the task {id}: {error}"));
                break String::new();
            }
        };
        let last = tape
            .last()
            .filter(|it| it.number >= task.entries && task.ended_at_ms != 0);
        if let Some(last) = last {
            answer(bridge, request, &task.state, &last.text).await?;
            break task.state;
        }
        let current = status(bridge, &id, "running", &tape);
        if current != shown {
            // An edit fails in an archived thread, which the answer opens again.
            if !bridge
                .rest
                .once("PATCH", &path, &current)
                .await
                .is_err_and(|it| it.is_temporary())
            {
                shown = current;
            }
            tokio::time::sleep(PACE).await;
        }
    };
    // Somebody may have deleted the status message.
    let _ = bridge
        .rest
        .call("PATCH", &path, &status(bridge, &id, &state, &tape))
        .await;
    Ok(())
}

/// Posts the parts of the answer, or of the reason why there is none, that are not posted yet.
async fn answer(bridge: &Bridge, request: &mut Request, state: &str, answer: &str) -> Answer<()> {
    let (id, thread) = (request.progress.task.clone(), request.progress.thread.clone());
    let (parts, is_whole) = text::blocks(answer, BLOCK_MAX, PARTS);
    let heading = if state == "succeeded" {
        "Answer"
    } else {
        "No answer"
    };
    for (at, part) in parts.iter().enumerate().skip(request.progress.parts) {
        let mut content = match parts.len() {
            1 => format!("**{heading}** to `{id}`\n{part}"),
            count => format!("**{heading}** to `{id}`, part {} of {count}\n{part}", at + 1),
        };
        if !is_whole && at + 1 == parts.len() {
            let console = &bridge.config.cluster.console;
            content = format!("{content}\nThe answer is longer: <{console}/tasks/{id}>");
        }
        bridge
            .post(&thread, &format!("{}a{at}", request.id), message(&content, &[]))
            .await?;
        request.progress.parts = at + 1;
        save(bridge, request).await;
    }
    Ok(())
}
