//! Normalises the labels that operators set, so that the CLI, the HTTP API and the console store the same ones.

use std::collections::BTreeMap;

use crate::base::error::Error;

/// Removes the white space around each name and value. Fails if two names become equal.
pub(crate) fn trimmed(
    field: &'static str,
    labels: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, Error> {
    let mut trimmed = BTreeMap::new();
    for (name, value) in labels {
        let name = name.trim();
        if trimmed.insert(name.to_owned(), value.trim().to_owned()).is_some() {
            let cause = format!("the label {name:?} is given twice");
            return Err(Error::invalid(field, cause, "give each label once"));
        }
    }
    Ok(trimmed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_labels_are_trimmed_and_must_stay_distinct() {
        let label = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let padded = BTreeMap::from([label("site ", " new york ")]);
        assert_eq!(
            trimmed("labels", &padded).unwrap(),
            BTreeMap::from([label("site", "new york")])
        );
        let twice = BTreeMap::from([label("site ", "oslo"), label("site", "brno")]);
        assert!(trimmed("labels", &twice).is_err());
    }
}
