//! The check of lasting tokens that have far more rights than they have used.

use palyra_client::wall_ms;
use palyra_proto::access::v1::TokenInfo;
use palyra_types::rights::Right;

use super::{Facts, Findings, Info};
use crate::shared::output::time::Moment;

/// A token has far too much if it has never used this many rights that can change something. A token for a rare
/// emergency may have one or two.
const UNUSED: usize = 3;

fn unused_powers(token: &TokenInfo) -> Vec<&str> {
    let only_reads = [Right::Read, Right::Models, Right::Results].map(Right::as_str);
    let unused = token.unused_rights.iter().map(String::as_str);
    unused.filter(|right| !only_reads.contains(right)).collect()
}

/// The finding is only information, because the cluster cannot know what a token will be needed for.
pub(super) fn check(facts: &Facts, found: &mut Findings) -> Option<String> {
    let tokens = facts.tokens.as_ref()?;
    let mut observed = 0;
    for token in tokens.iter().filter(|token| token.used_since_ms != 0) {
        observed += 1;
        let unused = unused_powers(token);
        if unused.len() < UNUSED {
            continue;
        }
        let evidence = format!(
            "the token {}/{} has used only {} (first use {}), but may also: {}",
            token.operator,
            token.name,
            token.used_rights.join(", "),
            Moment(token.used_since_ms).to_text(wall_ms()),
            unused.join(", ")
        );
        found.add(Info, "", evidence, suggestion(token));
    }
    Some(match observed {
        0 => "you see no lasting token with a recorded use".to_owned(),
        _ => format!(
            "lasting tokens in use that you see: {observed}; none has far more rights than it has used"
        ),
    })
}

/// Suggests the rights that the token's calls have needed. The record does not show what a response has revealed, or
/// the further rights that a call's objects have needed.
fn suggestion(token: &TokenInfo) -> String {
    let is_unused = |right: Right| token.unused_rights.iter().any(|name| name == right.as_str());
    let further = [
        (
            Right::Results,
            Right::Read,
            "results if it reads addresses or output",
        ),
        (Right::Deploy, Right::Jobs, "deploy if it installs bundles"),
        (
            Right::Approve,
            Right::Devices,
            "approve if its enrolment keys approve",
        ),
        (
            Right::Configure,
            Right::Label,
            "configure=labels if a policy or secret relies on its labels",
        ),
    ];
    let mut text = format!("try a new token with --allow {}", token.used_rights.join(","));
    for (right, used, hint) in further {
        if is_unused(right) && token.used_rights.iter().any(|name| name == used.as_str()) {
            text += &format!("; add {hint}");
        }
    }
    text
}
