//! Reads counts as people type them, such as `200k` or `1,500,000`.

/// Parses a count such as `200k`. Commas and spaces may only separate thousands. A comma is refused with a unit,
/// because `1,250M` means 1.25M in many countries.
///
/// # Errors
/// A sentence that shows the right form.
pub fn parse(typed: &str) -> Result<u64, &'static str> {
    let plain = typed.trim().to_lowercase().replace('_', "");
    let units = [("k", 3), ("m", 6), ("b", 9), ("g", 9)];
    let (number, zeros) = units
        .iter()
        .find_map(|(unit, zeros)| Some((plain.strip_suffix(unit)?, *zeros)))
        .unwrap_or((&plain, 0));
    if zeros > 0 && number.contains(',') {
        return Err("a comma with a unit is ambiguous: write a decimal point, as in 1.5M, or no unit");
    }
    let (whole, fraction) = number
        .trim_end()
        .split_once('.')
        .unwrap_or((number.trim_end(), ""));
    let groups: Vec<&str> = whole.split([',', ' ']).collect();
    let is_grouped = (1..=3).contains(&groups[0].len())
        && !whole.starts_with('0')
        && groups[1..].iter().all(|group| group.len() == 3);
    let is_clear = !whole.is_empty() && fraction.len() <= zeros && (groups.len() == 1 || is_grouped);
    let digits = format!("{}{fraction:0<zeros$}", groups.concat());
    digits
        .parse()
        .ok()
        .filter(|_| is_clear)
        .ok_or("write a whole number, such as 5000, 200k or 1.5M")
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn counts_accept_separators_and_unit_suffixes() {
        for typed in [
            "1500000",
            "1,500,000",
            "1_500_000",
            "1 500 000",
            " 1.5M",
            "1500K",
            "1 500 k",
        ] {
            assert_eq!(parse(typed), Ok(1_500_000), "{typed}");
        }
        for typed in ["", "k", "1,5M", "1.500", "-1", "1e6", "99999999999999999999"] {
            assert!(parse(typed).is_err(), "{typed}");
        }
    }

    #[test]
    fn decimal_comma_is_refused_in_counts_sizes_and_durations() {
        for number in [
            "0,250", "1,5", "1,25", ",250", "1234,567", "1 5", "0 250", "1.000,5",
        ] {
            for unit in ["", "k", " M", "g", "MiB", "s", "h"] {
                let typed = format!("{number}{unit}");
                assert!(parse(&typed).is_err(), "{typed}");
                assert!(crate::size::parse(&typed).is_none(), "{typed}");
                assert!(crate::duration::parse(&typed).is_err(), "{typed}");
            }
        }
        assert!(parse("1,250M").unwrap_err().contains("ambiguous"));
    }
}
