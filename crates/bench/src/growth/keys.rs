//! Fills etcd with one key per registered Palyra node, so that the growth benchmark can compare the two.

use anyhow::Result;
use tokio::task::JoinSet;

use crate::versus::etcd::{Client, Etcd};

/// Concurrent writers, and keys per transaction (etcd allows at most 128).
const WRITERS: u64 = 8;
const BATCH: u64 = 100;

/// Returns the key with the given number.
pub(crate) fn key(number: u64) -> String {
    format!("nodes/{number:016}")
}

/// Writes the keys `first..end`, each with a value of `bytes` bytes.
pub(crate) async fn fill(etcd: &Etcd, first: u64, end: u64, bytes: usize) -> Result<()> {
    let mut running = JoinSet::new();
    for writer in 0..WRITERS {
        let client = etcd.client(u16::try_from(writer)? + 1).await?;
        running.spawn(fill_part(client, first + writer * BATCH, end, bytes));
    }
    while let Some(done) = running.join_next().await {
        done??;
    }
    Ok(())
}

async fn fill_part(mut client: Client, mut from: u64, end: u64, bytes: usize) -> Result<()> {
    while from < end {
        let numbers = from..end.min(from + BATCH);
        client
            .put_all(numbers.map(|number| (key(number), value(number, bytes))))
            .await?;
        from += WRITERS * BATCH;
    }
    Ok(())
}

fn value(number: u64, bytes: usize) -> String {
    format!("{number:0>bytes$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_keys_sort_in_numeric_order() {
        assert!(key(9) < key(10) && key(99_999) < key(1_000_000));
        assert_eq!(value(7, 300).len(), 300);
    }
}
