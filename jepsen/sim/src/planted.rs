//! Enables a mutant (a deliberate bug in the product) with `--planted NAME`, in builds with the feature `planted`.
//!
//! An environment variable selects the mutant, so replay processes inherit it. The mutants are in the product's code
//! (`palyra_fault::planted`), and `jepsen/run` has the list.

use std::process::ExitCode;

/// The environment variable that selects the mutant.
const VARIABLE: &str = "PALYRA_PLANTED";

/// Returns the name of the active mutant, if any.
pub(crate) fn name() -> Option<String> {
    std::env::var(VARIABLE).ok().filter(|name| !name.is_empty())
}

/// Enables the mutant, re-executing this program if necessary. Returns an exit code if that is impossible.
pub(crate) fn plant(bug: Option<&str>) -> Option<ExitCode> {
    let wanted = bug.map(str::to_owned).or_else(name)?;
    if !cfg!(feature = "planted") {
        eprintln!(
            "this jepsen-sim has no planted bugs in it; build one that has: \
             cargo build -p palyra-jepsen-sim --features planted"
        );
        return Some(ExitCode::from(254));
    }
    if name().as_deref() == Some(wanted.as_str()) {
        return None;
    }
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => {
            eprintln!("this program does not find itself: {error}");
            return Some(ExitCode::from(255));
        }
    };
    use std::os::unix::process::CommandExt as _;
    let error = std::process::Command::new(program)
        .args(std::env::args_os().skip(1))
        .env(VARIABLE, &wanted)
        .exec();
    eprintln!("this program cannot be started again with {wanted} planted: {error}");
    Some(ExitCode::from(255))
}
