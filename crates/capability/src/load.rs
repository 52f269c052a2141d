//! Reads capability files: strictly with [`load`], or around their faults with [`load_usable`].

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use palyra_host::error::{Error, Kind, Result};
use palyra_host::text::read as read_text;
use palyra_types::limits::PORTS;

use super::{Capability, Entry, File, MAX_CAPABILITIES, MAX_FILE, builtins, check, port};

/// Returns the built-in capabilities followed by those in `files`. Relative programs and working directories start at
/// their file's directory; a bare program name is looked up in `PATH`.
///
/// Errors name the file and line: a missing file, invalid TOML, an unknown key, a duplicate or malformed name, a number
/// out of range, or a missing or non-executable program.
pub fn load(files: &[PathBuf]) -> Result<Vec<Capability>> {
    let (all, faults) = load_usable(files);
    faults
        .into_iter()
        .next()
        .map_or(Ok(all), |fault| Err(fault.error))
}

/// An entry or a whole file that the agent cannot use.
#[derive(Debug, Clone)]
pub struct Fault {
    /// The entry's name, or the file's.
    pub name: String,
    /// The cause.
    pub error: Error,
    /// Whether the file is right, and only a listed directory is not there now, as on a disk that is mounted later.
    pub is_absence: bool,
}

/// Like [`load`], but leaves out what is invalid, and returns that separately.
pub fn load_usable(files: &[PathBuf]) -> (Vec<Capability>, Vec<Fault>) {
    let mut all = builtins();
    let mut faults = Vec::new();
    let mut names = Names::new();
    for path in files {
        let found = usable_entries(path, &mut faults).unwrap_or_else(|error| {
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            faults.push(Fault {
                name,
                error,
                is_absence: false,
            });
            Vec::new()
        });
        for (line, entry) in found {
            let name = entry.name.clone().or(entry.builtin.clone()).unwrap_or_default();
            let is_absence = entry.builtin.is_some()
                && entry
                    .directories
                    .iter()
                    .any(|dir| dir.is_absolute() && !dir.exists());
            match names.take(entry, path) {
                Ok(capability) => all.push(capability),
                Err(why) => faults.push(Fault {
                    name,
                    error: invalid(path, line, &why),
                    is_absence,
                }),
            }
        }
    }
    (all, faults)
}

/// Parses a file into its entries, each with its line number.
pub(super) fn entries(path: &Path) -> Result<Vec<(usize, Entry)>> {
    parse(path, &read(path)?)
}

/// Like [`entries`], but turns an entry with an unknown key or a wrong type into a fault. The file must be valid TOML.
fn usable_entries(path: &Path, faults: &mut Vec<Fault>) -> Result<Vec<(usize, Entry)>> {
    let text = read(path)?;
    let whole = parse(path, &text);
    if whole.is_ok()
        || text.matches("[[").count() > 4 * MAX_CAPABILITIES
        || text.parse::<toml::Table>().is_err()
    {
        return whole;
    }
    // Each part is one entry, after enough empty lines to keep its line numbers.
    let mut parts = vec![String::new()];
    for (number, line) in text.split_inclusive('\n').enumerate() {
        if ["[[capability]]", "[[mcp]]", "[[check]]", "[[port]]"]
            .iter()
            .any(|header| line.trim_start().starts_with(header))
        {
            parts.push("\n".repeat(number));
        }
        parts.last_mut().into_iter().for_each(|part| part.push_str(line));
    }
    let mut all = parse(path, &parts[0])?;
    for part in &parts[1..] {
        // A part is not TOML if the header was inside a string.
        let Ok(table) = part.parse::<toml::Table>() else {
            return whole;
        };
        let name = |key| table.values().next()?.get(0)?.get(key)?.as_str();
        let name = name("name").or(name("builtin")).unwrap_or_default().to_owned();
        match parse(path, part) {
            Ok(found) => all.extend(found),
            Err(error) => faults.push(Fault {
                name,
                error,
                is_absence: false,
            }),
        }
    }
    Ok(all)
}

pub(super) fn parse(path: &Path, text: &str) -> Result<Vec<(usize, Entry)>> {
    let parsed: File = toml::from_str(text).map_err(|error| {
        let line = error.span().map_or(1, |span| line_of(text, span.start));
        let mut cause = palyra_host::text::explain(error.message(), text, error.span());
        // A Windows path in double quotes fails at its first backslash, as in `\W` or `\U`.
        if cause.contains("escape") || cause.contains("unicode value") {
            cause.push_str("; write text with backslashes in single quotes, as in 'C:\\Tools\\task.exe'");
        }
        invalid(path, line, &cause)
    })?;
    let all = [
        numbered(text, parsed.capability),
        numbered(text, parsed.mcp),
        numbered(text, parsed.check),
        numbered(text, parsed.port),
    ];
    Ok(all.into_iter().flatten().collect())
}

fn numbered(text: &str, entries: Vec<toml::Spanned<impl Into<Entry>>>) -> Vec<(usize, Entry)> {
    entries
        .into_iter()
        .map(|entry| (line_of(text, entry.span().start), entry.into_inner().into()))
        .collect()
}

/// The capability names already in use on this node.
pub(super) struct Names(BTreeSet<String>);

impl Names {
    pub(super) fn new() -> Names {
        Names::of(&builtins())
    }

    pub(super) fn of(all: &[Capability]) -> Names {
        Names(all.iter().map(|capability| capability.name.clone()).collect())
    }

    /// Validates an entry, and checks that its name is unique and the total is within the limit.
    pub(super) fn take(&mut self, entry: Entry, file: &Path) -> std::result::Result<Capability, String> {
        let capability = check(entry, file)?;
        if !self.0.insert(capability.name.clone()) {
            return Err(format!("the capability {:?} exists already", capability.name));
        }
        if self.0.len() > MAX_CAPABILITIES {
            return Err(format!("more than {MAX_CAPABILITIES} capabilities on one node"));
        }
        if capability.port().is_some()
            && self
                .0
                .iter()
                .filter(|name| name.starts_with(port::PREFIX))
                .count()
                > PORTS
        {
            return Err(format!("more than {PORTS} ports on one node"));
        }
        Ok(capability)
    }
}

fn read(path: &Path) -> Result<String> {
    let meta = std::fs::metadata(path).map_err(|error| {
        let next = "correct `capabilities` in node.toml, or the --capabilities option";
        Error::new(
            Kind::Usage,
            "N0301",
            format!("cannot read capability file {}: {error}", path.display()),
            next,
        )
    })?;
    if meta.len() > MAX_FILE {
        return Err(invalid(
            path,
            1,
            &format!(
                "the file has {} bytes, more than the {MAX_FILE} allowed",
                meta.len()
            ),
        ));
    }
    // The parser would keep a carriage return inside a multi-line string, and so inside a script.
    read_text(path)
        .map(|text| text.replace("\r\n", "\n"))
        .map_err(|error| Error::io("read", path, &error))
}

fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes()
        .iter()
        .take(offset)
        .filter(|byte| **byte == b'\n')
        .count()
        + 1
}

/// The error for a problem at this line of a capability file.
pub fn invalid(path: &Path, line: usize, why: &str) -> Error {
    let message = format!("{}:{line}: {}", path.display(), why.trim());
    Error::new(
        Kind::Usage,
        "N0302",
        message,
        "correct the file, then: palyra node restart",
    )
}
