//! Reads the journal ([`Follow`]), failing over between replicas. For a permanent event feed, see [`crate::Events`].
//!
//! Each row is delivered once and in order, because a new stream starts at the cursor of the last row. Rows that were
//! trimmed in the meantime are reported as a gap. Only one message is buffered, so a slow reader uses no extra memory.
//! The client does not verify the hash chain; the server does.

use std::collections::VecDeque;
use std::time::Duration;

use palyra_proto::common::v1::ReadInfo;
use palyra_proto::journal::v1::{Cursor, Row, TailRequest, TailResponse};
use tokio::time::timeout;

use super::journal;
use super::reconnect::{OpenOutcome, OpenStream, Reconnector};
use crate::client::Client;
use crate::error::{Error, Failure, classify};

/// An item of a journal feed, returned by [`Follow::next`].
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Journal rows, oldest first. Never empty.
    Rows(Vec<Row>),
    /// The reader missed rows, because the rows before this cursor were trimmed.
    Gap(Cursor),
    /// No replica can serve the feed, and the client keeps retrying. Reported once per outage.
    Lost {
        /// Why the last attempt to connect failed.
        cause: String,
    },
    /// The feed has resumed on a new connection.
    Moved {
        /// The `host:port` of the replica that now serves the feed.
        endpoint: String,
        /// Why the previous stream closed.
        cause: String,
    },
    /// The feed has reached the end of the journal, and the request did not set `follow`.
    End,
}

/// A feed of journal rows.
#[derive(Debug)]
pub struct Follow {
    reconnector: Reconnector,
    request: TailRequest,
    stream: Option<Box<OpenStream<TailResponse>>>,
    ready: VecDeque<Step>,
    ended: bool,
    read: Option<ReadInfo>,
}

/// Returns whether the first cursor comes before the second.
fn before(first: &Cursor, second: &Cursor) -> bool {
    (first.index, first.ordinal) < (second.index, second.ordinal)
}

impl Client {
    /// Reads the journal from the position in `request`. The feed fails once no replica has been reachable for
    /// `patience`. With `None`, it retries forever.
    #[must_use]
    pub fn follow(&self, request: TailRequest, patience: Option<Duration>) -> Follow {
        let request = TailRequest {
            read: Some(self.read_options()),
            ..request
        };
        let ready = VecDeque::new();
        Follow {
            reconnector: Reconnector::new(self.clone(), patience),
            request,
            stream: None,
            ready,
            ended: false,
            read: None,
        }
    }
}

impl Follow {
    /// Returns the next item of the feed. Cancel safe.
    ///
    /// # Errors
    /// Fails if a replica rejects the request, or with [`crate::Class::Unreachable`] when `patience` expires.
    pub async fn next(&mut self) -> Result<Step, Error> {
        loop {
            if let Some(step) = self.ready.pop_front() {
                return Ok(step);
            }
            if self.ended {
                return Ok(Step::End);
            }
            let Some(open) = &mut self.stream else {
                self.open().await?;
                continue;
            };
            // With `follow`, a feed may be idle for hours, and HTTP/2 pings detect a dead connection. Without it the
            // stream must make progress, so each message has a timeout.
            let patience = self.reconnector.patience().filter(|_| !self.request.follow);
            let message = match patience {
                Some(patience) => timeout(patience, open.stream.message()).await,
                None => Ok(open.stream.message().await),
            };
            match message {
                Ok(Ok(Some(answer))) => self.take(answer),
                Ok(Ok(None)) if !self.request.follow => self.ended = true,
                Ok(Ok(None)) => self.lose("the replica ended the stream".to_owned()).await,
                Err(_) => self.lose("no answer in time".to_owned()).await,
                Ok(Err(status)) => match classify(&status) {
                    Failure::Answered(error) if !error.retryable => return Err(error),
                    Failure::Answered(error) => self.lose(error.message).await,
                    Failure::Lost { cause, .. } => self.lose(cause).await,
                },
            }
        }
    }

    /// Returns the cursor after which the feed continues, or `None` if there is none yet.
    #[must_use]
    pub fn cursor(&self) -> Option<Cursor> {
        self.request.after
    }

    /// Returns the read metadata (log index, replica and staleness) of the last response, or `None` before the first.
    #[must_use]
    pub fn read(&self) -> Option<ReadInfo> {
        self.read
    }

    fn take(&mut self, answer: TailResponse) {
        self.read = answer.read.or(self.read);
        if let Some(first) = answer.gap_first {
            self.ready.push_back(Step::Gap(first));
        }
        let after = self.request.after;
        let mut rows = answer.rows;
        // A reopened stream may start slightly early, so drop the rows that were already delivered.
        rows.retain(|row| match (&after, &row.cursor) {
            (Some(after), Some(cursor)) => before(after, cursor),
            _ => true,
        });
        if let Some(cursor) = rows.last().and_then(|row| row.cursor) {
            self.request.after = Some(cursor);
            self.request.last = 0;
        }
        if !rows.is_empty() {
            self.reconnector.reset_backoff();
            self.ready.push_back(Step::Rows(rows));
        }
    }

    /// Discards the broken stream, so that the next call reconnects.
    async fn lose(&mut self, cause: String) {
        if let Some(open) = self.stream.take() {
            self.reconnector.lose(open, cause).await;
        }
    }

    /// Makes one attempt to open the stream at some replica.
    async fn open(&mut self) -> Result<(), Error> {
        let request = self.request.clone();
        let tried = self
            .reconnector
            .open(|channel| async move { journal(channel).tail(request).await })
            .await?;
        match tried {
            OpenOutcome::Open { open, cause } => {
                if let Some(cause) = cause {
                    let endpoint = open.endpoint.clone();
                    self.ready.push_back(Step::Moved { endpoint, cause });
                }
                self.stream = Some(open);
            }
            OpenOutcome::Lost { cause } => self.ready.push_back(Step::Lost { cause }),
            OpenOutcome::Again => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::{ConnectOptions, enrol_recording};
    use crate::error::Class;
    use crate::pool::{Endpoints, Pool};
    use palyra_pki::tls::SeenServer;

    fn follow(request: TailRequest) -> Follow {
        let tls = enrol_recording(SeenServer::new()).unwrap();
        let pool = Pool::new(
            &Endpoints::parse("127.0.0.1:1").unwrap(),
            tls,
            ConnectOptions::default(),
        );
        Client::over(pool).follow(request, Some(Duration::ZERO))
    }

    fn row(index: u64, ordinal: u32) -> Row {
        Row {
            cursor: Some(Cursor { index, ordinal }),
            ..Row::default()
        }
    }

    #[tokio::test]
    async fn journal_feed_delivers_each_row_only_once() {
        let mut feed = follow(TailRequest {
            follow: true,
            last: 5,
            ..TailRequest::default()
        });
        feed.take(TailResponse {
            rows: vec![row(3, 0), row(3, 1)],
            ..TailResponse::default()
        });
        assert_eq!(feed.cursor(), Some(Cursor { index: 3, ordinal: 1 }));
        assert_eq!(feed.request.last, 0, "`last` counts only until there is a cursor");
        feed.take(TailResponse {
            rows: vec![row(3, 1)],
            ..TailResponse::default()
        });
        feed.take(TailResponse {
            rows: vec![row(3, 1), row(4, 0)],
            ..TailResponse::default()
        });
        assert_eq!(feed.next().await.unwrap(), Step::Rows(vec![row(3, 0), row(3, 1)]));
        assert_eq!(feed.next().await.unwrap(), Step::Rows(vec![row(4, 0)]));
    }

    #[tokio::test]
    async fn journal_feed_reports_a_gap_before_the_rows_that_follow_it() {
        let mut feed = follow(TailRequest {
            follow: true,
            ..TailRequest::default()
        });
        let first = Cursor { index: 9, ordinal: 0 };
        feed.take(TailResponse {
            rows: vec![row(9, 0)],
            gap_first: Some(first),
            ..TailResponse::default()
        });
        assert_eq!(feed.next().await.unwrap(), Step::Gap(first));
        assert!(matches!(feed.next().await.unwrap(), Step::Rows(_)));
    }

    #[tokio::test]
    async fn journal_feed_fails_when_no_replica_is_reachable_in_time() {
        let error = follow(TailRequest::default()).next().await.unwrap_err();
        assert_eq!(error.class, Class::Unreachable);
    }
}
