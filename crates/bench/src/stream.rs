//! `palyra-bench stream`: compares a stream to a tool's port with a direct TLS connection to the same server.
//!
//! The stream passes through a real replica and a real worker. The tool is this program, in the worker's sandbox. The
//! two paths alternate, and each figure is the median of the rounds.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use palyra_client::Client;
use palyra_client::stream::COPY_BUFFER;
use palyra_proto::run::v1::StartRequest;
use palyra_testkit::worker::Tool;
use palyra_testkit::{Cluster, Network, Process, Settings, pairing, process, retry, write_file};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::Keep;
use crate::failover::agent;
use crate::report::Report;

const TOOL: Tool = Tool {
    name: "stream",
    authority: "bench",
    session: "stream",
};
/// The tool's port in its sandbox.
const PORT: u16 = 8000;
/// The first byte of a connection selects what the server does.
const DOWNLOAD: u8 = b'd';
const UPLOAD: u8 = b'u';
const ECHO: u8 = b'e';
const FIGURES: [(&str, u8); 3] = [
    ("download_mib_per_s", DOWNLOAD),
    ("upload_mib_per_s", UPLOAD),
    ("round_trip_p50_us", ECHO),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Milliseconds of each measurement
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    millis: u64,
    /// Number of rounds for each path
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Run as the tool
    #[arg(long, hide = true)]
    serve: bool,
}

trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    if args.serve {
        return listen(TcpListener::bind(("127.0.0.1", PORT)).await?, None).await;
    }
    let cluster = Cluster::start(None, Network::loopback()?, 1, Settings::new()).await?;
    let client = cluster.client()?;
    let mut worker = start_worker(&cluster, &client).await?;
    let run = start_run(&client).await?;
    let (acceptor, connector) = tls()?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(listen(listener, Some(acceptor)));

    let mut report = Report::new("stream");
    report.fact("build", if cfg!(debug_assertions) { "dev" } else { "release" });
    let time = Duration::from_millis(args.millis);
    for (figure, mode) in FIGURES {
        let (mut direct, mut relayed) = (Vec::new(), Vec::new());
        for _ in 0..args.rounds {
            let socket = buffered(TcpStream::connect(address).await?)?;
            let mut tls = connector.connect("localhost".try_into()?, socket).await?;
            direct.push(measure(&mut tls, mode, time).await?);
            drop(tls);
            relayed.push(measure(&mut client.connect_run(&run).await?, mode, time).await?);
        }
        let (direct, relayed) = (median(direct), median(relayed));
        let ratio = relayed / direct;
        let row = vec![json!(figure), json!(direct), json!(relayed), json!(ratio)];
        report.row("figures", &["figure", "direct", "stream", "ratio"], row);
        if mode == ECHO {
            report.fact("added_round_trip_us", relayed - direct);
        } else {
            let promise = format!("{figure} is at least half that of a direct TLS connection");
            report.promise(&promise, ratio >= 0.5, format!("{ratio:.2} of it"));
        }
    }
    worker.terminate(Duration::from_secs(30)).await?;
    keep.end(cluster).await?;
    Ok(report)
}

/// Admits, pairs and starts a worker whose tool is this program.
async fn start_worker(cluster: &Cluster, client: &Client) -> Result<Process> {
    let file = |name: &str| cluster.dir().join(name);
    let this = std::env::current_exe()?;
    let (dir, name) = this.parent().zip(this.file_name()).context("no program path")?;
    let config = format!(
        "limits = {{ cpu_percent = 400, memory_mib = 2048, processes = 1024 }}\n[[tools]]\nname = \"stream\"\n\
         authority = \"bench\"\ndir = {}\ncommand = [\"./{}\", \"stream\", \"--serve\"]\nport = {PORT}\n\
         timeout_s = 86400\n",
        json!(dir),
        name.display()
    );
    std::fs::write(file("worker.toml"), config)?;
    let worker = || {
        let mut command = cluster.palyra();
        command
            .args(["worker", "run", "--config"])
            .arg(file("worker.toml"));
        command
    };
    let policy = process::run(worker().args(["--digests", "-o", "toml"])).await?;
    std::fs::write(file("policy.toml"), policy)?;
    let mut admit = cluster.palyra();
    admit.args(["worker", "policy", "set", "--yes", "-f"]);
    process::run(admit.arg(file("policy.toml"))).await?;
    write_file(&file("ticket"), &pairing::mint_ticket(client, "").await?, 0o600)?;
    let mut command = worker();
    command
        .args(["--name", "worker", "--ticket-file"])
        .arg(file("ticket"));
    command.arg("--data-dir").arg(file("worker"));
    Ok(agent::start(cluster, client, "worker", &mut command).await?.0)
}

/// Starts a run of the tool, and returns its id once the tool listens.
async fn start_run(client: &Client) -> Result<String> {
    TOOL.approve_session(client, 60_000).await?;
    let run_id = palyra_client::new_ulid();
    client.create_grant(TOOL.grant(&run_id)).await?;
    let request = StartRequest {
        run_id: run_id.clone(),
        tool: TOOL.name.to_owned(),
        timeout_ms: 3_600_000,
        ..StartRequest::default()
    };
    client.start_run(request).await?;
    let connect = || async { Ok(client.connect_run(&run_id).await?) };
    let connected = retry(Duration::from_secs(120), Duration::from_millis(200), connect).await;
    connected.context("the tool cannot be reached")?;
    Ok(run_id)
}

/// Creates both ends of the direct connection, with the cryptography that streams use.
fn tls() -> Result<(TlsAcceptor, TlsConnector)> {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone())?;
    let server = ServerConfig::builder_with_provider(palyra_pki::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key.into())?;
    let client = ClientConfig::builder_with_provider(palyra_pki::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok((Arc::new(server).into(), Arc::new(client).into()))
}

/// Tunes a socket as the ends of a stream do, so that the comparison is fair.
fn buffered(socket: TcpStream) -> io::Result<BufReader<TcpStream>> {
    socket.set_nodelay(true)?;
    Ok(BufReader::with_capacity(COPY_BUFFER, socket))
}

async fn listen(listener: TcpListener, tls: Option<TlsAcceptor>) -> Result<Report> {
    loop {
        let (mut socket, tls) = (buffered(listener.accept().await?.0)?, tls.clone());
        tokio::spawn(async move {
            match tls {
                Some(tls) => serve(&mut tls.accept(socket).await?).await,
                None => serve(&mut socket).await,
            }
        });
    }
}

async fn serve(client: &mut dyn Duplex) -> io::Result<()> {
    let (mode, mut buffer, mut total) = (client.read_u8().await?, vec![0; COPY_BUFFER], 0);
    if mode == DOWNLOAD {
        loop {
            client.write_all(&buffer).await?;
        }
    }
    while let count @ 1.. = client.read(&mut buffer).await? {
        total += count as u64;
        if mode == ECHO {
            client.write_all(&buffer[..count]).await?;
            client.flush().await?;
        }
    }
    client.write_u64(total).await?;
    client.shutdown().await
}

/// Returns the throughput in MiB/s, or for `ECHO` the median round trip in microseconds.
async fn measure(server: &mut dyn Duplex, mode: u8, time: Duration) -> Result<f64> {
    server.write_u8(mode).await?;
    server.flush().await?;
    let (began, mut buffer) = (Instant::now(), vec![0; COPY_BUFFER]);
    let (mut steps, mut micros) = (0, Vec::new());
    while steps == 0 || began.elapsed() < time {
        steps += 1;
        match mode {
            DOWNLOAD => _ = server.read_exact(&mut buffer).await?,
            UPLOAD => server.write_all(&buffer).await?,
            _ => {
                let sent = Instant::now();
                server.write_u8(1).await?;
                server.flush().await?;
                server.read_u8().await?;
                micros.push(sent.elapsed().as_secs_f64() * 1e6);
            }
        }
    }
    let bytes = steps * COPY_BUFFER as u64;
    if mode == UPLOAD {
        // Count only bytes that have arrived, not those in a buffer on the way.
        server.shutdown().await?;
        ensure!(server.read_u64().await? == bytes, "the server lost bytes");
    }
    Ok(match mode {
        ECHO => median(micros),
        _ => bytes as f64 / f64::from(1 << 20) / began.elapsed().as_secs_f64(),
    })
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
