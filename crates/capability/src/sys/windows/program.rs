//! Decides which files are programs on Windows, and which arguments a batch file can take.

use std::path::{Path, PathBuf};

use crate::Program;

/// The extensions that Windows can start without a file association, in the default order of `PATHEXT`.
const PROGRAMS: [&str; 4] = ["com", "exe", "bat", "cmd"];
/// The characters that `cmd` interprets when it starts a batch file, or when that file expands `%1`.
const SPECIAL: [char; 10] = ['"', '%', '!', '^', '&', '|', '<', '>', '\r', '\n'];

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let own = path.extension().unwrap_or_default();
    extensions.iter().any(|one| own.eq_ignore_ascii_case(one))
}

/// Adds the extension that a program's name may omit, in the order of `PATHEXT`.
pub fn complete(path: PathBuf) -> PathBuf {
    let order = std::env::var("PATHEXT").unwrap_or_default().to_ascii_lowercase();
    let named = order.split(';').map(|one| one.trim().trim_start_matches('.'));
    let extensions = [""].into_iter().chain(named).chain(PROGRAMS);
    let extensions = extensions.filter(|one| !one.contains(['/', '\\']));
    let mut candidates = extensions.map(|one| path.with_added_extension(one));
    candidates.find(|one| is_executable(one)).unwrap_or(path)
}

/// Whether the file is a program.
pub fn is_executable(path: &Path) -> bool {
    has_extension(path, &PROGRAMS) && path.is_file()
}

/// The hint for a file that is not executable.
pub fn how_to_execute(path: &Path) -> String {
    if has_extension(path, &["ps1"]) {
        let path = path.display();
        return format!("write: program = 'powershell' and args = ['-NoProfile', '-File', '{path}']");
    }
    "Windows starts only .exe, .com, .bat and .cmd files; name the interpreter, and put the file into `args`"
        .to_owned()
}

/// Fails if an argument would not reach the program unchanged.
pub fn check_arguments(program: &Path, args: &[String]) -> Result<(), String> {
    match args.iter().find(|arg| arg.contains(SPECIAL)) {
        Some(arg) if has_extension(program, &["bat", "cmd"]) => Err(format!(
            "the argument {arg:?} is not safe for a batch file, because cmd interprets \" % ! ^ & | < > and line \
             ends; write the value into the batch file"
        )),
        _ => Ok(()),
    }
}

impl Program {
    /// Explains why this program cannot be started, or returns `None` if no problem is found.
    #[must_use]
    pub fn obstacle(&self) -> Option<String> {
        if let Err(error) = std::fs::metadata(&self.path) {
            return Some(format!("it cannot be found: {error}"));
        }
        let dir = self.working_dir.as_ref().filter(|dir| !dir.is_dir())?;
        Some(format!("its working_dir {} is not there", dir.display()))
    }
}
