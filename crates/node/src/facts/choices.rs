//! The facts that show an owner's choices at the centre. They describe what the agent offers, not what a file says.

use std::collections::BTreeSet;

use palyra_bundle::Trust;
use palyra_capability::{Action, Capability, standard};
use palyra_types::facts::{AUDIENCE, CHOICE_MAX, DIRECTORIES, SIGNERS, UNITS};

use super::Facts;

/// Ends a list that does not fit, so that nobody takes it for the whole.
const CUT: &str = " ... and more";

/// `own` has the owner's capabilities, without those of bundles.
pub(crate) fn read(own: &[Capability], trust: &Trust) -> Facts {
    let spellings = own.iter().flat_map(standard::units);
    let units = BTreeSet::from_iter(spellings.map(|unit| unit.trim_end_matches(".service")));
    let mut directories = BTreeSet::new();
    for capability in own {
        if let Action::Copy {
            directories: listed, ..
        } = &capability.action
        {
            directories.extend(listed.iter().map(|directory| directory.listed.to_string_lossy()));
        }
    }
    let audience = trust.choices().map(|choices| choices.audience.clone());
    let all = [
        (AUDIENCE, audience.unwrap_or_default()),
        (UNITS, Vec::from_iter(units).join(" ")),
        (DIRECTORIES, Vec::from_iter(directories).join(" ")),
        (SIGNERS, trust.describe_signers().join("; ")),
    ];
    let present = all.into_iter().filter(|(_, value)| !value.is_empty());
    present
        .map(|(name, value)| (name.to_owned(), fit(&value)))
        .collect()
}

fn fit(value: &str) -> String {
    let value = value.replace(char::is_control, " ");
    if value.len() <= CHOICE_MAX {
        return value;
    }
    format!(
        "{}{CUT}",
        &value[..value.floor_char_boundary(CHOICE_MAX - CUT.len())]
    )
}
