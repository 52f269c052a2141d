//! Tests of the task driver with a scripted provider: outcomes, errors, the chat history it sends, and failover.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use palyra_control::{Caller, Control, Error, Inbound, Outbound, Timings, Upstream};
use palyra_platform as platform;
use palyra_proto::task::v1::{ListTasksRequest, StartTaskRequest, TaskTool};
use palyra_state::cluster::{self, UpdateReplicaAddresses};
use palyra_state::models::{Offer, Provider, SetProvider};
use palyra_state::tasks::{self, Entry, Kind};
use palyra_state::{Actor, Envelope, Id, dispatch, limits};
use serde_json::{Value, json};

use crate::requests::{id_of, request};
use crate::support::{Cluster, Machine, addresses, fresh_id, next, quick, succeeded, until};

/// A provider response: its status and events, with null for `[DONE]`. A response with status 0 never arrives.
type Reply = (u16, Vec<Value>);

fn says(delta: Value, finish_reason: &str) -> Reply {
    let last = json!({"choices": [{"delta": {}, "finish_reason": finish_reason}]});
    (200, vec![json!({"choices": [{"delta": delta}]}), last])
}

fn done() -> Reply {
    says(json!({"content": "Done."}), "stop")
}

fn calls(name: &str, arguments: &str) -> Reply {
    let call = json!({"index": 0, "id": "c", "function": {"name": name, "arguments": arguments}});
    says(json!({"tool_calls": [call]}), "tool_calls")
}

fn fails(status: u16, error: Value) -> Reply {
    (status, vec![json!({ "error": error })])
}

/// The fake provider's remaining replies (the last is repeated forever), and the chat requests received so far.
#[derive(Default)]
struct Script {
    replies: Vec<Reply>,
    chats: Vec<Value>,
}

struct Fixture {
    cluster: Cluster,
    node: Machine,
    script: Arc<Mutex<Script>>,
}

impl Fixture {
    async fn new() -> Fixture {
        Fixture::on(Cluster::found().await, &[]).await
    }

    async fn on(cluster: Cluster, others: &[&Control]) -> Fixture {
        let propose = async |envelope| cluster.replica.propose(envelope).await.unwrap().reply.unwrap();
        let script = Arc::<Mutex<Script>>::default();
        for control in others.iter().copied().chain([&cluster.control]) {
            let id = control.replica_id();
            let announce = UpdateReplicaAddresses {
                replica_id: id,
                addresses: addresses(),
                feature_level: limits::FEATURE_LEVEL,
                max_staleness_ms: 0,
            };
            propose(Envelope::new(fresh_id(), Actor::Replica { id }, announce)).await;
            serve(control, Arc::clone(&script));
            platform::spawn(control.clone().run_tasks()).detach();
        }
        until(&cluster.replica, |view| {
            cluster::cluster(view).is_some_and(|born| born.feature_level == limits::FEATURE_LEVEL)
        })
        .await;
        let provider = Provider {
            name: "p".to_owned(),
            url: "http://127.0.0.1:1".to_owned(),
            models: vec![Offer {
                name: "m".to_owned(),
                upstream: "m".to_owned(),
            }],
            loopback: true,
            timeout_ms: 60_000,
            step: 1_000,
            ..Provider::default()
        };
        let Caller::Operator {
            name, fingerprint, ..
        } = cluster.operator()
        else {
            unreachable!()
        };
        propose(Envelope::new(
            fresh_id(),
            Actor::Operator { name, fingerprint },
            SetProvider { provider },
        ))
        .await;
        let node = cluster.node("7th-shop").await;
        Fixture {
            cluster,
            node,
            script,
        }
    }

    async fn start_at(
        &self,
        control: &Control,
        replies: Vec<Reply>,
        max_turns: u32,
        schema: &str,
    ) -> Result<Id, Error> {
        *self.script.lock().unwrap() = Script {
            replies,
            chats: Vec::new(),
        };
        let tool = request!(TaskTool, job = self.node.invoke("pay", "{}"), schema = schema);
        let start = request!(
            StartTaskRequest,
            model = "m",
            prompt = "hi",
            tools = vec![tool],
            max_turns = max_turns
        );
        let started = control.start_task(&self.cluster.operator(), start).await?;
        let task = started.task.unwrap();
        assert!(task.tools[0].ends_with("_pay") && (max_turns == 0 || task.max_turns == max_turns));
        Ok(id_of(&task.id))
    }

    async fn tape_at_end(&self, id: Id) -> Vec<Entry> {
        let replica = &self.cluster.replica;
        until(replica, |view| {
            tasks::task(view, id).is_some_and(|task| !task.is_open())
        })
        .await;
        tasks::tape(&replica.view(), id, 0, usize::MAX)
    }

    /// Runs a task, and returns its last entry as `kind: text`.
    async fn run(&self, replies: Vec<Reply>, max_turns: u32) -> String {
        let id = self
            .start_at(&self.cluster.control, replies, max_turns, "")
            .await
            .unwrap();
        let last = self.tape_at_end(id).await.pop().unwrap();
        format!("{}: {}", last.kind().as_str(), last.text)
    }

    fn chats(&self) -> Vec<Value> {
        self.script.lock().unwrap().chats.clone()
    }

    /// Lets the node complete the next job, and returns the job's input.
    async fn complete_job(&self) -> String {
        let session = self.node.attach(&self.cluster, &[]).await.unwrap();
        let Some(Outbound::Assignment(job)) = next(&session.outgoing()).await else {
            panic!("no assignment")
        };
        let (result, device) = (
            succeeded(job.dispatch_id, job.epoch),
            self.node.device_id.to_string(),
        );
        session
            .receive(self.node.peer(), &device, Inbound::Result(result))
            .await
            .unwrap();
        until(&self.cluster.replica, |view| {
            dispatch::dispatch(view, job.dispatch_id).is_some_and(|job| job.state().is_terminal())
        })
        .await;
        String::from_utf8(job.payload.to_vec()).unwrap()
    }
}

fn serve(control: &Control, script: Arc<Mutex<Script>>) {
    control.call_providers_with(Box::new(move |request| {
        let mut script = script.lock().unwrap();
        script.chats.push(serde_json::from_str(&request.body).unwrap());
        let (status, events) = script.replies[script.chats.len().min(script.replies.len()) - 1].clone();
        let (content_type, body) = match status {
            0 => return Box::pin(std::future::pending()),
            200 => (
                "text/event-stream",
                events
                    .iter()
                    .map(|event| format!("data: {event}\n\n").replace("data: null", "data: [DONE]"))
                    .collect(),
            ),
            _ => ("application/json", events[0].to_string()),
        };
        let upstream = Upstream {
            status,
            content_type: content_type.to_owned(),
            retry_after: None,
            body: stream::iter([Ok(body.into())]).boxed(),
        };
        Box::pin(async { Ok(upstream) })
    }));
}

#[tokio::test]
async fn task_succeeds_only_if_the_model_finishes_its_answer() {
    let fixture = Fixture::new().await;
    let half = || json!({"content": "The disk is"});
    let parts = json!({"content": [
        {"type": "thinking", "thinking": [{"type": "text", "text": "Six sevens."}]},
        {"type": "text", "text": "It is 42."},
    ]});
    let cut_call = says(
        calls("_7th-shop_pay", "{}").1[0]["choices"][0]["delta"].clone(),
        "aborted",
    );
    for (reply, state, cause) in [
        (says(parts, "stop"), "succeeded: It is 42.", ""),
        (
            says(json!({"content": "Yes."}), "end_turn"),
            "succeeded: Yes.",
            "",
        ),
        (
            says(half(), "insufficient_system_resource"),
            "failed",
            "insufficient_system_resource",
        ),
        (
            says(json!({}), "MALFORMED_FUNCTION_CALL"),
            "failed",
            "MALFORMED_FUNCTION_CALL",
        ),
        (says(half(), "tool_calls"), "failed", "tool_calls"),
        (says(half(), "length"), "failed", "was cut"),
        (
            says(json!({"refusal": "I cannot help."}), "stop"),
            "failed",
            "I cannot help.",
        ),
        (says(json!({"content": " \n"}), "stop"), "failed", "no text"),
        (
            (200, vec![json!({"choices": [{"delta": half()}]})]),
            "failed",
            "broke off",
        ),
        (cut_call, "failed", "aborted"),
    ] {
        let end = fixture.run(vec![reply], 1).await;
        assert!(end.starts_with(state) && end.contains(cause), "{end}");
    }
}

#[tokio::test]
async fn task_discards_an_incomplete_model_answer_and_retries_twice() {
    let fixture = Fixture::new().await;
    let half = says(json!({"content": "The disk is"}), "unheard_of");
    assert_eq!(
        fixture.run(vec![half.clone(), done()], 20).await,
        "succeeded: Done."
    );
    assert_eq!(fixture.chats()[0], fixture.chats()[1]);
    let end = fixture.run(vec![half], 20).await;
    assert!(end.starts_with("failed") && end.contains("unheard_of"), "{end}");
    assert_eq!(fixture.chats().len(), 3);
}

#[tokio::test]
async fn task_does_not_run_a_tool_call_from_an_unfinished_model_response() {
    let fixture = Fixture::new().await;
    let (status, mut events) = calls("anything", "");
    events.pop();
    events.push(Value::Null);
    let end = fixture.run(vec![(status, events)], 20).await;
    assert!(end.starts_with("failed") && end.contains("incomplete"), "{end}");
}

#[tokio::test]
async fn task_fails_immediately_on_a_permanent_provider_error() {
    let fixture = Fixture::new().await;
    for (reply, cause) in [
        (
            fails(400, json!({"message": "too many images"})),
            "too many images",
        ),
        (
            fails(200, json!({"message": "longer than the context", "code": 400})),
            "longer than the context",
        ),
        (
            fails(429, json!({"message": "no credit", "code": "insufficient_quota"})),
            "no credit",
        ),
        (fails(404, json!({"message": "the model is retired"})), "retired"),
        (fails(401, json!({"message": "bad key"})), "401"),
    ] {
        let end = fixture.run(vec![reply, done()], 20).await;
        assert!(end.starts_with("failed") && end.contains(cause), "{end}");
    }
}

#[tokio::test]
async fn transient_provider_error_counts_towards_the_tasks_turn_limit() {
    let fixture = Fixture::new().await;
    let replies = vec![fails(503, json!({"message": "overloaded"})), done()];
    let end = fixture.run(replies.clone(), 1).await;
    assert!(
        end.contains("no answer after 1 turns") && end.contains("overloaded"),
        "{end}"
    );
    assert_eq!(fixture.run(replies, 2).await, "succeeded: Done.");
}

#[tokio::test]
async fn invalid_tool_call_is_refused_without_corrupting_the_chat_history() {
    let fixture = Fixture::new().await;
    let deep = format!("{}1{}", r#"{"a":"#.repeat(100), "}".repeat(100));
    for (name, arguments, sent_back, refusal) in [
        (
            "_7th-shop_pay",
            r#"{"city":"Os"#,
            ["_7th-shop_pay", "{}"],
            r#"began with: {"city":"Os"#,
        ),
        (
            "_7th-shop_pay",
            &deep,
            ["_7th-shop_pay", "{}"],
            "nested 100 levels",
        ),
        ("shop.pay", "", ["shop_pay", "{}"], "the tools are: _7th-shop_pay"),
        ("9", "[1]", ["_9", r#"{"input":[1]}"#], "no such tool"),
    ] {
        assert_eq!(
            fixture.run(vec![calls(name, arguments), done()], 2).await,
            "succeeded: Done."
        );
        let messages = &fixture.chats()[1]["messages"];
        let function = &messages[1]["tool_calls"][0]["function"];
        assert_eq!([&function["name"], &function["arguments"]], sent_back);
        assert!(
            messages[2]["content"].as_str().unwrap().contains(refusal),
            "{messages}"
        );
    }
}

#[tokio::test]
async fn tool_name_sent_to_the_model_never_begins_with_a_digit() {
    let fixture = Fixture::new().await;
    for called in ["_7th-shop_pay", "7th-shop_pay"] {
        let (end, input) = tokio::join!(
            fixture.run(vec![calls(called, "[1]"), done()], 2),
            fixture.complete_job()
        );
        assert_eq!([end, input], ["succeeded: Done.", "[1]"]);
        let chat = &fixture.chats()[1];
        assert_eq!(chat["tools"][0]["function"]["name"], "_7th-shop_pay");
        assert_eq!(chat["messages"][2]["content"], r#"{"ok":true}"#);
    }
}

#[tokio::test]
async fn task_with_deeply_nested_schema_is_refused() {
    let fixture = Fixture::new().await;
    let schema = format!("{}1{}", r#"{"a":"#.repeat(126), "}".repeat(126));
    let refused = fixture
        .start_at(&fixture.cluster.control, vec![done()], 1, &schema)
        .await;
    assert!(refused.unwrap_err().to_string().contains("nested 126 levels"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn task_failover_repeats_a_lost_model_call_but_not_a_job() {
    let timings = Timings {
        replica_lost_after: Duration::from_secs(3),
        ..quick()
    };
    let (cluster, two, three) = Cluster::of_three(timings).await;
    let fixture = Fixture::on(cluster, &[&two.control, &three.control]).await;
    let (replica, bus) = (&fixture.cluster.replica, &fixture.cluster.bus);
    let count = |tape: &[Entry], kind| tape.iter().filter(|entry| entry.kind() == kind).count();

    let replies = vec![calls("_7th-shop_pay", "{}"), done()];
    let id = fixture.start_at(&two.control, replies, 5, "").await.unwrap();
    until(replica, |view| {
        tasks::task(view, id).is_some_and(|task| task.step() == Kind::Job)
    })
    .await;
    bus.isolate(2);
    until(replica, |view| {
        tasks::task(view, id).is_some_and(|task| task.driver != 2)
    })
    .await;
    bus.heal();
    fixture.complete_job().await;
    let tape = fixture.tape_at_end(id).await;
    assert_eq!(
        [Kind::Job, Kind::Succeeded].map(|kind| count(&tape, kind)),
        [1, 1]
    );

    let id = fixture
        .start_at(&three.control, vec![(0, Vec::new()), done()], 5, "")
        .await
        .unwrap();
    crate::support::soon(async {
        while fixture.chats().is_empty() {
            platform::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    bus.isolate(3);
    let tape = fixture.tape_at_end(id).await;
    assert_eq!(
        [Kind::ModelCall, Kind::Succeeded].map(|kind| count(&tape, kind)),
        [2, 1]
    );
}

#[tokio::test]
async fn follow_ups_send_the_whole_conversation_and_are_listed_newest_first() {
    let it = Fixture::new().await;
    let (control, root) = (&it.cluster.control, it.cluster.operator());
    // The first task fails at its turn limit, so its tool call has no result.
    let first = it
        .start_at(control, vec![calls("pay", "{}"), done()], 1, "")
        .await;
    let mut ids = vec![first.unwrap().to_string()];
    for prompt in ["two", "three"] {
        let after = ids[0].clone();
        it.tape_at_end(id_of(&after)).await;
        // Ids are ordered by the millisecond.
        platform::sleep(Duration::from_millis(2)).await;
        let start = request!(StartTaskRequest, prompt = prompt, after = after);
        ids.insert(
            0,
            control.start_task(&root, start).await.unwrap().task.unwrap().id,
        );
    }
    it.tape_at_end(id_of(&ids[0])).await;
    let chat = it.chats().pop().unwrap();
    let roles = chat["messages"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["role"].as_str().unwrap());
    assert_eq!(
        Vec::from_iter(roles).join(" "),
        "user assistant tool assistant user assistant user"
    );
    assert_eq!(chat["tools"], it.chats()[0]["tools"]);

    let (mut listed, mut after) = (Vec::new(), String::new());
    for _ in 0..2 {
        let page = palyra_proto::common::v1::Page { after, limit: 2 };
        let list = request!(ListTasksRequest, page = page, newest_first = true);
        let answer = control.list_tasks(&root, list).await.unwrap();
        listed.extend(answer.tasks.into_iter().map(|task| task.id));
        after = answer.page.unwrap().next;
    }
    assert_eq!((listed, after), (ids, String::new()));
}
