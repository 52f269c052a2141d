//! A client of the `key` workload that records connections which no process relays, as after a replica's crash. It
//! closes half of them itself, in a race with the replicas' sweeps.
//!
//! - `connection.one-end`: once the faults are over, the journal has one end for each connection that was opened.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::journal::{self, CloseStream, OpenStream, Stream};
use palyra_state::{Actor, MemRead};

use crate::cluster::{Cluster, Phase};
use crate::keys::decided;
use crate::{chance, commands};

pub(crate) async fn client(cluster: Rc<Cluster>) {
    while cluster.phase.get() == Phase::Faults {
        let stream = Stream {
            id: commands::fresh(),
            port: "ssh".to_owned(),
            has_record: true,
            ..Stream::default()
        };
        let open = OpenStream {
            stream: stream.clone(),
            replica_id: cluster.any_member(),
            source: String::new(),
        };
        cluster
            .ask(open.replica_id, commands::envelope(commands::operator(), open))
            .await;
        platform::sleep(Duration::from_millis(chance::below(1_000))).await;
        if chance::percent(50) {
            let close = CloseStream {
                stream,
                operator: "root".to_owned(),
                reason: "closed".to_owned(),
                ..CloseStream::default()
            };
            decided(&cluster, || commands::envelope(Actor::System, close.clone())).await;
        }
    }
}

pub(crate) fn check(state: &MemRead) -> Option<String> {
    let mut is_open = BTreeMap::new();
    for row in journal::last_rows(state, usize::MAX)
        .into_iter()
        .filter(|row| row.action.starts_with("stream."))
    {
        let opens = row.action == "stream.opened";
        if is_open.insert(row.subject.clone(), opens) != Some(true) && !opens {
            return Some(format!(
                "connection.one-end: {} ends although it is not open",
                row.subject
            ));
        }
    }
    let (id, _) = is_open.into_iter().find(|(_, open)| *open)?;
    Some(format!("connection.one-end: {id} has no end"))
}
