//! [`Warden`]: the supervisor's handle to a warden process, for sending renewals and receiving events.
//!
//! Invariant: dropping the handle closes the socket, which makes the warden kill the lease's processes.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdStream;
use std::path::PathBuf;
use std::process::Stdio;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};

use super::spec::{Event, Lines, Order, Spec, say};

/// The maximum length of a message from a warden.
const LINE_MAX: usize = 1 << 20;

/// The command that starts a warden.
#[derive(Debug, Clone)]
pub struct Program {
    /// The executable.
    pub path: PathBuf,
    /// The command-line arguments.
    pub args: Vec<OsString>,
}

impl Program {
    /// Uses the running executable, even if its file was replaced, so that the warden is the program that was attested.
    #[must_use]
    pub fn this() -> Self {
        Self {
            path: PathBuf::from("/proc/self/exe"),
            args: ["worker", "warden"].map(OsString::from).into(),
        }
    }
}

/// Runs a self-test: a warden builds the sandbox of `spec` and reports whether the tool could start. Blocks at most
/// until the spec's deadline.
///
/// Errors: the warden's process or socket cannot be created.
pub fn try_out(program: &Program, spec: &Spec) -> io::Result<Result<(), String>> {
    let (mut ours, theirs) = StdStream::pair()?;
    let mut child = std::process::Command::new(&program.path)
        .args(&program.args)
        .env_clear()
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let mut answer = Err("the warden exited without a report".to_owned());
    let mut lines = Lines::default();
    if say(&mut ours, spec).is_ok() {
        while let Some(event) = lines.first::<Event>(&mut ours) {
            match event {
                Event::Refused { message, .. } | Event::Killed { message, .. } => answer = Err(message),
                Event::Exited { .. } => answer = Ok(()),
                Event::Gone | Event::Left { .. } => break,
                Event::Sandbox(_) | Event::Started | Event::Held => {}
            }
        }
    }
    drop(ours);
    child.wait()?;
    Ok(answer)
}

/// A handle to a running warden.
#[derive(Debug)]
pub struct Warden {
    child: Child,
    says: OwnedReadHalf,
    hears: OwnedWriteHalf,
    buffer: Vec<u8>,
    /// What the tool writes to its standard output.
    pub stdout: Option<ChildStdout>,
    /// What the tool writes to its standard error.
    pub stderr: Option<ChildStderr>,
}

impl Warden {
    /// Starts a warden for `spec`.
    ///
    /// Errors: the warden's process or socket cannot be created.
    pub async fn start(program: &Program, spec: &Spec) -> io::Result<Self> {
        let (ours, theirs) = StdStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut child = Command::new(&program.path)
            .args(&program.args)
            .env_clear()
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let (says, mut hears) = UnixStream::from_std(ours)?.into_split();
        let mut line = serde_json::to_vec(spec).map_err(io::Error::other)?;
        line.push(b'\n');
        hears.write_all(&line).await?;
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        Ok(Self {
            child,
            says,
            hears,
            buffer: Vec::new(),
            stdout,
            stderr,
        })
    }

    /// The warden's process id, or `None` after it has exited.
    #[must_use]
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Sends an order. Write errors are ignored, because [`Warden::event`] reveals a dead warden.
    pub async fn tell(&mut self, order: Order) {
        if let Ok(mut line) = serde_json::to_vec(&order) {
            line.push(b'\n');
            let _ = self.hears.write_all(&line).await;
        }
    }

    /// Waits for the next event. Returns `None` once the warden has exited. Cancel safe.
    pub async fn event(&mut self) -> Option<Event> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                match serde_json::from_slice(&line) {
                    Ok(event) => return Some(event),
                    Err(_) => return None,
                }
            }
            if self.buffer.len() > LINE_MAX {
                return None;
            }
            match self.says.read_buf(&mut self.buffer).await {
                Ok(0) | Err(_) => return None,
                Ok(_) => {}
            }
        }
    }

    /// Closes the socket and waits for the warden to exit.
    pub async fn ended(mut self) {
        drop(self.hears);
        // This fails only if the process was already reaped.
        let _ = self.child.wait().await;
    }
}
