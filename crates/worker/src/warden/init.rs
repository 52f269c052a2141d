//! The init process of a lease's PID namespace: enters the sandbox, starts the tool and reaps orphans. When it exits,
//! the kernel kills everything in the namespace.
//!
//! Invariant: the tool starts only if every required sandbox feature is in place.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat};
use nix::sys::wait::{WaitStatus, wait};
use nix::unistd::{AccessFlags, Pid, access};

use super::spec::{Arg, Event, Lines, Order, Spec, boot_ms, say};
use crate::port;
use crate::sandbox::{self, View};

/// The entry point of the sandbox's init process. It opens the tool's standard input before entering the sandbox.
pub(crate) fn run(spec: &Spec, mut socket: UnixStream, mut lines: Lines) -> ExitCode {
    close_others(socket.as_raw_fd());
    // Die when the warden dies. A change of user clears this setting, so it is set again afterwards.
    let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL);
    let _ = std::fs::write("/proc/self/oom_score_adj", "500");
    let Ok(input) = standard_input(&spec.params) else {
        return refuse(
            &mut socket,
            "sandbox_unavailable",
            "the parameters cannot be read",
        );
    };
    share_output_pipes();
    let mut held = spec.cgroups.clone();
    let view = match enter(spec, &mut held) {
        Ok(view) => view,
        Err(why) => return refuse(&mut socket, "sandbox_unavailable", &why),
    };
    let _ = say(&mut socket, &Event::Sandbox(held.clone()));
    if let Some(why) = sandbox::missing(&spec.require, &held) {
        return refuse(&mut socket, "sandbox_unavailable", &why);
    }
    let mut command = match command(spec, &view) {
        Ok(command) => command,
        Err(why) => return refuse(&mut socket, "program_not_started", &why),
    };
    if spec.trial {
        return tried(&mut socket, &command);
    }
    let child = match start(command.stdin(Stdio::from(input))) {
        Ok(child) => child,
        Err(why) => return refuse(&mut socket, "program_not_started", &why),
    };
    let tool = Pid::from_raw(child.id().cast_signed());
    let _ = say(&mut socket, &Event::Started);
    let Ok(mut ear) = socket.try_clone() else {
        return ExitCode::FAILURE;
    };
    let kill_at = Arc::new(AtomicU64::new(spec.term.kill_at_ms));
    let extended = Arc::clone(&kill_at);
    std::thread::spawn(move || {
        while !lines.ended {
            while let Some(order) = lines.next::<Order>() {
                match order {
                    Order::Extend(term) => {
                        extended.fetch_max(term.kill_at_ms, Ordering::Relaxed);
                    }
                    Order::Stop { .. } => {
                        let _ = killpg(tool, Signal::SIGTERM);
                        let _ = kill(tool, Signal::SIGTERM);
                    }
                }
            }
            lines.fill(&mut ear);
        }
        // The warden has exited. Exiting as PID 1 kills the whole namespace.
        std::process::exit(1);
    });
    std::thread::spawn(move || hold_deadline(&kill_at));
    let code = reap(tool);
    let (cpu_ms, max_rss_bytes) = used();
    let _ = say(
        &mut socket,
        &Event::Exited {
            code,
            cpu_ms,
            max_rss_bytes,
        },
    );
    ExitCode::SUCCESS
}

/// Enters the sandbox, and serves the supervisor's requests for the tool's port from inside it.
fn enter(spec: &Spec, held: &mut Vec<String>) -> Result<View, String> {
    let supervisor = port::inside::attach(spec);
    let view = sandbox::enter(spec, held)?;
    port::inside::serve(supervisor).map_err(|error| format!("cannot set up the tool's port: {error}"))?;
    Ok(view)
}

/// Copies the tool's parameters into a read-only memfd, for use as stdin. The original file would not work, because its
/// permissions and the Landlock rules would stop the tool from opening `/dev/stdin`.
fn standard_input(params: &Path) -> std::io::Result<File> {
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let mut input = File::from(memfd_create(c"params", flags)?);
    std::io::copy(&mut File::open(params)?, &mut input)?;
    input.rewind()?;
    let seals =
        SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_SEAL;
    fcntl(&input, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(input)
}

/// Makes the output pipes writable by any user, so that the tool can open `/dev/stdout` and `/dev/stderr`. This is safe
/// because only processes that already have a pipe open can reach it.
fn share_output_pipes() {
    for stream in [std::io::stdout().as_fd(), std::io::stderr().as_fd()] {
        if fstat(stream).is_ok_and(|stat| stat.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFIFO.bits()) {
            // Ignore a failure, because the tool can still write to its inherited descriptors.
            let _ = fchmod(stream, Mode::from_bits_truncate(0o622));
        }
    }
}

/// Exits at the lease's deadline, which kills the tool. This is a fallback in case the warden process is frozen.
fn hold_deadline(kill_at: &AtomicU64) {
    loop {
        let left = kill_at.load(Ordering::Relaxed).saturating_sub(boot_ms());
        if left == 0 {
            std::process::exit(1);
        }
        std::thread::sleep(Duration::from_millis(left.min(1_000)));
    }
}

/// Finishes a self-test: reports whether the tool could start, without starting it.
fn tried(socket: &mut UnixStream, command: &Command) -> ExitCode {
    if let Err(why) = startable(command.get_program().as_ref()) {
        return refuse(socket, "program_not_started", &why);
    }
    let (code, cpu_ms, max_rss_bytes) = (0, 0, 0);
    let _ = say(
        socket,
        &Event::Exited {
            code,
            cpu_ms,
            max_rss_bytes,
        },
    );
    ExitCode::SUCCESS
}

fn start(command: &mut Command) -> std::result::Result<Child, String> {
    command.spawn().map_err(|error| {
        let program = command.get_program();
        let why = startable(program.as_ref()).err();
        why.unwrap_or_else(|| format!("cannot start {}: {error}", program.display()))
    })
}

/// Checks that this process may execute a program and, for a script, its interpreter. Unlike the kernel's error, the
/// message says which of the two is the problem.
fn startable(program: &Path) -> std::result::Result<(), String> {
    let may = |path: &Path| access(path, AccessFlags::X_OK).map_err(std::io::Error::from);
    may(program).map_err(|error| format!("cannot start {}: {error}", program.display()))?;
    let mut head = Vec::new();
    // A file that is executable but unreadable is not a script.
    let _ = File::open(program).and_then(|file| file.take(256).read_to_end(&mut head));
    let Some(line) = head
        .strip_prefix(b"#!")
        .and_then(|rest| rest.split(|byte| *byte == b'\n').next())
    else {
        return Ok(());
    };
    let word = line
        .trim_ascii_start()
        .split(|byte| matches!(byte, b' ' | b'\t'))
        .next();
    let interpreter = Path::new(OsStr::from_bytes(word.unwrap_or_default()));
    may(interpreter).map_err(|error| {
        let program = program.display();
        format!("cannot start {program}: its first line names {interpreter:?}: {error}")
    })
}

fn refuse(socket: &mut UnixStream, code: &str, message: &str) -> ExitCode {
    let (code, message) = (code.to_owned(), message.to_owned());
    let _ = say(socket, &Event::Refused { code, message });
    ExitCode::SUCCESS
}

/// Closes descriptors inherited from the supervisor, so that the tool cannot use them.
fn close_others(keep: i32) {
    let mut open = Vec::new();
    for entry in std::fs::read_dir("/proc/self/fd")
        .into_iter()
        .flatten()
        .filter_map(std::result::Result::ok)
    {
        open.extend(
            entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<i32>().ok()),
        );
    }
    for fd in open.into_iter().filter(|fd| *fd > 2 && *fd != keep) {
        let _ = nix::unistd::close(fd);
    }
    // Standard input is another handle to the socket. The tool gets its own stdin instead.
    let _ = std::io::stdin().as_fd();
}

fn command(spec: &Spec, view: &View) -> std::result::Result<Command, String> {
    let word = |arg: &Arg| match arg {
        Arg::Plain(text) => PathBuf::from(text),
        Arg::Tool(path) => view.tool.join(path),
        Arg::Palyra => view.palyra.clone(),
    };
    let mut words = spec.argv.iter().map(word);
    let Some(program) = words.next() else {
        return Err("the tool has no command".to_owned());
    };
    let mut command = Command::new(program);
    if spec.argv.first() == Some(&Arg::Palyra) {
        access(&view.palyra, AccessFlags::X_OK).map_err(|error| {
            format!("the tool's user cannot execute the palyra program ({error}); run chmod a+x on its file")
        })?;
        command.arg0("palyra");
    }
    command.args(words).env_clear();
    command.envs(spec.env.iter().map(|(name, value)| (name, value)));
    command.envs(crate::egress::bundle::environment(spec, &view.tool));
    command
        .env("PALYRA_WORK", &view.work)
        .env("PALYRA_WORKSPACE", &view.workspace)
        .env("PALYRA_MEMORY_BYTES", spec.bounds.memory_bytes.to_string())
        .env("TMPDIR", &view.tmp)
        .env("HOME", &view.tmp)
        .current_dir(&view.work)
        .process_group(0);
    Ok(command)
}

/// Reaps children, including adopted orphans, until the tool exits. Returns its exit code or negated signal.
fn reap(tool: Pid) -> i32 {
    loop {
        match wait() {
            Ok(WaitStatus::Exited(pid, code)) if pid == tool => return code,
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == tool => return -(signal as i32),
            Err(nix::Error::ECHILD) => return -1,
            _ => {}
        }
    }
}

fn used() -> (u64, u64) {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_CHILDREN) else {
        return (0, 0);
    };
    let ms = |time: nix::sys::time::TimeVal| {
        u64::try_from(time.tv_sec()).unwrap_or(0) * 1000 + u64::try_from(time.tv_usec()).unwrap_or(0) / 1000
    };
    let rss = u64::try_from(usage.max_rss()).unwrap_or(0) * 1024;
    (ms(usage.user_time()) + ms(usage.system_time()), rss)
}
