//! Test kit for receivers. Most helpers work on the receiver `ops`.

use bytes::Bytes;
use palyra_state::notify::{
    self, Acknowledge, Body, Enqueue, Event, Format, Item, MemoChange, Message, Receiver, ReceiverSet,
    Remove, ReportFailure, RotateSecret, RowRange, Set, SetPaused, Severity, Spec,
};
use palyra_state::shares::Pool;
use palyra_state::vault::{Resealed, SealedRecord};
use palyra_state::{Accepted, Actor, Command, Cursor, Digest, Reply, limits, meta};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, operator};

pub const EXTRA: Extra = Extra {
    name: "notify",
    errors: ("E27", "Notifications and audit exports"),
    command: |world, name, _| command(world, name.trim_start_matches("notify.")),
    histories: 0,
    step,
    samples,
    cases: include_str!("notify.txt"),
    rights: &[
        "receiver: receivers receiver_serials receiver_outboxes receiver_memos notify.set notify.set_paused",
        "data: receiver_last_serial",
        "immediate: notify.remove notify.rotate_secret",
        "system: notify.enqueue notify.acknowledge notify.report_failure",
    ],
};

pub fn set(name: &str) -> Set {
    Set {
        name: name.to_owned(),
        spec: Spec {
            format: Format::Slack.into(),
            events: vec!["node.*".to_owned()],
            selector: "site=brno".to_owned(),
            offline_after_ms: limits::MINUTE,
            alive_every_ms: limits::DAY,
            console_url: "https://console.test".to_owned(),
            address: "https://hooks.test".to_owned(),
            url_sealed: Bytes::from_static(b"sealed url"),
            allow_private: vec!["10.0.0.0/8".to_owned()],
            ..Spec::default()
        },
        secret_sealed: Bytes::from_static(b"sealed secret"),
        replace: true,
    }
}

/// The receiver `ops`; an empty record if there is none.
pub fn ops(world: &World) -> Receiver {
    notify::receiver(&world.state, "ops").unwrap_or_default()
}

pub fn event(title: &str) -> Message {
    let item = Item {
        id: "1".to_owned(),
        name: "till-1".to_owned(),
        details: crate::kit::labels::map("site=brno"),
    };
    let event = Event {
        kind: "node.offline".to_owned(),
        severity: Severity::Warning.into(),
        title: title.to_owned(),
        text: "since noon".to_owned(),
        path: "/nodes/1".to_owned(),
        count: 2,
        items: vec![item],
    };
    Message {
        body: Some(Body::Event(event)),
        ..Message::default()
    }
}

/// Sets the memo row `key`, or deletes it if `value` is empty.
pub fn memo(key: &str, value: &str) -> MemoChange {
    MemoChange {
        key: key.to_owned(),
        value: (!value.is_empty()).then(|| value.to_owned().into()),
    }
}

/// Moves the cursor of `ops` to the newest row, and appends this many events.
pub fn enqueue(world: &World, messages: usize) -> Enqueue {
    let it = ops(world);
    Enqueue {
        serial: it.serial,
        revision: it.revision,
        cursor: meta(&world.state).journal_last,
        memo: Vec::new(),
        messages: vec![event("till-1 is offline"); messages],
    }
}

pub fn command(world: &World, verb: &str) -> Command {
    let (it, name, reason) = (ops(world), "ops".to_owned(), "why".to_owned());
    let (serial, oldest) = (it.serial, it.acknowledged + 1);
    match verb {
        "set" => set("ops").into(),
        "remove" => Remove { name, reason }.into(),
        "set_paused" | "resume" => {
            let paused = verb != "resume";
            SetPaused { name, paused, reason }.into()
        }
        "rotate_secret" => RotateSecret {
            name,
            secret_sealed: Bytes::from_static(b"second secret"),
            overlap_ms: limits::HOUR,
        }
        .into(),
        "enqueue" => {
            let [one, other] = [0, 1].map(|more| format!("node/{}", (it.revision + more) % 3));
            Enqueue {
                memo: vec![memo(&one, "offline"), memo(&other, "")],
                ..enqueue(world, 2)
            }
            .into()
        }
        "acknowledge" => Acknowledge {
            serial,
            up_to: oldest,
        }
        .into(),
        "report_failure" => ReportFailure {
            serial,
            sequence: oldest,
            failure: "status 500".to_owned(),
        }
        .into(),
        _ => panic!("no such command: notify.{verb}"),
    }
}

/// Applies one step of a random history. Half of the steps do nothing, to keep the other domains' tests quick.
fn step(world: &mut World, chance: u8) {
    let (actor, verb) = match (u64::from(chance) + world.index) % 32 {
        0..=2 => (operator("root"), "set"),
        3 => (operator("root"), "remove"),
        4 => (operator("root"), "set_paused"),
        5 | 6 => (operator("root"), "resume"),
        7 => (operator("root"), "rotate_secret"),
        8..=11 => (Actor::System, "enqueue"),
        12 | 13 => (Actor::System, "acknowledge"),
        14 | 15 => (Actor::System, "report_failure"),
        _ => return,
    };
    let command = command(world, verb);
    world.run(actor, command);
}

/// The fields that only audit exports use.
fn export_samples(all: &mut Samples) {
    let s3 = notify::S3 {
        endpoint: "https://store.test".to_owned(),
        region: "eu-west-1".to_owned(),
        virtual_host: true,
        keys_sealed: Bytes::from_static(b"sealed keys"),
    };
    let spec = Spec {
        s3: Some(s3),
        starts_now: true,
        ..Spec::default()
    };
    add(all, "receiver_spec.export", &spec);
    let [before, after] = [b"one", b"two"].map(|text| Digest::of(text));
    let class = "audit".to_owned();
    let range = RowRange {
        after_hash: before,
        last_hash: after,
        rows: 2,
        chains: vec![notify::ClassChain { class, before, after }],
        cluster: palyra_state::Id::from_key(b"cluster"),
        is_first: true,
        ..RowRange::default()
    };
    add(all, "receiver_message.chains", &range);
}

fn samples(all: &mut Samples) {
    export_samples(all);
    let mut world = World::born();
    world.raise_level(5);
    let verbs = "set enqueue acknowledge report_failure rotate_secret set_paused";
    for verb in verbs.split(' ') {
        let command = command(&world, verb);
        add_command(all, command.clone());
        let is_by_admin = verb.starts_with("set") || verb == "rotate_secret";
        world.accept(
            if is_by_admin {
                operator("root")
            } else {
                Actor::System
            },
            command,
        );
    }
    add_command(all, command(&world, "remove"));
    let mut it = Receiver {
        is_suspended: true,
        ..ops(&world)
    };
    (it.spec.loopback, it.spec.ca) = (true, "pem".to_owned());
    add(all, "receiver", &it);
    add(
        all,
        "receiver_message",
        &notify::outbox(&world.state, &it, 0, 1)[0],
    );
    let [after, last] = [1, 3].map(|index| Cursor { index, ordinal: 2 });
    let rows = Message {
        body: Some(Body::Rows(RowRange {
            after,
            last,
            ..RowRange::default()
        })),
        ..Message::default()
    };
    add(all, "receiver_message.rows", &rows);
    let reply = Reply::ReceiverSet(ReceiverSet {
        created: true,
        changed: true,
        secret_index: 7,
    });
    add(all, "reply.receiver_set", &Accepted { reply: Some(reply) });
    let resealed = Resealed {
        before: Digest::of(b"before"),
        after: Bytes::from_static(b"after"),
        place: Some(SealedRecord::Receiver("ops".to_owned())),
    };
    add(all, "resealed.receiver", &resealed);
    let (formats, severities) = (Format::ALL.map(|it| it as u8), Severity::ALL.map(|it| it as u8));
    all.insert("enum.receiver.format".to_owned(), formats[..5].into());
    all.insert("enum.receiver.format.level_6".to_owned(), formats[5..].into());
    let authenticated = palyra_state::notify::Spec {
        headers: vec!["authorization".to_owned()],
        proxy_resolves: true,
        ..Default::default()
    };
    add(all, "receiver_spec.headers", &authenticated);
    all.insert("enum.receiver.severity".to_owned(), severities.into());
    all.insert("enum.pool.receivers".to_owned(), vec![Pool::Receivers as u8]);
    let rows = (world.state.iter()).filter(|(key, _)| matches!(key[0], 0x9C..=0x9F | 0xB2));
    let keys = rows.flat_map(|(key, _)| key.to_vec());
    all.insert("key.receivers".to_owned(), keys.collect());
}
