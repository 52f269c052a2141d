//! Handlers that tail, list and verify the journal.
//!
//! If rows are trimmed before a slow reader gets them, the reader is told of the gap. Rows are never skipped silently.

mod denied;
pub(crate) mod retention;

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;

use palyra_proto::common::v1::ReadInfo;
use palyra_proto::journal::v1 as wire;
use palyra_replica::FeedItem;
use palyra_state::journal::{self, Cursor, Row, audience};
use palyra_state::rights::permissions::READ;
use palyra_state::{Digest, Read, meta, tables};

use crate::base::caller::Access;
use crate::base::caller::{Answers, Caller, Origin};
use crate::base::convert;
use crate::base::error::Error;
use crate::base::limits::{NEWEST_ROWS, TAIL_ROWS};
use crate::base::viewer::is_viewer;
use crate::components::lists;
use crate::control::Control;
use crate::domains::events;

/// One batch of a journal tail.
#[derive(Debug, Clone, PartialEq)]
struct TailPart {
    /// Rows in order.
    rows: Vec<Row>,
    /// Set if the reader missed trimmed rows: the cursor from which the journal is complete.
    gap_first: Option<Cursor>,
    /// How fresh this replica's state is.
    read: ReadInfo,
}

/// A reader of the journal.
struct Tail {
    control: Control,
    origin: Origin,
    request: wire::TailRequest,
    subjects: BTreeSet<String>,
    at: Cursor,
    /// The end of the last gap that was reported to the reader.
    warned: Cursor,
    newest: VecDeque<Row>,
    /// A gap among the rows of `newest` that is not reported yet.
    gap_first: Option<Cursor>,
    feed: Option<palyra_replica::Feed>,
}

impl Control {
    /// Streams journal rows, and keeps following the journal if the request asks for that.
    pub async fn tail(
        &self,
        origin: Origin,
        request: wire::TailRequest,
    ) -> Result<Answers<wire::TailResponse>, Error> {
        let (view, _) = self.read(request.read).await?;
        lists::journal::check_prefixes(&request.action_prefix)?;
        let mut tail = Tail {
            control: self.clone(),
            origin,
            at: request
                .after
                .map_or_else(|| events::beginning(&view.whole()), convert::cursor_of),
            request,
            subjects: BTreeSet::new(),
            warned: Cursor::default(),
            newest: VecDeque::new(),
            gap_first: None,
            feed: None,
        };
        if tail.request.last > 0 || !tail.request.subject.is_empty() {
            tail = self.lists().in_turn(move || tail.prepare(&view)).await?;
        }
        Ok(Box::pin(futures::stream::try_unfold(
            tail,
            |mut tail| async move {
                let Some(part) = tail.next().await else {
                    return Ok(None);
                };
                Ok(Some((tail.response(part)?, tail)))
            },
        )))
    }

    /// Returns one page of matching rows, redacted for viewers. Fails with [`Error::Invalid`] for a bad query or page.
    pub async fn list_rows(
        &self,
        caller: &Caller,
        request: wire::ListRowsRequest,
    ) -> Result<wire::ListRowsResponse, Error> {
        let sees_all = !is_viewer(caller);
        let (view, info) = self.read(request.read).await?;
        let notable = self.lists().notable.clone();
        let search = move || lists::journal::search(&view, &request, !sees_all, &notable);
        let found = self.lists().in_turn(search).await?;
        let mut rows: Vec<wire::Row> = found.rows.into_iter().map(events::wire::row).collect();
        Ok(wire::ListRowsResponse {
            names: events::wire::add_names(&self.replica().view(), &mut rows),
            titles: events::wire::titles(&self.replica().view(), &rows),
            rows,
            filters_applied: true,
            page: Some(found.page),
            read: Some(info),
            gap_first: found.gap_first.map(convert::cursor),
        })
    }

    /// Recomputes the hash chain over this replica's rows, and compares it with the chain's head in the state.
    pub async fn verify_journal(
        &self,
        _caller: &Caller,
        request: wire::VerifyRequest,
    ) -> Result<wire::VerifyResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        // Run on a blocking thread, because hashing 200,000 rows takes hundreds of milliseconds.
        let outcome = self.lists().in_turn(move || journal::verify_all(&view)).await;
        let read = Some(info);
        Ok(match outcome {
            Ok(summary) => wire::VerifyResponse {
                intact: true,
                rows: summary.rows,
                first: Some(convert::cursor(summary.first)),
                last: Some(convert::cursor(summary.last)),
                head: summary.head.to_bytes().to_vec().into(),
                audit_head: match summary.audit_head {
                    Digest::ZERO => bytes::Bytes::new(),
                    head => head.to_bytes().to_vec().into(),
                },
                broken_at: None,
                problem: String::new(),
                read,
            },
            Err(broken) => wire::VerifyResponse {
                intact: false,
                broken_at: Some(convert::cursor(broken.cursor)),
                problem: broken.to_string(),
                read,
                ..wire::VerifyResponse::default()
            },
        })
    }
}

impl Tail {
    /// Resolves the subject filter and, if requested, finds the last matching rows. May scan the whole journal.
    fn prepare(mut self, view: &dyn Read) -> Result<Tail, Error> {
        self.subjects = lists::journal::names(view, "subject", std::slice::from_ref(&self.request.subject))?;
        let view = view.whole();
        let count = (self.request.last as usize).min(NEWEST_ROWS);
        if count == 0 || self.request.after.is_some() {
            return Ok(self);
        }
        let (from, to) = (tables::JOURNAL.key(0u64), tables::JOURNAL.key(u64::MAX));
        view.scan_rev(&from, &to, &mut |_, value| {
            let row = tables::JOURNAL.decode(value);
            if self.wants(&row) {
                self.newest.push_front(row);
            }
            if self.newest.len() < count {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        let reach = self
            .newest
            .front()
            .filter(|_| self.newest.len() == count)
            .map(Row::cursor);
        self.gap_first = lists::journal::gap(view, &self.request.action_prefix, reach, 0);
        self.at = meta(view).journal_last;
        Ok(self)
    }

    fn wants(&self, row: &Row) -> bool {
        journal::has_prefix(&row.action, &self.request.action_prefix)
            && palyra_state::teams::may_see_row(self.control.teams(), row)
            && lists::journal::is_about(row, &self.subjects, self.request.exact_subject)
    }

    /// Returns the next batch, or `None` at the end. In follow mode the end comes only when this replica stops.
    async fn next(&mut self) -> Option<TailPart> {
        if !self.newest.is_empty() || self.gap_first.is_some() {
            let gap_first = self.gap_first.take();
            let rows = self.newest.drain(..self.newest.len().min(TAIL_ROWS)).collect();
            return Some(self.part(rows, gap_first));
        }
        loop {
            let prefixes = &self.request.action_prefix;
            let next = events::read_on(
                &self.control.replica().view().whole(),
                &mut self.at,
                &mut self.warned,
                prefixes,
            );
            match next {
                journal::Rows::Gap { first } => return Some(self.part(Vec::new(), Some(first))),
                journal::Rows::Rows(rows) if !rows.is_empty() => {
                    self.at = rows.last().map_or(self.at, Row::cursor);
                    let part = self.part(rows, None);
                    if !part.rows.is_empty() {
                        return Some(part);
                    }
                    // Yield, so that a long scan over rows that do not match does not hog the thread.
                    tokio::task::yield_now().await;
                }
                journal::Rows::Rows(_) if !self.request.follow => return None,
                journal::Rows::Rows(_) => self.wait_for_more().await?,
            }
        }
    }

    /// Authorises the reader again and redacts the batch for its role. A revoked reader gets an error.
    fn response(&self, part: TailPart) -> Result<wire::TailResponse, Error> {
        let caller = Caller::of(&self.control.authorise(&self.origin.peer, Access::view(READ))?);
        self.control.check_teams(&caller)?;
        let sees_all = !is_viewer(&caller);
        let seen = |row: Row| if sees_all { row } else { audience::for_viewer(&row) };
        let mut rows: Vec<wire::Row> = part.rows.into_iter().map(seen).map(events::wire::row).collect();
        events::wire::add_names(&self.control.replica().view(), &mut rows);
        Ok(wire::TailResponse {
            rows,
            gap_first: part.gap_first.map(convert::cursor),
            read: Some(part.read),
        })
    }

    /// Waits for new rows. Returns `None` if this replica stops.
    async fn wait_for_more(&mut self) -> Option<()> {
        let at = self.at;
        let feed = self.feed.get_or_insert_with(|| self.control.replica().feed(at));
        let mut stopping = self.control.stopping();
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => None,
            // The feed only wakes this task. Rows are read from a view, so that old and new rows are filtered alike.
            item = feed.next() => {
                if let FeedItem::Gap { .. } = item? {
                    self.feed = None;
                }
                Some(())
            }
        }
    }

    fn part(&self, mut rows: Vec<Row>, gap_first: Option<Cursor>) -> TailPart {
        rows.retain(|row| self.wants(row));
        TailPart {
            rows,
            gap_first,
            read: self.control.read_info(self.at.index),
        }
    }
}
