//! Draws tables with aligned columns, and sanitises text for the terminal.
//!
//! Control characters in cells are replaced, so a node's name cannot break a row or control the terminal. Colour codes
//! do not count towards a cell's width. Only free text is truncated to fit a terminal, never an id.
//!
//! On a terminal, an id is shortened to the shortest suffix that distinguishes it: ULIDs from the same time share a
//! prefix and end in random characters. Commands accept such suffixes (`app::short_ids`).

use std::collections::BTreeSet;

use palyra_client::ids::is_ulid;
use unicode_width::UnicodeWidthStr;

/// The minimum width of a truncated free-text column.
const TEXT_MIN: usize = 10;
/// The length of a full ULID.
const ID_LEN: usize = 26;
/// The minimum length of a displayed id suffix. Its 30 bits make collisions among ten thousand ids rare.
pub const ID_MIN: usize = 6;

/// A column of a table.
#[derive(Debug, Clone, Copy)]
pub struct Column {
    /// The column's header, in capitals.
    pub title: &'static str,
    /// Whether the column is shown only with `-o wide`.
    pub wide: bool,
    /// Whether the column holds free text, which is truncated if the terminal is too narrow.
    pub text: bool,
    /// Whether a list shows this wide column without `-o wide` too, if a row has a value in it.
    pub if_filled: bool,
}

impl Column {
    /// Returns this column, marked to be shown only with `-o wide`.
    pub const fn wide(self) -> Column {
        Column { wide: true, ..self }
    }

    /// Returns this column, marked to be shown with `-o wide` and in a list that has a value for it.
    pub const fn if_filled(self) -> Column {
        Column {
            if_filled: true,
            ..self.wide()
        }
    }

    /// Pairs the column with the function that fills its cell from a row and the current time in milliseconds.
    pub const fn cell<T>(self, cell: fn(&T, u64) -> String) -> Field<T> {
        Field { column: self, cell }
    }
}

/// A column of a table of `T`, with the function that fills its cell.
pub struct Field<T> {
    column: Column,
    cell: fn(&T, u64) -> String,
}

pub(crate) fn columns<T>(fields: &[Field<T>]) -> Vec<Column> {
    fields.iter().map(|field| field.column).collect()
}

pub(crate) fn cells<T>(fields: &[Field<T>], row: &T, now_ms: u64) -> Vec<String> {
    fields.iter().map(|field| (field.cell)(row, now_ms)).collect()
}

/// The value as text, or `-` if there is none.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// `text` after `prefix`, or nothing if `text` is empty.
pub fn prefixed(prefix: &str, text: &str) -> String {
    if text.is_empty() {
        String::new()
    } else {
        format!("{prefix}{text}")
    }
}

/// The name of a resource, or its id if it has no name.
pub fn name_or_id<'a>(name: &'a str, id: &'a str) -> &'a str {
    if name.is_empty() { id } else { name }
}

/// A flag as the cell `yes` or `no`.
pub fn yes_no(flag: bool) -> String {
    if flag { "yes" } else { "no" }.to_owned()
}

/// A column that is always shown.
pub const fn column(title: &'static str) -> Column {
    Column {
        title,
        wide: false,
        text: false,
        if_filled: false,
    }
}

/// A column of free text.
pub const fn text(title: &'static str) -> Column {
    Column {
        text: true,
        ..column(title)
    }
}

/// A column that `-o wide` adds.
pub const fn wide(title: &'static str) -> Column {
    column(title).wide()
}

/// How a table is drawn.
#[derive(Debug, Clone, Copy)]
pub struct Style {
    /// Whether wide columns are shown.
    pub wide: bool,
    /// Whether state names are coloured.
    pub color: bool,
    /// The terminal's width. Nothing is truncated if this is `None` or `wide` is set.
    pub room: Option<usize>,
}

/// Draws the rows, with a header if `titles` is set. Columns have the same width with or without the header, so that
/// later rows line up with the first.
pub fn draw(columns: &[Column], rows: &[Vec<String>], style: Style, titles: bool) -> String {
    draw_on(columns, rows, style, titles, &mut Vec::new())
}

/// Like [`draw`], but continues a table. `widths` holds the column widths so far, which only grow.
pub fn draw_on(
    columns: &[Column],
    rows: &[Vec<String>],
    style: Style,
    titles: bool,
    widths: &mut Vec<usize>,
) -> String {
    let shown: Vec<usize> = (0..columns.len())
        .filter(|&at| style.wide || !columns[at].wide)
        .collect();
    let mut clean: Vec<Vec<String>> = rows
        .iter()
        .map(|row| {
            shown
                .iter()
                .map(|&at| printable(row.get(at).map_or("", |cell| cell)))
                .collect()
        })
        .collect();
    if style.room.is_some() && !style.wide {
        shorten_ids(&mut clean);
    }
    widths.resize(shown.len(), 0);
    for (width, &at) in widths.iter_mut().zip(&shown) {
        *width = (*width).max(columns[at].title.width());
    }
    for row in &clean {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.width());
        }
    }
    let mut widths = widths.clone();
    if let Some(room) = style.room.filter(|_| !style.wide) {
        let texts: Vec<usize> = (0..shown.len()).filter(|&at| columns[shown[at]].text).collect();
        let least: Vec<usize> = shown
            .iter()
            .map(|&at| columns[at].title.width().max(TEXT_MIN))
            .collect();
        squeeze(&mut widths, &texts, &least, room);
        for row in &mut clean {
            for &at in &texts {
                cut(&mut row[at], widths[at]);
            }
        }
    }
    let mut out = String::new();
    if titles {
        let heads: Vec<String> = shown.iter().map(|&at| columns[at].title.to_owned()).collect();
        push_line(&mut out, &heads, &widths, |_| None);
    }
    for row in &clean {
        push_line(&mut out, row, &widths, |cell| {
            if style.color { tone(cell) } else { None }
        });
    }
    out
}

/// Shortens each id to a suffix that is unique in its column. Ids inside longer text get the minimum suffix.
fn shorten_ids(rows: &mut [Vec<String>]) {
    for cell in rows.iter_mut().flatten().filter(|cell| cell.len() > ID_LEN) {
        *cell = with_short_ids(cell);
    }
    let columns = rows.first().map_or(0, Vec::len);
    for at in 0..columns {
        let mut ids: Vec<&mut String> = rows
            .iter_mut()
            .filter_map(|row| row.get_mut(at))
            .filter(|cell| is_ulid(cell))
            .collect();
        let all: BTreeSet<String> = ids.iter().map(|id| (**id).clone()).collect();
        let length = id_end(&all);
        for id in &mut ids {
            id.drain(..id.len() - length);
        }
    }
}

/// The shortest suffix length that distinguishes all these ids.
pub fn id_end(ids: &BTreeSet<String>) -> usize {
    let ends = |length: usize| {
        ids.iter()
            .map(move |id| id.get(id.len().saturating_sub(length)..))
    };
    (ID_MIN..ID_LEN)
        .find(|&length| ends(length).collect::<BTreeSet<_>>().len() == ids.len())
        .unwrap_or(ID_LEN)
}

/// Returns the last six characters of a ULID. Any other text is returned unchanged.
pub fn short_id(id: &str) -> &str {
    if is_ulid(id) { &id[id.len() - ID_MIN..] } else { id }
}

fn with_short_ids(text: &str) -> String {
    let is_other = |c: char| !c.is_ascii_alphanumeric();
    let short = |part: &str| {
        let word = part.trim_end_matches(is_other);
        [short_id(word), &part[word.len()..]].concat()
    };
    text.split_inclusive(is_other).map(short).collect()
}

/// Narrows the free-text columns until the table fits, widest first, but not below `least`.
fn squeeze(widths: &mut [usize], texts: &[usize], least: &[usize], room: usize) {
    let gaps = 2 * widths.len().saturating_sub(1);
    loop {
        let excess = (widths.iter().sum::<usize>() + gaps).saturating_sub(room);
        let cuttable = texts.iter().copied().filter(|&at| widths[at] > least[at]);
        let Some(at) = cuttable.max_by_key(|&at| widths[at]).filter(|_| excess > 0) else {
            return;
        };
        let next = texts
            .iter()
            .filter(|&&other| other != at)
            .map(|&other| widths[other])
            .max();
        let floor = next.unwrap_or(0).min(widths[at] - 1).max(least[at]);
        widths[at] = floor.max(widths[at].saturating_sub(excess));
    }
}

/// Truncates `text` to `width`, ending it with an ellipsis.
pub fn cut(text: &mut String, width: usize) {
    if text.width() <= width {
        return;
    }
    while text.width() + 1 > width {
        if text.pop().is_none() {
            break;
        }
    }
    text.push('\u{2026}');
}

fn push_line(
    out: &mut String,
    cells: &[String],
    widths: &[usize],
    tone: impl Fn(&str) -> Option<&'static str>,
) {
    let last = cells.len().saturating_sub(1);
    for (at, (cell, width)) in cells.iter().zip(widths).enumerate() {
        match tone(cell) {
            Some(code) => out.push_str(&format!("\x1b[{code}m{cell}\x1b[0m")),
            None => out.push_str(cell),
        }
        if at < last {
            let padding = width.saturating_sub(cell.width()) + 2;
            out.extend(std::iter::repeat_n(' ', padding));
        }
    }
    while out.ends_with(' ') {
        out.pop();
    }
    out.push('\n');
}

/// Formats one record as aligned `label  value` lines. Pairs with an empty value are omitted.
pub fn facts(pairs: &[(&str, String)]) -> String {
    let pairs: Vec<&(&str, String)> = pairs.iter().filter(|(_, value)| !value.is_empty()).collect();
    let width = pairs.iter().map(|(label, _)| label.width()).max().unwrap_or(0);
    let mut out = String::new();
    for (label, value) in pairs {
        let mut lines = value.lines();
        out.push_str(&format!(
            "{label:width$}  {}\n",
            printable(lines.next().unwrap_or(""))
        ));
        for line in lines {
            out.push_str(&format!("{:width$}  {}\n", "", printable(line)));
        }
    }
    out
}

/// Replaces all control characters, including newlines. Returns `-` for empty text.
pub(crate) fn printable(text: &str) -> String {
    if text.is_empty() {
        return "-".to_owned();
    }
    text.chars()
        .map(|c| if is_unsafe(c) { REPLACED } else { c })
        .collect()
}

/// Replaces the characters that could control a terminal. Newlines are kept.
pub fn harmless(text: &str) -> String {
    let safe = |c: char| c == '\n' || !is_unsafe(c);
    text.chars().map(|c| if safe(c) { c } else { REPLACED }).collect()
}

/// Like [`harmless`], but keeps tabs too.
pub fn harmless_with_tabs(text: &str) -> String {
    text.split('\t').map(harmless).collect::<Vec<_>>().join("\t")
}

/// Escapes the characters that could control a terminal. They occur only in strings, so the JSON value is unchanged.
pub fn harmless_json(json: String) -> String {
    // JSON already escapes all ASCII control characters except DEL.
    let special = |c: char| is_unsafe(c) && c != '\n';
    if !json.contains(special) {
        return json;
    }
    let mut out = String::with_capacity(json.len() + 16);
    for c in json.chars() {
        if special(c) {
            out.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            out.push(c);
        }
    }
    out
}

/// The replacement for an unsafe character.
const REPLACED: char = '\u{fffd}';

/// Whether `c` is a control character, a Unicode line separator or a bidirectional text control.
pub(crate) fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The ANSI colour code for a state name.
fn tone(word: &str) -> Option<&'static str> {
    match word {
        "online" | "voter" | "leader" | "trusted" | "active" | "approved" | "completed" | "succeeded"
        | "open" => Some("32"),
        "offline" | "revoked" | "unreachable" | "failed" | "timed_out" | "session_lost" | "burned" => {
            Some("31")
        }
        "pending_approval"
        | "queued"
        | "dispatched"
        | "awaiting_local_mediation"
        | "joining"
        | "learner"
        | "candidate" => Some("33"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column] = &[column("ID"), wide("NOTE"), column("STATUS")];
    const PLAIN: Style = Style {
        wide: false,
        color: false,
        room: None,
    };

    fn row(cells: [&str; 3]) -> Vec<String> {
        cells.map(str::to_owned).to_vec()
    }

    #[test]
    fn table_hides_extra_columns_unless_wide_output_is_requested() {
        let rows = [row(["a", "x", "online"]), row(["long-id", "y", ""])];
        assert_eq!(
            draw(COLUMNS, &rows, PLAIN, true),
            "ID       STATUS\na        online\nlong-id  -\n"
        );
        let drawn = draw(COLUMNS, &rows, Style { wide: true, ..PLAIN }, false);
        assert_eq!(drawn, "a        x     online\nlong-id  y     -\n");
    }

    #[test]
    fn untrusted_text_in_a_table_cannot_control_the_terminal() {
        let rows = [row(["\x1b[2Jx\ny", "", "\u{202e}z"])];
        let drawn = draw(COLUMNS, &rows, PLAIN, false);
        assert_eq!(drawn.lines().count(), 1);
        assert!(
            !drawn.contains('\x1b') && !drawn.contains('\u{202e}'),
            "{drawn:?}"
        );
    }

    #[test]
    fn colour_does_not_affect_table_alignment() {
        let columns = [column("STATUS"), column("ID")];
        let rows = [
            vec!["online".to_owned(), "a".to_owned()],
            vec!["x".to_owned(), "b".to_owned()],
        ];
        let drawn = draw(&columns, &rows, Style { color: true, ..PLAIN }, false);
        assert_eq!(drawn, "\x1b[32monline\x1b[0m  a\nx       b\n");
    }

    #[test]
    fn record_details_omit_lines_with_empty_values() {
        assert_eq!(
            facts(&[
                ("id", "1".to_owned()),
                ("x", String::new()),
                ("name", "n".to_owned())
            ]),
            "id    1\nname  n\n"
        );
    }

    #[test]
    fn double_width_characters_keep_columns_aligned() {
        let rows = [row(["\u{65e5}\u{672c}", "", "a"]), row(["xy", "", "b"])];
        assert_eq!(
            draw(COLUMNS, &rows, PLAIN, false),
            "\u{65e5}\u{672c}  a\nxy    b\n"
        );
    }

    #[test]
    fn rows_added_to_a_table_align_with_earlier_rows() {
        let mut widths = Vec::new();
        let first = draw_on(COLUMNS, &[row(["a-long-one", "", "x"])], PLAIN, true, &mut widths);
        let second = draw_on(COLUMNS, &[row(["b", "", "y"])], PLAIN, false, &mut widths);
        assert_eq!(second, "b           y\n");
        assert_eq!(first.find("STATUS"), second.find('y'));
    }

    #[test]
    fn table_on_a_terminal_shortens_ids_to_unique_suffixes() {
        let columns = [column("ID"), wide("OF"), text("NODE")];
        let rows = [
            row(["01ARZ3NDEKTSV4RRFFQ69G5FAV", "", "01ARZ3NDEKTSV4RRFFQ69G5FAV"]),
            row(["01ARZ3NDEKTSV4RRFFQ79G5FAV", "", "web-1"]),
        ];
        let on = |room, wide| {
            let style = Style { room, wide, ..PLAIN };
            draw(&columns, &rows, style, false)
        };
        // Two different ids with the same suffix need a longer one. A repeated id would not.
        assert_eq!(on(Some(80), false), "69G5FAV  9G5FAV\n79G5FAV  web-1\n");
        assert!(on(None, false).contains("01ARZ3NDEKTSV4RRFFQ69G5FAV  01ARZ3"));
        assert!(on(Some(80), true).contains("01ARZ3NDEKTSV4RRFFQ79G5FAV"));
        assert_eq!(short_id("01ARZ3NDEKTSV4RRFFQ69G5FAV"), "9G5FAV");
        assert_eq!(short_id("web-1"), "web-1");
        assert_eq!(
            with_short_ids("node/01ARZ3NDEKTSV4RRFFQ69G5FAV, é"),
            "node/9G5FAV, é"
        );
    }

    #[test]
    fn table_on_a_narrow_terminal_truncates_text_but_not_ids() {
        let columns = [column("ID"), text("NAME"), text("WHY")];
        let rows = [row([
            "0123456789-123456789-12345",
            "a-name-of-some-length",
            "a reason that is much longer than that",
        ])];
        let narrow = |room| {
            draw(
                &columns,
                &rows,
                Style {
                    room: Some(room),
                    ..PLAIN
                },
                false,
            )
        };
        let fits = narrow(75);
        assert_eq!(fits.trim_end().width(), 75, "{fits}");
        assert!(
            fits.contains("a-name-of-some-length") && fits.contains('\u{2026}'),
            "{fits}"
        );
        let tiny = narrow(20);
        assert!(
            tiny.starts_with("0123456789-123456789-12345  a-name-of\u{2026}  "),
            "{tiny}"
        );
        assert_eq!(narrow(200), draw(&columns, &rows, PLAIN, false));
    }

    #[test]
    fn json_output_escapes_control_characters_without_changing_values() {
        let value = serde_json::json!({"a": "\u{9b}31m\u{7f}\u{202e}\u{1b}", "b": "plain \u{e9}"});
        let text = harmless_json(serde_json::to_string_pretty(&value).unwrap());
        assert!(!text.contains(|c: char| is_unsafe(c) && c != '\n'), "{text:?}");
        assert!(text.contains("plain \u{e9}"), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), value);
        assert_eq!(harmless("a\nb\u{1b}[2J"), "a\nb\u{fffd}[2J");
    }
}
