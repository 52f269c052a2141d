//! Test helpers that check the layout rules of list tables. Each list's test passes rows of realistic length.

use std::collections::BTreeSet;

use palyra_client::ids::is_ulid;
use unicode_width::UnicodeWidthStr;

use super::table::Style;
use super::{Format, Out, Record, Source};

/// The default width of a terminal.
const TERMINAL: usize = 80;

/// A sample id that ends with the character `last`.
pub(crate) fn id(last: char) -> String {
    format!("01J9ZKWM3V3BQ0YH5B7RF4X2C{last}")
}

/// A printer for a pipe (`None`), or for a terminal that is `room` columns wide.
pub(crate) fn out(format: Format, room: Option<usize>) -> Out {
    Out {
        format,
        style: Style {
            wide: format == Format::Wide,
            color: false,
            room,
        },
    }
}

/// Checks that the table fits a terminal, and that pipes, `-o wide` and `-o name` show untruncated values.
pub(crate) fn list<T: Record>(items: &[T], now_ms: u64) {
    assert!(!items.is_empty(), "a list without rows shows nothing");
    let render = |format, room| {
        let text = out(format, room)
            .render_list(items, Source::default(), now_ms)
            .unwrap();
        text.lines().map(str::to_owned).collect::<Vec<String>>()
    };
    for line in render(Format::Table, Some(TERMINAL)) {
        assert!(line.width() <= TERMINAL, "wider than a terminal: {line}");
    }
    let titles: BTreeSet<&str> = T::columns().iter().map(|column| column.title).collect();
    assert_eq!(titles.len(), T::COLUMNS.len(), "a title stands twice: {titles:?}");
    let (piped, wide, names) = (
        render(Format::Table, None),
        render(Format::Wide, Some(TERMINAL)),
        render(Format::Name, Some(TERMINAL)),
    );
    assert_eq!(
        names.iter().collect::<BTreeSet<_>>().len(),
        items.len(),
        "{names:?}"
    );
    for (at, item) in items.iter().enumerate() {
        let cells = item.cells(now_ms);
        assert_eq!(cells.len(), T::COLUMNS.len(), "{cells:?}");
        assert!(!is_ulid(&cells[0]), "names come first: {cells:?}");
        for (cell, column) in cells.iter().zip(T::columns()) {
            assert!(
                wide[at + 1].contains(cell.trim()),
                "{} is cut: {}",
                column.title,
                wide[at + 1]
            );
            assert!(
                column.wide || piped[at + 1].contains(cell.trim()),
                "{} is cut",
                column.title
            );
        }
        let name = &names[at];
        assert!(
            !name.is_empty() && cells.iter().any(|cell| cell.contains(name)),
            "{name} is not shown: {cells:?}"
        );
    }
}
