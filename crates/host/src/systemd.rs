//! Calls `systemctl` and similar programs, and quotes words for unit files.

use std::ffi::OsStr;
use std::process::Command;

use crate::error::{Error, Kind, Result};

/// Runs one of the system's programs, and returns its output.
pub fn call(program: &str, arguments: &[&str]) -> Result<String> {
    // `su` leaves the administrators' directories out of the path.
    let path = format!(
        "{}:/usr/sbin:/usr/bin:/sbin:/bin",
        std::env::var("PATH").unwrap_or("/bin".to_owned())
    );
    let why = match Command::new(program).args(arguments).env("PATH", path).output() {
        Ok(done) if done.status.success() => {
            return Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned());
        }
        Ok(done) => String::from_utf8_lossy(&done.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    let message = format!("`{program} {}` failed: {why}", arguments.join(" "));
    Err(Error::new(
        Kind::Precondition,
        "N1322",
        message,
        "correct that, and repeat the command as root",
    ))
}

/// Quotes one word of a unit's command line.
pub fn systemd_quote(word: &OsStr) -> String {
    let mut quoted = String::from("\"");
    for symbol in word.to_string_lossy().chars() {
        match symbol {
            '"' | '\\' => quoted.extend(['\\', symbol]),
            // Escape systemd's specifiers and variables.
            '%' | '$' => quoted.extend([symbol, symbol]),
            '\n' => quoted.push_str("\\n"),
            // systemd also ends a line at a carriage return or a zero byte.
            other if other.is_ascii_control() => quoted += &format!("\\x{:02x}", u32::from(other)),
            other => quoted.push(other),
        }
    }
    quoted + "\""
}
