//! `palyra-bench recall`: latency and memory cost of a recall in one large scope, by words and with vectors.
//!
//! The items are random words with the frequencies of natural text. A provider in this process returns random vectors
//! at once, so a hybrid recall's time includes the gateway and its two log entries, but no real model.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use palyra_client::Client;
use palyra_proto::memory::v1::{RecallRequest, RememberRequest, SetMemoryModelRequest};
use palyra_proto::model::v1::SetProviderRequest;
use palyra_testkit::{Cluster, Settings};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::report::Report;
use crate::spread::Spread;
use crate::usage::Usage;
use crate::{Keep, say};

const MODEL: &str = "random";
/// The number of different words.
const VOCABULARY: f64 = 50_000.0;
/// The number of words in an item and in a query.
const WORDS: (u64, u64) = (30, 6);
/// The number of clients that store the items.
const WRITERS: usize = 32;
/// How long the benchmark waits for a feature level, or for the next vector.
const PATIENCE: Duration = Duration::from_secs(120);

/// Arguments of `palyra-bench recall`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of items in the scope
    #[arg(long, default_value = "100000", value_parser = clap::value_parser!(u64).range(100..=100_000))]
    items: u64,
    /// Number of dimensions of a vector
    #[arg(long, default_value = "384", value_parser = clap::value_parser!(u64).range(1..=4_096))]
    dimensions: u64,
    /// Number of recalls with each method
    #[arg(long, default_value = "1000", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rounds: u64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("recall");
    let mut cluster = Cluster::temporary(Settings::new()).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/v1", listener.local_addr()?);
    let provider = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, args.dimensions));
        }
    });
    let embedding = fill(&cluster.client()?, url, args.items).await?;
    report.fact("items", args.items);
    report.fact("dimensions", args.dimensions);
    report.fact("embedding_seconds", embedding.as_secs_f64());
    cluster.restart_all().await?;
    let (replica, pid) = cluster.pids().pop().context("no replica runs")?;
    let client = cluster.client_of(&[replica])?;
    client.memory_status().await?;
    let resident = || Usage::of(pid).map(|usage| usage.resident_kib / 1024);
    let before = resident()?;
    let first = recall(&client, 0, "words").await?;
    report.fact("first_recall_ms", first.as_secs_f64() * 1e3);
    let built = resident()?;
    for method in ["words", "hybrid"] {
        let mut spread = Spread::new();
        for round in 0..args.rounds {
            // Replace an item before each recall, so that each has a change to catch up with.
            client.remember(item(round % args.items)).await?;
            spread.record(recall(&client, round, method).await?);
        }
        let row = vec![
            json!(method),
            json!(spread.quantile_ms(0.5)),
            json!(spread.quantile_ms(0.99)),
            json!(spread.max_ms()),
        ];
        report.row("recall", &["method", "p50_ms", "p99_ms", "max_ms"], row);
    }
    let end = resident()?;
    let row = [before, built, end, end.saturating_sub(before)].map(|mib| json!(mib));
    let columns = ["before", "after_first_recall", "end", "added"];
    report.row("resident_mib", &columns, row.to_vec());
    provider.abort();
    keep.end(cluster).await?;
    Ok(report)
}

/// Stores the items, then sets the model. Returns how long the leader took to embed them.
async fn fill(client: &Client, url: String, items: u64) -> Result<Duration> {
    let began = Instant::now();
    // The first write succeeds once the new cluster has raised its feature level.
    while let Err(error) = client.remember(item(0)).await {
        ensure!(began.elapsed() < PATIENCE, "cannot store an item: {error}");
        sleep(Duration::from_millis(200)).await;
    }
    say(&format!("storing {items} items"));
    let mut writers = JoinSet::new();
    for first in 1..=WRITERS as u64 {
        let client = client.clone();
        writers.spawn(async move {
            for number in (first..items).step_by(WRITERS) {
                client.remember(item(number)).await?;
            }
            anyhow::Ok(())
        });
    }
    writers.join_all().await.into_iter().collect::<Result<()>>()?;
    say("embedding them");
    let provider = SetProviderRequest {
        name: MODEL.to_owned(),
        url,
        models: vec![MODEL.to_owned()],
        loopback: true,
        ..SetProviderRequest::default()
    };
    client.set_provider(provider).await?;
    let model = SetMemoryModelRequest {
        model: MODEL.to_owned(),
        ..SetMemoryModelRequest::default()
    };
    client.set_memory_model(model).await?;
    let began = Instant::now();
    let (mut embedded, mut progressed) = (0, began);
    while embedded < items {
        sleep(Duration::from_millis(500)).await;
        let status = client.memory_status().await?;
        if status.embedded > embedded {
            (embedded, progressed) = (status.embedded, Instant::now());
        }
        ensure!(
            progressed.elapsed() < PATIENCE,
            "embedding has stopped: {}",
            status.problem
        );
    }
    Ok(began.elapsed())
}

async fn recall(client: &Client, round: u64, method: &str) -> Result<Duration> {
    let request = RecallRequest {
        query: text(("query", round), WORDS.1),
        words_only: method == "words",
        ..RecallRequest::default()
    };
    let began = Instant::now();
    let found = client.recall(request).await?;
    ensure!(
        found.method == method,
        "a recall did not use the model: {}",
        found.note
    );
    Ok(began.elapsed())
}

fn item(number: u64) -> RememberRequest {
    RememberRequest {
        key: format!("item{number}"),
        text: text(("item", number), WORDS.0),
        ..RememberRequest::default()
    }
}

/// Returns a number from 0 to 1 that depends only on the seed.
fn random(seed: impl Hash) -> f64 {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    hasher.finish() as f64 / u64::MAX as f64
}

/// Returns words of six letters, whose frequencies follow Zipf's law.
fn text(seed: (&str, u64), words: u64) -> String {
    let word = |at: u64| {
        let rank = VOCABULARY.powf(random((seed, at))) as u64;
        let letter = |place: u8| char::from(b'a' + (random((rank, place)) * 25.9) as u8);
        (0..6).map(letter).collect::<String>()
    };
    (0..words).map(word).collect::<Vec<_>>().join(" ")
}

/// Answers the requests for embeddings on one connection.
async fn serve(stream: TcpStream, dimensions: u64) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    loop {
        let (mut line, mut length) = (String::new(), 0);
        while line != "\r\n" {
            line.clear();
            ensure!(stream.read_line(&mut line).await? > 0, "the connection is closed");
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await?;
        let request: Value = serde_json::from_slice(&body)?;
        let embed = |input: &Value| {
            let seed = random(input.as_str()).to_bits();
            let numbers = (0..dimensions).map(|at| random((seed, at)) - 0.5);
            json!({"embedding": numbers.collect::<Value>()})
        };
        let inputs = request["input"].as_array().context("no list of inputs")?;
        let body = json!({"data": inputs.iter().map(embed).collect::<Value>()}).to_string();
        let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length";
        let response = format!("{head}: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await?;
    }
}
