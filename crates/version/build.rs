//! Passes the commit to the crate. A build outside a Git checkout takes it from the variable `PALYRA_COMMIT`.
//!
//! Only release builds look the commit up, and the packages and `cargo install` are such builds. In a development
//! build, each commit would recompile the programs, even one that changes only the documentation.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=PALYRA_COMMIT");
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = match std::env::var("PALYRA_COMMIT") {
        Ok(given) if !given.is_empty() => given,
        _ if is_release => checked_out().unwrap_or_else(|| "unknown".to_owned()),
        _ => "dev".to_owned(),
    };
    println!("cargo:rustc-env=PALYRA_COMMIT={commit}");
}

fn checked_out() -> Option<String> {
    // A new commit changes HEAD or the branch that it names, and the reflog records either. Cargo would run this script
    // in every build if a watched file were missing.
    let branch = git(&["symbolic-ref", "HEAD"]).unwrap_or_else(|| "HEAD".to_owned());
    for name in ["HEAD", "logs/HEAD", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    Some(git(&["rev-parse", "HEAD"])?.get(..7)?.to_owned())
}

/// Runs git on this checkout, and never on a repository that merely contains the unpacked source.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .arg("--git-dir=../../.git")
        .args(arguments)
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
