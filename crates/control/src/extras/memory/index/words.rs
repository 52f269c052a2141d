//! Splits text into the terms that recall matches.
//!
//! Case, accents and character width are folded, and English words are stemmed. Neighbouring parts of a compound such
//! as `web-1.example.com` also form a term of their own, so that `web-1` ranks above a text that has `web-2` and `1`.
//! Scripts that are written without spaces get the same treatment, with each character as a part.
//!
//! A [`Term`] is a hash, so the index holds no text.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use rust_stemmers::{Algorithm, Stemmer};
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;

/// The hash of a word, or of two joined words. The low 16 bits are zero, and leave room for a count.
pub(super) type Term = u64;
/// The bits of a [`Term`] that are free for a count.
pub(super) const COUNT: u64 = 0xFFFF;

/// The characters that join the parts of host names, addresses, paths and identifiers.
const JOINERS: [char; 6] = ['-', '_', '.', ':', '/', '@'];
/// Longer words are not stemmed. They are digests or encoded data, and the stemmer's time grows quadratically.
const STEMMED_MAX: usize = 40;
/// English words that a query ignores if it has others. BM25 alone would give them much weight in a small scope, where
/// `what` is rare. Words such as `not`, `up` and `down` are missing on purpose: they describe machines.
const STOP_WORDS: &str = "a about am an and are as at be been being but by can could did do does for from had has \
    have he her him his how i if in into is it its me my of on or our s she should so t than that the their them \
    then there these they this those to was we were what when where which who whom whose why will with would you your";

/// Returns the terms of an item's text, with repetitions, and its number of words.
pub(super) fn of_text(text: &str) -> (Vec<Term>, u32) {
    let (mut terms, mut words) = (Vec::new(), 0);
    split(&fold(text), &mut |term, word| {
        terms.push(term);
        words += u32::from(word.is_some());
    });
    (terms, words)
}

/// Returns the distinct terms of a query. The list is empty if the query has no letter or digit.
pub(super) fn of_query(query: &str) -> Vec<Term> {
    let (mut terms, mut common) = (Vec::new(), Vec::new());
    split(&fold(query), &mut |term, word| {
        if STOP_WORDS.split(' ').any(|stop| Some(stop) == word) {
            common.push(term);
        } else {
            terms.push(term);
        }
    });
    if terms.is_empty() {
        terms = common;
    }
    terms.sort_unstable();
    terms.dedup();
    terms
}

/// Converts text to lower case, and removes accents and invisible characters.
fn fold(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let mut folded = String::with_capacity(text.len());
    for letter in text.nfkd().flat_map(char::to_lowercase) {
        match letter {
            // Accents, and the optional vowels of Hebrew and Arabic. Other marks, as in Hindi, are part of a word.
            '\u{300}'..='\u{36F}' | '\u{591}'..='\u{5BD}' | '\u{5C1}'..='\u{5C2}' | '\u{64B}'..='\u{65F}' => {
            }
            // The soft hyphen, joiners, variation selectors and the byte order mark.
            '\u{AD}' | '\u{200C}'..='\u{200F}' | '\u{2060}' | '\u{FE00}'..='\u{FE0F}' | '\u{FEFF}' => {}
            '\u{2010}' => folded.push('-'),
            'ß' => folded.push_str("ss"),
            'æ' => folded.push_str("ae"),
            'œ' => folded.push_str("oe"),
            'ø' => folded.push('o'),
            'ł' => folded.push('l'),
            'đ' => folded.push('d'),
            'ı' => folded.push('i'),
            'ς' => folded.push('σ'),
            other => folded.push(other),
        }
    }
    // Decomposition has split Hangul syllables and voiced kana.
    folded.nfc().collect()
}

/// Whether the character belongs to a script that does not separate words, or their endings, with spaces.
fn is_unspaced(letter: char) -> bool {
    matches!(letter,
        '\u{E00}'..='\u{EFF}' | '\u{1000}'..='\u{109F}' | '\u{1780}'..='\u{17FF}' // Thai, Lao, Burmese, Khmer
        | '\u{3005}'..='\u{30FF}' | '\u{AC00}'..='\u{D7AF}' // kana, Hangul
        | '\u{3400}'..='\u{9FFF}' | '\u{F900}'..='\u{FAFF}' | '\u{20000}'..='\u{323AF}') // Han
}

fn is_letter(letter: char) -> bool {
    letter.is_alphanumeric() || (!letter.is_ascii() && is_combining_mark(letter))
}

/// Calls `emit` for each term of folded text. Its second argument is the word, or `None` for a pair of words.
fn split(mut rest: &str, emit: &mut dyn FnMut(Term, Option<&str>)) {
    let stemmer = Stemmer::create(Algorithm::English);
    let mut previous = None;
    while let Some((start, first)) = rest.char_indices().find(|(_, letter)| is_letter(*letter)) {
        let (gap, from_word) = rest.split_at(start);
        let end = if is_unspaced(first) {
            Some(first.len_utf8())
        } else {
            from_word.find(|letter| !is_letter(letter) || is_unspaced(letter))
        };
        let word;
        (word, rest) = from_word.split_at(end.unwrap_or(from_word.len()));
        let is_english = word.len() <= STEMMED_MAX && word.bytes().all(|byte| byte.is_ascii_lowercase());
        let term = hash(if is_english {
            stemmer.stem(word)
        } else {
            Cow::from(word)
        });
        emit(term, Some(word));
        if let Some(previous) = previous.filter(|_| gap.trim_matches(JOINERS).is_empty()) {
            emit(hash((previous, term)), None);
        }
        previous = Some(term);
    }
}

fn hash(value: impl Hash) -> Term {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish() & !COUNT
}
