//! Parsers for the argument values that several commands share.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::{Arg, Command};
pub(crate) use palyra_agent::labels::parse_label;
use palyra_pki::address::read_host;

use crate::shared::failure::{Failure, Result};

/// Parses a host name or IP address without a port.
pub(crate) fn parse_host(text: &str) -> std::result::Result<String, String> {
    read_host(text).map_err(|error| error.told())
}

/// Rejects an empty `--reason`.
pub(crate) fn required_reason(reason: &str) -> Result {
    if reason.trim().is_empty() {
        return Err(Failure::usage(
            "the reason is empty",
            "give a reason: --reason \"...\"",
        ));
    }
    Ok(())
}

pub(crate) use palyra_host::size::{UNITS as SIZES, parse as parse_size};

/// Offers `words` for help and completion but accepts any value, because a newer cluster may know more.
pub(crate) fn one_of(words: &'static [&'static str]) -> Words {
    Words(words)
}

/// The clap value parser that [`one_of`] returns. It suggests its words but accepts any value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Words(&'static [&'static str]);

impl TypedValueParser for Words {
    type Value = String;

    fn parse_ref(
        &self,
        command: &Command,
        _arg: Option<&Arg>,
        value: &OsStr,
    ) -> std::result::Result<String, clap::Error> {
        let text = value.to_str().map(str::to_owned);
        text.ok_or_else(|| clap::Error::new(clap::error::ErrorKind::InvalidUtf8).with_cmd(command))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().map(PossibleValue::new)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_parser_accepts_binary_and_decimal_units() {
        for text in [
            "512m",
            "+512M",
            "512MiB",
            " 512 mib ",
            "524288k",
            "536870912",
            "536870912B",
        ] {
            assert_eq!(parse_size(text), Some(512 << 20), "{text}");
        }
        assert_eq!(parse_size("2kB"), Some(2_000));
        assert_eq!(parse_size("1TiB"), Some(1 << 40));
        for text in ["", "m", "-1", "1.5g", "1 2", "1mm", "1é", "18446744073709551615g"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
