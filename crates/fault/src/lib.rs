//! Mutants and failpoints for the fault harness.
//!
//! A mutant is a deliberate, named bug in the product ([`planted`]). The harness enables one at a time and must detect
//! it, which proves that its checkers work. A failpoint is a named location at which a process can be made to crash or
//! sleep ([`hit`]). Without the feature `planted`, both are constants and leave no code or names in the binary. With
//! the feature, a release build fails to compile.
//!
//! Each mutant's code is at its call site. The harness keeps the list of mutants and checks it against the call sites.

#[cfg(all(feature = "planted", not(debug_assertions)))]
compile_error!(
    "the feature `planted` puts bugs into the product on purpose: it is for debug builds of the harness only"
);

#[cfg(feature = "planted")]
mod armed;

#[cfg(feature = "planted")]
pub use armed::{hit, plant, planted, serve};

/// The action to take when a failpoint is hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Continue: the failpoint is not armed.
    Pass,
    /// Exit immediately, as if by SIGKILL.
    Crash,
    /// Sleep for this duration.
    Sleep(std::time::Duration),
}

/// Always returns false, because mutants are not compiled into this build.
#[cfg(not(feature = "planted"))]
#[inline(always)]
#[must_use]
pub const fn planted(_bug: &str) -> bool {
    false
}

/// Always returns [`Action::Pass`], because failpoints are not compiled into this build.
#[cfg(not(feature = "planted"))]
#[inline(always)]
#[must_use]
pub const fn hit(_point: &str) -> Action {
    Action::Pass
}

/// Does nothing, because failpoints are not compiled into this build.
///
/// # Errors
/// None.
#[cfg(not(feature = "planted"))]
pub fn serve() -> std::io::Result<()> {
    Ok(())
}
