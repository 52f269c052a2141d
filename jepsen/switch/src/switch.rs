//! A [`Switch`] runs and controls the thread that moves frames between TAP devices.
//!
//! Only that thread touches the devices. It never holds the engine's lock during I/O, and a rule change wakes it at
//! once. If a device fails unexpectedly, the thread exits and [`Switch::health`] reports why, so that a harness failure
//! is not mistaken for a verdict.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::eventfd::{EfdFlags, EventFd};

use crate::engine::{Counters, Delivery, Engine, Port};
use crate::rule::Rule;
use crate::tap::{FRAME_MAX, Tap};

/// Maximum number of frames read from one device before moving to the next.
const BATCH: usize = 64;

struct Shared {
    engine: Mutex<Engine>,
    taps: Mutex<Vec<Arc<Tap>>>,
    wake: EventFd,
    stop: AtomicBool,
    refused: AtomicU64,
    failure: Mutex<Option<String>>,
    epoch: Instant,
}

/// A running switch. Dropping it stops the thread and removes its devices.
pub struct Switch {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Switch {
    /// Starts the thread, without devices. The seed determines the random faults, but not thread timing.
    ///
    /// # Errors
    /// The system is out of file descriptors or threads.
    pub fn start(seed: u64) -> io::Result<Switch> {
        let shared = Arc::new(Shared {
            engine: Mutex::new(Engine::new(seed)),
            taps: Mutex::new(Vec::new()),
            wake: EventFd::from_flags(EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC)?,
            stop: AtomicBool::new(false),
            refused: AtomicU64::new(0),
            failure: Mutex::new(None),
            epoch: Instant::now(),
        });
        let theirs = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("switch".to_owned());
        let thread = thread.spawn(move || {
            // Reduce the timer slack, because by default Linux may delay a thread's timers by 50 microseconds.
            let _ = nix::sys::prctl::set_timerslack(1);
            if let Err(error) = theirs.forward() {
                *lock(&theirs.failure) = Some(error.to_string());
            }
        })?;
        Ok(Switch {
            shared,
            thread: Some(thread),
        })
    }

    /// Attaches a device and returns its port. Ports are numbered in order of attachment.
    pub fn attach(&self, tap: Tap) -> Port {
        let mut taps = lock(&self.shared.taps);
        taps.push(Arc::new(tap));
        let port = lock(&self.shared.engine).attach();
        drop(taps);
        self.wake();
        port
    }

    /// Sets the rule of a directed link, from now on.
    ///
    /// # Errors
    /// See [`Engine::set`].
    pub fn set(&self, from: Port, to: Port, rule: Rule) -> Result<(), String> {
        lock(&self.shared.engine).set(from, to, rule)?;
        self.wake();
        Ok(())
    }

    /// The rule of a directed link.
    #[must_use]
    pub fn rule(&self, from: Port, to: Port) -> Rule {
        lock(&self.shared.engine).rule(from, to)
    }

    /// Returns the frame statistics of a directed link.
    #[must_use]
    pub fn counters(&self, from: Port, to: Port) -> Counters {
        lock(&self.shared.engine).counters(from, to)
    }

    /// Returns the frame statistics summed over all links.
    #[must_use]
    pub fn total(&self) -> Counters {
        lock(&self.shared.engine).total()
    }

    /// Returns the number of frames that devices rejected, because a device was down or full or a frame was malformed.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.shared.refused.load(Ordering::Relaxed)
    }

    /// Checks that the switch's thread is still running.
    ///
    /// # Errors
    /// The reason why the thread exited.
    pub fn health(&self) -> Result<(), String> {
        match lock(&self.shared.failure).as_ref() {
            Some(why) => Err(format!("the switch has ended: {why}")),
            None if self.thread.as_ref().is_some_and(JoinHandle::is_finished) => {
                Err("the switch has ended: its thread has panicked".to_owned())
            }
            None => Ok(()),
        }
    }

    fn wake(&self) {
        // Ignore EAGAIN: a saturated eventfd is already readable.
        let _ = self.shared.wake.write(1);
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Release);
        self.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn forward(&self) -> io::Result<()> {
        let mut frames = Frames::new();
        let mut due = Vec::with_capacity(BATCH);
        while !self.stop.load(Ordering::Acquire) {
            let taps = lock(&self.taps).clone();
            self.deliver(&taps, &mut due)?;
            for port in self.readable(&taps)? {
                frames.fill(&taps[port])?;
                let mut engine = lock(&self.engine);
                let now = self.now();
                frames.each(|frame| engine.accept(now, port, frame));
            }
        }
        Ok(())
    }

    /// Sends all due frames, in batches.
    fn deliver(&self, taps: &[Arc<Tap>], due: &mut Vec<Delivery>) -> io::Result<()> {
        loop {
            {
                let mut engine = lock(&self.engine);
                let now = self.now();
                due.extend(std::iter::from_fn(|| engine.take(now)).take(BATCH));
            }
            if due.is_empty() {
                return Ok(());
            }
            for delivery in due.drain(..) {
                let taken = match taps.get(delivery.to) {
                    Some(tap) => tap.send(&delivery.frame)?,
                    None => false,
                };
                self.refused.fetch_add(u64::from(!taken), Ordering::Relaxed);
            }
        }
    }

    /// Waits for incoming frames, a rule change or the next due time. Returns the readable ports.
    fn readable(&self, taps: &[Arc<Tap>]) -> io::Result<Vec<Port>> {
        let next = lock(&self.engine).next_due();
        let timeout = next.map(|due| Duration::from_nanos(due.saturating_sub(self.now())).into());
        let mut files: Vec<PollFd<'_>> = vec![PollFd::new(self.wake.as_fd(), PollFlags::POLLIN)];
        files.extend(taps.iter().map(|tap| PollFd::new(tap.as_fd(), PollFlags::POLLIN)));
        match ppoll(&mut files, timeout, None) {
            Ok(_) => {}
            Err(Errno::EINTR) => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        }
        let ready = |file: &PollFd<'_>| {
            file.revents()
                .is_some_and(|events| events.contains(PollFlags::POLLIN))
        };
        if ready(&files[0]) {
            let _ = self.wake.read();
        }
        let ports = files[1..].iter().enumerate().filter(|(_, file)| ready(file));
        Ok(ports.map(|(port, _)| port).collect())
    }
}

/// Reusable buffers for one batch of frames.
struct Frames {
    buffers: Vec<[u8; FRAME_MAX]>,
    lengths: Vec<usize>,
}

impl Frames {
    fn new() -> Self {
        Frames {
            buffers: vec![[0; FRAME_MAX]; BATCH],
            lengths: Vec::with_capacity(BATCH),
        }
    }

    fn fill(&mut self, tap: &Tap) -> io::Result<()> {
        self.lengths.clear();
        while self.lengths.len() < BATCH {
            match tap.receive(&mut self.buffers[self.lengths.len()])? {
                Some(length) => self.lengths.push(length),
                None => break,
            }
        }
        Ok(())
    }

    fn each(&self, mut take: impl FnMut(&[u8])) {
        for (buffer, length) in self.buffers.iter().zip(&self.lengths) {
            take(&buffer[..*length]);
        }
    }
}
