//! Parses the labels that a command gives to a node.

/// The labels of one `-l` option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GivenLabels(pub Vec<(String, String)>);

/// Parses a `key=value` pair.
pub fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not a label: write KEY=VALUE")),
    }
}

/// Parses `KEY=VALUE` pairs separated by commas. If any part is not a pair, the commas are part of a single value.
pub fn parse_given(text: &str) -> Result<GivenLabels, String> {
    let several = text.contains(',') && text.split(',').all(|part| parse_label(part.trim()).is_ok());
    let parts: Vec<&str> = if several {
        text.split(',').map(str::trim).collect()
    } else {
        vec![text]
    };
    parts
        .into_iter()
        .map(parse_label)
        .collect::<Result<_, _>>()
        .map(GivenLabels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_option_requires_a_non_empty_key() {
        assert_eq!(parse_label("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert_eq!(parse_label("a="), Ok(("a".to_owned(), String::new())));
        assert!(parse_label("=b").is_err() && parse_label("a").is_err());
    }

    #[test]
    fn one_label_option_can_set_several_labels() {
        let given = |text| {
            let pairs = parse_given(text).map(|given| given.0);
            pairs.map(|pairs| {
                pairs
                    .into_iter()
                    .map(|(name, value)| format!("{name}:{value}"))
                    .collect::<Vec<_>>()
            })
        };
        assert_eq!(given("role=web,site=brno").unwrap(), ["role:web", "site:brno"]);
        assert_eq!(given("note=a, b=c").unwrap(), ["note:a", "b:c"]);
        assert_eq!(given("note=first, second").unwrap(), ["note:first, second"]);
        assert_eq!(given("a=b=c").unwrap(), ["a:b=c"]);
        assert!(given("role").is_err());
    }
}
