//! [`Index`]: the words and vectors of one scope's items, and their ranking for a [`Query`].
//!
//! A search scans all items. It scores their words with BM25 and their vectors by cosine similarity, scales both to
//! 0..1, and takes the mean. There is no inverted index: see `docs/design/decisions/recall.md`.
//!
//! Invariant: the index keeps nothing but one entry per item, and computes all statistics during the search. So neither
//! another scope, nor a forgotten or expired item, can affect a score.

pub(crate) mod cache;
#[cfg(test)]
mod tests;
mod words;

use std::collections::BTreeMap;

use palyra_state::Id;

use self::words::{COUNT, Term};

/// How quickly the repetitions of a word stop adding to the BM25 score. This is the usual value.
const K1: f32 = 1.2;
/// How much BM25 discounts long items. This is the usual value.
const B: f32 = 0.75;

/// An embedding with one signed byte for each dimension. Only its direction has a meaning.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Vector {
    bytes: Box<[u8]>,
    length: f32,
}

impl Vector {
    /// Rounds an embedding to 8 bits. Returns `None` if it has no direction, or a number is not finite.
    pub(super) fn quantise(numbers: &[f64]) -> Option<Vector> {
        let largest = numbers
            .iter()
            .fold(0.0_f64, |most, number| most.max(number.abs()));
        if largest == 0.0 || !numbers.iter().all(|number| number.is_finite()) {
            return None;
        }
        let byte = |number: &f64| ((number / largest * 127.0).round() as i8).cast_unsigned();
        Some(Vector::from_bytes(&numbers.iter().map(byte).collect::<Vec<_>>()))
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Vector {
        Vector {
            length: (dot(bytes, bytes) as f32).sqrt(),
            bytes: bytes.into(),
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the cosine similarity, or `None` if the vectors cannot be compared.
    fn similarity(&self, other: &Vector) -> Option<f32> {
        let lengths = self.length * other.length;
        (self.bytes.len() == other.bytes.len() && lengths > 0.0)
            .then(|| dot(&self.bytes, &other.bytes) as f32 / lengths)
    }
}

/// The sum cannot overflow below 131,072 dimensions. Wrapping arithmetic lets the compiler use SIMD in every profile.
fn dot(left: &[u8], right: &[u8]) -> i32 {
    let product = |(a, b): (&u8, &u8)| i32::from(a.cast_signed()).wrapping_mul(b.cast_signed().into());
    left.iter().zip(right).map(product).fold(0, i32::wrapping_add)
}

/// The words of a query, and its vector if it was embedded.
#[derive(Debug)]
pub(super) struct Query {
    terms: Vec<Term>,
    pub(super) vector: Option<Vector>,
}

impl Query {
    pub(super) fn new(text: &str) -> Query {
        Query {
            terms: words::of_query(text),
            vector: None,
        }
    }

    pub(super) fn has_words(&self) -> bool {
        !self.terms.is_empty()
    }
}

/// The result of a search.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Ranking {
    /// The best items with their scores, best first. Among equal scores, the newest item is first.
    pub(super) hits: Vec<(Id, f32)>,
    /// The number of items that were searched.
    pub(super) items: usize,
    /// The number of items whose vector was compared with the query's.
    pub(super) compared: usize,
}

#[derive(Debug, PartialEq)]
struct Entry {
    /// The distinct terms in ascending order, each with its count in the low bits.
    terms: Box<[u64]>,
    /// A Bloom filter of the terms. It saves a cache miss for most items that lack a term.
    filter: [u64; 4],
    words: u32,
    expires_at: u64,
    vector: Vector,
}

/// Returns the position of a term's bit in [`Entry::filter`].
fn filter_bit(term: Term) -> (usize, u64) {
    ((term >> 62) as usize, 1 << (term >> 56 & 63))
}

impl Entry {
    /// Returns how often the item has the term.
    fn count(&self, term: Term) -> u64 {
        let (at, bit) = filter_bit(term);
        if self.filter[at] & bit == 0 {
            return 0;
        }
        let found = self.terms.binary_search_by_key(&term, |counted| counted & !COUNT);
        found.map_or(0, |at| self.terms[at] & COUNT)
    }
}

/// The searchable form of one scope's items.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Index {
    entries: BTreeMap<Id, Entry>,
}

impl Index {
    /// Adds an item without a vector. `expires_at` is a log time, or 0 for never.
    fn insert(&mut self, id: Id, text: &str, expires_at: u64) {
        let (mut terms, words) = words::of_text(text);
        terms.sort_unstable();
        let mut filter = [0; 4];
        for (at, bit) in terms.iter().copied().map(filter_bit) {
            filter[at] |= bit;
        }
        let counted = |run: &[Term]| run[0] | COUNT.min(run.len() as u64);
        let entry = Entry {
            terms: terms.chunk_by(Term::eq).map(counted).collect(),
            filter,
            words,
            expires_at,
            vector: Vector::default(),
        };
        self.entries.insert(id, entry);
    }

    fn set_vector(&mut self, id: Id, bytes: &[u8]) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.vector = Vector::from_bytes(bytes);
        }
    }

    /// Returns the `limit` best items among those that have not expired at the log time `now`.
    pub(super) fn search(&self, query: &Query, limit: usize, now: u64) -> Ranking {
        let is_live = |(_, entry): &(&Id, &Entry)| entry.expires_at == 0 || entry.expires_at > now;
        let (ids, entries): (Vec<Id>, Vec<&Entry>) = self.entries.iter().filter(is_live).unzip();
        let by_words = word_scores(&entries, &query.terms);
        let similarity = |entry: &&Entry| query.vector.as_ref()?.similarity(&entry.vector);
        let similarities: Vec<Option<f32>> = entries.iter().map(similarity).collect();
        let scale = Scale::of(&similarities);
        let hit = |at: usize| {
            let (words, similarity) = (by_words[at], similarities[at]);
            let is_match = words > 0.0 || similarity.is_some_and(|it| it > 0.0);
            is_match.then(|| (ids[at], scale.combine(words, similarity)))
        };
        let mut hits: Vec<_> = (0..ids.len()).filter_map(hit).collect();
        let best_first = |a: &(Id, f32), b: &(Id, f32)| b.1.total_cmp(&a.1).then_with(|| b.0.cmp(&a.0));
        if hits.len() > limit {
            hits.select_nth_unstable_by(limit, best_first);
            hits.truncate(limit);
        }
        hits.sort_unstable_by(best_first);
        Ranking {
            hits,
            items: ids.len(),
            compared: scale.count,
        }
    }
}

/// Returns the BM25 score of each entry, divided by the highest.
fn word_scores(entries: &[&Entry], terms: &[Term]) -> Vec<f32> {
    let (mut words, mut having) = (0, vec![0_u32; terms.len()]);
    for entry in entries {
        words += u64::from(entry.words);
        for (term, having) in terms.iter().zip(&mut having) {
            *having += u32::from(entry.count(*term) > 0);
        }
    }
    let items = entries.len() as f32;
    let mean_words = words.max(1) as f32 / items;
    // This form of the inverse document frequency stays positive for a word that most items have.
    let rarity = |having: &u32| ((items + 1.0) / (*having as f32 + 0.5)).ln();
    let weights: Vec<f32> = having.iter().map(rarity).collect();
    let score = |entry: &&Entry| {
        let damping = K1 * (1.0 - B + B * entry.words as f32 / mean_words);
        let part = |(term, weight): (&Term, &f32)| match entry.count(*term) {
            0 => 0.0,
            count => weight * count as f32 / (count as f32 + damping),
        };
        terms
            .iter()
            .zip(&weights)
            .map(part)
            .fold(0.0, |sum, part| sum + part)
    };
    let mut scores: Vec<f32> = entries.iter().map(score).collect();
    let best = scores.iter().copied().fold(f32::MIN_POSITIVE, f32::max);
    scores.iter_mut().for_each(|score| *score /= best);
    scores
}

/// The similarities between one query and a scope's vectors.
struct Scale {
    count: usize,
    lowest: f32,
    highest: f32,
    sum: f32,
}

impl Scale {
    fn of(similarities: &[Option<f32>]) -> Scale {
        let known = || similarities.iter().flatten().copied();
        Scale {
            count: known().count(),
            lowest: known().fold(f32::MAX, f32::min),
            highest: known().fold(f32::MIN, f32::max),
            sum: known().sum(),
        }
    }

    fn scaled(&self, similarity: f32) -> f32 {
        if self.highest > self.lowest {
            ((similarity - self.lowest) / (self.highest - self.lowest)).clamp(0.0, 1.0)
        } else {
            0.5
        }
    }

    /// Returns an item's final score.
    fn combine(&self, words: f32, similarity: Option<f32>) -> f32 {
        if self.count == 0 {
            return words;
        }
        // Counting a missing vector as 0 would bury a new item below unrelated old ones. Estimate its similarity from
        // its words instead: between the scope's mean for no match, and 1 for the best match.
        let estimate = || {
            let mean = self.scaled(self.sum / self.count as f32);
            mean + (1.0 - mean) * words
        };
        f32::midpoint(words, similarity.map_or_else(estimate, |it| self.scaled(it)))
    }
}
