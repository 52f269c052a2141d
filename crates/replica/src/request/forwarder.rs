//! [`Forwarder`] sends a follower's commands to the leader in batches, over one stream per presumed leader.
//!
//! The caller chooses the leader and handles retries and deadlines. Responses to cancelled callers are dropped.
//! Invariant: a command fails as lost only if it was written to the stream and had no response when the stream closed.
//! A command that was never written had no effect. Each task exits with its stream; the next command starts a new one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use crate::MutexExt;
use crate::net::links::Links;
use crate::net::peer::{Bodies, Lane, PeerError};

/// Maximum number of commands in one message.
pub(crate) const FRAME_COMMANDS: usize = 256;
/// A message accepts no more commands once it holds this many bytes.
const FRAME_BYTES: usize = 1024 * 1024;
/// Messages queued for the transport. While the queue is full, commands accumulate for the next message.
const FRAMES: usize = 2;
/// Timeout for opening a stream.
const OPEN: Duration = Duration::from_secs(2);
/// A stream is closed after being idle for this long.
const IDLE: Duration = Duration::from_secs(30);

/// The leader's response to one command, or the transport error.
type Outcome = Result<wire::ProposeResponse, PeerError>;

/// A command to forward, and the channel for its response.
struct QueuedCommand {
    envelope: Bytes,
    traceparent: String,
    answer: oneshot::Sender<Outcome>,
}

/// Forwards commands to other replicas, with one queue and one task per destination.
pub(crate) struct Forwarder {
    links: Arc<Links>,
    queues: Mutex<BTreeMap<u64, mpsc::UnboundedSender<QueuedCommand>>>,
}

impl Forwarder {
    pub(crate) fn new(links: Arc<Links>) -> Forwarder {
        Forwarder {
            links,
            queues: Mutex::default(),
        }
    }

    /// Forwards a command to replica `to` and waits for the response. The caller must apply a timeout.
    pub(crate) async fn deliver(&self, to: u64, envelope: Bytes, traceparent: String) -> Outcome {
        let (answer, outcome) = oneshot::channel();
        self.hand_over(
            to,
            QueuedCommand {
                envelope,
                traceparent,
                answer,
            },
        );
        outcome
            .await
            .unwrap_or_else(|_| Err(PeerError::Lost(format!("the stream to replica {to} was closed"))))
    }

    fn hand_over(&self, to: u64, command: QueuedCommand) {
        let mut queues = self.queues.locked();
        let command = match queues.get(&to) {
            Some(queue) => match queue.send(command) {
                Ok(()) => return,
                Err(mpsc::error::SendError(back)) => back,
            },
            None => command,
        };
        let (queue, commands) = mpsc::unbounded_channel();
        platform::spawn(run(Arc::clone(&self.links), to, commands)).detach();
        // The send fails only if the task has exited, and then the caller gets `PeerError::Lost`.
        let _ = queue.send(command);
        queues.insert(to, queue);
    }
}

/// The state of one open forwarding stream.
struct ForwardStream {
    to: u64,
    links: Arc<Links>,
    /// Commands queued for the next message.
    waiting: Vec<QueuedCommand>,
    /// Response channels of the commands that were sent, by command number.
    sent: BTreeMap<u64, oneshot::Sender<Outcome>>,
    next: u64,
}

/// The forwarding task for one destination. Opens a stream and exits when it closes.
async fn run(links: Arc<Links>, to: u64, mut commands: mpsc::UnboundedReceiver<QueuedCommand>) {
    let (frames, outgoing) = mpsc::channel(FRAMES);
    let outgoing = futures::stream::unfold(outgoing, |mut frames| async move {
        frames.recv().await.map(|frame| (frame, frames))
    });
    let opening = links.transport.stream(to, Lane::Forward, outgoing.boxed());
    let opened = match platform::timeout(OPEN, opening).await {
        Ok(opened) => opened,
        Err(_) => Err(PeerError::Unreachable(format!("replica {to} does not answer"))),
    };
    let why = match opened {
        Ok(mut answers) => {
            let mut stream = ForwardStream {
                to,
                links,
                waiting: Vec::new(),
                sent: BTreeMap::new(),
                next: 0,
            };
            let why = stream.go(&mut commands, &frames, &mut answers).await;
            for (_, answer) in std::mem::take(&mut stream.sent) {
                let _ = answer.send(Err(PeerError::Lost(why.clone())));
            }
            let unsent = PeerError::Unreachable(why);
            refuse(stream.waiting, &unsent);
            unsent
        }
        Err(error) => error,
    };
    commands.close();
    let mut left = Vec::new();
    while let Ok(command) = commands.try_recv() {
        left.push(command);
    }
    refuse(left, &why);
}

fn refuse(commands: Vec<QueuedCommand>, why: &PeerError) {
    for command in commands {
        // The caller may have been cancelled.
        let _ = command.answer.send(Err(why.clone()));
    }
}

impl ForwardStream {
    /// Forwards commands until the stream closes or is idle. Returns the reason for stopping.
    async fn go(
        &mut self,
        commands: &mut mpsc::UnboundedReceiver<QueuedCommand>,
        frames: &mpsc::Sender<Bytes>,
        answers: &mut Bodies,
    ) -> String {
        let mut last_used = platform::now();
        loop {
            let room = FRAME_COMMANDS.saturating_sub(self.waiting.len());
            tokio::select! {
                biased;
                body = answers.next() => match body {
                    Some(Ok(body)) => if let Err(why) = self.settle(body) { return why },
                    Some(Err(error)) => return error.to_string(),
                    None => return format!("replica {} ended the stream", self.to),
                },
                permit = frames.reserve(), if !self.waiting.is_empty() => match permit {
                    Ok(permit) => {
                        let (frame, sent) = next_frame(&self.links, self.to, &mut self.waiting, &mut self.next);
                        // The leader may receive these commands from now on, so any later failure is reported as
                        // `Lost`.
                        if !sent.is_empty() {
                            self.sent.extend(sent);
                            permit.send(frame);
                        }
                    }
                    Err(_) => return format!("the stream to replica {} was closed", self.to),
                },
                count = commands.recv_many(&mut self.waiting, room), if room > 0 => {
                    if count == 0 {
                        return "the replica has stopped".to_owned();
                    }
                    last_used = platform::now();
                }
                () = platform::sleep(IDLE) => {
                    self.sent.retain(|_, answer| !answer.is_closed());
                    if self.sent.is_empty() && last_used.elapsed() >= IDLE {
                        return "the stream was idle".to_owned();
                    }
                }
            }
        }
    }

    /// Decodes a batch of responses and passes each to its caller.
    fn settle(&mut self, body: Bytes) -> Result<(), String> {
        let reply = wire::ForwardReply::decode(body)
            .map_err(|error| format!("cannot decode the response of replica {}: {error}", self.to))?;
        for answer in reply.answers {
            let waiter = self.sent.remove(&answer.number);
            if let (Some(waiter), Some(response)) = (waiter, answer.response) {
                let _ = waiter.send(Ok(response));
            }
        }
        Ok(())
    }
}

type Sent = Vec<(u64, oneshot::Sender<Outcome>)>;

/// Builds one message from as many queued commands as fit, skipping those whose callers were cancelled.
fn next_frame(links: &Links, to: u64, waiting: &mut Vec<QueuedCommand>, next: &mut u64) -> (Bytes, Sent) {
    let mut bytes = 0;
    let fits = waiting.iter().take_while(|command| {
        let fits = bytes < FRAME_BYTES;
        bytes += command.envelope.len();
        fits
    });
    let count = fits.count();
    let mut request = wire::ForwardRequest {
        origin: Some(links.origin(to)),
        commands: Vec::with_capacity(count),
    };
    let mut sent = Vec::with_capacity(count);
    for command in waiting
        .drain(..count)
        .filter(|command| !command.answer.is_closed())
    {
        *next += 1;
        request.commands.push(wire::Forwarded {
            number: *next,
            envelope: command.envelope,
            traceparent: command.traceparent,
        });
        sent.push((*next, command.answer));
    }
    (request.encode_to_vec().into(), sent)
}
