//! The order of package versions, as deb-version(7) and rpm-version(7) describe it.

use std::cmp::Ordering;

use super::split_epoch;

/// Splits a version into its epoch, the upstream version, and the packager's release if it has one.
fn parts(version: &str) -> (&str, &str, Option<&str>) {
    let (epoch, rest) = split_epoch(version);
    match rest.rsplit_once('-') {
        Some((upstream, release)) => (epoch, upstream, Some(release)),
        None => (epoch, rest, None),
    }
}

/// Removes the longest start of `text` whose bytes all pass the test, and returns it.
fn take<'a>(text: &mut &'a [u8], test: impl Fn(&u8) -> bool) -> &'a [u8] {
    let length = text.iter().take_while(|byte| test(byte)).count();
    let (taken, rest) = text.split_at(length);
    *text = rest;
    taken
}

/// Compares digits by their value, however many there are. No digits are 0.
fn compare_numbers(mut left: &[u8], mut right: &[u8]) -> Ordering {
    take(&mut left, |digit| *digit == b'0');
    take(&mut right, |digit| *digit == b'0');
    (left.len(), left).cmp(&(right.len(), right))
}

pub(super) fn compare_dpkg(left: &str, right: &str) -> Ordering {
    let (left_epoch, left_upstream, left_release) = parts(left);
    let (right_epoch, right_upstream, right_release) = parts(right);
    compare_numbers(left_epoch.as_bytes(), right_epoch.as_bytes())
        .then_with(|| compare_dpkg_part(left_upstream, right_upstream))
        .then_with(|| {
            compare_dpkg_part(
                left_release.unwrap_or_default(),
                right_release.unwrap_or_default(),
            )
        })
}

/// A tilde sorts before the end of a text, the end before letters, and letters before everything else.
fn dpkg_rank(byte: Option<&u8>) -> (u8, u8) {
    match byte {
        Some(b'~') => (0, 0),
        None => (1, 0),
        Some(letter) if letter.is_ascii_alphabetic() => (2, *letter),
        Some(other) => (3, *other),
    }
}

fn compare_dpkg_part(left: &str, right: &str) -> Ordering {
    let mut left = left.as_bytes();
    let mut right = right.as_bytes();
    while !left.is_empty() || !right.is_empty() {
        let left_text = take(&mut left, |byte| !byte.is_ascii_digit());
        let right_text = take(&mut right, |byte| !byte.is_ascii_digit());
        let left_number = take(&mut left, u8::is_ascii_digit);
        let right_number = take(&mut right, u8::is_ascii_digit);
        let order = (0..left_text.len().max(right_text.len()))
            .map(|at| dpkg_rank(left_text.get(at)).cmp(&dpkg_rank(right_text.get(at))))
            .find(|order| order.is_ne())
            .unwrap_or_else(|| compare_numbers(left_number, right_number));
        if order.is_ne() {
            return order;
        }
    }
    Ordering::Equal
}

/// As in a dependency, a version without a release equals each of its releases.
pub(super) fn compare_rpm(left: &str, right: &str) -> Ordering {
    let (left_epoch, left_upstream, left_release) = parts(left);
    let (right_epoch, right_upstream, right_release) = parts(right);
    let order = compare_numbers(left_epoch.as_bytes(), right_epoch.as_bytes())
        .then_with(|| compare_rpm_part(left_upstream, right_upstream));
    match left_release.zip(right_release) {
        Some((left, right)) => order.then_with(|| compare_rpm_part(left, right)),
        None => order,
    }
}

/// The pieces of an rpm version, in their order. A number is its count of digits and then the digits.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Segment<'a> {
    Tilde,
    End,
    Caret,
    Letters(&'a [u8]),
    Number(usize, &'a [u8]),
}

fn next_segment<'a>(text: &mut &'a [u8]) -> Segment<'a> {
    take(text, |byte| {
        !byte.is_ascii_alphanumeric() && !b"~^".contains(byte)
    });
    match *text {
        [] => Segment::End,
        [mark @ (b'~' | b'^'), rest @ ..] => {
            *text = rest;
            if *mark == b'~' {
                Segment::Tilde
            } else {
                Segment::Caret
            }
        }
        [b'0'..=b'9', ..] => {
            take(text, |digit| *digit == b'0');
            let digits = take(text, u8::is_ascii_digit);
            Segment::Number(digits.len(), digits)
        }
        _ => Segment::Letters(take(text, u8::is_ascii_alphabetic)),
    }
}

fn compare_rpm_part(left: &str, right: &str) -> Ordering {
    let mut left = left.as_bytes();
    let mut right = right.as_bytes();
    loop {
        let segment = next_segment(&mut left);
        let order = segment.cmp(&next_segment(&mut right));
        if order.is_ne() || segment == Segment::End {
            return order;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::Command;

    use super::*;
    use crate::Digest;

    fn assert_ascending(compare: fn(&str, &str) -> Ordering, versions: &str) {
        let all = Vec::from_iter(versions.split_whitespace());
        for (left_at, left) in all.iter().enumerate() {
            for (right_at, right) in all.iter().enumerate() {
                assert_eq!(compare(left, right), left_at.cmp(&right_at), "{left} and {right}");
            }
        }
    }

    #[test]
    fn debian_versions_are_in_dpkg_order() {
        let versions = "1.0~~ 1.0~rc1 1.0 1.0-1~deb12u1 1.0-1 1.0-1+deb12u2 1.0-1+deb12u10 1.0a 1.0+dfsg 1.0.1 1.9 \
            1.10 99999999999999999999999 1:0.1 10:0.1";
        assert_ascending(compare_dpkg, versions);
        assert_eq!(compare_dpkg("0:1.00-0", "1.0"), Ordering::Equal);
    }

    #[test]
    fn rpm_versions_are_in_rpm_order() {
        let versions =
            "1.0~rc1-1 1.0-1.el9 1.0-1.el9_2 1.0-2 1.0-10 1.0^git1-1 1.0a-1 1.0.1-1 1.10-1 1:0.1-1";
        assert_ascending(compare_rpm, versions);
        assert_eq!(compare_rpm("1_00-5", "0:1.0"), Ordering::Equal);
    }

    #[test]
    fn order_of_random_versions_agrees_with_dpkg() {
        let version = |seed: &[u8]| {
            let pieces = ["0", "1", "10", ".", "+", "~", "a", "B", "-1", ""];
            let random = Digest::of(seed).to_bytes();
            let rest = random[..4]
                .iter()
                .map(|byte| pieces[usize::from(*byte) % pieces.len()]);
            format!("1{}", String::from_iter(rest))
        };
        for seed in 0..200 {
            let left = version(&[seed, 0]);
            let right = version(&[seed, 1]);
            let relation = match compare_dpkg(&left, &right) {
                Ordering::Less => "lt",
                Ordering::Equal => "eq",
                Ordering::Greater => "gt",
            };
            let asked = Command::new("dpkg")
                .args(["--compare-versions", &left, relation, &right])
                .status();
            let Ok(status) = asked else {
                return writeln!(
                    std::io::stdout(),
                    "skipped: the order of versions: dpkg is missing"
                )
                .unwrap();
            };
            assert!(status.success(), "{left} {relation} {right}");
        }
    }
}
