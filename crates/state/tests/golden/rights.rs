//! Golden samples of the records that track who started some work, and of the revocations that stop it.

use std::collections::BTreeMap;

use palyra_state::rights::{Kind, Origin, Stopped, StoppedRecord};
use palyra_state::schedules::{Backfill, Resume, Trigger};
use palyra_state::tables::{ORIGINS_OF, Text};
use palyra_state::{Accepted, Actor, Command, Envelope, Reply, cluster};

use super::records::{add, id, text};

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let origin = Origin {
        operator: text("ann"),
        credentials: vec![1, 2],
        role: 2,
        teams: None,
        ..Default::default()
    };
    add(all, "record.origin", &origin);
    all.insert(text("key.origin_of"), ORIGINS_OF.key((Text("ann"), 3u32, "tick")));
    let records = Kind::ALL.map(|kind| StoppedRecord {
        kind: kind.into(),
        id: text(kind.as_str()),
        detail: text(kind.outcome()),
        ..Default::default()
    });
    let reply = Some(Reply::Stopped(Stopped {
        records: records[..10].to_vec(),
        count: 11,
        ..Default::default()
    }));
    add(all, "reply.stopped", &Accepted { reply });
    for record in &records[10..] {
        add(all, &format!("record.stopped.{}", record.id), record);
    }
    fields_of_level_6(all);
    let revoked = cluster::JoinToken {
        revoked_at: 6,
        ..Default::default()
    };
    add(all, "record.join_token.revoked", &revoked);
    let (token_id, reason, policy_decision) = (id(2), text("leaked"), || Some(Box::default()));
    let commands: [(&str, Command); 4] = [
        ("", cluster::RevokeJoinToken { token_id, reason }.into()),
        (
            ".with_verdict",
            Trigger {
                policy_decision: policy_decision(),
                ..Default::default()
            }
            .into(),
        ),
        (
            ".with_verdict",
            Backfill {
                policy_decision: policy_decision(),
                ..Default::default()
            }
            .into(),
        ),
        (
            ".with_verdict",
            Resume {
                policy_decision: policy_decision(),
                ..Default::default()
            }
            .into(),
        ),
    ];
    for (suffix, command) in commands {
        assert_eq!(command.feature_level(), 5);
        let name = format!("command.{}{suffix}", command.name());
        all.insert(name, Envelope::new(id(9), Actor::System, command).encode());
    }
}

fn fields_of_level_6(all: &mut BTreeMap<String, Vec<u8>>) {
    let at_level_6 = cluster::Cluster {
        records_tokens_since: 6,
        ..Default::default()
    };
    add(all, "record.cluster.level_6", &at_level_6);
    let firing = palyra_state::schedules::Firing {
        supersedes: vec![Default::default()],
        ..Default::default()
    };
    add(all, "record.firing.supersedes", &firing);
    let downgrade = palyra_state::schedules::Firing {
        is_downgrade: true,
        ..Default::default()
    };
    add(all, "record.firing.downgrade", &downgrade);
    let claimed = palyra_state::schedules::Firing {
        is_claimed: true,
        ..Default::default()
    };
    add(all, "record.firing.claimed", &claimed);
    let next = palyra_state::rollouts::Rollout {
        previous: Some(id(47)),
        ..Default::default()
    };
    add(all, "record.rollout.previous", &next);
    let step = palyra_state::tasks::Append {
        supersedes: firing.supersedes,
        ..Default::default()
    };
    add(all, "record.append.supersedes", &step);
}
