//! Text files as editors and shells save them: UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell writes.
//!
//! Invariants: an encoding is never guessed; every read has a size limit; line ends are left to the format's parser.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use zeroize::Zeroizing;

/// The usual size limit in bytes, which is larger than any file that people edit by hand.
pub const MAX: u64 = 1024 * 1024;

/// Shortens an error message that may quote its input. Omits the middle of long lines and of long messages, because the
/// location is at the start and the cause at the end.
#[must_use]
pub fn shorten(message: &str) -> String {
    /// Lines up to this length are not shortened, so that the longest error from a replica stays intact.
    const LINE_MAX: usize = 2048;
    /// Bytes kept at each end of a longer line: enough to recognise it.
    const LINE_END: usize = 200;
    /// Lines kept at each end of the message.
    const LINES_END: usize = 20;
    let line = |line: &str| {
        if line.len() <= LINE_MAX {
            return line.to_owned();
        }
        let (head, tail) = (
            line.floor_char_boundary(LINE_END),
            line.ceil_char_boundary(line.len() - LINE_END),
        );
        format!(
            "{}[{} bytes left out]{}",
            &line[..head],
            tail - head,
            &line[tail..]
        )
    };
    let mut lines: Vec<String> = message.split('\n').map(line).collect();
    if lines.len() > 2 * LINES_END + 1 {
        let gap = LINES_END..lines.len() - LINES_END;
        let marker = format!("[{} lines left out]", gap.len());
        lines.splice(gap, [marker]);
    }
    lines.join("\n")
}

/// Reads a text file of at most [`MAX`] bytes.
///
/// # Errors
/// Those of [`read_from`], and when the file can't be opened.
pub fn read(path: &Path) -> io::Result<String> {
    read_from(File::open(path)?, MAX)
}

/// Reads the file that an option names, where `-` is standard input.
///
/// # Errors
/// Those of [`read`].
pub fn read_argument(path: &Path, limit: u64) -> io::Result<String> {
    if path == Path::new("-") {
        return read_from(io::stdin(), limit);
    }
    read_from(File::open(path)?, limit)
}

/// Reads and decodes at most `limit` bytes.
///
/// # Errors
/// Those of `source` and of [`decode`]; [`ErrorKind::InvalidData`] for more than `limit` bytes.
pub fn read_from(source: impl Read, limit: u64) -> io::Result<String> {
    // Zeroize the buffer, because the text may be a secret key.
    let mut bytes = Zeroizing::new(Vec::new());
    source.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("it is larger than {limit} bytes"),
        ));
    }
    decode(&bytes)
}

/// Decodes text, and drops its byte order mark.
///
/// # Errors
/// [`ErrorKind::InvalidData`] for another encoding, which the message names as far as the bytes tell.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(refuse("is in UTF-32")),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [1..=0xff, 0, ..] | [0, 1..=0xff, ..] => Err(refuse("looks like UTF-16 without a byte order mark")),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            std::str::from_utf8(rest).map(str::to_owned).map_err(|error| {
                let line = rest[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
                refuse(&format!("is not in UTF-8 (line {line}), maybe in Latin-1"))
            })
        }
    }
}

/// Returns a parser's error `message`, with a hint if the line at `span` contains a hard-to-see character, such as a
/// no-break space.
#[must_use]
pub fn explain(message: &str, text: &str, span: Option<std::ops::Range<usize>>) -> String {
    let line = span.and_then(|span| text.lines().nth(text.get(..span.start)?.matches('\n').count()));
    let found = line.unwrap_or_default().chars().find_map(|symbol| match symbol {
        '\u{a0}' | '\u{202f}' => Some("a no-break space"),
        '\u{200b}' | '\u{feff}' => Some("a zero-width space"),
        '\u{2018}'..='\u{201f}' => Some("a typographic quote"),
        _ => None,
    });
    let message = message.trim();
    found.map_or_else(
        || message.to_owned(),
        |found| format!("{message} (the line holds {found})"),
    )
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (pairs, odd) = bytes.as_chunks();
    match char::decode_utf16(pairs.iter().copied().map(unit)).collect() {
        Ok(text) if odd.is_empty() => Ok(text),
        _ => Err(refuse("is damaged UTF-16")),
    }
}

fn refuse(cause: &str) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("the text {cause}; save it as UTF-8"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_error_message_keeps_its_start_and_end() {
        assert_eq!(shorten("line 1\n  cause\n"), "line 1\n  cause\n");
        let short = shorten(&format!(
            "line 1\nkey = x{} is too long",
            "\u{e9}".repeat(200_000)
        ));
        assert!(
            short.len() < 500 && short.starts_with("line 1\nkey") && short.ends_with("is too long"),
            "{short}"
        );
        let short = shorten(&format!("first\n{}last", "x\n".repeat(100_000)));
        assert!(
            short.len() < 200 && short.starts_with("first") && short.ends_with("last"),
            "{short}"
        );
    }

    #[test]
    fn utf8_and_utf16_with_bom_decode_to_same_text() {
        let marked = "\u{feff}Žofie 𝄞\r\n";
        let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [
            marked.as_bytes().to_vec(),
            marked.as_bytes()[3..].to_vec(),
            little,
            big,
        ] {
            assert_eq!(decode(&bytes).unwrap(), "Žofie 𝄞\r\n");
        }
    }

    #[test]
    fn text_decoding_error_reports_its_cause() {
        for (bytes, cause) in [
            (&b"{\0}\0"[..], "UTF-16 without"),
            (b"\xff\xfe{\0}", "damaged UTF-16"),
            (b"\xff\xfe\0\0{\0\0\0", "UTF-32"),
            (b"a\nb\nM\xfcller", "(line 3), maybe in Latin-1"),
            (b"12345678901", "larger than 10 bytes"),
        ] {
            let error = read_from(bytes, 10).unwrap_err();
            assert!(
                error.kind() == ErrorKind::InvalidData && error.to_string().contains(cause),
                "{error}"
            );
        }
    }

    #[test]
    fn invisible_character_is_reported_only_on_the_line_with_the_parse_error() {
        let at = |start| explain("bad", "a = 1\nb =\u{a0}2\n", Some(start..start));
        assert_eq!(at(6), "bad (the line holds a no-break space)");
        assert_eq!([at(4), at(99)], ["bad", "bad"]);
    }
}
