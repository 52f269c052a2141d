//! [`Metrics`]: a replica's role, term and log indexes, read from its Prometheus endpoint. The replica serves them
//! without contacting its peers, so they are available during a network partition.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Request timeout. A healthy replica responds in a few milliseconds.
const WITHIN: Duration = Duration::from_millis(700);
const MAX_PAGE: u64 = 1 << 20;

/// One scrape of a replica's metrics.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metrics {
    values: BTreeMap<String, f64>,
}

impl Metrics {
    /// Returns a metric by its name, with labels and without the `palyra_` prefix. Returns 0 if it is absent.
    #[must_use]
    pub fn get(&self, name: &str) -> u64 {
        // The cast is exact, because Palyra's counters and gauges are whole numbers.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        self.values.get(name).map_or(0, |value| *value as u64)
    }

    /// Whether the replica reports that it is the leader.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.get("role{role=\"leader\"}") == 1
    }

    /// The replica's Raft term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.get("raft_term")
    }

    /// Index of the last log entry that the replica has applied.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.get("raft_applied_index")
    }

    /// Index up to which the replica has purged its log.
    #[must_use]
    pub fn purged(&self) -> u64 {
        self.get("raft_purged_index")
    }

    /// Last log index that the replica's latest snapshot covers.
    #[must_use]
    pub fn snapshot(&self) -> u64 {
        self.get("raft_snapshot_index")
    }

    /// Scrapes the metrics listener at `address`.
    pub async fn fetch(address: &str) -> Result<Metrics> {
        let page = timeout(WITHIN, get(address, "/metrics"));
        Ok(Metrics::parse(&page.await.context("no response in time")??))
    }

    /// Parses the Prometheus text format, skipping malformed lines.
    #[must_use]
    pub fn parse(page: &str) -> Metrics {
        let values = page
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| {
                let (name, value) = line.rsplit_once(' ')?;
                let name = name.strip_prefix("palyra_").unwrap_or(name);
                Some((name.to_owned(), value.parse().ok()?))
            });
        Metrics {
            values: values.collect(),
        }
    }
}

async fn get(address: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(MAX_PAGE).read_to_end(&mut response).await?;
    let response = String::from_utf8_lossy(&response);
    let Some((head, body)) = response.split_once("\r\n\r\n") else {
        bail!("{address}{path} did not respond with HTTP");
    };
    let first = head.lines().next().unwrap_or_default();
    if !first.contains(" 200") {
        bail!("{address}{path} returned {first}");
    }
    Ok(body.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_parser_skips_malformed_lines() {
        let page = "# HELP palyra_role x\npalyra_role{role=\"leader\"} 1\npalyra_raft_term 12\n\
                    palyra_raft_applied_index 345\nbad line\n";
        let metrics = Metrics::parse(page);
        assert!(metrics.leads());
        assert_eq!(
            (metrics.term(), metrics.applied(), metrics.purged()),
            (12, 345, 0)
        );
    }
}
