//! Checks that apply formats nothing with `{:?}`, whose output depends on the compiler and its Unicode tables.
//!
//! Apply stores text, also that of refusals, and replicas compare hashes of what they store. In `state` and `types`,
//! `.clippy.toml` forbids the methods that use these tables. Clippy cannot see inside `format!`, so this test does.

use std::path::Path;

use super::{files, report};

/// Whether apply may run the code in this file. The invariant checks only describe what they find.
fn is_part_of_apply(path: &Path) -> bool {
    let is_in_crate = path.starts_with("crates/state/src") || path.starts_with("crates/types/src");
    let is_exempt = |name: &str| ["invariants", "invariants.rs", "tests.rs"].contains(&name);
    is_in_crate && !path.iter().any(|name| is_exempt(&name.to_string_lossy()))
}

/// Returns the numbers of the lines that use `Debug` formatting, other than in tests, assertions and `impl Debug`.
fn debug_formatting(text: &str) -> Vec<usize> {
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let mut is_in_debug_impl = false;
    let mut found = Vec::new();
    for (number, line) in (1..).zip(product.lines()) {
        if line.starts_with("impl") || line == "}" {
            is_in_debug_impl = line.contains("Debug for ");
        }
        let code = line.trim_start();
        let is_exempt = is_in_debug_impl || code.starts_with("//") || code.starts_with("debug_assert");
        if !is_exempt && (code.contains("?}") || code.contains("Debug::fmt")) {
            found.push(number);
        }
    }
    found
}

#[test]
fn apply_does_not_use_debug_formatting() {
    let mut problems = Vec::new();
    for (path, text) in files(&[".rs"]).iter().filter(|(path, _)| is_part_of_apply(path)) {
        for number in debug_formatting(text) {
            problems.push(format!(
                "{}:{number}: use palyra_types::quote, or Display",
                path.display()
            ));
        }
    }
    report(problems);
}

#[test]
fn debug_formatting_is_found_in_each_form() {
    let text = "format!(\"{:?}\", a);\n\
                impl fmt::Debug for A {\n    write!(f, \"{a:?}\")\n}\n\
                // not {:?}\n\
                format!(\"{a:#?}\");\n\
                format!(\"{a:02x?}\");";
    assert_eq!(debug_formatting(text), [1, 6, 7]);
}
