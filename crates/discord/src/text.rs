//! Makes untrusted text safe to show in Discord. Text from machines, models and people appears only in code blocks.
//!
//! Discord renders no mention, link or formatting inside a code block, and only three backticks in a row close one. So
//! a block's content never has two backticks in a row, and no character that hides or reorders text.

use std::fmt::Write as _;

/// The longest message that Discord accepts. Its API description says 4,000, but its manual says 2,000.
pub(crate) const MESSAGE_MAX: usize = 2_000;
/// The length that a code block adds to its content: two fences and two line breaks.
const FENCES: usize = 8;

/// Returns the length in UTF-16 units, which is never less than the number of characters that Discord counts.
pub(crate) fn length(text: &str) -> usize {
    text.encode_utf16().count()
}

/// Whether `c` is a control character, is invisible, or changes the direction of text.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}'
            | '\u{180b}'..='\u{180f}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}'
            | '\u{3164}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{ffa0}' | '\u{fff0}'..='\u{fffb}'
            | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}')
}

fn push_escape(out: &mut String, c: char) {
    for unit in c.encode_utf16(&mut [0; 2]) {
        let _ = write!(out, "\\u{unit:04x}");
    }
}

/// Returns `text` on one line, with hidden characters and repeated backticks as JSON escapes. Nothing is left out.
pub(crate) fn line(text: &str) -> String {
    let mut out = String::new();
    for c in text.chars() {
        if is_hidden(c) || c == '\u{2cb}' || (c == '`' && out.ends_with('`')) {
            push_escape(&mut out, c);
        } else {
            out.push(c);
        }
    }
    out
}

/// Like [`line`], but keeps line breaks, tabs, and the joiners that emoji and some scripts need. A repeated backtick
/// becomes a similar character, because models write many of them.
fn prose(text: &str) -> String {
    let mut out = String::new();
    for c in text.replace("\r\n", "\n").trim().chars() {
        match c {
            '`' if out.ends_with('`') || out.ends_with('\u{2cb}') => out.push('\u{2cb}'),
            '\n' | '\t' => out.push(c),
            '\u{200c}' | '\u{200d}' | '\u{fe0f}' if !out.is_empty() && !out.ends_with('`') => out.push(c),
            _ if is_hidden(c) => push_escape(&mut out, c),
            _ => out.push(c),
        }
    }
    out
}

/// Returns the longest start of `text` whose [`length`] is at most `most`.
fn start(text: &str, most: usize) -> &str {
    let mut used = 0;
    let over = text.char_indices().find(|(_, c)| {
        used += c.len_utf16();
        used > most
    });
    over.map_or(text, |(at, _)| &text[..at])
}

/// Shortens `text` to the [`length`] `most`, and marks the cut.
pub(crate) fn cut(text: &str, most: usize) -> String {
    if length(text) <= most {
        return text.to_owned();
    }
    format!("{}…", start(text, most - 1))
}

fn fence(safe: &str) -> String {
    // Discord does not close an empty block.
    let safe = if safe.trim().is_empty() { "-" } else { safe };
    format!("```\n{safe}\n```")
}

/// Whether [`block`] shows all of `text` within `most`.
pub(crate) fn fits(text: &str, most: usize) -> bool {
    length(&prose(text)) + FENCES <= most
}

/// Returns `text` as one code block of at most the [`length`] `most`, shortened if necessary.
pub(crate) fn block(text: &str, most: usize) -> String {
    fence(&cut(&prose(text), most - FENCES))
}

/// Splits `text` into at most `count` code blocks of the [`length`] `most`. Also returns whether they show all of it.
pub(crate) fn blocks(text: &str, most: usize, count: usize) -> (Vec<String>, bool) {
    let safe = prose(text);
    let (mut rest, mut all) = (safe.as_str(), Vec::new());
    while all.is_empty() || (!rest.is_empty() && all.len() < count) {
        let mut part = start(rest, most - FENCES);
        if part.len() < rest.len() {
            let gap = |gap: char| part.rfind(gap).filter(|at| *at > part.len() / 2);
            part = gap('\n').or_else(|| gap(' ')).map_or(part, |at| &part[..=at]);
        }
        all.push(fence(part.strip_suffix('\n').unwrap_or(part)));
        rest = &rest[part.len()..];
    }
    (all, rest.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECES: &str = "`|``|```|```ansi\n|@everyone|<@1>|<@&2>|[a](https://a.test)|https://a.test|**|# |\\|\n|\r\n|\
        \r| |\t|\0|\u{1b}[31m|\u{85}|\u{202e}|\u{2066}|\u{61c}|\u{2028}|\u{200b}|\u{200d}|\u{feff}|\u{e0041}|\
        😀|é|word";
    const FORBIDDEN: &str = "\r\0\u{1b}\u{85}\u{202e}\u{2066}\u{61c}\u{2028}\u{200b}\u{feff}\u{e0041}";

    fn random_texts() -> impl Iterator<Item = (String, usize)> {
        let pieces: Vec<&str> = PIECES.split('|').collect();
        let mut seed = 0x2545_f491_4f6c_dd1d_u64;
        let mut below = move |bound: usize| {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            usize::try_from(seed >> 40).expect("24 bits fit") % bound
        };
        (0..2_000).map(move |_| {
            let text = (0..below(40)).map(|_| pieces[below(pieces.len())]).collect();
            (text, 12 + below(100))
        })
    }

    /// Checks that `block` is exactly one code block without a language, and returns its content.
    fn content(block: &str, most: usize) -> &str {
        let inner = block
            .strip_prefix("```\n")
            .and_then(|it| it.strip_suffix("\n```"));
        let inner = inner.expect("the block has fences");
        assert!(!inner.replace('\u{200d}', "").contains("``"), "{block:?}");
        assert!(!inner.contains(|c| FORBIDDEN.contains(c)), "{block:?}");
        assert!(!inner.trim().is_empty() && length(block) <= most, "{block:?}");
        inner
    }

    #[test]
    fn random_text_stays_inside_its_code_block_and_limit() {
        for (text, most) in random_texts() {
            let whole = block(&text, usize::MAX);
            assert_eq!(
                content(&block(&text, most), most) == content(&whole, usize::MAX),
                fits(&text, most)
            );
            let (parts, _) = blocks(&text, most, 3);
            assert!((1..=3).contains(&parts.len()));
            for part in &parts {
                content(part, most);
            }
        }
    }

    #[test]
    fn splitting_loses_only_white_space() {
        let letters = |text: &str| text.replace(|c: char| c.is_whitespace() || c == '-', "");
        for (text, most) in random_texts() {
            let (parts, is_whole) = blocks(&text, most, usize::MAX);
            let joined: String = parts.iter().map(|part| content(part, most)).collect();
            assert!(is_whole);
            assert_eq!(letters(&joined), letters(&prose(&text)));
            assert_eq!(blocks(&text, most, 2).1, parts.len() <= 2);
        }
    }

    #[test]
    fn line_is_one_line_that_a_block_shows_unchanged() {
        for (text, _) in random_texts() {
            let line = format!("<{}>", line(&text));
            assert!(!line.contains(['\n', '\t', '\u{200d}']));
            assert_eq!(content(&block(&line, usize::MAX), usize::MAX), line);
        }
        assert_eq!(line("a``\u{202e}\u{e0041}"), r"a`\u0060\u202e\udb40\udc41");
    }
}
