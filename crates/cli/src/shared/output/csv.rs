//! Writes CSV (RFC 4180, with LF line ends) whose cells a spreadsheet does not evaluate as formulas.

use super::table::harmless_with_tabs;

/// The characters with which a spreadsheet starts a formula, and their full-width forms.
const FORMULA: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// One record, with its line end.
pub(crate) fn line<T: AsRef<str>>(cells: &[T]) -> String {
    let cells: Vec<String> = cells.iter().map(|text| cell(text.as_ref())).collect();
    cells.join(",") + "\n"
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
    fn formulas_and_terminal_escapes_become_text() {
        assert_eq!(
            line(&["=1+1", " @SUM(A1)", "-2", "\t+3", "\u{1b}[2J", "a=b"]),
            "'=1+1,' @SUM(A1),'-2,\"'\t+3\",\u{fffd}[2J,a=b\n"
        );
    }
}
