//! Removes escapes and terminal sequences from a program's output. Otherwise they would be indexed as part of the next
//! word, as in `\nerror` and `31mERROR`.

use std::iter::Peekable;
use std::str::Chars;

/// How many levels of escaping are undone. A JSON logger may log a JSON line that contains a quoted string.
const DEPTH: usize = 3;
const ESC: char = '\x1b';

/// The text with its escapes undone and without terminal sequences.
///
/// A line with escapes is also kept as it is written, after the others, because a backslash may be part of a path, as
/// in `C:\temp`.
pub(crate) fn plain(text: &str) -> String {
    let (mut undone, mut written) = (Vec::new(), Vec::new());
    for line in text.lines() {
        let line = without_sequences(line);
        if line.contains('\\') {
            undone.push(without_sequences(
                &(0..DEPTH).fold(line.clone(), |line, _| unescape(&line)),
            ));
            written.push(line);
        } else {
            undone.push(line);
        }
    }
    [undone, written].concat().join("\n")
}

/// Undoes the escapes of JSON, and those that C, Go, Python and Rust add. Other backslashes stay.
fn unescape(mut rest: &str) -> String {
    let mut text = String::with_capacity(rest.len());
    while let Some((before, after)) = rest.split_once('\\') {
        let (symbol, length) = escape(after).unwrap_or(('\\', 0));
        text.push_str(before);
        text.push(symbol);
        rest = &after[length..];
    }
    text + rest
}

/// Decodes the escape that follows a backslash. Returns the character and the number of bytes consumed.
fn escape(text: &str) -> Option<(char, usize)> {
    let number = |from: usize, to: usize, radix| u32::from_str_radix(text.get(from..to)?, radix).ok();
    let (code, length) = match text.chars().next()? {
        'n' => return Some(('\n', 1)),
        'a' | 'b' | 'f' | 'r' | 't' | 'v' => return Some((' ', 1)),
        'e' => return Some((ESC, 1)),
        same @ ('\\' | '"' | '\'' | '/') => return Some((same, 1)),
        '0'..='3' => (number(0, 3, 8)?, 3),
        'x' => (number(1, 3, 16)?, 3),
        'U' => (number(1, 9, 16)?, 9),
        'u' if text.starts_with("u{") => {
            let end = text.bytes().take(9).position(|byte| byte == b'}')?;
            (number(2, end, 16)?, end + 1)
        }
        'u' => match (number(1, 5, 16)?, text.get(5..7), number(7, 11, 16)) {
            (high @ 0xD800..0xDC00, Some("\\u"), Some(low @ 0xDC00..0xE000)) => {
                (0x10000 + ((high - 0xD800) << 10) + (low - 0xDC00), 11)
            }
            (code, ..) => (code, 5),
        },
        _ => return None,
    };
    Some((char::from_u32(code).unwrap_or(' '), length))
}

/// Removes terminal (ECMA-48) sequences. Cursor movements become spaces; colour and character set codes are dropped.
fn without_sequences(line: &str) -> String {
    let (mut text, mut symbols) = (String::with_capacity(line.len()), line.chars().peekable());
    while let Some(symbol) = symbols.next() {
        let introducer = match symbol {
            ESC => symbols.next_if(char::is_ascii_graphic),
            '\u{9b}' => Some('['),
            '\u{9d}' => Some(']'),
            other => {
                text.push(other);
                continue;
            }
        };
        match introducer {
            Some('[') if !matches!(final_byte(&mut symbols, '?'), Some('m' | 'K')) => text.push(' '),
            // Skip a control string, such as a window title or link target, up to its terminator.
            Some(']' | 'P' | 'X' | '^' | '_') => {
                while symbols
                    .next_if(|next| !matches!(*next, '\x07' | '\u{9c}' | '\n' | ESC))
                    .is_some()
                {}
                symbols.next_if(|next| matches!(*next, '\x07' | '\u{9c}'));
            }
            Some(' '..='/') => drop(final_byte(&mut symbols, '/')),
            _ => {}
        }
    }
    text
}

/// Skips all characters in the range `' '..=last`, and returns the sequence's final character.
fn final_byte(symbols: &mut Peekable<Chars<'_>>, last: char) -> Option<char> {
    while symbols.next_if(|next| (' '..=last).contains(next)).is_some() {}
    symbols.next_if(char::is_ascii_graphic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_stay_intact_when_escapes_and_terminal_sequences_are_removed() {
        for (written, word) in [
            (r#"{"msg":"upload failed:\ntimeout after 3s"}"#, "timeout"),
            (r"a\tb\rtimeout", "timeout"),
            (r"gr\u00fcn", "grün"),
            (r"gr\u{fc}n \", "grün"),
            (r"\ud840\udc00", "\u{20000}"),
            (r#"{"log":"{\"msg\":\"a\\ntimeout\"}"}"#, "timeout"),
            (r"\u001b[31mhot\033[0m", "hot"),
            (r"C:\temp\new", "temp"),
            ("\x1b(B\x1b[mhot", "hot"),
            ("\x1b[1mh\x1b[m\x1b[Kot", "hot"),
            ("cold\x1b[2;1Hhot", "hot"),
            ("\x1b]0;title\x07hot", "hot"),
            ("\x1b]8;;http://a\x1b\\new\x1b]8;;\x1b\\", "new"),
            ("\x1b7\x1b[?25l\u{9b}1mhot", "hot"),
        ] {
            let text = plain(written);
            assert!(
                text.split(|one: char| !one.is_alphanumeric())
                    .any(|one| one == word),
                "{written:?}: {text:?}"
            );
        }
    }

    #[test]
    fn removing_malformed_terminal_sequences_keeps_the_next_line_intact() {
        let pieces = [
            "\\", "u", "{", "}", "d800", "x", "1b", "\x1b", "[", "]", "(", "ü", "0", "+",
        ];
        for number in 0..pieces.len().pow(4) {
            let line = [0, 1, 2, 3]
                .map(|place| pieces[number / pieces.len().pow(place) % pieces.len()])
                .concat();
            let text = plain(&format!("{line}\nnext"));
            assert!(
                !text.contains(ESC) && text.lines().any(|line| line == "next"),
                "{line:?}"
            );
        }
    }
}
