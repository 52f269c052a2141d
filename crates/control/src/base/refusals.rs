//! Replaces node ids with node names in error messages before they reach the caller.
//!
//! The state machine cannot do this itself: it stores its rejections, and every release must store the same bytes.

use palyra_state::{Code, Id, Read, Reject, identity, nodes};

use crate::base::selector::with_device_name;

/// The maximum number of capabilities that an error message lists, to keep it readable.
const LISTED: usize = 16;

/// Replaces the node's id with its name in a rejection. If a capability is missing, also lists the available ones.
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
