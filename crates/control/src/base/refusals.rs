//! Adds names to refusals about a node before they reach the caller.
//!
//! The state machine stores refusals with ids, and every release must store the same bytes, so names are added here.

use palyra_state::{Code, Id, Read, Reject, identity, nodes};

use crate::base::selector::with_device_name;

/// A refusal lists this many capabilities, so that it stays readable.
const LISTED: usize = 16;

/// The refusal with the node's name in place of its id. For a missing capability it lists those that the node offers.
pub(crate) fn with_names(view: &dyn Read, mut reject: Reject) -> Reject {
    let words = reject.args.iter().flat_map(|arg| arg.split(' '));
    let mut ids = words.filter_map(Id::parse);
    let Some(id) = ids.find(|id| identity::device(view, *id).is_some()) else {
        return reject;
    };
    for arg in &mut reject.args {
        *arg = with_device_name(view, id, arg);
    }
    if let (Code::NoSuchCapability, Some(wanted)) = (reject.kind(), reject.args.get_mut(1)) {
        let offered = nodes::node(view, id).unwrap_or_default().capabilities;
        let names: Vec<_> = offered.iter().take(LISTED).map(|it| it.name.as_str()).collect();
        *wanted += &match offered.len() {
            0 => " (it offers none)".to_owned(),
            1..=LISTED => format!(" (it offers {})", names.join(", ")),
            count => format!(" (it offers {} and {} more)", names.join(", "), count - LISTED),
        };
    }
    reject
}
