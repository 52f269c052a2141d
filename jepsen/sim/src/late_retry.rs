//! A client of the `key` workload: a node repeats an old registration whose reply has left the node's own record.
//!
//! - `registry.late-retry`: the repeat does not bring the old registration back.

use std::rc::Rc;

use palyra_state::{Envelope, limits};

use crate::cluster::Cluster;
use crate::keys::decided;
use crate::{chance, commands};

/// Returns `None` if a request has had no response, so that nothing was checked.
pub(crate) async fn client(cluster: Rc<Cluster>) -> Option<()> {
    let device_id = commands::fresh();
    for envelope in commands::pair(device_id, None) {
        decided(&cluster, || envelope.clone()).await?.ok()?;
    }
    let last_value = limits::DEDUP_RECENT as u64 + chance::between(1, 8);
    let mut sent: Vec<Envelope> = Vec::new();
    for value in 1..=last_value {
        let envelope = commands::write(commands::node(device_id, 0), device_id, value);
        decided(&cluster, || envelope.clone()).await?.ok()?;
        sent.push(envelope);
    }
    // The first reply is in a page by now, and the last but one is usually not.
    for envelope in [&sent[0], &sent[sent.len() - 2]] {
        drop(decided(&cluster, || envelope.clone()).await?);
        let read = cluster.read(cluster.any_member(), move |view| {
            commands::register(view, device_id)
        });
        let (_, (value, _)) = read.await?;
        if value != last_value {
            cluster.problem(format!(
                "registry.late-retry: a retry has replaced {last_value} with {value}"
            ));
        }
    }
    Some(())
}
