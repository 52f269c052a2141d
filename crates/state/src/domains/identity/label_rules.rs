//! Validates the labels that operators set on a device or on an enrolment key.

use std::collections::BTreeMap;

use palyra_types::facts::PREFIX;

use crate::reject::{Code, Reject};
use crate::{check, limits};

/// Checks the number, names and values of a set of operator labels.
pub(crate) fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), Reject> {
    check::count("the map of labels", labels.len(), limits::LABELS)?;
    for (name, value) in labels {
        check_label_name(name)?;
        check::text("the value of a label", value, limits::NAME_MAX)?;
    }
    Ok(())
}

/// Checks that a name is printable, and cannot be mistaken for a fact in any letter case.
pub(crate) fn check_label_name(name: &str) -> Result<(), Reject> {
    check::filled("the name of a label", name, limits::NAME_MAX)?;
    let start = name.get(..PREFIX.len());
    if start.is_some_and(|start| start.eq_ignore_ascii_case(PREFIX)) {
        return Err(Reject::new(Code::LabelReserved, [&check::quoted(name)]));
    }
    Ok(())
}
