//! Writes CSV (RFC 4180, with LF line ends) whose cells a spreadsheet does not evaluate as formulas.
//! [`verbatim`] also keeps a spreadsheet from converting a cell to a number, a date or a time.

use super::table::harmless_with_tabs;

/// The characters with which a spreadsheet starts a formula, and their full-width forms.
const FORMULA: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// The punctuation in numbers, amounts of money, dates and times.
const NUMERIC: &str = ".,:/+-%()$€£¥";
const MONTHS: &str = "january february march april may june july august september october november december";
/// The most digits of a number that a spreadsheet keeps.
const DIGITS: usize = 15;

/// Marks text with an apostrophe if a spreadsheet may convert it to a different number, a date or a time.
pub(crate) fn verbatim(text: &str) -> String {
    let mark = if is_converted(text) { "'" } else { "" };
    format!("{mark}{text}")
}

/// The conversion depends on the spreadsheet's locale, so `4.1`, which is 4 January in Prague, counts too.
fn is_converted(text: &str) -> bool {
    let text = text.trim().to_lowercase();
    let is_digit = |c: char| c.is_ascii_digit();
    if text.chars().all(is_digit) {
        return text.len() > DIGITS || (text.len() > 1 && text.starts_with('0'));
    }
    let is_month = |word: &str| word.len() >= 3 && MONTHS.split(' ').any(|month| month.starts_with(word));
    // An exponent, or the letters in a time. They follow a digit, unlike those in a name such as `e1`.
    let is_suffix = |word: &str| ["e", "t", "z", "am", "pm"].contains(&word) && !text.starts_with(word);
    let mut words = text.split(|c: char| is_digit(c) || c.is_whitespace() || NUMERIC.contains(c));
    text.contains(is_digit) && words.all(|word| word.is_empty() || is_month(word) || is_suffix(word))
}

/// One record, with its line end.
pub(crate) fn line<T: AsRef<str>>(cells: &[T]) -> String {
    let cells: Vec<String> = cells.iter().map(|text| cell(text.as_ref())).collect();
    cells.join(",") + "\n"
}

/// A header and these rows, with every cell kept [`verbatim`].
pub(crate) fn table<T: AsRef<str>>(header: &[T], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let record = |row: Vec<String>| line(&Vec::from_iter(row.iter().map(|text| verbatim(text))));
    line(header) + &String::from_iter(rows.into_iter().map(record))
}

fn cell(text: &str) -> String {
    let mut text = harmless_with_tabs(&text.replace("\r\n", "\n"));
    // Spreadsheets may skip leading white space. An apostrophe marks the cell as text.
    if text.trim_start().starts_with(FORMULA) {
        text.insert(0, '\'');
    }
    if text.contains([',', ';', '"', '\n', '\t']) {
        format!("\"{}\"", text.replace('"', "\"\""))
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_and_quotes_stay_inside_their_cell() {
        assert_eq!(
            line(&["a", "", "b,c", "say \"hi\"", "x\r\ny"]),
            "a,,\"b,c\",\"say \"\"hi\"\"\",\"x\ny\"\n"
        );
    }

    #[test]
    fn text_that_a_spreadsheet_would_convert_is_marked_once() {
        let converted =
            "007|4.10|1e5|1,5|50%|(3)|-2.0|1234567890123456|1/2|2026-01-02T03:04:05Z|12:30|5 PM|Mar-1";
        for text in converted.split('|') {
            assert_eq!(verbatim(text), format!("'{text}"));
        }
        for text in "|0|42|123456789012345|till-1|e1|v4.10|may|3 errors|[1,2]|true".split('|') {
            assert_eq!(verbatim(text), text);
        }
        assert_eq!(line(&[verbatim("-2.0")]), "'-2.0\n");
    }

    #[test]
    fn formulas_and_terminal_escapes_become_text() {
        assert_eq!(
            line(&["=1+1", " @SUM(A1)", "-2", "\t+3", "\u{1b}[2J", "a=b"]),
            "'=1+1,' @SUM(A1),'-2,\"'\t+3\",\u{fffd}[2J,a=b\n"
        );
    }
}
