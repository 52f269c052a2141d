//! Decodes a response body as text, in any character set that browsers read.
//!
//! A byte order mark decides first, then the `Content-Type` header, then a declaration in the document.
//!
//! Invariant: a note reports every guess, and every byte that was replaced.

use encoding_rs::{Encoding, ISO_2022_JP, UTF_8, WINDOWS_1252};

use super::html::is_html;
use super::markup::{Token, Tokens};

/// Decodes `body`. `content_type` is in lower case. If the body `is_cut`, an incomplete last character is dropped.
///
/// Errors: the body is binary, or its character set is not supported.
pub(super) fn decode(
    body: &[u8],
    content_type: &str,
    is_cut: bool,
    notes: &mut Vec<String>,
) -> Result<String, String> {
    let (as_utf8, is_damaged) = decode_as(UTF_8, body, is_cut);
    let invalid = as_utf8.matches(char::REPLACEMENT_CHARACTER).count();
    let valid = as_utf8.chars().filter(|c| !c.is_ascii()).count() - invalid;
    let is_html = is_html(content_type, &as_utf8);
    let is_text = is_html
        || ["text/", "json", "xml", "javascript"]
            .iter()
            .any(|it| content_type.contains(it));
    let (in_header, in_body) = (value_of("charset", content_type), declared(&as_utf8, is_html));
    let marked = Encoding::for_bom(body).map(|(encoding, _)| encoding);
    // A declaration that could be read as ASCII is not in UTF-16.
    let own = in_body
        .as_deref()
        .and_then(named)
        .filter(|it| it.is_ascii_compatible() || *it == ISO_2022_JP);
    let known = marked.or(in_header.as_deref().and_then(named)).or(own);
    let unknown = in_header.or(in_body).filter(|label| named(label).is_none());
    let binary = || "the body is not text".to_owned();
    let encoding = match (known, unknown) {
        (Some(encoding), _) => encoding,
        // Nearly all character sets agree on ASCII. ISO 2022 does not, after an escape.
        (None, Some(label)) if is_damaged || body.contains(&0x1B) => {
            return Err(format!("the character set {label} is not supported"));
        }
        _ if !is_damaged || (valid >= invalid && (is_text || content_type.is_empty())) => UTF_8,
        _ if is_text => WINDOWS_1252,
        _ => return Err(binary()),
    };
    let ((text, has_errors), name) = (decode_as(encoding, body, is_cut), encoding.name());
    if text.contains('\0') {
        return Err(binary());
    }
    if known.is_none() && is_damaged {
        notes.push(format!("no character set is declared; {name} is a guess"));
    } else if encoding != UTF_8 && !is_damaged && valid > 0 {
        notes.push(format!(
            "the body was read as the declared {name}, but may be UTF-8"
        ));
    }
    if has_errors {
        notes.push(format!(
            "bytes that are not valid {name} were replaced with U+FFFD"
        ));
    }
    Ok(text)
}

/// Returns the text, and whether it has replacements for invalid bytes.
fn decode_as(encoding: &'static Encoding, body: &[u8], is_cut: bool) -> (String, bool) {
    let mut decoder = encoding.new_decoder_with_bom_removal();
    let mut text = String::with_capacity(decoder.max_utf8_buffer_length(body.len()).unwrap_or_default());
    let (_, _, has_errors) = decoder.decode_to_string(body, &mut text, !is_cut);
    (text, has_errors)
}

/// Finds a character set by its name, also with unusual punctuation as in `latin-1` or `utf16`.
fn named(label: &str) -> Option<&'static Encoding> {
    let bare = label.replace(['-', '_'], "");
    let (letters, digits) = bare.split_at(bare.find(|c: char| c.is_ascii_digit()).unwrap_or(0));
    let spellings = [
        label,
        &label.replace('_', "-"),
        &bare,
        &format!("{letters}-{digits}"),
    ];
    spellings
        .iter()
        .find_map(|it| Encoding::for_label_no_replacement(it.as_bytes()))
}

/// Finds the character set that an XML declaration, or a `<meta>` anywhere in an HTML page, names.
fn declared(text: &str, is_html: bool) -> Option<String> {
    let xml = text.strip_prefix("<?xml").and_then(|rest| rest.split_once('>'));
    let mut labels = Tokens::new(if is_html { text } else { "" }).filter_map(|token| match token {
        Token::Tag(tag) if tag.name == "meta" => tag.attribute("charset").or_else(|| {
            tag.attribute("http-equiv")?;
            value_of("charset", &tag.attribute("content")?.to_ascii_lowercase())
        }),
        _ => None,
    });
    let in_meta = || labels.find_map(|label| word(&label));
    xml.and_then(|(head, _)| value_of("encoding", head))
        .or_else(in_meta)
}

/// Returns the word after `key=`, without quotes.
fn value_of(key: &str, text: &str) -> Option<String> {
    let value = text.split_once(key)?.1.trim_start().strip_prefix('=')?;
    word(value)
}

fn word(value: &str) -> Option<String> {
    let word = value.trim_start_matches([' ', '"', '\'']).chars();
    let word: String = word
        .take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c))
        .take(40)
        .collect();
    Some(word).filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    fn decode(body: &[u8], content_type: &str, is_cut: bool) -> Result<String, String> {
        super::decode(body, content_type, is_cut, &mut Vec::new())
    }

    #[test]
    fn guessed_character_set_and_replaced_bytes_are_reported() {
        let late = format!("<script>'<meta charset=koi8-r>'{}</script>", " ".repeat(1200));
        let late = [late.as_bytes(), b"<meta charset=windows-1250>P\xF8\xEDli\x9A"].concat();
        let equiv =
            b"<!--<meta charset=gbk>--><meta http-equiv=content-type content='a;charset=cp1251'>\xEC\xE8\xF0";
        let cases: [(&[u8], &str, &str, &str); 9] = [
            (&late, "", "Příliš", ""),
            (equiv, "; charset=none", "мир", ""),
            (
                b"<?xml version='1.0' encoding='Shift_JIS'?>\x93\xFA",
                "",
                "日",
                "",
            ),
            (b"<meta charset=utf-16>\xC3\xB6", "", "ö", ""),
            (b"K\xF6ln", "; charset=latin-1", "Köln", ""),
            (b"K\xC3\xB6ln \xA9", "", "Köln \u{fffd}", "UTF-8 is a guess"),
            (b"\xEC\xE8\xF0", "", "ìèð", "windows-1252 is a guess"),
            (b"K\xF6ln", "; charset=utf-8", "K\u{fffd}ln", "not valid UTF-8"),
            (b"\xC3\xB6", "; charset=latin1", "Ã¶", "may be UTF-8"),
        ];
        for (body, parameter, end, note) in cases {
            let mut notes = Vec::new();
            let text = super::decode(body, &format!("text/html{parameter}"), false, &mut notes).unwrap();
            assert!(text.ends_with(end), "{text}");
            assert!(
                notes.concat().contains(note) && notes.is_empty() == note.is_empty(),
                "{end}: {notes:?}"
            );
        }
    }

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
        assert!(why(b"\x93\xFA", "text/html; charset=ibm037").contains("ibm037 is not supported"));
    }
}
