//! [`InputArgs`]: the JSON input of a job or a rollout, given inline, in a file or on standard input.

use std::path::{Path, PathBuf};

use clap::Args;
use palyra_host::json;
use serde_json::Value;

use crate::shared::failure::{Failure, Result};

/// The maximum input size that the CLI reads. The cluster enforces a smaller limit, with its own error.
const INPUT_MAX: u64 = 16 * 1024 * 1024;

/// The options that give a capability's input.
#[derive(Debug, Default, Args)]
pub(crate) struct InputArgs {
    /// The job's input: JSON, @FILE, or - for standard input. Default: {}
    #[arg(
        long,
        visible_aliases = ["params", "payload"],
        value_name = "JSON",
        conflicts_with = "input_file",
        allow_hyphen_values = true
    )]
    input: Option<String>,
    /// Read the job's input from this file. Use - for standard input
    #[arg(long, value_name = "FILE")]
    input_file: Option<PathBuf>,
    #[command(flatten)]
    values: SetArgs,
}

/// The option that gives single values of the input.
#[derive(Debug, Default, Args)]
pub(crate) struct SetArgs {
    /// Set a parameter of the input to a text, as in unit=till. For another type, write NAME:=JSON. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair)]
    set: Vec<(String, Value)>,
}

fn parse_pair(text: &str) -> std::result::Result<(String, Value), String> {
    // A script that was saved with CRLF adds a carriage return to its last argument.
    let pair = text
        .trim_end_matches('\r')
        .split_once('=')
        .filter(|(name, _)| !["", ":"].contains(&name.trim()));
    let (name, value) = pair.ok_or("write NAME=VALUE, as in --set unit=till")?;
    match name.trim().strip_suffix(':') {
        None => Ok((name.trim().to_owned(), value.into())),
        Some(name) => Ok((
            name.to_owned(),
            json::parse(value.as_bytes()).map_err(|it| format!("it is not JSON: {it}"))?,
        )),
    }
}

impl SetArgs {
    /// Adds the values to the JSON text `input`.
    pub(crate) fn add_to(&self, input: Vec<u8>) -> Result<Vec<u8>> {
        if self.set.is_empty() {
            return Ok(input);
        }
        let Ok(Value::Object(mut all)) = json::parse(&input) else {
            return Err(Failure::usage(
                "--set needs an input that is an object",
                "leave out --input or --set",
            ));
        };
        for (at, (name, value)) in self.set.iter().enumerate() {
            if self.set[..at].iter().any(|other| other.0 == *name) {
                return Err(Failure::usage(
                    format!("--set names {name} twice"),
                    "run one command for each value",
                ));
            }
            all.insert(name.clone(), value.clone());
        }
        Ok(json::write(&all.into()).into_bytes())
    }
}

impl InputArgs {
    /// Reads the input, and checks that it is JSON.
    pub(crate) fn read(&self) -> Result<Vec<u8>> {
        // `@FILE` and `-` cannot be confused with inline JSON, which never starts with `@` and is never just `-`.
        let named = self.input.as_deref().and_then(|text| match text {
            "-" => Some(Path::new("-")),
            _ => text.strip_prefix('@').map(Path::new),
        });
        let (text, origin) = match (named.or(self.input_file.as_deref()), &self.input) {
            (Some(path), _) => read_input(path, INPUT_MAX)?,
            (None, Some(text)) => (
                text.trim_start_matches('\u{feff}').to_owned(),
                "--input".to_owned(),
            ),
            (None, None) => ("{}".to_owned(), String::new()),
        };
        match serde_json::from_str::<serde::de::IgnoredAny>(&text) {
            Ok(_) => self.values.add_to(text.into_bytes()),
            Err(error) => {
                let next = "inputs are JSON; quote them for the shell: --input '{\"key\":\"value\"}'";
                Err(Failure::usage(
                    format!("{origin} is not valid JSON: {error}"),
                    next,
                ))
            }
        }
    }
}

/// Returns the text of a file, or of standard input for `-`, and its name for messages.
pub(crate) fn read_input(path: &Path, limit: u64) -> Result<(String, String)> {
    let origin = if path == Path::new("-") {
        Path::new("standard input")
    } else {
        path
    };
    let text = palyra_host::text::read_argument(path, limit)
        .map_err(|error| Failure::file("read", origin, &error))?;
    Ok((text, origin.display().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(input: Option<&str>, file: Option<&Path>) -> Result<Vec<u8>> {
        let args = InputArgs {
            input: input.map(str::to_owned),
            input_file: file.map(Path::to_owned),
            values: SetArgs::default(),
        };
        args.read()
    }

    #[test]
    fn job_input_is_validated_as_json_before_it_is_sent() {
        assert_eq!(read(None, None).unwrap(), b"{}");
        assert_eq!(read(Some("[1]"), None).unwrap(), b"[1]");
        for bad in ["", "{", "{} {}", "nope"] {
            assert_eq!(read(Some(bad), None).unwrap_err().exit_code(), 2, "{bad:?}");
        }
        let missing = read(None, Some(Path::new("/does/not/exist"))).unwrap_err();
        assert_eq!(missing.exit_code(), 8);
    }

    #[test]
    fn job_input_can_be_read_from_a_file() {
        let file = std::env::temp_dir().join(format!("palyra-input-{}", palyra_client::new_ulid()));
        let named = format!("@{}", file.display());
        std::fs::write(&file, "\u{feff}{\"a\":1}").unwrap();
        assert_eq!(read(Some(&named), None).unwrap(), b"{\"a\":1}");
        assert_eq!(read(None, Some(&file)).unwrap(), b"{\"a\":1}");
        std::fs::write(&file, b"\"\xff\"").unwrap();
        let failure = read(Some(&named), None).unwrap_err();
        assert_eq!(failure.exit_code(), 2, "what is no text is no JSON");
        std::fs::remove_file(&file).unwrap();
        assert_eq!(read(Some(&named), None).unwrap_err().exit_code(), 8);
        assert_eq!(read(Some("-1"), None).unwrap(), b"-1");
    }
}
