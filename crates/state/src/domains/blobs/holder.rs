//! [`Holder`]: the record that keeps a blob, with its stored form, its owner and its name for people.

use std::fmt;

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, skip_field};

use crate::ids::Id;
use crate::read::Read;
use crate::rollouts::{self, TargetState};
use crate::tables::{Key, Text};
use crate::{dispatch, runs};

/// The record that keeps a blob. It decides who may read the blob.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Oneof)]
pub enum Holder {
    /// A bundle version, as `NAME@VERSION`.
    #[prost(string, tag = "1")]
    Bundle(String),
    /// The uploads of the operator with this name.
    #[prost(string, tag = "2")]
    Upload(String),
    /// A job.
    #[prost(message, tag = "3")]
    Job(Id),
    /// A rollout.
    #[prost(message, tag = "4")]
    Rollout(Id),
    /// A run.
    #[prost(message, tag = "5")]
    Run(Id),
    /// The saved data of the bundle with this name, from feature level 7.
    #[prost(string, tag = "6")]
    Saved(String),
}

impl Holder {
    /// Parses a holder's kind and id, as on the wire. An empty kind means `upload`.
    #[must_use]
    pub fn parse(kind: &str, id: &str) -> Option<Holder> {
        // A zero byte would end the id in a key.
        let name = || (id.len() <= 256 && !id.contains(char::is_control)).then(|| id.to_owned());
        match kind {
            "" | "upload" => name().map(Holder::Upload),
            "bundle" => name().map(Holder::Bundle),
            "job" => Id::parse(id).map(Holder::Job),
            "rollout" => Id::parse(id).map(Holder::Rollout),
            "run" => Id::parse(id).map(Holder::Run),
            "saved" => name().map(Holder::Saved),
            _ => None,
        }
    }

    /// The kind, as on the wire.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Holder::Bundle(_) => "bundle",
            Holder::Upload(_) => "upload",
            Holder::Job(_) => "job",
            Holder::Rollout(_) => "rollout",
            Holder::Run(_) => "run",
            Holder::Saved(_) => "saved",
        }
    }

    /// The id, as on the wire.
    #[must_use]
    pub fn id(&self) -> String {
        match self {
            Holder::Bundle(name) | Holder::Upload(name) | Holder::Saved(name) => name.clone(),
            Holder::Job(id) | Holder::Rollout(id) | Holder::Run(id) => id.to_string(),
        }
    }

    /// The holder for people, with a rollout's name and the capability or tool of a job or run.
    #[must_use]
    pub fn describe(&self, r: &dyn Read) -> String {
        let named = match self {
            Holder::Bundle(_) | Holder::Upload(_) | Holder::Saved(_) => None,
            Holder::Job(id) => crate::files::of_job(r, *id).map(|it| format!("{self} ({})", it.capability)),
            Holder::Rollout(id) => (rollouts::rollout(r, *id).filter(|it| !it.name.is_empty()))
                .map(|it| format!("rollout {}", it.name)),
            Holder::Run(id) => runs::run(r, *id).map(|it| format!("{self} ({})", it.tool)),
        };
        named.unwrap_or_else(|| self.to_string())
    }

    /// The operator who owns the upload, job, rollout or run. `None` for any other, and for a record that is gone.
    #[must_use]
    pub fn owner(&self, r: &dyn Read) -> Option<String> {
        let name_in = |actor: String| actor.strip_prefix("operator/").map(str::to_owned);
        match self {
            Holder::Bundle(_) | Holder::Saved(_) => None,
            Holder::Upload(name) => Some(name.clone()),
            Holder::Job(id) => {
                let Some(job) = dispatch::dispatch(r, *id) else {
                    // A rollout's finished job has no record, but keeps its files.
                    return Some(crate::files::of_job(r, *id)?.owner.operator);
                };
                match job.rollout {
                    Some(member) => Holder::Rollout(member.rollout_id).owner(r),
                    None => name_in(job.submitted_by),
                }
            }
            Holder::Rollout(id) => Some(rollouts::rollout(r, *id)?.owner.operator),
            Holder::Run(id) => name_in(runs::run(r, *id)?.requested_by),
        }
    }

    /// The operator or token that started the job, rollout or run, if that is recorded.
    #[must_use]
    pub fn maker(&self, r: &dyn Read) -> Option<crate::policy::Principal> {
        match self {
            Holder::Bundle(_) | Holder::Upload(_) | Holder::Saved(_) => None,
            Holder::Job(id) => Some(crate::files::of_job(r, *id)?.owner),
            Holder::Rollout(id) => Some(rollouts::rollout(r, *id)?.owner),
            Holder::Run(id) => Some(*runs::run(r, *id)?.principal?),
        }
    }

    /// Whether the node is executing this job, its part of this rollout, or this run.
    #[must_use]
    pub fn is_executed_by(&self, r: &dyn Read, node: Id) -> bool {
        match self {
            Holder::Bundle(_) | Holder::Upload(_) | Holder::Saved(_) => false,
            Holder::Job(id) => {
                dispatch::dispatch(r, *id).is_some_and(|it| it.device_id == node && it.state().is_bound())
            }
            Holder::Rollout(id) => {
                rollouts::target(r, *id, node).is_some_and(|it| it.state() == TargetState::Running)
            }
            Holder::Run(id) => (runs::live_of(r, node).iter()).any(|it| it.run_id == *id && it.is_live()),
        }
    }

    /// Whether the holder still needs its blobs: it is a bundle, saved data, or unfinished work.
    #[must_use]
    pub fn is_in_use(&self, r: &dyn Read) -> bool {
        match self {
            Holder::Bundle(_) | Holder::Saved(_) => true,
            Holder::Upload(_) => false,
            Holder::Job(id) => dispatch::dispatch(r, *id).is_some_and(|it| !it.state().is_terminal()),
            Holder::Rollout(id) => rollouts::rollout(r, *id).is_some_and(|it| it.state().is_open()),
            Holder::Run(id) => runs::run(r, *id).is_some_and(|it| !it.state().is_terminal()),
        }
    }

    /// Whether the holder was decoded from a kind that this release knows.
    pub(crate) fn is_known(&self) -> bool {
        *self != Holder::default()
    }
}

impl Default for Holder {
    /// A holder that no record has.
    fn default() -> Holder {
        Holder::Bundle(String::new())
    }
}

impl fmt::Display for Holder {
    /// `upload by ann`, `bundle web@1.2`, or the kind and the id.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Holder::Upload(name) => write!(f, "upload by {name}"),
            Holder::Saved(name) => write!(f, "saved data of {name}"),
            _ => write!(f, "{} {}", self.kind(), self.id()),
        }
    }
}

impl Key for &Holder {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Holder::Bundle(name) => (1u32, Text(name)).write(out),
            Holder::Upload(name) => (2u32, Text(name)).write(out),
            Holder::Job(id) => (3u32, *id).write(out),
            Holder::Rollout(id) => (4u32, *id).write(out),
            Holder::Run(id) => (5u32, *id).write(out),
            Holder::Saved(name) => (6u32, Text(name)).write(out),
        }
    }
}

/// Encodes a holder as a message that consists of the oneof, so that records need no `Option` around it.
impl prost::Message for Holder {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        Holder::encode(self, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        if !(1..=6).contains(&tag) {
            return skip_field(wire_type, tag, buf, ctx);
        }
        let mut found = None;
        Holder::merge(&mut found, tag, wire_type, buf, ctx)?;
        *self = found.unwrap_or_default();
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        Holder::encoded_len(self)
    }

    fn clear(&mut self) {
        *self = Holder::default();
    }
}
