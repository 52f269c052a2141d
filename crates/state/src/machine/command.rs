//! [`Envelope`]: a command with its actor and request id, encoded once by the serving replica and stored in the log.
//!
//! An entry that this binary cannot decode halts the replica. It is never skipped, because other replicas may apply it.

use std::fmt;

use prost::Message as _;

use crate::actor::{Actor, WireActor};
use crate::clock::ProposerClocks;
pub use crate::commands::Command;
use crate::commands::WireEnvelope;
use crate::ids::Id;
use crate::{Feature, access, approvals, backup, limits, policy};

/// A command together with its actor and request id: the payload of a log entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope {
    /// A ULID chosen by the caller, and the same for every retry.
    pub request_id: Id,
    /// The sender, as authenticated by the serving replica.
    pub actor: Actor,
    /// The requested change.
    pub command: Command,
    /// The serving replica's doubts about log time. From feature level 7.
    pub clocks: ProposerClocks,
}

impl Envelope {
    /// Creates an envelope.
    #[must_use]
    pub fn new(request_id: Id, actor: Actor, command: impl Into<Command>) -> Envelope {
        Envelope {
            request_id,
            actor,
            command: command.into(),
            clocks: ProposerClocks::default(),
        }
    }

    /// Encodes the envelope for the log. Encode once and pass these bytes on, because `apply` hashes exactly them.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let head = WireEnvelope {
            request_id: self.request_id,
            actor: WireActor::from(&self.actor),
            wall_ms: self.clocks.wall_ms,
            steady_for_ms: self.clocks.steady_for_ms,
            command: None,
        };
        // The command is the message's last field, so it can be appended without being cloned.
        let mut bytes = Vec::with_capacity(head.encoded_len() + self.command.encoded_len());
        bytes.extend(head.encode_to_vec());
        self.command.encode(&mut bytes);
        bytes
    }
}

/// Why this binary cannot decode a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undecodable {
    /// The bytes are not valid protobuf, or are truncated.
    Malformed(String),
    /// The entry is larger than `limits::ENVELOPE_MAX` bytes.
    TooLarge(usize),
    /// The entry has a kind of actor that only a newer release knows.
    UnknownActor,
    /// The entry has a command or enum value that only a newer release knows.
    UnknownCommand,
}

impl fmt::Display for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Undecodable::Malformed(cause) => write!(f, "the entry is damaged: {cause}"),
            Undecodable::TooLarge(size) => {
                write!(
                    f,
                    "the entry has {size} bytes; the limit is {}",
                    limits::ENVELOPE_MAX
                )
            }
            Undecodable::UnknownActor => {
                f.write_str("the entry names an actor that this version does not know")
            }
            Undecodable::UnknownCommand => {
                f.write_str("the entry holds a command that this version does not know")
            }
        }
    }
}

impl std::error::Error for Undecodable {}

/// Decodes a log entry.
///
/// # Errors
/// [`Undecodable`], on which a replica must halt: it needs a newer binary, or its log is damaged.
pub fn decode(bytes: &[u8]) -> Result<Envelope, Undecodable> {
    if bytes.len() > limits::ENVELOPE_MAX {
        return Err(Undecodable::TooLarge(bytes.len()));
    }
    let wire = WireEnvelope::decode(bytes).map_err(|error| Undecodable::Malformed(error.to_string()))?;
    let actor = wire.actor.into_actor().ok_or(Undecodable::UnknownActor)?;
    let command = wire.command.ok_or(Undecodable::UnknownCommand)?;
    if !command.is_known() {
        return Err(Undecodable::UnknownCommand);
    }
    Ok(Envelope {
        request_id: wire.request_id,
        actor,
        command,
        clocks: ProposerClocks {
            wall_ms: wire.wall_ms,
            steady_for_ms: wire.steady_for_ms,
        },
    })
}

impl Command {
    /// The command's stable name, such as `pairing.approve`; `unknown` for a command that [`decode`] rejects.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.row().map_or("unknown", |row| row.name)
    }

    /// The feature level that the cluster must have before this command may be proposed: the level that introduced the
    /// command or any field that it sets.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        let of_fields = [
            crate::extras::field_level(self),
            backup::field_level(self),
            crate::cluster::field_level(self),
            crate::dispatch::field_level(self),
            crate::failures::field_level(self),
            crate::files::field_level(self),
            crate::rollouts::field_level(self),
            crate::bundles::field_level(self),
            crate::workers::field_level(self),
            crate::ports::field_level(self),
            crate::vault::field_level(self),
            crate::teams::field_level(self),
            access::owner::field_level(self),
            access::field_level(self),
            Feature::BoundApprovals.level_if(self.binds_or_limits_approvals()),
            Feature::PolicyDecisions.level_if(policy::has_policy_decision(self)),
        ];
        of_fields.into_iter().fold(self.introduced_in(), u32::max)
    }

    /// The feature level that introduced the command, whichever fields it sets.
    #[must_use]
    pub fn introduced_in(&self) -> u32 {
        self.row().map_or(limits::FIRST_FEATURE_LEVEL, |row| row.level)
    }

    /// Whether the command sets an approval-related field that an older replica would ignore.
    fn binds_or_limits_approvals(&self) -> bool {
        match self {
            Command::Approvals(command) => match &command.action {
                Some(approvals::Action::CreateGrant(create)) => create.run.is_some(),
                Some(approvals::Action::SetPolicy(set)) => {
                    set.policy.forbid_unbound.is_some() || set.policy.rollouts_above.is_some()
                }
                _ => false,
            },
            Command::Access(command) => {
                matches!(&command.action, Some(access::Action::CreateToken(create)) if create.no_approve)
            }
            _ => false,
        }
    }
}
