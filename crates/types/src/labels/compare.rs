//! The order of values for `<`, `<=`, `>` and `>=`: whole numbers, sizes such as `8GiB`, and versions.

use std::cmp::Ordering;

use crate::Version;

/// A comparison's operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Comparison {
    pub(super) side: Ordering,
    pub(super) or_equal: bool,
}

impl Comparison {
    pub(super) fn as_str(self) -> &'static str {
        match (self.side, self.or_equal) {
            (Ordering::Less, false) => "<",
            (Ordering::Less, true) => "<=",
            (_, false) => ">",
            (_, true) => ">=",
        }
    }

    /// Whether `value OPERATOR bound` holds. It never does for a value that cannot be compared.
    pub(super) fn holds(self, key: &str, value: &str, bound: &str) -> bool {
        order(key, value, bound).is_some_and(|order| order == self.side || (self.or_equal && order.is_eq()))
    }

    /// Explains why the result for this value may not be the intended one.
    pub(super) fn doubt(self, key: &str, value: &str, bound: &str) -> Option<String> {
        let operator = self.as_str();
        let Some(order) = order(key, value, bound) else {
            return Some(format!(
                "{key}={value} is no number or version, so {key}{operator}{bound} leaves it out"
            ));
        };
        let is_label = !key.starts_with(crate::facts::PREFIX) && !key.starts_with(crate::facts::BUNDLE);
        let side = match order {
            Ordering::Less => "below",
            Ordering::Equal => "equal to",
            Ordering::Greater => "above",
        };
        let numbers = |text: &str| text.split('-').next()?.parse::<Version>().ok();
        if is_label && order.is_ne() && numbers(value).is_some_and(|version| Some(version) == numbers(bound))
        {
            return Some(format!(
                "a suffix after '-' marks a pre-release, so {key}={value} is {side} {bound}"
            ));
        }
        let as_decimals = value.parse::<f64>().ok()?.total_cmp(&bound.parse().ok()?);
        (is_label && as_decimals != order)
            .then(|| format!("{key}={value} counts as a version, and so as {side} {bound}"))
    }
}

/// Compares two values of the label or fact `key`; `None` unless both are numbers or both are versions.
pub(super) fn order(key: &str, value: &str, bound: &str) -> Option<Ordering> {
    let version = |text: &str| -> Option<Version> {
        if key != "fact.kernel" {
            return text.parse().ok();
        }
        // The suffix of `6.1.0-18-amd64` is a later build, not a pre-release.
        let numbers = text
            .split(['.', '-', '+'])
            .take_while(|part| part.parse::<u64>().is_ok());
        Vec::from_iter(numbers.take(4)).join(".").parse().ok()
    };
    match (number(value), number(bound)) {
        (Some(value), Some(bound)) => Some(value.cmp(&bound)),
        _ => Some(version(value)?.cmp(&version(bound)?)),
    }
}

/// Parses a whole number, with or without a unit of size.
fn number(text: &str) -> Option<i128> {
    let (digits, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let unit = unit.to_ascii_lowercase();
    let mut prefixes = (1..).zip(["k", "m", "g", "t"]);
    let scale = match prefixes.find_map(|(power, prefix)| Some((power, unit.strip_prefix(prefix)?))) {
        None if unit.is_empty() => 1,
        Some((power, "i" | "ib")) => 1_024_i128.pow(power),
        Some((power, "b")) => 1_000_i128.pow(power),
        _ => return None,
    };
    Some(i128::from(digits.trim_end().parse::<i64>().ok()?) * scale)
}
