//! Limits the nesting of a policy's text before Cedar parses it.
//!
//! Cedar checks depth only after it has built a tree, and drops that tree recursively. It also expands `e is T in x`
//! and `e has a.b` into several copies of `e`, so nesting those takes exponential time at a small depth.

/// Maximum bracket nesting depth. Readable policies stay far below it.
const BRACKETS_MAX: usize = 32;

/// The text between a pair of brackets.
#[derive(Default)]
struct Group {
    /// Whether the group contains an `is` or `has` operator at any depth.
    has_test: bool,
    /// Whether the current operand contains an `is` or `has` operator.
    operand_has_test: bool,
}

/// Returns the offset and cause of the first nesting limit violation. Syntax errors are left to the parser.
pub(crate) fn check(text: &str) -> Result<(), (usize, String)> {
    let (mut outer, mut group) = (Vec::new(), Group::default());
    let mut offset = 0;
    while offset < text.len() {
        let token = first_token(&text.as_bytes()[offset..]);
        match token {
            b"(" | b"[" | b"{" if outer.len() == BRACKETS_MAX => {
                return Err((
                    offset,
                    format!("brackets are nested more than {BRACKETS_MAX} deep"),
                ));
            }
            b"(" | b"[" | b"{" => outer.push(std::mem::take(&mut group)),
            b")" | b"]" | b"}" => {
                let inner = std::mem::replace(&mut group, outer.pop().unwrap_or_default());
                group.has_test |= inner.has_test;
                group.operand_has_test |= inner.has_test;
            }
            b"is" | b"has" if group.operand_has_test => {
                return Err((
                    offset,
                    "`is` or `has` is nested in the operand of another".to_owned(),
                ));
            }
            b"is" | b"has" => group.has_test = true,
            b"&" | b"|" | b"," | b";" | b"then" | b"else" => group.operand_has_test = false,
            _ => {}
        }
        offset += token.len();
    }
    Ok(())
}

/// Returns the first token of `rest`: a comment, a string, a word, or else one byte.
fn first_token(rest: &[u8]) -> &[u8] {
    let length = match rest {
        [b'/', b'/', ..] => rest.iter().position(|byte| matches!(byte, b'\n' | b'\r')),
        [b'"', string @ ..] => {
            let mut escaped = false;
            let end = string.iter().position(|byte| {
                let closes = *byte == b'"' && !escaped;
                escaped = *byte == b'\\' && !escaped;
                closes
            });
            end.map(|end| end + 2)
        }
        [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => rest
            .iter()
            .position(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_'),
        _ => Some(1),
    };
    &rest[..length.unwrap_or(rest.len())]
}
