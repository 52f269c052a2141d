//! Measures the machine's own limits between rounds: a durable write, a loopback round trip and a TLS handshake.

use std::io::Write;
use std::ops::DerefMut;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ConnectionCommon, ServerConnection};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use super::papers::Papers;
use crate::report::Report;
use crate::spread::Spread;

const TURNS: usize = 300;
const HANDSHAKES: usize = 50;
/// Approximate size of one log entry with its record.
const BYTES: usize = 512;

/// The measured hardware limits of this machine: disk sync, round trip and TLS handshake times.
#[derive(Debug, Default)]
pub(crate) struct Machine {
    /// Latency of `fdatasync` after appending to a file.
    syncs: Spread,
    /// Round-trip time of a message over loopback.
    round_trips: Spread,
    /// Duration of a mutual TLS handshake in memory, including both the client's and the server's work.
    handshakes: Spread,
}

/// Palyra's results to compare with the machine's limits, in microseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ours {
    /// Number of concurrent clients.
    pub(crate) clients: u32,
    /// Median latency of one operation.
    pub(crate) operation_us: f64,
    /// Median time for a node to connect.
    pub(crate) connection_us: f64,
}

impl Machine {
    /// Takes another set of samples, using the disk that holds `folder`.
    pub(crate) async fn look(&mut self, folder: &Path) -> Result<()> {
        let folder = folder.to_owned();
        let (synced, shaken) =
            tokio::task::spawn_blocking(move || anyhow::Ok((syncs(&folder)?, handshakes()?))).await??;
        self.syncs.add(&synced);
        self.handshakes.add(&shaken);
        self.round_trips.add(&round_trips().await?);
        Ok(())
    }

    /// Returns the lower bound for a replicated write: one disk sync plus one round trip.
    pub(crate) fn floor_us(&self) -> f64 {
        self.syncs.quantile_us(0.5) + self.round_trips.quantile_us(0.5)
    }

    /// Adds the limits to the report, with Palyra's results as multiples of them.
    pub(crate) fn tell(&self, report: &mut Report, ours: Option<Ours>) {
        let operation = |ours: Ours| {
            (
                format!("an operation, {} clients", ours.clients),
                ours.operation_us,
            )
        };
        let connection = |ours: Ours| ("a node's connection".to_owned(), ours.connection_us);
        let limits = [
            ("fdatasync", &self.syncs, ours.map(operation)),
            ("loopback round trip", &self.round_trips, ours.map(operation)),
            ("TLS handshake", &self.handshakes, ours.map(connection)),
        ];
        for (name, spread, beside) in limits {
            let limit = spread.quantile_us(0.5);
            report.fact(
                &format!("{}_p50_us", name.replace(' ', "_").to_lowercase()),
                limit.round(),
            );
            if let Some((what, us)) = beside {
                let times = (us / limit * 10.0).round() / 10.0;
                let cells = vec![
                    json!(name),
                    json!(limit.round()),
                    json!(what),
                    json!(us.round()),
                    json!(times),
                ];
                report.row(
                    "limits",
                    &["limit", "p50_us", "beside", "its_p50_us", "times"],
                    cells,
                );
            }
        }
    }
}

fn handshakes() -> Result<Spread> {
    let (client, server) = Papers::make()?.configs()?;
    let mut spread = Spread::new();
    for _ in 0..HANDSHAKES {
        let begun = Instant::now();
        let mut ours = ClientConnection::new(client.clone(), ServerName::try_from("localhost")?)?;
        let mut theirs = ServerConnection::new(server.clone())?;
        while ours.is_handshaking() || theirs.is_handshaking() {
            hand_over(&mut ours, &mut theirs)?;
            hand_over(&mut theirs, &mut ours)?;
        }
        spread.record(begun.elapsed());
    }
    Ok(spread)
}

/// Moves pending TLS data from one side to the other.
fn hand_over<A, B>(
    from: &mut impl DerefMut<Target = ConnectionCommon<A>>,
    to: &mut impl DerefMut<Target = ConnectionCommon<B>>,
) -> Result<()> {
    let mut said = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut said)?;
    }
    let mut rest = said.as_slice();
    while !rest.is_empty() {
        to.read_tls(&mut rest)?;
        to.process_new_packets()?;
    }
    Ok(())
}

fn syncs(folder: &Path) -> Result<Spread> {
    let mut file = tempfile::tempfile_in(folder)
        .with_context(|| format!("no file can be made in {}", folder.display()))?;
    let bytes = [7_u8; BYTES];
    let mut spread = Spread::new();
    for _ in 0..TURNS {
        let begun = Instant::now();
        file.write_all(&bytes)?;
        file.sync_data()?;
        spread.record(begun.elapsed());
    }
    Ok(spread)
}

async fn round_trips() -> Result<Spread> {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    let address = listener.local_addr()?;
    let echo = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let mut bytes = [0_u8; BYTES];
        for _ in 0..TURNS {
            stream.read_exact(&mut bytes).await?;
            stream.write_all(&bytes).await?;
        }
        std::io::Result::Ok(())
    });
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (mut bytes, mut spread) = ([7_u8; BYTES], Spread::new());
    for _ in 0..TURNS {
        let begun = Instant::now();
        stream.write_all(&bytes).await?;
        stream.read_exact(&mut bytes).await?;
        spread.record(begun.elapsed());
    }
    tokio::time::timeout(Duration::from_secs(10), echo).await???;
    Ok(spread)
}
