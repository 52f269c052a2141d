//! Tests of recall and of the leader's embedding loop, with a scripted embedding provider.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use palyra_control::{Caller, Control, Error, Upstream};
use palyra_openai::{items, text};
use palyra_platform as platform;
use palyra_proto::cluster::v1::{StatusRequest, TransferLeaderRequest};
use palyra_proto::memory::v1::{
    ForgetRequest, GetMemoryStatusRequest, RecallRequest, RecallResponse, RememberRequest,
    SetMemoryModelRequest,
};
use palyra_state::cluster::{self, UpdateReplicaAddresses};
use palyra_state::memory::{self, Totals};
use palyra_state::models::{self, Budget, Project, SetBudget, SetProject, Window};
use palyra_state::{Actor, Command, Envelope, limits};
use serde_json::{Value, json};

use crate::models_support::{provider, whole};
use crate::requests::request;
use crate::support::{Cluster, addresses, fresh_id, quick, soon, until};

/// The state of the provider. The model `m` has three dimensions, and `wide` has four.
#[derive(Default)]
struct Script {
    is_down: bool,
    is_throttled: bool,
    has_extra_dimension: bool,
    /// The texts that were embedded, each with the replica that asked.
    embedded: Vec<(u64, String)>,
}

impl Script {
    fn answer(&mut self, replica: u64, request: &Value) -> Upstream {
        let texts: Vec<&str> = items(&request["input"]).iter().map(text).collect();
        if self.is_down || self.is_throttled {
            return whole(
                if self.is_down { 500 } else { 429 },
                &json!({"error": {"message": format!("cannot embed {texts:?}")}}),
            );
        }
        if let Some(refused) = texts
            .iter()
            .find(|it| it.len() > 1_000 || it.starts_with("refused"))
        {
            return whole(
                400,
                &json!({"error": {"message": format!("bad input: {refused}")}}),
            );
        }
        let extra = usize::from(request["model"] == "wide") + usize::from(self.has_extra_dimension);
        let vector = |text: &str| {
            let has = |words: [&str; 2]| u8::from(words.iter().any(|word| text.contains(word)));
            let mut numbers = vec![
                json!(has(["disk", "storage"])),
                json!(has(["fan", "cooling"])),
                json!(0.1),
            ];
            numbers.resize(3 + extra + usize::from(text == "odd"), json!(0));
            match text {
                "nan" => json!([1, "NaN", null]),
                "empty" => json!([]),
                _ => numbers.into(),
            }
        };
        let entry = |(index, text): (usize, &&str)| json!({"index": index, "embedding": vector(text)});
        let data: Value = texts.iter().enumerate().rev().map(entry).collect();
        self.embedded
            .extend(texts.iter().map(|text| (replica, (*text).to_owned())));
        whole(
            200,
            &json!({"data": data, "usage": {"total_tokens": 10 * texts.len()}}),
        )
    }
}

struct Fixture {
    cluster: Cluster,
    root: Caller,
    script: Arc<Mutex<Script>>,
}

impl Fixture {
    async fn new() -> Fixture {
        Fixture::on(Cluster::found().await, &[]).await
    }

    async fn on(cluster: Cluster, others: &[&Control]) -> Fixture {
        let it = Fixture {
            root: cluster.operator(),
            cluster,
            script: Arc::default(),
        };
        for control in others.iter().copied().chain([&it.cluster.control]) {
            let (id, script) = (control.replica_id(), Arc::clone(&it.script));
            let upgrade = UpdateReplicaAddresses {
                replica_id: id,
                addresses: addresses(),
                feature_level: limits::FEATURE_LEVEL,
                max_staleness_ms: 0,
            };
            it.propose(Actor::Replica { id }, upgrade).await;
            control.call_providers_with(Box::new(move |request| {
                let answer = script
                    .lock()
                    .unwrap()
                    .answer(id, &serde_json::from_str(&request.body).unwrap());
                Box::pin(std::future::ready(Ok(answer)))
            }));
            platform::spawn(Box::pin(control.clone().run_extras())).detach();
        }
        until(&it.cluster.replica, |view| {
            cluster::cluster(view).is_some_and(|it| it.feature_level == limits::FEATURE_LEVEL)
        })
        .await;
        it.set_provider(0).await;
        it
    }

    async fn propose(&self, actor: Actor, command: impl Into<Command>) {
        let envelope = Envelope::new(fresh_id(), actor, command);
        self.cluster
            .replica
            .propose(envelope)
            .await
            .unwrap()
            .reply
            .unwrap();
    }

    async fn set_provider(&self, priority: u32) {
        let mut provider = provider("p");
        provider.models.push("wide".to_owned());
        provider.priority = priority;
        self.cluster
            .control
            .set_provider(&self.root, provider)
            .await
            .unwrap();
    }

    async fn set_model(&self, model: &str) -> Result<(), Error> {
        let request = request!(SetMemoryModelRequest, model = model);
        self.cluster
            .control
            .set_memory_model(&self.root, request)
            .await
            .map(drop)
    }

    /// Creates a project with the admin in it, or changes its budget.
    async fn set_project(&self, name: &str, tokens: u64) {
        let project = Project {
            name: name.to_owned(),
            members: vec!["root".to_owned()],
        };
        self.propose(self.root.actor(), SetProject { project }).await;
        let budget = Budget {
            name: name.to_owned(),
            project: name.to_owned(),
            window: Window::Month.into(),
            tokens: Some(tokens),
            ..Budget::default()
        };
        self.propose(self.root.actor(), SetBudget { budget, reset: false })
            .await;
    }

    async fn add(&self, scope: &str, text: &str) -> String {
        let request = request!(RememberRequest, scope = scope, text = text);
        let stored = self.cluster.control.remember(&self.root, request).await;
        stored.unwrap().item.unwrap().id
    }

    async fn forget(&self, request: ForgetRequest) {
        self.cluster.control.forget(&self.root, request).await.unwrap();
    }

    async fn recall(&self, scope: &str, query: &str) -> RecallResponse {
        let request = request!(RecallRequest, scope = scope, query = query);
        self.cluster.control.recall(&self.root, request).await.unwrap()
    }

    async fn until(&self, wanted: impl Fn(&Totals) -> bool) -> Totals {
        until(&self.cluster.replica, |view| wanted(&memory::totals(view))).await;
        memory::totals(&self.cluster.replica.view())
    }

    async fn all_embedded(&self) {
        self.until(|it| it.embedded == it.items && it.problem.is_empty())
            .await;
    }
}

fn texts(found: &RecallResponse) -> Vec<&str> {
    found
        .hits
        .iter()
        .map(|hit| hit.item.as_ref().unwrap().text.as_str())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_uses_words_until_a_model_is_set_and_follows_a_change_of_model() {
    let it = Fixture::new().await;
    assert_eq!(it.recall("", "disk").await.hits, []);
    it.add("", "the disk is full").await;
    it.add("", "the fan is loud").await;
    let found = it.recall("", "disks and cooling").await;
    assert_eq!(
        (texts(&found), found.method.as_str()),
        (vec!["the disk is full"], "words")
    );
    assert!(found.note.contains("no embedding model is set"), "{found:?}");
    assert_eq!(it.set_model("absent").await.unwrap_err().code(), "E1800");
    for (model, dimensions) in [("m", 3), ("wide", 4)] {
        it.set_model(model).await.unwrap();
        it.until(|it| it.embedded == 2 && it.dimensions == dimensions)
            .await;
        let found = it.recall("", "cooling").await;
        let seen = (texts(&found)[0], found.method.as_str(), found.note.as_str());
        assert_eq!(seen, ("the fan is loud", "hybrid", ""));
    }
    let request = request!(RecallRequest, query = "cooling", words_only = true);
    let found = it.cluster.control.recall(&it.root, request).await.unwrap();
    assert_eq!((found.hits.len(), found.note.as_str()), (0, ""));
    let embedded = it.script.lock().unwrap().embedded.len();
    assert_eq!(embedded, 6, "each model embeds two items and one query");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_refuses_an_unusable_query_or_limit() {
    let it = Fixture::new().await;
    for (query, limit, cause) in [
        (" ?! ", 0, "no letter or digit"),
        (&"disk ".repeat(500), 0, "2500 bytes"),
        ("disk", 101, "maximum of 100"),
    ] {
        let request = request!(RecallRequest, query = query);
        let refused = it
            .cluster
            .control
            .recall(&it.root, RecallRequest { limit, ..request })
            .await;
        assert!(refused.unwrap_err().to_string().contains(cause));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_scopes_affect_no_score_and_forgetting_empties_the_index_without_a_recall() {
    let it = Fixture::new().await;
    it.set_project("shop", 0).await;
    let first = it.add("", "disk full").await;
    it.add("", "a loud fan").await;
    let before = it.recall("", "disk fan").await.hits;
    for text in ["disk", "disk disk", "another disk"] {
        it.add("project:shop", text).await;
    }
    assert_eq!(it.recall("project:shop", "disk fan").await.hits.len(), 3);
    assert_eq!(it.recall("", "disk fan").await.hits, before);
    let indexed = async |count| {
        while it.cluster.control.indexed_memory_items() != count {
            platform::sleep(Duration::from_millis(50)).await;
        }
    };
    soon(indexed(5)).await;
    it.forget(request!(ForgetRequest, id = &first)).await;
    it.forget(request!(ForgetRequest, scope = "project:shop", all = true))
        .await;
    soon(indexed(1)).await;
    assert_eq!(texts(&it.recall("", "disk fan").await), ["a loud fan"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exhausted_budget_delays_only_its_own_items_and_is_reported() {
    let it = Fixture::new().await;
    it.set_project("poor", 25).await;
    it.set_project("rich", 1_000).await;
    for number in 0..8 {
        it.add("project:poor", &format!("disk {number}")).await;
    }
    it.set_model("m").await.unwrap();
    let stuck = it.until(|it| !it.problem.is_empty()).await;
    assert!(
        stuck.embedded > 0 && stuck.embedded < 8,
        "a smaller batch still fits: {stuck:?}"
    );
    it.add("project:rich", "fan").await;
    it.until(|it| it.embedded > stuck.embedded).await;
    assert_eq!(it.recall("project:rich", "cooling").await.method, "hybrid");
    assert_eq!(models::usages(&it.cluster.replica.view(), "rich")[0].spent, 20);

    let found = it
        .recall(
            "project:poor",
            "which disk was it that we had to replace last week",
        )
        .await;
    assert_eq!((found.hits.len(), found.method.as_str()), (8, "words"));
    assert!(found.note.contains("E1801: budget poor"), "{found:?}");
    let control = &it.cluster.control;
    let status = control
        .memory_status(&it.root, GetMemoryStatusRequest::default())
        .await;
    assert!(status.unwrap().problem.contains("E1801: budget poor"));
    let status = control
        .cluster_status(&it.cluster.admin, StatusRequest::default())
        .await;
    assert!(
        status
            .unwrap()
            .warnings
            .iter()
            .any(|warning| warning.starts_with("E2320"))
    );
    it.set_project("poor", 1_000).await;
    it.all_embedded().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn items_that_the_provider_cannot_embed_do_not_block_the_others() {
    let it = Fixture::new().await;
    let mut bad = Vec::new();
    it.add("", "fan").await;
    it.add("", &"é storage ".repeat(1_000)).await;
    for text in ["refused password", "nan", "empty", "odd"] {
        bad.push(it.add("", text).await);
    }
    it.set_model("m").await.unwrap();
    let stuck = it.until(|it| !it.problem.is_empty()).await;
    assert_eq!((stuck.embedded, stuck.dimensions), (2, 3));
    assert!(bad.iter().any(|id| stuck.problem.contains(id)), "{stuck:?}");
    assert!(!stuck.problem.contains("password"));
    assert!(texts(&it.recall("", "disk").await)[0].contains("storage"));
    let found = it.recall("", "password").await;
    assert_eq!(texts(&found)[0], "refused password");
    assert!(found.note.starts_with("4 of 6 items have no vector"), "{found:?}");
    for id in &bad {
        it.forget(request!(ForgetRequest, id = id)).await;
    }
    it.all_embedded().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limit_is_reported_without_the_items_that_the_provider_quotes() {
    let it = Fixture::new().await;
    it.add("", "password").await;
    it.set_model("m").await.unwrap();
    it.all_embedded().await;
    it.script.lock().unwrap().is_throttled = true;
    it.add("", "another password").await;
    let problem = it.until(|it| !it.problem.is_empty()).await.problem;
    assert!(
        problem.contains("429") && !problem.contains("password"),
        "{problem}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_of_dimensions_is_reported_and_recall_falls_back_to_words() {
    let it = Fixture::new().await;
    it.add("", "disk").await;
    it.set_model("m").await.unwrap();
    it.all_embedded().await;
    it.script.lock().unwrap().has_extra_dimension = true;
    it.add("", "fan").await;
    let found = it.recall("", "fan").await;
    assert_eq!(texts(&found), ["fan"]);
    assert!(found.note.contains("4 dimensions instead of 3"), "{found:?}");
    it.until(|it| it.problem.contains("4 dimensions instead of 3"))
        .await;
    for model in ["", "m"] {
        it.set_model(model).await.unwrap();
    }
    it.until(|it| it.embedded == 2 && it.dimensions == 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_finishes_the_embedding_and_any_replica_recalls_a_new_item() {
    let (cluster, two, three) = Cluster::of_three(quick()).await;
    let it = Fixture::on(cluster, &[&two.control, &three.control]).await;
    it.add("", "fan").await;
    it.set_model("m").await.unwrap();
    it.all_embedded().await;
    it.script.lock().unwrap().is_down = true;
    for word in ["alpha", "beta", "gamma"] {
        it.add("", word).await;
        let found = three
            .control
            .recall(&it.root, request!(RecallRequest, query = word))
            .await
            .unwrap();
        assert_eq!((texts(&found), found.method.as_str()), (vec![word], "words"));
    }
    until(&three.replica, |view| !memory::totals(view).problem.is_empty()).await;
    let problem = memory::totals(&three.replica.view()).problem;
    assert!(
        problem.contains("E1810") && !problem.contains("alpha"),
        "{problem}"
    );
    let transfer = TransferLeaderRequest { to: 2 };
    it.cluster
        .control
        .transfer_leader(&it.root, transfer)
        .await
        .unwrap();
    it.script.lock().unwrap().is_down = false;
    it.set_provider(1).await;
    it.all_embedded().await;
    let embedded = it.script.lock().unwrap().embedded.clone();
    let by_two = |word: &str| embedded.contains(&(2, word.to_owned()));
    assert!(
        ["alpha", "beta", "gamma"].map(by_two) == [true; 3] && !by_two("fan"),
        "{embedded:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_is_current_after_a_snapshot_replaces_the_state() {
    let (cluster, two, three) = Cluster::of_three(quick()).await;
    let it = Fixture::on(cluster, &[&two.control, &three.control]).await;
    let (leader, bus) = (&it.cluster.replica, &it.cluster.bus);
    let recall = || {
        three
            .control
            .recall(&it.root, request!(RecallRequest, query = "quince"))
    };
    let old = it.add("", "old quince").await;
    assert_eq!(texts(&recall().await.unwrap()), ["old quince"]);

    bus.reject(1, 3);
    it.forget(request!(ForgetRequest, id = old)).await;
    it.add("", "new quince").await;
    let written = *leader.applied().borrow();
    it.add("", "pear").await;
    leader.trigger_snapshot().await;
    soon(async {
        while leader.status().purged < written {
            platform::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    bus.heal();
    until(&three.replica, |view| memory::totals(view).items == 2).await;
    assert_eq!(texts(&recall().await.unwrap()), ["new quince"]);
}
