//! Validates that bytes are JSON that every node can parse: UTF-8, a single value, and not nested too deeply.
//!
//! The checks do not recurse, so no input can overflow the stack.

use palyra_state::json::depth;
use palyra_state::limits::JSON_DEPTH;
use serde::de::IgnoredAny;

use crate::base::error::Error;

/// Validates a payload or result. Fails with [`Error::Invalid`], which gives the position of the first mistake.
pub(crate) fn check(field: &'static str, bytes: &[u8]) -> Result<(), Error> {
    let bad = |cause: String| Error::invalid(field, cause, "send one JSON value, at most 64 levels deep");
    let text = std::str::from_utf8(bytes)
        .map_err(|error| bad(format!("not UTF-8 after byte {}", error.valid_up_to())))?;
    let deepest = depth(text.as_bytes());
    if deepest > JSON_DEPTH {
        return Err(bad(format!("nested {deepest} levels deep")));
    }
    serde_json::from_str::<IgnoredAny>(text).map_err(|error| bad(format!("not JSON: {error}")))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(levels: usize) -> String {
        "[".repeat(levels) + &"]".repeat(levels)
    }

    #[test]
    fn json_check_accepts_only_valid_json() {
        for good in [
            "{}",
            "null",
            " [1, \"]]\\\"[[\", {\"a\": 1e9}] ",
            "\"\u{e9}\"",
            &nested(JSON_DEPTH),
        ] {
            assert_eq!(check("payload", good.as_bytes()), Ok(()), "{good}");
        }
        let open = "[".repeat(500_000);
        for bad in [
            "",
            "{",
            "{}{}",
            "{'a':1}",
            "nul",
            "[1,]",
            &nested(JSON_DEPTH + 1),
            &open,
        ] {
            assert!(matches!(
                check("payload", bad.as_bytes()),
                Err(Error::Invalid { field: "payload", .. })
            ));
        }
        assert!(check("payload", b"\"\xff\"").is_err());
    }
}
