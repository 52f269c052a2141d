//! Tests of the tokeniser and the ranking. `notes.txt` has the sample items, and queries with their expected best hit.

use super::*;

const NOTES: &str = include_str!("notes.txt");

pub(super) fn id(number: usize) -> Id {
    Id::from_bytes((number as u128).to_be_bytes())
}

/// A seeded generator of numbers below a bound.
pub(super) fn generator(mut state: u64) -> impl FnMut(usize) -> usize {
    move |below| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % below
    }
}

fn index_of(texts: &[&str]) -> Index {
    let mut index = Index::default();
    for (number, text) in texts.iter().enumerate() {
        index.insert(id(number), text, 0);
    }
    index
}

fn order(index: &Index, query: &Query) -> Vec<Id> {
    index.search(query, 10, 0).hits.iter().map(|hit| hit.0).collect()
}

fn vector(numbers: &[f64]) -> Vector {
    Vector::quantise(numbers).unwrap()
}

fn hybrid(text: &str, numbers: &[f64]) -> Query {
    Query {
        vector: Some(vector(numbers)),
        ..Query::new(text)
    }
}

#[test]
fn each_sample_query_finds_its_note_first() {
    let rows: Vec<(&str, &str)> = NOTES.lines().filter_map(|line| line.split_once(" <= ")).collect();
    assert!(rows.len() >= 50);
    let index = index_of(&rows.iter().map(|row| row.0).collect::<Vec<_>>());
    for (number, (note, queries)) in rows.iter().enumerate() {
        for query in queries.split(" | ") {
            let hits = index.search(&Query::new(query), 2, 0).hits;
            assert_eq!(
                hits.first(),
                Some(&(id(number), 1.0)),
                "{query:?} should find {note:?}"
            );
            assert!(hits.get(1).is_none_or(|next| next.1 < 1.0), "{query:?} has a tie");
        }
    }
    assert_eq!(order(&index, &Query::new("what is the zeppelin")), []);
}

#[test]
fn query_without_letters_or_digits_has_no_words() {
    for text in ["", " \r\n", "?! -- *", "\u{FEFF}", "🔥", "\u{301}"] {
        assert!(!Query::new(text).has_words(), "{text:?}");
    }
    assert!(Query::new("to be").has_words());
}

#[test]
fn terms_do_not_depend_on_case_normal_form_or_line_ends() {
    use unicode_normalization::UnicodeNormalization as _;
    let pieces: Vec<&str> = "web|Disks|1|-|.|::| | |\n|é|İ|ß|ΟΣ|ς|Ø|\
            東|が|한|कि|ไม้|Ａ|ﬁ|\u{301}|\u{FEFF}|\0|🔥|'|’|e2300"
        .split('|')
        .collect();
    let mut random = generator(1);
    for _ in 0..2_000 {
        let text: String = (0..random(12)).map(|_| pieces[random(pieces.len())]).collect();
        let terms = words::of_text(&text);
        for other in [
            text.to_uppercase(),
            text.to_lowercase(),
            text.nfd().collect(),
            text.nfc().collect(),
            format!("\u{FEFF}{}\r\n", text.replace('\n', "\r\n")),
        ] {
            assert_eq!(words::of_text(&other), terms, "{text:?} and {other:?}");
        }
        let query = Query::new(&text);
        let expected = Vec::from_iter(query.has_words().then(|| id(0)));
        assert_eq!(order(&index_of(&[&text]), &query), expected, "{text:?}");
    }
}

#[test]
fn rare_words_repetitions_and_short_items_rank_higher() {
    let best = |texts: &[&str], query| order(&index_of(texts), &Query::new(query))[0];
    assert_eq!(best(&["raid", "disk", "disk"], "disk raid"), id(0));
    assert_eq!(best(&["disk disk fan", "disk fan fan"], "disk"), id(0));
    assert_eq!(best(&["disk", "disk fan fan"], "disk"), id(0));
    assert_eq!(
        best(&["disk", "disk"], "disk"),
        id(1),
        "the newer item wins a tie"
    );
}

#[test]
fn vectors_add_items_that_share_no_word_with_the_query() {
    let mut index = index_of(&["disk full", "no space left", "disk brakes", "lunch"]);
    for (number, numbers) in [[1.0, 0.1], [1.0, 0.0], [0.1, 1.0], [-1.0, 0.2]]
        .iter()
        .enumerate()
    {
        index.set_vector(id(number), vector(numbers).bytes());
    }
    assert_eq!(order(&index, &Query::new("disk")), [2, 0].map(id));
    assert_eq!(order(&index, &hybrid("disk", &[9.0, 0.0])), [0, 2, 1].map(id));
}

#[test]
fn item_without_a_comparable_vector_is_ranked_by_its_words() {
    let mut index = index_of(&["disk of the mail server", "backup", "disk full", "lunch", "fan"]);
    index.set_vector(id(0), vector(&[1.0, 0.0]).bytes());
    index.set_vector(id(1), vector(&[0.1, 1.0]).bytes());
    index.set_vector(id(4), vector(&[1.0, 0.0, 0.0]).bytes());
    let query = hybrid("disk full", &[1.0, 0.0]);
    assert_eq!(order(&index, &query), [2, 0, 1].map(id));
    assert_eq!(index.search(&query, 1, 0).compared, 2);
}

#[test]
fn expired_item_affects_no_score() {
    let (mut index, query) = (index_of(&["disk full", "fan"]), Query::new("disk fan"));
    let before = index.search(&query, 10, 7);
    index.insert(id(2), "disk", 7);
    assert_ne!(index.search(&query, 10, 6), before);
    assert_eq!(index.search(&query, 10, 7), before);
}

#[test]
fn quantising_keeps_the_direction_and_refuses_unusable_numbers() {
    for numbers in [&[][..], &[0.0, 0.0], &[1.0, f64::NAN], &[f64::INFINITY]] {
        assert_eq!(Vector::quantise(numbers), None);
    }
    let similarity = vector(&[3e-300, -4e-300]).similarity(&vector(&[4e300, -3e300]));
    assert!((similarity.unwrap() - 0.96).abs() < 0.005);
}
