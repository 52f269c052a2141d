//! [`Driver`] runs the state machine of one QUIC connection in a task. [`Connection`], [`Sender`] and [`Receiver`] are
//! the handles that the listener uses.
//!
//! Only the task sends datagrams, so a handle that changes the state wakes the task. The task wakes the handles that
//! wait. Once the connection has failed, no handle waits. An idle connection holds no buffer.

use std::any::Any;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Instant;

use bytes::Bytes;
use palyra_quic::Broken;
use palyra_quic::close::Close;
use palyra_quic::frame::{Sink, Source};
use quinn_proto::{self as proto, ConnectionError, ConnectionEvent, ConnectionHandle};
use quinn_proto::{Dir, Event, FinishError, ReadError, StreamEvent, StreamId, Transmit, VarInt, WriteError};
use tokio::sync::Notify;

use super::endpoint::Endpoint;

/// The most datagrams that wait for one connection's task: a full receive window. Further ones are dropped.
const INBOX: usize = 2_048;

/// The state of one connection, shared by its task, its handles and the endpoint.
pub(super) struct Driver {
    state: Mutex<State>,
    inbox: Mutex<Vec<ConnectionEvent>>,
    work: Notify,
}

struct State {
    protocol: proto::Connection,
    is_established: bool,
    /// Why the connection has closed.
    error: Option<ConnectionError>,
    /// The waiting handles. A list is smaller than a map, and `quic.streams` bounds its length.
    waiting: Vec<(Wait, Waker)>,
}

/// The event that a handle waits for.
#[derive(Clone, Copy, PartialEq)]
enum Wait {
    /// The end of the handshake, or a new stream.
    Connection,
    Receiver(StreamId),
    Sender(StreamId),
}

/// The next action of a connection's task.
enum Step {
    Send(Transmit),
    Sleep(Option<Instant>),
    Exit,
}

impl State {
    fn take_waker(&mut self, wait: Wait) -> Option<Waker> {
        let at = self.waiting.iter().position(|(other, _)| *other == wait)?;
        Some(self.waiting.swap_remove(at).1)
    }

    fn fail(&mut self, error: ConnectionError) {
        self.error.get_or_insert(error);
        self.waiting.drain(..).for_each(|(_, waker)| waker.wake());
    }

    fn wake_handles(&mut self) {
        while let Some(event) = self.protocol.poll() {
            let wait = match event {
                Event::Connected => {
                    self.is_established = true;
                    Wait::Connection
                }
                Event::ConnectionLost { reason } => {
                    self.fail(reason);
                    continue;
                }
                Event::Stream(StreamEvent::Opened { .. }) => Wait::Connection,
                Event::Stream(StreamEvent::Readable { id }) => Wait::Receiver(id),
                Event::Stream(
                    StreamEvent::Writable { id }
                    | StreamEvent::Finished { id }
                    | StreamEvent::Stopped { id, .. },
                ) => Wait::Sender(id),
                _ => continue,
            };
            if let Some(waker) = self.take_waker(wait) {
                waker.wake();
            }
        }
    }
}

impl Driver {
    pub(super) fn new(protocol: proto::Connection) -> Arc<Driver> {
        Arc::new(Driver {
            state: Mutex::new(State {
                protocol,
                is_established: false,
                error: None,
                waiting: Vec::new(),
            }),
            inbox: Mutex::default(),
            work: Notify::new(),
        })
    }

    /// Spawns the connection's task, which runs until the connection has closed and drained.
    pub(super) fn start(self: Arc<Self>, endpoint: Arc<Endpoint>, handle: ConnectionHandle) -> Connection {
        tokio::spawn(Arc::clone(&self).run(endpoint, handle));
        Connection(self)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn inbox(&self) -> MutexGuard<'_, Vec<ConnectionEvent>> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a datagram for the connection's task.
    pub(super) fn deliver(&self, datagram: ConnectionEvent) {
        let mut inbox = self.inbox();
        if inbox.len() < INBOX {
            inbox.push(datagram);
        }
        drop(inbox);
        self.work.notify_one();
    }

    /// Closes the connection at once, unless it has closed already.
    pub(super) fn close(&self, code: VarInt, reason: &[u8]) {
        let mut state = self.state();
        if state.error.is_none() {
            let reason = Bytes::copy_from_slice(reason);
            state.protocol.close(Instant::now(), code, reason);
            state.fail(ConnectionError::LocallyClosed);
            self.work.notify_one();
        }
    }

    pub(super) async fn run(self: Arc<Self>, endpoint: Arc<Endpoint>, handle: ConnectionHandle) {
        let mut timer = pin!(tokio::time::sleep_until(tokio::time::Instant::now()));
        loop {
            let mut buffer = Vec::new();
            let deadline = match self.step(&endpoint, handle, &mut buffer) {
                Step::Send(transmit) => {
                    endpoint.send(&transmit, &buffer).await;
                    continue;
                }
                Step::Sleep(deadline) => deadline,
                Step::Exit => return,
            };
            drop(buffer);
            if let Some(deadline) = deadline {
                timer.as_mut().reset(deadline.into());
            }
            // `Notify` does not yield by itself, and a peer that keeps sending must not keep the thread.
            tokio::task::consume_budget().await;
            tokio::select! {
                biased;
                () = self.work.notified() => {}
                () = &mut timer, if deadline.is_some() => {}
            }
        }
    }

    /// Handles the received datagrams and expired timers, and writes the next datagrams into `buffer`.
    fn step(&self, endpoint: &Endpoint, handle: ConnectionHandle, buffer: &mut Vec<u8>) -> Step {
        let received = std::mem::take(&mut *self.inbox());
        let mut state = self.state();
        let protocol = &mut state.protocol;
        for datagram in received {
            protocol.handle_event(datagram);
        }
        let now = Instant::now();
        if protocol.poll_timeout().is_some_and(|deadline| deadline <= now) {
            protocol.handle_timeout(now);
        }
        let transmit = protocol.poll_transmit(now, endpoint.segments(), buffer);
        let is_drained = protocol.is_drained();
        while let Some(event) = protocol.poll_endpoint_events() {
            let is_last = event.is_drained();
            if let Some(answer) = endpoint.handle_event(handle, event) {
                protocol.handle_event(answer);
                self.work.notify_one();
            }
            // After the last event, the endpoint may give `handle` to another connection.
            if is_last {
                break;
            }
        }
        let deadline = protocol.poll_timeout();
        state.wake_handles();
        if is_drained {
            state.fail(ConnectionError::LocallyClosed);
            return Step::Exit;
        }
        transmit.map_or(Step::Sleep(deadline), Step::Send)
    }

    /// Calls `attempt` until it returns a value, and waits for `wait` in between. Fails if the connection closes first.
    fn until<T>(
        &self,
        wait: Wait,
        mut attempt: impl FnMut(&mut State) -> Option<T>,
    ) -> impl Future<Output = Result<T, ConnectionError>> {
        poll_fn(move |cx| {
            let mut state = self.state();
            if let Some(value) = attempt(&mut state) {
                return Poll::Ready(Ok(value));
            }
            if let Some(error) = &state.error {
                return Poll::Ready(Err(error.clone()));
            }
            state.take_waker(wait);
            state.waiting.push((wait, cx.waker().clone()));
            Poll::Pending
        })
    }
}

/// An accepted connection. Dropping it closes the connection.
pub(super) struct Connection(Arc<Driver>);

impl Connection {
    /// Waits for the end of the handshake.
    pub(super) async fn established(&self) -> Result<(), ConnectionError> {
        let done = |state: &mut State| state.is_established.then_some(());
        self.0.until(Wait::Connection, done).await
    }

    /// Returns the peer's certificate chain.
    pub(super) fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.0.state().protocol.crypto_session().peer_identity()
    }

    /// Waits for the peer's next stream. Cancel safe.
    pub(super) async fn accept(&self) -> Result<(Sender, Receiver), ConnectionError> {
        let opened = |state: &mut State| state.protocol.streams().accept(Dir::Bi);
        let id = self.0.until(Wait::Connection, opened).await?;
        let receiver = Receiver {
            driver: Arc::clone(&self.0),
            id,
        };
        let driver = Arc::clone(&self.0);
        Ok((Sender { driver, id }, receiver))
    }

    /// Sets the number of streams that the peer may have open.
    pub(super) fn allow_streams(&self, count: u32) {
        let mut state = self.0.state();
        state.protocol.set_max_concurrent_streams(Dir::Bi, count.into());
        self.0.work.notify_one();
    }

    /// Closes the connection at once. Data that the peer has not acknowledged is lost.
    pub(super) fn close(&self, code: VarInt, reason: &[u8]) {
        self.0.close(code, reason);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close(Close::Done.code(), b"");
    }
}

/// The sending half of a stream. Dropping it finishes the stream.
pub(super) struct Sender {
    driver: Arc<Driver>,
    id: StreamId,
}

impl Sink for Sender {
    async fn put(&mut self, bytes: Bytes) -> Result<(), Broken> {
        let (id, work, mut rest) = (self.id, &self.driver.work, [bytes]);
        let write = |state: &mut State| {
            while state.error.is_none() {
                match state.protocol.send_stream(id).write_chunks(&mut rest) {
                    Ok(_) => work.notify_one(),
                    Err(WriteError::Blocked) => break,
                    Err(_) => return Some(Err(Broken::Stream)),
                }
                if rest[0].is_empty() {
                    return Some(Ok(()));
                }
            }
            None
        };
        let written = self.driver.until(Wait::Sender(id), write).await;
        written.map_err(Broken::Connection)?
    }

    fn end(&mut self) {
        let mut state = self.driver.state();
        let mut stream = state.protocol.send_stream(self.id);
        // A stream that the peer has stopped is freed only by a reset. Other errors mean that it is closed already.
        if let Err(FinishError::Stopped(code)) = stream.finish() {
            let _ = stream.reset(code);
        }
        self.driver.work.notify_one();
    }

    async fn is_delivered(&mut self) -> bool {
        let id = self.id;
        let over = |state: &mut State| match state.protocol.send_stream(id).stopped() {
            Ok(stopped) => stopped.map(|_| false),
            Err(_) => Some(true),
        };
        self.driver.until(Wait::Sender(id), over).await == Ok(true)
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.end();
        self.driver.state().take_waker(Wait::Sender(self.id));
    }
}

/// The receiving half of a stream. Dropping it asks the peer to stop sending.
pub(super) struct Receiver {
    driver: Arc<Driver>,
    id: StreamId,
}

impl Source for Receiver {
    async fn chunk(&mut self, most: usize) -> Result<Option<Bytes>, Broken> {
        let (id, work) = (self.id, &self.driver.work);
        let read = |state: &mut State| {
            let mut stream = state.protocol.recv_stream(id);
            // The state machine forgets a stream once it has been read to its end.
            let Ok(mut chunks) = stream.read(true) else {
                return Some(Ok(None));
            };
            let next = chunks.next(most);
            if chunks.finalize().should_transmit() {
                work.notify_one();
            }
            match next {
                Ok(chunk) => Some(Ok(chunk.map(|chunk| chunk.bytes))),
                Err(ReadError::Blocked) => None,
                Err(ReadError::Reset(_)) => Some(Err(Broken::Stream)),
            }
        };
        let chunk = self.driver.until(Wait::Receiver(id), read).await;
        chunk.map_err(Broken::Connection)?
    }

    fn refuse(&mut self) {
        let mut state = self.driver.state();
        // An error only means that the stream is closed already.
        let _ = state.protocol.recv_stream(self.id).stop(Close::Done.code());
        self.driver.work.notify_one();
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.refuse();
        self.driver.state().take_waker(Wait::Receiver(self.id));
    }
}
