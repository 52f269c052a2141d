//! Delegates: API tokens and sessions with a lower role than their operator, and the credentials that they create.
//!
//! From feature level 5, tokens and sessions created by delegates are counted separately from the operator's own, so
//! that a viewer token cannot use up its owner's token limit.

use super::{operator, token};
use crate::ids::Fingerprint;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::{Feature, cluster, limits, shares};

/// The name of the first delegate (API token or lower-role session) in the credential chain that ends with `shown`.
fn first_delegate(r: &dyn Read, owner: &str, shown: Fingerprint) -> Option<String> {
    let last = token(r, shown)?;
    let role = operator(r, owner)?.role();
    let chain = std::iter::successors(Some(last), |it| token(r, it.parent?)).take(limits::TOKEN_CHAIN);
    let first = chain.filter(|it| !it.is_browser() || it.role() < role).last();
    first.map(|it| it.name)
}

/// Whether the credential `shown` is, or descends from, a delegate: an API token or lower-role session of `owner`.
#[must_use]
pub fn is_delegated(r: &dyn Read, owner: &str, shown: Fingerprint) -> bool {
    first_delegate(r, owner, shown).is_some()
}

/// The token or session whose quota a new child of `parent` counts against; `None` means the operator's own quota.
pub(super) fn delegate(r: &dyn Read, owner: &str, parent: Option<Fingerprint>) -> Option<String> {
    let parent =
        parent.filter(|parent| super::is_token_key(*parent) && cluster::has(r, Feature::DelegatedTokens))?;
    first_delegate(r, owner, parent)
}

/// Rejects a new token or session if its delegate has used up its quota. `makers` holds the [`delegate`] of each
/// existing token or session.
pub(super) fn check_delegated(
    owner: &str,
    maker: &str,
    makers: &[Option<String>],
    noun: &str,
) -> Result<(), Reject> {
    let held = makers.iter().flatten().filter(|name| *name == maker).count();
    let free = limits::TOKENS.saturating_sub(makers.iter().flatten().count() - held);
    if (held as u64) < shares::percent_of(free as u64, limits::SHARE_PERCENT) {
        return Ok(());
    }
    Err(Reject::new(
        Code::TooManyChildTokens,
        [&owner, &maker, &held, &noun],
    ))
}
