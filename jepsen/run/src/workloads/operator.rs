//! [`Operator`]: a client that records each attempt as one history operation, and the shared final journal read.
//!
//! A retry keeps its request id, but is a separate operation in the history.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use palyra_client::Step;
use palyra_jepsen_check::Kind;
use palyra_proto::common::v1::{Consistency, ReadOptions};
use palyra_proto::journal::v1::TailRequest;
use palyra_testkit::Identity;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::chance::Chance;
use crate::door::{Door, Miss};
use crate::record::{End, Process};
use crate::run::Run;

/// Call timeout. A healthy replica responds within it, even during an election.
pub(super) const CALL: Duration = Duration::from_millis(3_000);
/// Delay between retries.
const AGAIN: Duration = Duration::from_millis(250);
/// Rows in one operation of the history, so that its lines stay short.
const PAGE: usize = 400;

/// An operator: one client of the history, at one replica at a time.
pub(super) struct Operator {
    /// The run.
    pub(super) run: Arc<Run>,
    /// This client's random number generator.
    pub(super) chance: Chance,
    /// The replica that this client currently calls.
    pub(super) at: u64,
    /// The history process that records this client's operations.
    pub(super) process: Process,
    identity: Identity,
    doors: BTreeMap<u64, Door>,
}

/// A request, as it is recorded in the history.
#[derive(Clone, Debug)]
pub(super) struct Asked<'a> {
    /// The operation's name.
    pub(super) f: &'a str,
    /// The operation's arguments.
    pub(super) value: Value,
    /// The request id, for a write.
    pub(super) request: Option<&'a str>,
    /// The call's timeout.
    pub(super) within: Duration,
}

impl<'a> Asked<'a> {
    /// Describes a write.
    pub(super) fn change(f: &'a str, value: Value, request: &'a str) -> Asked<'a> {
        Asked {
            f,
            value,
            request: Some(request),
            within: CALL,
        }
    }

    /// Describes a read.
    pub(super) fn read(f: &'a str, value: Value) -> Asked<'a> {
        Asked {
            f,
            value,
            request: None,
            within: CALL,
        }
    }

    /// Makes one call through `door` to the replica `at`, and records it. `ok` builds the record of a success from the
    /// operation's value and the response.
    pub(super) async fn record<T, Fut: Future<Output = Result<Response<T>, Status>>>(
        self,
        process: &mut Process,
        (at, door): (u64, &Door),
        send: impl FnOnce(Channel) -> Fut,
        ok: impl FnOnce(Value, &T) -> End,
    ) -> Result<T, Miss> {
        let call = process.invoke(self.f, self.value.clone(), Some(&format!("r{at}")), self.request);
        let answer = door.call(self.within, send).await;
        let end = match &answer {
            Ok(done) => ok(self.value, done),
            Err(miss) => End::missed(miss.kind(self.request.is_some()), self.value, miss.to_string()),
        };
        process.end(call, end);
        answer
    }
}

impl Operator {
    /// Creates a client that acts as the first operator. `name` selects its random stream.
    pub(super) fn new(run: &Arc<Run>, name: &str) -> Result<Operator> {
        let mut chance = run.chance(name);
        Ok(Operator {
            run: Arc::clone(run),
            at: run.pick(&mut chance, None),
            chance,
            process: run.record.process(),
            identity: run.cluster.operator_identity()?,
            doors: BTreeMap::new(),
        })
    }

    /// Picks the replica for the next call: a random one if the last call failed (`broke`), otherwise usually the same.
    pub(super) fn roam(&mut self, broke: bool) {
        let stay = (!broke).then_some(self.at);
        self.at = self.run.pick(&mut self.chance, stay);
    }

    /// Sleeps to keep to the configured rate.
    pub(super) async fn pace(&mut self) {
        let run = Arc::clone(&self.run);
        run.pace(&mut self.chance).await;
    }

    /// Makes one recorded call at the current replica. `tell` extracts the history value and log index from the
    /// response.
    pub(super) async fn ask<T, F, Fut>(
        &mut self,
        asked: Asked<'_>,
        send: F,
        tell: impl FnOnce(&T) -> (Value, u64),
    ) -> Result<T, Miss>
    where
        F: FnOnce(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let (cluster, identity) = (&self.run.cluster, &self.identity);
        let door = self
            .doors
            .entry(self.at)
            .or_insert_with(|| cluster.door(self.at, identity))
            .clone();
        let ok = |value, done: &T| {
            let (more, index) = tell(done);
            End::ok(merge(value, &more)).at(index)
        };
        asked.record(&mut self.process, (self.at, &door), send, ok).await
    }

    /// Retries a request at random replicas until its outcome is known or `within` has passed.
    pub(super) async fn insist<T, Fut>(
        &mut self,
        asked: Asked<'_>,
        within: Duration,
        send: impl Fn(Channel) -> Fut,
        tell: impl Fn(&T) -> (Value, u64),
    ) -> Result<T, Miss>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let until = Instant::now() + within;
        loop {
            let answer = self.ask(asked.clone(), &send, &tell).await;
            let Err(miss) = &answer else { return answer };
            if !is_open(miss) || Instant::now() >= until || self.run.stop.is_cancelled() {
                return answer;
            }
            self.roam(true);
            sleep(AGAIN).await;
        }
    }

    /// Records each voter's whole journal as paged `rows` operations, unless the read is deferred.
    pub(super) async fn rows(&mut self) -> Result<()> {
        if self.run.journal_held.load(Ordering::Relaxed) {
            return Ok(());
        }
        for id in self.run.cluster.voters() {
            self.at = id;
            self.rows_here().await?;
        }
        Ok(())
    }

    async fn rows_here(&mut self) -> Result<()> {
        let client = self.run.cluster.client(&[self.at], Duration::from_secs(20))?;
        let mut feed = client.follow(TailRequest::default(), Some(Duration::from_secs(60)));
        let (mut page, mut after) = (Vec::new(), Value::Null);
        loop {
            match feed.next().await.context("reading the journal at the end")? {
                Step::Rows(rows) => {
                    page.extend(rows.iter().map(row));
                    if page.len() >= PAGE {
                        after = self.page(after, &mut page, false);
                    }
                }
                Step::End => break,
                Step::Gap(first) => bail!("the journal begins at {first:?}: the run was too long for it"),
                Step::Moved { .. } | Step::Lost { .. } => {}
            }
        }
        self.page(after, &mut page, true);
        Ok(())
    }

    /// Records one page of rows. Returns the cursor for the next page.
    fn page(&mut self, after: Value, rows: &mut Vec<Value>, end: bool) -> Value {
        let rows = std::mem::take(rows);
        let last = rows
            .last()
            .map_or_else(|| after.clone(), |row| json!([row["index"], row["ordinal"]]));
        let node = format!("r{}", self.at);
        let call = self
            .process
            .invoke("rows", json!({"after": after}), Some(&node), None);
        let value = json!({"after": after, "rows": rows, "end": end});
        self.process.end(call, End::ok(value));
        last
    }
}

/// Converts a journal row to the form that the checker reads.
pub(super) fn row(row: &palyra_proto::journal::v1::Row) -> Value {
    let cursor = row.cursor.unwrap_or_default();
    json!({
        "index": cursor.index,
        "ordinal": cursor.ordinal,
        "at_ms": row.at_ms,
        "actor": row.actor,
        "action": row.action,
        "subject": row.subject,
        "request": row.request_id,
        "detail": row.detail,
        "prev": hex::encode(&row.prev_hash),
        "hash": hex::encode(&row.hash),
    })
}

/// Builds the options of a read: local to the replica if `stale`, otherwise linearizable.
pub(super) fn options(stale: bool) -> ReadOptions {
    let consistency = if stale {
        Consistency::Local
    } else {
        Consistency::Linearizable
    };
    ReadOptions {
        consistency: consistency.into(),
        min_index: 0,
    }
}

/// Returns whether to retry: the outcome is unknown, or the error is temporary.
pub(super) fn is_open(miss: &Miss) -> bool {
    match miss {
        Miss::Answered(error) => error.retryable || error.unknown || miss.kind(true) == Kind::Info,
        Miss::NotSent(_) | Miss::Lost(_) => true,
        Miss::Refused(_) => false,
    }
}

/// Merges two JSON objects. Fields of `from` take precedence.
pub(super) fn merge(mut into: Value, from: &Value) -> Value {
    if let (Some(into), Some(from)) = (into.as_object_mut(), from.as_object()) {
        for (key, value) in from {
            into.insert(key.clone(), value.clone());
        }
    }
    into
}
