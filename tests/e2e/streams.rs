//! Byte streams from an operator to a tool's port, through real replicas and a real worker with its sandbox.

use std::net::TcpListener;
use std::time::Duration;

use palyra_client::{ByteStream, Client};
use palyra_pki::Credential;
use palyra_testkit::{applied, replica};
use palyra_tests::lab::{Lab, wait_for};
use palyra_tests::released::V0_2;
use palyra_tests::skip;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Released workers can read this configuration.
const IDLE: &str = r#"
slots = 4
allow_network = true
[[tools]]
name = "idle"
authority = "ops"
command = ["/bin/sleep", "600"]
"#;
const WITH_PORTS: &str = r#"
[[tools]]
name = "server"
authority = "ops"
command = ["./streams.py"]
port = 8000
[[tools]]
name = "deaf"
authority = "ops"
command = ["/bin/sleep", "600"]
port = 8000
"#;
const WORKER: &str = "worker run --config worker.toml";

fn cluster(replicas: u64) -> Lab {
    let lab = Lab::new(replicas);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab.sh(r#"cp "$REPO/tests/e2e/streams.py" ."#).ok();
    std::fs::write(lab.path().join("worker.toml"), [IDLE, WITH_PORTS].concat()).unwrap();
    lab
}

fn add_worker(lab: &mut Lab, transport: &str) {
    lab.ok(format!(
        "{WORKER} --digests -o toml | palyra worker policy set -f - --yes"
    ));
    lab.pair("w1", &format!("{WORKER} --transport {transport}"));
}

/// Starts an approved run as the operator that the options `who` select, and returns its id.
fn start(lab: &Lab, who: &str, terms: &str, options: &str) -> String {
    let grant = lab.json(format!("{who} grant create --run new {terms}"));
    let [id, approval] = ["id", "approval_id"].map(|name| grant[name].as_str().unwrap());
    lab.ok(format!("approval decide {approval} --allow"));
    lab.field(
        format!("{who} run start {terms} {options} --grant {id} --no-wait"),
        "id",
    )
}

/// Starts `palyra run connect` in the background, and returns its address once it is ready.
fn listen(lab: &mut Lab, name: &str, arguments: &str) -> String {
    lab.spawn(name, format!("palyra run connect {arguments} -o jsonl"));
    wait_for("the listener", || lab.output_of(name).contains("}\n"));
    let output = lab.output_of(name);
    let printed: serde_json::Value = serde_json::from_str(output.lines().last().unwrap()).unwrap();
    printed["address"].as_str().expect(&output).to_owned()
}

async fn open(client: &Client, run: &str, mode: &str) -> ByteStream {
    let mut stream = client.connect_run(run).await.unwrap();
    stream.write_all(format!("{mode}\n").as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    stream
}

async fn open_local(address: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(b"echo\n").await.unwrap();
    ping(&mut socket).await;
    socket
}

async fn ping(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    stream.write_u8(7).await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 7);
}

/// Sends `size` bytes and closes that direction. Checks the echo, and the farewell that the tool sends afterwards.
async fn echo(stream: impl AsyncRead + AsyncWrite, size: u32) {
    let sent: Vec<u8> = (0..size / 4).flat_map(u32::to_be_bytes).collect();
    let ((mut reader, mut writer), mut received) = (tokio::io::split(stream), Vec::new());
    let send = async {
        writer.write_all(&sent).await?;
        writer.shutdown().await
    };
    tokio::try_join!(send, reader.read_to_end(&mut received)).unwrap();
    assert!(
        received == [&sent[..], b"bye"].concat(),
        "{} bytes arrived",
        received.len()
    );
}

async fn rest(mut stream: ByteStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

#[test]
fn guide_commands_work_as_written() {
    let mut lab = cluster(1);
    lab.sh(
        r#"cp "$REPO/cluster/example/web-server" streams.py; sed -i 's/"server"/"web-server"/' worker.toml"#,
    )
    .ok();
    add_worker(&mut lab, "grpc");
    let guide = std::fs::read_to_string("../docs/guides/streams.md").unwrap();
    let blocks = guide.split("```sh\n").skip(1);
    let blocks: Vec<&str> = blocks.map(|block| block.split_once("```").unwrap().0).collect();
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let commands = blocks[1].replace("127.0.0.1:8000", &free.to_string());
    let outcome = lab.sh(format!("export no_proxy=127.0.0.1\n{commands}wait $!"));
    outcome.exits(0, "Hello from run 0");
    outcome.exits(0, "has ended: cancelled");
    wait_for("a journal row", || lab.sh(blocks[2]).has("stream.closed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_arrive_whole_through_any_replica_and_stay_out_of_the_log() {
    const SIZE: u32 = 16 << 20;
    let mut lab = cluster(3);
    // The command waits for the run, which is queued until the worker exists.
    lab.ok(format!(
        "{WORKER} --digests -o toml | palyra worker policy set -f - --yes"
    ));
    let run = start(&lab, "", "--tool server", "");
    lab.run(format!("run connect {run} --timeout 1s"))
        .exits(7, "has not started in time");
    lab.pair("w1", &format!("{WORKER} --transport quic"));
    let piped = lab.sh(format!(
        r"printf 'echo\nhello ' | palyra run connect {run} --stdio"
    ));
    assert_eq!(piped.ok(), "hello bye");

    let home = lab.json("node describe w1")["session_replica"].as_u64().unwrap();
    let other = home % 3 + 1;
    let client = lab.client_at(other);
    let stream = open(&client, &run, "echo").await;
    let (id, before) = (stream.id().to_owned(), applied(&client.status().await.unwrap()));
    echo(stream, SIZE).await;
    // Even one entry for each 256 KiB would exceed this. Renewals and the journal row make a few.
    assert!(applied(&client.status().await.unwrap()) - before < 50);
    let rows = format!("journal ls --subject {id}");
    let rows = lab.until(rows, |rows| rows["items"].as_array().unwrap().len() == 2);
    let closed = palyra_tests::hands::item(&rows, "action", "stream.closed");
    let opened = palyra_tests::hands::item(&rows, "action", "stream.opened");
    assert_eq!(
        opened["actor"],
        lab.json(format!("run describe {run}"))["requested_by"]
    );
    assert_eq!(
        closed["detail"]["bytes_to_node"],
        (SIZE + 5).to_string(),
        "{closed}"
    );
    assert_eq!(
        closed["detail"]["bytes_from_node"],
        (SIZE + 3).to_string(),
        "{closed}"
    );

    // The tool closes its direction first, and still receives everything.
    let mut sink = open(&client, &run, "sink").await;
    assert_eq!(sink.read(&mut [0]).await.unwrap(), 0);
    sink.write_all(&vec![1; 1_000_000]).await.unwrap();
    sink.shutdown().await.unwrap();
    assert_eq!(rest(open(&client, &run, "count").await).await, "1000000");

    let endpoints = [other, home].map(|id| lab.node_addr(id)).join(",");
    let address = listen(
        &mut lab,
        "connect",
        &format!("{run} --listen localhost:0 --endpoint {endpoints}"),
    );
    echo(open_local(&address).await, 1 << 20).await;
    let mut cut = open_local(&address).await;
    lab.kill(other);
    assert!(
        cut.read(&mut [0]).await.is_err(),
        "a cut stream must not look complete"
    );
    echo(open_local(&address).await, 1 << 20).await;
    lab.retry(format!("run cancel {run}"));
    wait_for("the command to exit", || lab.exit_code("connect").is_some());
    assert_eq!(lab.exit_code("connect"), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_reader_delays_neither_other_streams_nor_the_lease() {
    let mut lab = cluster(1);
    add_worker(&mut lab, "grpc");
    let run = start(&lab, "", "--tool server", "--ttl 6s");
    lab.ok(format!("run connect {run} --stdio"));
    let client = lab.client();
    let mut stalled = open(&client, &run, "flood").await;
    stalled.read_u8().await.unwrap();
    let lease = format!(
        "lease describe {}",
        lab.field(format!("run describe {run}"), "lease_id")
    );
    let renewals = lab.json(&lease)["renewals"].as_u64().unwrap();
    lab.until(&lease, |now| now["renewals"].as_u64() >= Some(renewals + 2));
    echo(open(&client, &run, "echo").await, 1 << 20).await;
    // More than all buffers on the way hold, so the stream itself has survived.
    stalled.read_exact(&mut vec![0; 64 << 20]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_is_refused_with_the_cause() {
    let mut lab = cluster(1);
    add_worker(&mut lab, "grpc");
    let [idle, deaf, server] =
        ["idle", "deaf", "server"].map(|tool| start(&lab, "", &format!("--tool {tool}"), ""));
    let exposed = start(&lab, "", "--tool server --limit network=true", "");
    lab.run(format!("run wait {exposed}"))
        .exits(6, "port_unavailable");
    lab.run(format!("run connect {exposed}"))
        .exits(7, "E2201*refused");
    lab.run(format!("run connect {idle}")).exits(7, "N1101");
    lab.until(format!("run describe {deaf}"), |run| run["state"] == "running");
    let error = lab.client().connect_run(&deaf).await.unwrap_err();
    assert!(
        error.message.contains("N1102") && error.message.contains(":8000"),
        "{error}"
    );

    lab.ok(format!("run connect {server} --stdio"));
    add_operator(&lab, "bob");
    lab.run(format!("--context bob run connect {server}"))
        .exits(3, "E2200");
    lab.run(format!("run connect {server} --listen 0.0.0.0:0"))
        .exits(2, "--allow-remote");
    lab.run(format!("run connect {server} --listen 99999"))
        .exits(2, "127.0.0.1:8000");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    lab.run(format!("run connect {server} --listen {port}"))
        .exits(11, "omit --listen");
}

#[tokio::test(flavor = "multi_thread")]
async fn token_opens_a_stream_until_it_is_revoked() {
    let mut lab = cluster(1);
    add_worker(&mut lab, "grpc");
    let run = start(&lab, "", "--tool server", "");
    lab.ok(format!("run connect {run} --stdio"));
    let secret = lab.ok("token create ci --role operator -o name");
    let mut trust = palyra_client::ApiTrust::new(false);
    trust.add(&lab.ok("ca export"), "the export").unwrap();
    // The client finds the HTTP listener from the address for certificates, as it does for other calls.
    let endpoints = palyra_client::Endpoints::new([lab.node_addr(1)]).unwrap();
    let token = palyra_client::Token::parse(&secret).unwrap();
    let client = Client::with_token(token, trust, &endpoints, Default::default()).unwrap();
    echo(open(&client, &run, "echo").await, 1 << 20).await;
    let mut stream = open(&client, &run, "echo").await;
    ping(&mut stream).await;
    lab.ok("token revoke ci");
    let read = tokio::time::timeout(Duration::from_secs(20), stream.read(&mut [0])).await;
    assert!(matches!(read, Ok(Err(_))), "{read:?}");
    assert_eq!(client.connect_run(&run).await.unwrap_err().code, "E0208");
}

fn add_operator(lab: &Lab, name: &str) -> Client {
    lab.ok(format!("operator add {name} --role operator --out {name}.json"));
    lab.ok(format!("context add {name} --credential {name}.json"));
    let file = std::fs::read_to_string(lab.path().join(format!("{name}.json"))).unwrap();
    let credential = Credential::from_json(&file).unwrap();
    replica::client(&credential, [lab.node_addr(1)].into_iter()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn end_of_the_run_or_of_the_callers_rights_cuts_the_stream() {
    let mut lab = cluster(1);
    add_worker(&mut lab, "grpc");
    let client = add_operator(&lab, "bob");
    for command in [
        "run cancel RUN",
        "lease revoke LEASE --yes",
        "operator remove bob",
    ] {
        let run = start(&lab, "--context bob", "--tool server", "");
        lab.ok(format!("--context bob run connect {run} --stdio"));
        let mut stream = open(&client, &run, "echo").await;
        ping(&mut stream).await;
        // A frozen worker cannot stop the tool, so only the replica can cut the stream.
        let lease = lab.field(format!("run describe {run}"), "lease_id");
        let command = command.replace("RUN", &run).replace("LEASE", &lease);
        let worker = "$(cat w1.pid)";
        lab.sh(format!("kill -STOP {worker}; palyra {command} --reason test"))
            .ok();
        let read = tokio::time::timeout(Duration::from_secs(20), stream.read(&mut [0])).await;
        lab.sh(format!("kill -CONT {worker}")).ok();
        assert!(matches!(read, Ok(Err(_))), "{command}: {read:?}");
        assert!(client.connect_run(&run).await.is_err(), "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn local_port_follows_a_renewal_of_its_own_context_only() {
    let mut lab = cluster(1);
    add_worker(&mut lab, "grpc");
    add_operator(&lab, "bob");
    lab.ok("context add copy --credential bob.json");
    let run = start(&lab, "--context bob", "--tool server", "");
    let address = listen(&mut lab, "own", &format!("{run} --context bob"));
    listen(&mut lab, "copy", &format!("{run} --context copy"));
    lab.ok("--context bob operator renew");
    wait_for("the renewal", || lab.output_of("own").contains("was renewed"));
    echo(open_local(&address).await, 1024).await;
    wait_for("the copy to exit", || lab.exit_code("copy").is_some());
    assert!(lab.output_of("copy").contains("E0312"));
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn stream_to_a_released_worker_fails_with_the_cause() {
    let old = match V0_2.programs() {
        Ok(dir) => dir.join("palyra").display().to_string(),
        Err(why) => return skip(&why),
    };
    let mut lab = cluster(1);
    std::fs::write(lab.path().join("worker.toml"), IDLE).unwrap();
    let admit = format!("{old} {WORKER} --digests -o toml | palyra worker policy set -f - --yes");
    lab.sh(admit).ok();
    lab.ok("pairing ticket --name w1 --file w1.ticket");
    lab.spawn(
        "w1",
        format!("{old} {WORKER} --data-dir w1 --ticket-file w1.ticket"),
    );
    lab.ok("pairing approve w1 --wait --yes");
    let run = start(&lab, "", "--tool idle", "");
    let outcome = lab.run(format!("run connect {run}"));
    assert!(outcome.code != 0 && outcome.has("too old"), "{outcome}");
    assert_eq!(lab.field(format!("run describe {run}"), "state"), "running");
}
