//! Decodes a response body as text: UTF-8, UTF-16, or windows-1252, which the web also means by Latin-1 and ASCII.
//!
//! A byte order mark decides first, then the `Content-Type` header, then a declaration at the start of the document.

/// The characters of windows-1252 for the bytes 0x80 to 0x9F. The other bytes have their Unicode values.
const HIGH: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";
/// The names of windows-1252 and its subsets, without punctuation.
const WESTERN: [&str; 7] = [
    "windows1252",
    "cp1252",
    "iso88591",
    "latin1",
    "l1",
    "usascii",
    "ascii",
];

pub(super) fn windows_1252(byte: u8) -> char {
    let high = byte
        .checked_sub(0x80)
        .and_then(|index| HIGH.chars().nth(index.into()));
    high.unwrap_or(char::from(byte))
}

/// Decodes `body`. `content_type` is in lower case. If the body `is_cut`, an incomplete last character is dropped.
///
/// Errors: the body is binary, or its character set is not supported.
pub(super) fn decode(body: &[u8], content_type: &str, is_cut: bool) -> Result<String, String> {
    let is_text = ["text/", "json", "xml", "javascript"]
        .iter()
        .any(|word| content_type.contains(word));
    let (label, body) = match body {
        [0xEF, 0xBB, 0xBF, rest @ ..] => ("utf-8".to_owned(), rest),
        [0xFF, 0xFE, rest @ ..] => ("utf-16le".to_owned(), rest),
        [0xFE, 0xFF, rest @ ..] => ("utf-16be".to_owned(), rest),
        _ => {
            let label = value_of("charset", content_type).or_else(|| declared(body, content_type));
            (label.unwrap_or_default(), body)
        }
    };
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = body.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    let western = || body.iter().copied().map(windows_1252).collect();
    let is_utf8 =
        std::str::from_utf8(body).map_or_else(|error| is_cut && error.error_len().is_none(), |_| true);
    let binary = || "the body is not text".to_owned();
    let mut text: String = match label.replace(['-', '_'], "").as_str() {
        "utf8" => String::from_utf8_lossy(body).into_owned(),
        "utf16" | "utf16le" => utf16(u16::from_le_bytes),
        "utf16be" => utf16(u16::from_be_bytes),
        "" if is_utf8 => String::from_utf8_lossy(body).into_owned(),
        "" if is_text => western(),
        "" => return Err(binary()),
        name if WESTERN.contains(&name) => western(),
        // Nearly all character sets agree on ASCII. ISO 2022 does not, after an escape.
        _ if body.is_ascii() && !body.contains(&0x1B) => western(),
        _ => return Err(format!("the character set {label} is not supported")),
    };
    if text.contains('\0') {
        return Err(binary());
    }
    if is_cut && text.ends_with(char::REPLACEMENT_CHARACTER) {
        text.pop();
    }
    Ok(text)
}

/// Finds the character set that an HTML or XML document declares in its first 1024 bytes.
fn declared(body: &[u8], content_type: &str) -> Option<String> {
    let start = String::from_utf8_lossy(&body[..body.len().min(1024)]).to_ascii_lowercase();
    let is_html = super::html::is_html(content_type, &start);
    let label = start
        .split('<')
        .skip(1)
        .find_map(|tag| match tag.split_once('>')?.0 {
            tag if tag.starts_with("meta") && is_html => value_of("charset", tag),
            tag if tag.starts_with("?xml") && start.starts_with("<?xml") => value_of("encoding", tag),
            _ => None,
        });
    // A declaration that could be read as ASCII is not in UTF-16.
    label.filter(|label| !label.starts_with("utf-16"))
}

/// Returns the word after `key=`, without quotes.
fn value_of(key: &str, text: &str) -> Option<String> {
    let value = text.split_once(key)?.1.trim_start().strip_prefix('=')?;
    let word = value.trim_start_matches([' ', '"', '\'']).chars();
    let word: String = word
        .take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c))
        .collect();
    Some(word).filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetched_text_is_decoded_by_mark_header_or_declaration() {
        let cases: [(&[u8], &str, &str); 9] = [
            (b"\xEF\xBB\xBFK\xC3\xB6ln", "text/plain; charset=latin1", "Köln"),
            (b"\xFF\xFEK\0\xF6\0", "text/plain", "Kö"),
            (b"\0K\0\xF6", "text/plain;charset=\"utf-16be\"", "Kö"),
            (
                b"\x80 \x9F\xA0\xF6",
                "text/plain; charset=iso-8859-1",
                "€ Ÿ\u{a0}ö",
            ),
            (
                b"<META Charset='Latin1'>\xC3\xB6",
                "text/html",
                "<META Charset='Latin1'>Ã¶",
            ),
            (
                b"<meta charset=latin1>\xC3\xB6",
                "text/plain",
                "<meta charset=latin1>ö",
            ),
            (b"K\xF6ln", "text/csv", "Köln"),
            (b"K\xC3\xB6ln", "", "Köln"),
            (b"plain", "text/plain; charset=koi8-r", "plain"),
        ];
        for (body, content_type, text) in cases {
            assert_eq!(decode(body, content_type, false).unwrap(), text);
        }
        assert_eq!(decode(b"\xC3\xB6\xC3", "text/plain", true).unwrap(), "ö");
    }

    #[test]
    fn fetched_binary_or_unsupported_text_is_not_guessed() {
        let why = |body: &[u8], content_type| decode(body, content_type, false).unwrap_err();
        assert!(why(b"\x89PNG", "image/png").contains("not text"));
        assert!(why(b"a\0b", "text/plain").contains("not text"));
        assert!(why(b"\x93\xFA", "text/html; charset=shift_jis").contains("shift_jis is not supported"));
    }
}
