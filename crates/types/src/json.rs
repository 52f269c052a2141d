//! Measures the nesting of JSON without recursion, so that no input can overflow the stack.

/// Returns the deepest nesting of brackets outside strings. Safe for any input, but meaningful only for JSON.
#[must_use]
pub fn depth(bytes: &[u8]) -> usize {
    let mut open: usize = 0;
    let mut deepest = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in bytes {
        match (is_in_string, byte) {
            (true, _) if is_escaped => is_escaped = false,
            (true, b'\\') => is_escaped = true,
            (_, b'"') => is_in_string = !is_in_string,
            (false, b'[' | b'{') => {
                open += 1;
                deepest = deepest.max(open);
            }
            (false, b']' | b'}') => open = open.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}
