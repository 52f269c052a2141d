//! Runs the command with which a bundle validates the new contents of a system file.
//!
//! Invariant: a signer who may only write certain paths cannot run a program of their choice as root.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use palyra_bundle::system_file::CANDIDATE;
use palyra_bundle::{Installed, SystemFile};
use palyra_capability::look_up;
use palyra_host::files::{self, Folder, Mode};

use crate::secrets;
use crate::serve::PATH;

/// Has a directory for each bundle. It is in memory, because the contents may have a secret.
const DIRECTORY: &str = "/run/palyra-runner-checks";
/// The user and group of a command that may not run as root. No account has this id, so no other process can read the
/// new contents.
const UNPRIVILEGED: u32 = 0x6fff_ffff;
/// The checks that need root, each with the start of the paths that its program reads as root anyway.
const CHECKS_FOR_ROOT: [(&str, [&str; 4]); 2] = [
    ("/etc/ssh/sshd_config", ["sshd", "-t", "-f", CANDIDATE]),
    ("/etc/nftables", ["nft", "-c", "-f", CANDIDATE]),
];
/// The exit status of `timeout` after the time is over.
const TIMED_OUT: i32 = 124;
/// The bytes of output that are read. A message shows far fewer, but a secret must be whole to be masked.
const OUTPUT_MAX: u64 = 1 << 20;

/// `has_root` says whether the bundle's signers may run any program as root.
pub(super) fn run(
    copy: &Installed,
    file: &SystemFile,
    contents: &[u8],
    has_root: bool,
) -> Result<(), String> {
    let Some(name) = file.validate.first() else {
        return Ok(());
    };
    let is_own = name.contains('/') && !name.starts_with('/');
    let directories = if is_own {
        copy.dir.as_os_str()
    } else {
        PATH.as_ref()
    };
    let program = look_up(Path::new(name.trim_start_matches("./")), directories);
    let program = program.ok_or(format!(
        "the program {name} of `validate` is not an executable file"
    ))?;
    let is_standard =
        |(start, words): &(&str, [&str; 4])| file.path.starts_with(start) && file.validate == words;
    let user = if has_root || CHECKS_FOR_ROOT.iter().any(is_standard) {
        0
    } else {
        UNPRIVILEGED
    };

    let dir = Path::new(DIRECTORY).join(&copy.name);
    let ended = write_candidate(&dir, file, contents, user).and_then(|candidate| {
        let arguments = file.validate[1..]
            .iter()
            .map(|word| word.replace(CANDIDATE, &candidate.to_string_lossy()));
        execute(&program, arguments, &copy.dir, &dir, user)
    });
    let _ = fs::remove_dir_all(&dir);
    let (status, output) = ended.map_err(|error| format!("{name} cannot be started: {error}"))?;
    if status.success() {
        return Ok(());
    } else if status.code() == Some(TIMED_OUT) {
        return Err(format!("{name} has not validated it within a minute"));
    }
    let text = String::from_utf8_lossy(&output);
    let text = secrets::mask(&copy.name)?
        .apply(&text)
        .replace(&format!("{}/", dir.display()), "");
    let words = Vec::from_iter(text.split(|character: char| character.is_control() || character == ' '));
    let line = Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" ");
    Err(format!(
        "{name} refuses it: {}",
        palyra_host::text::shorten(&line)
    ))
}

fn write_candidate(dir: &Path, file: &SystemFile, contents: &[u8], user: u32) -> io::Result<PathBuf> {
    let _ = fs::remove_dir_all(dir);
    files::make_dir(dir, 0o755, Folder::Any)?;
    // Some programs take the format from the file's name.
    let candidate = dir.join(Path::new(&file.path).file_name().unwrap_or_default());
    files::replace(&candidate, contents, Mode::Secret, Folder::Any)?;
    chown(&candidate, Some(user), Some(user))?;
    fs::set_permissions(&candidate, Permissions::from_mode(0o400))?;
    Ok(candidate)
}

/// Returns the program's status and the start of its output. That goes to a file in `scratch`, because a pipe would
/// stay open for as long as any process that the program has left behind.
fn execute(
    program: &Path,
    arguments: impl Iterator<Item = String>,
    dir: &Path,
    scratch: &Path,
    user: u32,
) -> io::Result<(ExitStatus, Vec<u8>)> {
    let log = scratch.join(".palyra-output");
    files::replace(&log, &[], Mode::Secret, Folder::Any)?;
    let output = files::open_append(&log, Folder::Any)?;
    let mut command = Command::new("timeout");
    command.args(["-k", "5", "60"]);
    if user != 0 {
        let ids = [format!("--reuid={user}"), format!("--regid={user}")];
        command
            .arg("setpriv")
            .args(ids)
            .args(["--clear-groups", "--no-new-privs", "--"]);
    }
    command.arg(program).args(arguments).current_dir(dir);
    command.env_clear().env("PATH", PATH).process_group(0);
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output);
    let mut child = command.spawn()?;
    let status = child.wait()?;
    let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
    let mut text = Vec::new();
    File::open(&log)?.take(OUTPUT_MAX).read_to_end(&mut text)?;
    Ok((status, text))
}
