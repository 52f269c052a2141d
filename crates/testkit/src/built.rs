//! Finds what cargo has built, starting from the path of a running program.

use std::path::{Path, PathBuf};

/// File name of the library that shifts the wall clock of a process.
pub const CLOCK_LIBRARY: &str = "libjepsen_skew.so";

/// Returns the directory that holds the programs of the same build as `executable`, such as `target/debug`.
///
/// Cargo puts a test program into `build/PACKAGE/HASH/out` below that directory.
#[must_use]
pub fn programs_directory(executable: &Path) -> &Path {
    let above: Vec<&Path> = executable.ancestors().skip(1).collect();
    match above[..] {
        [out, _hash, _package, build, programs, ..] if out.ends_with("out") && build.ends_with("build") => {
            programs
        }
        [directory, ..] => directory,
        [] => executable,
    }
}

/// Finds the newest [`CLOCK_LIBRARY`] of the same build as the running program.
#[must_use]
pub fn clock_library() -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?;
    let mut programs = programs_directory(&own);
    // The fault harness moves programs with mutants into this subdirectory.
    if programs.ends_with("planted") {
        programs = programs.parent()?;
    }
    let mut places = vec![programs.join(CLOCK_LIBRARY)];
    // Cargo puts the library beside the programs only if the command selects it, and not if it is just a dependency.
    if let Ok(builds) = programs.join("build/palyra-jepsen-skew").read_dir() {
        places.extend(
            builds
                .flatten()
                .map(|build| build.path().join("out").join(CLOCK_LIBRARY)),
        );
    }
    let dated = places
        .into_iter()
        .filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path)));
    dated.max().map(|(_, path)| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_above_a_test_program_and_beside_any_other() {
        for (executable, directory) in [
            ("/t/debug/build/palyra-tests/0a1b/out/e2e-0a1b", "/t/debug"),
            ("/t/debug/jepsen", "/t/debug"),
            ("/t/optimised/planted/e2e", "/t/optimised/planted"),
            ("/home/ci/work/palyra/out/jepsen", "/home/ci/work/palyra/out"),
        ] {
            assert_eq!(programs_directory(Path::new(executable)), Path::new(directory));
        }
    }
}
