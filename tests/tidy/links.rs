//! Every relative link in a Markdown file points to an existing file, and to an anchor that GitHub creates in it.

use std::collections::BTreeSet;
use std::path::Path;

use super::{files, report, root};

/// Returns the lines outside fenced code blocks.
fn prose(text: &str) -> Vec<&str> {
    let mut fence: Option<&str> = None;
    let mut lines = Vec::new();
    for line in text.lines() {
        let trimmed = line.trim();
        let marker = &trimmed[..trimmed.len() - trimmed.trim_start_matches(['`', '~']).len()];
        match fence {
            Some(open) if trimmed == marker && marker.starts_with(open) => fence = None,
            Some(_) => {}
            None if marker.len() >= 3 => fence = Some(marker),
            None => lines.push(line),
        }
    }
    lines
}

/// Returns GitHub's anchor for a heading: its visible text in lower case, with hyphens for spaces and no punctuation.
fn slug(heading: &str) -> String {
    let mut parts = heading.trim().split("](");
    let first = parts.next().unwrap_or_default();
    let after_targets = parts.map(|part| part.split_once(')').map_or(part, |(_, rest)| rest));
    let visible: String = std::iter::once(first).chain(after_targets).collect();
    visible
        .to_lowercase()
        .replace(' ', "-")
        .replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}

/// Returns the anchors of a page: its headings, with `-1`, `-2` and so on for repeated ones, and each `<a id="...">`.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for line in prose(text) {
        if line.starts_with('#')
            && let Some(heading) = line.trim_start_matches('#').strip_prefix(' ')
        {
            let base = slug(heading);
            let mut anchor = base.clone();
            let mut repeats = 0;
            while !found.insert(anchor) {
                repeats += 1;
                anchor = format!("{base}-{repeats}");
            }
        }
        let ids = line.split("<a id=\"").skip(1);
        found.extend(ids.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
    }
    found
}

/// Checks one link target of the file `page`, and returns the problem if there is one.
fn check(page: &Path, target: &str) -> Option<&'static str> {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let linked = match file {
        "" => page.to_path_buf(),
        _ => page.parent().unwrap().join(file),
    };
    if !linked.exists() {
        return Some("the file does not exist");
    }
    // In other files, an anchor is a line number.
    if anchor.is_empty() || linked.extension().is_none_or(|extension| extension != "md") {
        return None;
    }
    let text = std::fs::read_to_string(linked).unwrap();
    (!anchors(&text).contains(anchor)).then_some("the page has no such anchor")
}

#[test]
fn markdown_links_point_to_existing_files_and_anchors() {
    let root = root();
    let mut problems = Vec::new();
    for (path, text) in files(&[".md"]) {
        for rest in text.split("](").skip(1) {
            let target = rest.split(')').next().unwrap_or_default();
            if !target.contains("://")
                && let Some(problem) = check(&root.join(&path), target)
            {
                problems.push(format!("{}: links to {target}, but {problem}", path.display()));
            }
        }
    }
    report(problems);
}

#[test]
fn slugs_match_github() {
    assert_eq!(slug("Five minutes: your program"), "five-minutes-your-program");
    assert_eq!(slug("`max_age` and --dry-run"), "max_age-and---dry-run");
    assert_eq!(slug("0.4.0 (unreleased)"), "040-unreleased");
    assert_eq!(slug("Über [a link](page.md) / more"), "über-a-link--more");
}

#[test]
fn anchors_number_duplicates_and_skip_code() {
    let page = "# A\n## A\n````md\n```\n# code\n```\n````\n### A\n#no\n    # code\nText <a id=\"Own\"></a>";
    assert_eq!(Vec::from_iter(anchors(page)), ["Own", "a", "a-1", "a-2"]);
}
