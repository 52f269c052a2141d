//! Searches for a linearization with the Wing and Gong algorithm and Lowe's memoisation; see [`search`].
//!
//! An operation with an unknown outcome may be placed anywhere after its call, or left out. The search succeeds when
//! all other operations are placed.
//!
//! The search iterates over a linked list and never recurses. Reaching a limit gives *unknown*, never valid. Any order
//! that it returns is accepted by [`crate::witness::walk`].

use std::collections::HashSet;

use crate::linear::{Item, Model};

/// Limits at which the search gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of operations on one object.
    pub ops: usize,
    /// Maximum number of operations with unknown outcomes. Each doubles the search space.
    pub optional: usize,
    /// Maximum number of model steps.
    pub steps: u64,
    /// Approximate maximum size of the memo table, in bytes.
    pub memo: usize,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Search {
    /// A linearization exists.
    Found {
        /// Indexes of the operations in linearization order. Optional operations without effect are omitted.
        order: Vec<usize>,
        /// Number of model steps taken.
        steps: u64,
    },
    /// No linearization exists.
    None {
        /// The longest valid prefix that was found.
        longest: Vec<usize>,
        /// The operation that had to come next, but that the model did not accept after the longest prefix.
        stuck: usize,
        /// Number of model steps taken.
        steps: u64,
    },
    /// A limit was reached.
    Unknown {
        /// A description of the limit that was reached.
        why: String,
    },
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            ops: 300,
            optional: 12,
            steps: 4_000_000,
            memo: 256 << 20,
        }
    }
}

/// Searches for an order of the operations that the model accepts.
#[must_use]
pub fn search<M: Model>(model: &M, items: &[Item<M::Call>], limits: Limits) -> Search {
    let optional = items.iter().filter(|item| item.optional).count();
    let too_many = |what: &str, count: usize, most: usize| Search::Unknown {
        why: format!("{count} {what}, and a search of more than {most} would not end"),
    };
    if items.len() > limits.ops {
        return too_many("operations", items.len(), limits.ops);
    }
    if optional > limits.optional {
        return too_many("operations of unknown outcome", optional, limits.optional);
    }
    Run::new(model, items, limits).run()
}

/// A position in the circular event list. 0 is both the head and the end.
type Place = usize;

/// An element of the event list: the call or the return of an operation.
#[derive(Clone, Copy)]
struct Entry {
    item: usize,
    is_call: bool,
    /// For a call, the position of its return, if any.
    end: Option<Place>,
}

struct Run<'a, M: Model> {
    model: &'a M,
    items: &'a [Item<M::Call>],
    limits: Limits,
    entries: Vec<Entry>,
    next: Vec<Place>,
    before: Vec<Place>,
    /// Number of required operations that are not placed yet.
    missing: usize,
    state: M::State,
    placed: Vec<u64>,
    stack: Vec<(Place, M::State)>,
    memo: HashSet<(Vec<u64>, M::State)>,
    steps: u64,
    longest: Vec<usize>,
    stuck: usize,
}

impl<'a, M: Model> Run<'a, M> {
    fn new(model: &'a M, items: &'a [Item<M::Call>], limits: Limits) -> Self {
        let mut events: Vec<(u64, bool, usize)> = Vec::new();
        for (at, item) in items.iter().enumerate() {
            events.push((item.start, true, at));
            if !item.optional {
                events.push((item.stop.unwrap_or(u64::MAX), false, at));
            }
        }
        events.sort_by_key(|(index, is_call, at)| (*index, !*is_call, *at));
        let head = Entry {
            item: usize::MAX,
            is_call: false,
            end: None,
        };
        let mut entries = vec![head];
        let mut calls = vec![0; items.len()];
        for (_, is_call, item) in events {
            if is_call {
                calls[item] = entries.len();
            } else {
                let end = entries.len();
                entries[calls[item]].end = Some(end);
            }
            entries.push(Entry {
                item,
                is_call,
                end: None,
            });
        }
        let count = entries.len();
        Run {
            model,
            items,
            limits,
            entries,
            next: (0..count).map(|at| (at + 1) % count).collect(),
            before: (0..count).map(|at| (at + count - 1) % count).collect(),
            missing: items.iter().filter(|item| !item.optional).count(),
            state: model.initial(),
            placed: vec![0; items.len().div_ceil(64)],
            stack: Vec::new(),
            memo: HashSet::new(),
            steps: 0,
            longest: Vec::new(),
            stuck: 0,
        }
    }

    fn run(mut self) -> Search {
        let mut at = self.next[0];
        while self.missing > 0 {
            let entry = self.entries[at];
            if at != 0 && entry.is_call {
                if self.steps >= self.limits.steps {
                    return Search::Unknown {
                        why: format!("{} steps of search did not suffice", self.limits.steps),
                    };
                }
                if self.memo.len().saturating_mul(self.weight()) >= self.limits.memo {
                    return Search::Unknown {
                        why: format!("{} bytes of memo did not suffice", self.limits.memo),
                    };
                }
                at = self.try_place(at, entry.item);
                continue;
            }
            // An unplaced operation has returned, or the list has ended, so backtrack.
            if at != 0 && self.stack.len() >= self.longest.len() {
                self.stuck = entry.item;
                self.longest = self.order();
            }
            let Some((undo, state)) = self.stack.pop() else {
                return Search::None {
                    longest: self.longest,
                    stuck: self.stuck,
                    steps: self.steps,
                };
            };
            self.state = state;
            self.flip(self.entries[undo].item);
            self.put_back(undo);
            at = self.next[undo];
        }
        Search::Found {
            order: self.order(),
            steps: self.steps,
        }
    }

    /// Appends the operation at `at` to the order, if the model accepts it and the state is new. Returns the next
    /// position.
    fn try_place(&mut self, at: Place, item: usize) -> Place {
        self.steps += 1;
        let Some(after) = self.model.step(&self.state, &self.items[item].call) else {
            return self.next[at];
        };
        self.flip(item);
        if !self.memo.insert((self.placed.clone(), after.clone())) {
            self.flip(item);
            return self.next[at];
        }
        let before = std::mem::replace(&mut self.state, after);
        self.stack.push((at, before));
        self.take_out(at);
        self.next[0]
    }

    /// Approximate size of one memo entry, in bytes.
    fn weight(&self) -> usize {
        self.placed.len() * 8 + size_of::<(Vec<u64>, M::State)>() + 16
    }

    fn order(&self) -> Vec<usize> {
        self.stack.iter().map(|(at, _)| self.entries[*at].item).collect()
    }

    fn flip(&mut self, item: usize) {
        self.placed[item / 64] ^= 1 << (item % 64);
    }

    fn take_out(&mut self, call: Place) {
        self.unlink(call);
        if let Some(end) = self.entries[call].end {
            self.unlink(end);
            self.missing -= 1;
        }
    }

    fn put_back(&mut self, call: Place) {
        if let Some(end) = self.entries[call].end {
            self.link(end);
            self.missing += 1;
        }
        self.link(call);
    }

    fn unlink(&mut self, at: Place) {
        let (before, next) = (self.before[at], self.next[at]);
        self.next[before] = next;
        self.before[next] = before;
    }

    fn link(&mut self, at: Place) {
        let (before, next) = (self.before[at], self.next[at]);
        self.next[before] = at;
        self.before[next] = at;
    }
}
