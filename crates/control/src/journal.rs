//! The journal: read, followed, verified.
//!
//! Invariant: a follower that is too slow for the trimming is told what it missed, never silently skipped
//! ahead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use palyra_proto::common::v1::ReadInfo;
use palyra_proto::journal::v1 as wire;
use palyra_replica::FeedItem;
use palyra_state::access::Role;
use palyra_state::journal::{self, Cursor, Row, audience};
use palyra_state::{Id, Read, identity};

use crate::base::caller::{Answers, Caller, Origin};
use crate::base::convert;
use crate::base::error::Error;
use crate::base::limits::{NEWEST_ROWS, TAIL_ROWS};
use crate::components::lists;
use crate::control::Control;
use crate::events;

/// A part of the journal.
#[derive(Debug, Clone, PartialEq)]
struct TailPart {
    /// Rows in order.
    rows: Vec<Row>,
    /// Rows before this one were trimmed, and the reader has missed some.
    gap_first: Option<Cursor>,
    /// How fresh it is.
    read: ReadInfo,
}

/// A reader of the journal.
struct Tail {
    control: Control,
    origin: Origin,
    request: wire::TailRequest,
    at: Cursor,
    newest: VecDeque<Row>,
    feed: Option<palyra_replica::Feed>,
}

impl Control {
    /// Opens a reader.
    ///
    /// # Errors
    /// What a read can say.
    pub async fn tail(
        &self,
        origin: Origin,
        request: wire::TailRequest,
    ) -> Result<Answers<wire::TailResponse>, Error> {
        let (view, _) = self.read(request.read).await?;
        let mut newest = VecDeque::new();
        let at = match request.after {
            Some(after) => convert::cursor_of(after),
            None if request.last > 0 => {
                let rows = journal::last_rows(&view, (request.last as usize).min(NEWEST_ROWS));
                let end = rows
                    .last()
                    .map_or_else(|| journal::before_first(&view), Row::cursor);
                newest.extend(rows);
                end
            }
            None => journal::before_first(&view),
        };
        let tail = Tail {
            control: self.clone(),
            origin,
            request,
            at,
            newest,
            feed: None,
        };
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

    /// One page of the rows that match, as the caller's role may see them.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad query or page, and what a read can say.
    pub async fn list_rows(
        &self,
        caller: &Caller,
        request: wire::ListRowsRequest,
    ) -> Result<wire::ListRowsResponse, Error> {
        let sees_all = matches!(caller, Caller::Operator { role, .. } if *role > Role::Viewer);
        let (view, info) = self.read(request.read).await?;
        let search = move || lists::journal::search(&view, &request, !sees_all);
        let found = self.lists().in_turn(search).await?;
        Ok(wire::ListRowsResponse {
            names: device_names(&self.replica().view(), &found.rows),
            rows: found.rows.into_iter().map(events::wire::row).collect(),
            page: Some(found.page),
            read: Some(info),
            gap_first: found.gap_first.map(convert::cursor),
        })
    }

    /// Recomputes the chain over what this replica holds, and compares it with the chain's head in the state.
    ///
    /// # Errors
    /// What a read can say.
    pub async fn verify_journal(
        &self,
        _caller: &Caller,
        request: wire::VerifyRequest,
    ) -> Result<wire::VerifyResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        // Hashing 200,000 rows takes a good part of a second.
        let outcome = palyra_platform::blocking(move || journal::verify_all(&view)).await;
        let read = Some(info);
        Ok(match outcome {
            Ok(summary) => wire::VerifyResponse {
                intact: true,
                rows: summary.rows,
                first: Some(convert::cursor(summary.first)),
                last: Some(convert::cursor(summary.last)),
                head: summary.head.to_bytes().to_vec().into(),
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
    /// The next part; `None` at the end, which a following reader never reaches before this replica stops.
    async fn next(&mut self) -> Option<TailPart> {
        if !self.newest.is_empty() {
            let rows = self.newest.drain(..self.newest.len().min(TAIL_ROWS)).collect();
            return Some(self.part(rows, None));
        }
        loop {
            let view = self.control.replica().view();
            match journal::rows_after(&view, self.at, TAIL_ROWS) {
                journal::Rows::Gap { first } => {
                    self.at = journal::before_first(&view);
                    return Some(self.part(Vec::new(), Some(first)));
                }
                journal::Rows::Rows(rows) if !rows.is_empty() => {
                    self.at = rows.last().map_or(self.at, Row::cursor);
                    let part = self.part(rows, None);
                    if !part.rows.is_empty() {
                        return Some(part);
                    }
                }
                journal::Rows::Rows(_) if !self.request.follow => return None,
                journal::Rows::Rows(_) => self.wait_for_more().await?,
            }
        }
    }

    /// A part as the reader may see it now. A reader that was shut out meanwhile reads no further.
    fn response(&self, part: TailPart) -> Result<wire::TailResponse, Error> {
        let caller = self.control.admit_operator_local(&self.origin.peer)?;
        let sees_all = matches!(caller, Caller::Operator { role, .. } if role > Role::Viewer);
        let seen = |row: Row| if sees_all { row } else { audience::for_viewer(&row) };
        Ok(wire::TailResponse {
            rows: part.rows.into_iter().map(seen).map(events::wire::row).collect(),
            gap_first: part.gap_first.map(convert::cursor),
            read: Some(part.read),
        })
    }

    /// Waits until something follows; `None` when this replica stops.
    async fn wait_for_more(&mut self) -> Option<()> {
        let at = self.at;
        let feed = self.feed.get_or_insert_with(|| self.control.replica().feed(at));
        let mut stopping = self.control.stopping();
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => None,
            // The rows themselves are read from a view, so that both kinds of reading filter alike.
            item = feed.next() => {
                if let FeedItem::Gap { .. } = item? {
                    self.feed = None;
                }
                Some(())
            }
        }
    }

    fn part(&self, mut rows: Vec<Row>, gap_first: Option<Cursor>) -> TailPart {
        let options = &self.request;
        rows.retain(|row| {
            row.action.starts_with(&options.action_prefix)
                && (options.subject.is_empty() || row.subject == options.subject)
        });
        TailPart {
            rows,
            gap_first,
            read: self.control.read_info(self.at.index),
        }
    }
}

/// The names of the devices that rows mention, by id.
fn device_names(view: &dyn Read, rows: &[Row]) -> BTreeMap<String, String> {
    let texts = rows
        .iter()
        .flat_map(|row| row.detail.values().chain([&row.subject, &row.actor]));
    names_in(view, texts)
}

pub(crate) fn names_in<'a>(
    view: &dyn Read,
    texts: impl Iterator<Item = &'a String>,
) -> BTreeMap<String, String> {
    let ids: BTreeSet<Id> = texts
        .filter_map(|text| Id::parse(text.trim_start_matches("node/")))
        .collect();
    ids.into_iter()
        .filter_map(|id| Some((id.to_string(), identity::device(view, id)?.name)))
        .collect()
}
