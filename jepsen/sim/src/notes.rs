//! A client that stores, replaces and forgets memory items during the `key` workload.
//!
//! - `memory.own-write`: after each change, a linearizable read at any replica returns exactly the client's items.
//! - `memory.forgotten`: once the faults are over, no forgotten or replaced text is anywhere in the state.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_state::memory::{self, Forget, Remember};
use palyra_state::{Command, MemRead, Read};

use crate::cluster::{Cluster, Phase};
use crate::keys::decided;
use crate::{chance, commands};

/// The start of every text, by which the check finds texts in the state.
const MARK: &str = "note#";

/// The client's items: texts by key.
pub(crate) type Notes = BTreeMap<String, String>;

/// Sends a command until its outcome is known. Returns `None` if it was refused, or if the outcome stays unknown.
async fn send(cluster: &Cluster, command: impl Into<Command>) -> Option<()> {
    let envelope = commands::envelope(commands::operator(), command);
    decided(cluster, || envelope.clone()).await?.ok().map(drop)
}

async fn add(cluster: &Cluster, key: String) -> Option<(String, String)> {
    let text = format!("{MARK}{}", commands::fresh());
    let command = Remember {
        key: key.clone(),
        text: text.clone(),
        ..Remember::default()
    };
    send(cluster, command).await.map(|()| (key, text))
}

fn stored(view: &dyn Read) -> Notes {
    let scopes = memory::scopes(view).into_iter();
    let ids = scopes.flat_map(|scope| memory::ids(view, &scope, None, usize::MAX));
    let items = ids.filter_map(|id| memory::item(view, id, 0));
    items.map(|it| (it.key, it.text)).collect()
}

/// Changes items until the faults end, and returns those that should remain; `None` if an outcome stayed unknown.
pub(crate) async fn client(cluster: Rc<Cluster>) -> Option<Notes> {
    // The first scope has more items than one entry deletes, so the leader's sweep has to finish the work.
    let many = (0..memory::DELETE_BATCH + 2).map(|number| add(&cluster, number.to_string()));
    join_all(many).await.into_iter().collect::<Option<Notes>>()?;
    let all = Forget {
        all: true,
        ..Forget::default()
    };
    send(&cluster, all).await?;
    let mut notes = Notes::new();
    while cluster.phase.get() == Phase::Faults {
        let key = chance::below(4).to_string();
        if chance::percent(30) && notes.remove(&key).is_some() {
            send(
                &cluster,
                Forget {
                    key,
                    ..Forget::default()
                },
            )
            .await?;
        } else {
            notes.extend([add(&cluster, key).await?]);
        }
        let read = cluster.read(cluster.any_member(), |view| stored(view)).await;
        if let Some((index, found)) = read.filter(|(_, found)| *found != notes) {
            cluster.problem(format!(
                "memory.own-write: index {index} has {found:?}, not {notes:?}"
            ));
        }
        platform::sleep(Duration::from_millis(chance::between(100, 600))).await;
    }
    Some(notes)
}

/// Checks that the only texts in the state are those of `notes`.
pub(crate) fn check(state: &MemRead, notes: &Notes) -> Option<String> {
    let has_text = |bytes: &[u8]| bytes.windows(MARK.len()).any(|part| part == MARK.as_bytes());
    let rows = state.iter().filter(|(_, value)| has_text(value)).count();
    (rows != notes.len() || stored(state) != *notes).then(|| {
        format!(
            "memory.forgotten: {rows} rows hold a text, but {} items remain",
            notes.len()
        )
    })
}
