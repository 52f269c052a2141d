//! Reads counts as people type them, such as `200k` or `1,500,000`.

/// Parses a count such as `200k`. Commas may only separate thousands, because `1,5M` means 1.5M in many countries.
///
/// # Errors
/// A sentence that shows the right form.
pub fn parse(typed: &str) -> Result<u64, &'static str> {
    let plain = typed.trim().to_lowercase().replace(['_', ' '], "");
    let units = [("k", 3), ("m", 6), ("b", 9), ("g", 9)];
    let (number, zeros) = units
        .iter()
        .find_map(|(unit, zeros)| Some((plain.strip_suffix(unit)?, *zeros)))
        .unwrap_or((&plain, 0));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let is_clear = !whole.is_empty()
        && fraction.len() <= zeros
        && whole.split(',').skip(1).all(|group| group.len() == 3);
    let digits = format!("{}{fraction:0<zeros$}", whole.replace(',', ""));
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
        for typed in ["1500000", "1,500,000", "1_500_000", "1 500 000", " 1.5M", "1500K"] {
            assert_eq!(parse(typed), Ok(1_500_000), "{typed}");
        }
        for typed in ["", "k", "1,5M", "1.500", "-1", "1e6", "99999999999999999999"] {
            assert!(parse(typed).is_err(), "{typed}");
        }
    }
}
