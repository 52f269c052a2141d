//! Golden samples of the vault. Struct literals list every field, so that new fields cannot be missed.

use std::collections::BTreeMap;

use palyra_state::vault::*;
use palyra_state::{Accepted, Actor, Command, Digest, Envelope, Reply, approvals, reply, runs};

use super::records::{add, id, text};

fn binding() -> SecretScope {
    SecretScope {
        hosts: vec![text("a.example")],
        header: text("Authorization"),
        template: text("Bearer {}"),
        tools: vec![text("lint")],
        plain: true,
        service: None,
    }
}

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    records(all);
    let mut put = |command: Command| {
        let name = format!("command.{}", command.name());
        all.insert(name, Envelope::new(id(2), Actor::System, command).encode());
    };
    let (name, reason, kek) = (|| text("git"), || text("audit"), || text("b"));
    let set = SetSecret {
        name: name(),
        replaces: 1,
        binding: binding(),
        key_sealed: "key".into(),
        value_sealed: "value".into(),
        seed_sealed: "seed".into(),
        reason: reason(),
    };
    put(set.into());
    put(Command::from(UseVersion {
        name: name(),
        version: 1,
        reason: reason(),
    }));
    put(Command::from(DestroyVersion {
        name: name(),
        version: 1,
        reason: reason(),
    }));
    put(Command::from(RemoveSecret {
        name: name(),
        reason: reason(),
    }));
    put(Command::from(BeginRekey {
        from: text("a"),
        to: kek(),
        predecessor: "old".into(),
        reason: reason(),
    }));
    put(Command::from(Acknowledge {
        replica_id: 1,
        kek: kek(),
        switched: true,
    }));
    put(Command::from(AdvanceRekey {
        force: true,
        reason: reason(),
    }));
    put(AbortRekey { reason: reason() }.into());
    put(ExportKek { kek: kek() }.into());
    let places = [
        SealedRecord::Root(1),
        SealedRecord::JoinToken(id(3)),
        SealedRecord::Code(id(4)),
        SealedRecord::Secret(name()),
        SealedRecord::Seed(()),
    ];
    let blobs = Vec::from(places.map(|place| Resealed {
        before: Digest::of(b"old"),
        after: "new".into(),
        place: Some(place),
    }));
    put(Reseal { kek: kek(), blobs }.into());
}

fn records(all: &mut BTreeMap<String, Vec<u8>>) {
    let version = Version {
        number: 2,
        binding: binding(),
        key_sealed: "key".into(),
        set_at: 3,
        set_by: text("operator/root"),
        destroyed_at: 4,
    };
    let secret = Secret {
        name: text("git"),
        serial: 1,
        current: 2,
        versions: vec![version],
        last_used_at: 5,
    };
    add(all, "secret", &secret);
    let keks = Keks {
        current: text("a"),
        next: text("b"),
        predecessors: vec!["old".into()],
        stored: vec![1, 2],
        switched: vec![1],
        rekeyed_at: 3,
        exported: text("a"),
        seed_sealed: "seed".into(),
    };
    add(all, "keks", &keks);
    let secrets = vec![Usage {
        name: text("git"),
        serial: 1,
        hosts: binding().hosts,
        plain: true,
    }];
    let approval = approvals::Approval {
        secrets: secrets.clone(),
        ..Default::default()
    };
    add(all, "approval.with_secrets", &approval);
    let grant = approvals::Grant {
        secrets: secrets.clone(),
        ..Default::default()
    };
    add(all, "grant.with_secrets", &grant);
    let run = runs::Run {
        secrets,
        ..Default::default()
    };
    add(all, "run.with_secrets", &run);
    let reply = Some(Reply::SecretSet(reply::SecretSet { version: 2 }));
    add(all, "reply.secret_set", &Accepted { reply });
}
