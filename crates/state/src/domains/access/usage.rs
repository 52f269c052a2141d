//! The rights that a lasting token has used, so that `palyra doctor` can name one that has far more than it needs.
//!
//! A replica proposes [`RecordUse`] only for the first use of a right, so a token causes at most one entry for each
//! right. A use also counts for the token's ancestors, whose rights the token needs.

use palyra_types::rights::RightSet;

use super::{Token, token};
use crate::ids::Fingerprint;
use crate::limits;
use crate::reject::Reject;
use crate::reply::Reply;
use crate::tables::TOKENS;
use crate::txn::Txn;

/// The rights that a token has used.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Usage {
    /// The bits of a [`RightSet`].
    #[prost(uint32, tag = "1")]
    pub rights: u32,
    /// When the first use was recorded. A token may be older than feature level 7, which began the record.
    #[prost(uint64, tag = "2")]
    pub since: u64,
}

/// Records that a token has used these rights. Actor: replica. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RecordUse {
    /// The token's key.
    #[prost(message, required, tag = "1")]
    pub key: Fingerprint,
    /// The bits of a [`RightSet`].
    #[prost(uint32, tag = "2")]
    pub rights: u32,
}

impl Token {
    /// The rights that are recorded as used.
    #[must_use]
    pub fn used_rights(&self) -> RightSet {
        RightSet::from_bits(self.usage.unwrap_or_default().rights)
    }

    /// Whether this is a program's token that lasts for more than one job.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        !self.stands_for_operator()
            && !super::owner::is_login(&self.name)
            && self.expires_at.saturating_sub(self.created_at) > limits::BRIEF_TOKEN_TTL
    }

    /// Whether a use of these rights should be recorded. A brief token's use counts for a lasting parent.
    #[must_use]
    pub fn is_first_use_of(&self, rights: RightSet) -> bool {
        let recorded = self.used_rights();
        recorded.union(rights) != recorded
            && (self.is_lasting() || self.parent.is_some_and(super::is_token_key))
    }
}

#[allow(clippy::unnecessary_wraps, reason = "all commands have one shape")]
pub(super) fn record(txn: &mut Txn<'_>, command: RecordUse) -> Result<Reply, Reject> {
    let mut next = Some(command.key);
    for _ in 0..=limits::TOKEN_CHAIN {
        let Some((key, mut found)) = next.and_then(|key| Some((key, token(txn, key)?))) else {
            break;
        };
        let before = found.usage;
        let since = txn.now;
        found.usage.get_or_insert(Usage { rights: 0, since }).rights |= command.rights;
        if found.usage != before {
            txn.put(&TOKENS, key, &found);
        }
        next = found.parent;
    }
    Ok(Reply::done())
}
