//! Decides which files are programs on Unix, and explains why an existing file cannot be executed.
//!
//! Invariant: the diagnosis never runs the program, so it reports only problems that are sure to cause a failure.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};

use crate::{Program, look_up};

/// How many bytes to read from the start of a program: enough for a `#!` line (256 bytes) or an ELF loader's path.
const HEAD: u64 = 4096;
/// Where the C library looks for programs when there is no `PATH`.
const DEFAULT_PATH: &str = "/bin:/usr/bin";
/// Setuid programs that raise privileges, and so do not work under `no_new_privs`.
const RAISING: [&str; 4] = ["sudo", "su", "doas", "pkexec"];
const ELF: &[u8] = b"\x7fELF";
/// The type of the ELF program header that names the loader.
const PT_INTERP: usize = 3;

/// Adds the extension that a program's name may omit. Unix has none.
pub fn complete(path: PathBuf) -> PathBuf {
    path
}

/// Whether the file is a program.
pub fn is_executable(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// The hint for a file that is not executable.
pub fn how_to_execute(path: &Path) -> String {
    format!("try: chmod +x {}", path.display())
}

/// Fails if an argument would not reach the program unchanged. On Unix every argument does.
pub fn check_arguments(_program: &Path, _args: &[String]) -> Result<(), String> {
    Ok(())
}

impl Program {
    /// Explains why the current user cannot start this program, or returns `None` if no problem is found. The kernel
    /// reports a missing interpreter as "no such file", so this names what is really missing.
    #[must_use]
    pub fn obstacle(&self) -> Option<String> {
        if let Err(error) = std::fs::metadata(&self.path) {
            return Some(format!("it cannot be found: {error}"));
        }
        if let Err(error) = access(&self.path, AccessFlags::X_OK) {
            return Some(format!("it may not be executed by this user: {}", error.desc()));
        }
        if let Some(dir) = self.working_dir.as_ref().filter(|dir| !dir.is_dir()) {
            return Some(format!("its working_dir {} is not there", dir.display()));
        }
        let raising = self.path.file_name().and_then(OsStr::to_str);
        if let Some(name) = raising.filter(|name| RAISING.contains(name))
            && super::has_no_new_privs()
        {
            return Some(format!(
                "{name} gives no rights to what systemd starts with NoNewPrivileges=yes, as \
                    palyra-node.service does; give the capability user = \"root\" instead: docs/guides/operate.md"
            ));
        }
        let mut head = Vec::new();
        // A file that is executable but unreadable can still be started.
        File::open(&self.path)
            .ok()?
            .take(HEAD)
            .read_to_end(&mut head)
            .ok()?;
        if let Some(rest) = head.strip_prefix(b"#!") {
            let line = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
            let why = self.script_obstacle(&String::from_utf8_lossy(line))?;
            return Some(format!("its first line {why}"));
        }
        if head.starts_with(ELF) {
            let loader = loader(&head).filter(|loader| !loader.exists())?;
            let loader = loader.display();
            return Some(format!(
                "it was built for another system: it needs {loader}, which is not there"
            ));
        }
        (!head.contains(&0)).then(|| {
            "it is a text whose first line names no interpreter; begin it with: #!/bin/sh".to_owned()
        })
    }

    /// Checks the interpreter line that follows `#!`.
    fn script_obstacle(&self, line: &str) -> Option<String> {
        let words: Vec<&str> = line.split([' ', '\t']).filter(|word| !word.is_empty()).collect();
        let Some((interpreter, arguments)) = words.split_first() else {
            return Some("names no interpreter; write: #!/bin/sh".to_owned());
        };
        let path = Path::new(interpreter);
        let by_env = path.file_name() == Some(OsStr::new("env"));
        if let Some(last) = words.last().filter(|last| last.ends_with('\r')) {
            let said = if arguments.is_empty() || by_env {
                format!("names the interpreter {last:?}, which is not there")
            } else {
                format!("gives its interpreter the argument {last:?}")
            };
            let shown = self.path.display();
            return Some(format!(
                "{said}: the file has the line ends of Windows (CRLF); try: sed -i 's/\\r$//' {shown}"
            ));
        }
        if path.is_absolute() && !is_executable(path) {
            return Some(format!("names the interpreter {interpreter}, which is not there"));
        }
        let wanted = arguments.first().filter(|_| by_env)?;
        if wanted.starts_with('-') || wanted.contains(['=', '/']) {
            return None;
        }
        let given = self.env.iter().any(|name| name == "PATH");
        let search = std::env::var_os("PATH").filter(|_| given);
        let search = search.unwrap_or_else(|| DEFAULT_PATH.into());
        if look_up(Path::new(wanted), &search).is_some() {
            return None;
        }
        let hint = if given {
            ""
        } else {
            "; env = [\"PATH\"] passes on the agent's PATH"
        };
        let search = search.display();
        Some(format!(
            "names the interpreter {wanted}, which is not in {search}{hint}"
        ))
    }
}

/// Returns the dynamic loader that a 64-bit little-endian ELF file names, if it is within `head`.
fn loader(head: &[u8]) -> Option<PathBuf> {
    if head.get(4..6)? != [2, 1] {
        return None;
    }
    let number = |at: usize, length: usize| -> Option<usize> {
        let bytes = head.get(at..at.checked_add(length)?)?;
        bytes.iter().rev().try_fold(0usize, |sum, byte| {
            Some(sum.checked_mul(256)? + usize::from(*byte))
        })
    };
    let (table, size, count) = (number(32, 8)?, number(54, 2)?, number(56, 2)?);
    let named = (0..count)
        .map_while(|index| table.checked_add(index * size))
        .find(|at| number(*at, 4) == Some(PT_INTERP))?;
    let (offset, length) = (number(named + 8, 8)?, number(named + 32, 8)?);
    let text = head.get(offset..offset.checked_add(length)?)?;
    let text = text.strip_suffix(&[0]).unwrap_or(text);
    Some(PathBuf::from(OsStr::from_bytes(text)))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    fn program(dir: &Path, name: &str, bytes: &[u8]) -> Program {
        let path = dir.join(name);
        std::fs::write(&path, bytes).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
        Program {
            path,
            args: vec![],
            working_dir: None,
            env: vec![],
            data_paths: vec![],
            settings: None,
        }
    }

    #[test]
    fn script_with_a_bad_shebang_line_gets_an_explanation() {
        let dir = tempfile::tempdir().unwrap();
        for (text, word) in [
            ("#!/bin/sh\r\necho 1\r\n", "the interpreter \"/bin/sh\\r\""),
            ("#!/usr/bin/env sh\r\necho 1\r\n", "the interpreter \"sh\\r\""),
            ("#!/bin/sh -e\r\necho 1\r\n", "the argument \"-e\\r\""),
            ("#!/opt/not/there\n", "/opt/not/there, which is not there"),
            (
                "#!/usr/bin/env not-there\n",
                "not-there, which is not in /bin:/usr/bin; env = ",
            ),
            ("#!\n", "names no interpreter"),
            ("echo 1\n", "names no interpreter"),
        ] {
            let why = program(dir.path(), "script", text.as_bytes()).obstacle().unwrap();
            assert!(why.contains(word), "{text:?}: {why}");
        }
        let fine = [
            "#!/bin/sh\necho 1\r\n",
            "#! /bin/sh -e\n",
            "#!/usr/bin/env sh\n",
            "#!/usr/bin/env -S sh -e\n",
        ];
        for text in fine {
            assert_eq!(
                program(dir.path(), "script", text.as_bytes()).obstacle(),
                None,
                "{text:?}"
            );
        }
    }

    #[test]
    fn sudo_is_reported_as_unusable_under_no_new_privs() {
        let dir = tempfile::tempdir().unwrap();
        let sudo = program(dir.path(), "sudo", b"#!/bin/sh\n");
        let other = program(dir.path(), "sudoku", b"#!/bin/sh\n");
        assert_eq!(sudo.obstacle(), None);
        // Use a separate thread, because `no_new_privs` applies per thread.
        let barred = std::thread::spawn(move || {
            nix::sys::prctl::set_no_new_privs().unwrap();
            (sudo.obstacle(), other.obstacle())
        });
        let (sudo, other) = barred.join().unwrap();
        assert!(sudo.is_some_and(|why| why.contains("NoNewPrivileges=yes")) && other.is_none());
    }

    #[test]
    fn program_check_reports_a_missing_dynamic_loader() {
        let dir = tempfile::tempdir().unwrap();
        let this = std::fs::read("/proc/self/exe").unwrap();
        let named = loader(&this[..4096]).unwrap();
        assert!(named.exists(), "{}", named.display());
        assert_eq!(program(dir.path(), "this", &this[..4096]).obstacle(), None);
        let named = named.to_str().unwrap().as_bytes();
        let at = this
            .windows(named.len())
            .position(|bytes| bytes == named)
            .unwrap();
        let mut other = this[..4096].to_vec();
        other[at + 1] = b'X';
        let why = program(dir.path(), "other", &other).obstacle().unwrap();
        assert!(why.contains("another system: it needs /X"), "{why}");
        // A header table that points beyond the file must not cause a panic.
        assert_eq!(loader(&this[..70]), None);
        assert_eq!(loader(&[&this[..32], &[255; 64]].concat()), None);
    }

    #[test]
    fn missing_program_or_working_dir_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut program = program(dir.path(), "script", b"#!/bin/sh\n");
        program.working_dir = Some(dir.path().join("gone"));
        assert!(program.obstacle().unwrap().contains("gone is not there"));
        std::fs::set_permissions(&program.path, PermissionsExt::from_mode(0o644)).unwrap();
        assert!(program.obstacle().unwrap().contains("may not be executed"));
        std::fs::remove_file(&program.path).unwrap();
        assert!(program.obstacle().unwrap().contains("No such file"));
    }
}
