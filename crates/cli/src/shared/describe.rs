//! `describe` for the nouns whose list already has every field of an object.

use palyra_client::{Class, wall_ms};

use super::failure::{Failure, Result};
use super::output::{Out, Record, Source};

/// Finds the object that the user named. Names ignore case, as they do in the cluster.
pub(crate) fn find<'a, T>(noun: &str, name: &str, all: &'a [T], key: impl Fn(&T) -> String) -> Result<&'a T> {
    let found = all.iter().find(|one| key(one).eq_ignore_ascii_case(name.trim()));
    found.ok_or_else(|| {
        let cause = format!("there is no {noun} {name:?}");
        Failure::local(Class::NotFound, cause, format!("run `palyra {noun} ls`"))
    })
}

/// Prints one row of a list, with a line for each column.
pub(crate) fn row<T: Record>(out: Out, noun: &str, name: &str, all: &[T], source: Source) -> Result {
    let found = find(noun, name, all, T::key)?;
    let titles = Vec::from_iter(T::columns().iter().map(|column| column.title.to_lowercase()));
    let facts = titles.iter().map(String::as_str).zip(found.cells(wall_ms()));
    out.one(found, source, &Vec::from_iter(facts))
}
