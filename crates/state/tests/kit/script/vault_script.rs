//! Parses the vault commands of test scripts.

use palyra_state::vault::*;
use palyra_state::{Command, Digest};

use super::Args;

pub(crate) fn command(args: &Args<'_>, command: &str) -> Command {
    let (name, kek, reason) = (args.text("name"), args.text("kek"), args.text("reason"));
    let (version, force) = (args.number("version"), args.has("force").is_some());
    let list = |key| args.text(key).split_terminator(',').map(str::to_owned).collect();
    match command {
        "vault.set_secret" => Command::from(SetSecret {
            name,
            replaces: version,
            binding: SecretScope {
                hosts: list("hosts"),
                header: args.text("header"),
                template: PLACEHOLDER.to_owned(),
                tools: list("tools"),
                plain: args.has("plain").is_some(),
                service: None,
            },
            key_sealed: format!("key {}", args.world.index).into(),
            value_sealed: "value".into(),
            seed_sealed: format!("seed {}", args.world.index).into(),
            reason,
        }),
        "vault.use_version" => Command::from(UseVersion {
            name,
            version,
            reason,
        }),
        "vault.destroy_version" => Command::from(DestroyVersion {
            name,
            version,
            reason,
        }),
        "vault.remove_secret" => RemoveSecret { name, reason }.into(),
        "vault.begin_rekey" => Command::from(BeginRekey {
            from: args.text("from"),
            to: kek,
            predecessor: "old".into(),
            reason,
        }),
        "vault.acknowledge" => Command::from(Acknowledge {
            replica_id: args.number("id"),
            kek,
            switched: args.has("switched").is_some(),
        }),
        "vault.advance_rekey" => AdvanceRekey { force, reason }.into(),
        "vault.abort_rekey" => AbortRekey { reason }.into(),
        "vault.export_kek" => ExportKek { kek }.into(),
        "vault.reseal" => {
            let found = sealed(&args.world.state).into_iter().take(20);
            let blobs = Vec::from_iter(found.map(|(place, blob)| Resealed {
                before: Digest::of(&blob),
                after: [b"new ", &blob[..]].concat().into(),
                place: Some(place),
            }));
            Reseal { kek, blobs }.into()
        }
        _ => panic!("no such command: {command}"),
    }
}
