//! The minimum Linux version for each sandbox feature, which the worker logs at startup.
//!
//! The version is informational, because distributions backport features. Only the self-test can reject a machine.

/// Each sandbox feature and the minimum Linux version (major, minor) that it needs, as in docs/guides/workers.md.
const LEAST: [(&str, (u32, u32)); 6] = [
    ("namespaces", (3, 8)),
    ("any run", (3, 15)),
    ("cgroup:*", (4, 15)),
    ("landlock", (5, 13)),
    ("landlock for TCP", (6, 7)),
    ("landlock for signals", (6, 12)),
];

/// Describes the running kernel's version, and lists the sandbox features that need a newer kernel.
pub(crate) fn summary() -> String {
    summary_of(
        std::fs::read_to_string("/proc/sys/kernel/osrelease")
            .unwrap_or_default()
            .trim(),
    )
}

fn summary_of(release: &str) -> String {
    let mut numbers = release
        .split(|symbol: char| !symbol.is_ascii_digit())
        .map(str::parse::<u32>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        return format!("the kernel's version {release:?} cannot be read");
    };
    let newer = LEAST.iter().filter(|(_, least)| *least > (major, minor));
    let newer: Vec<String> = newer
        .map(|(part, (major, minor))| format!("{part} ({major}.{minor})"))
        .collect();
    if newer.is_empty() {
        return format!("Linux {release} is new enough for every part of the sandbox");
    }
    format!(
        "Linux {release} is older than these parts of the sandbox need: {}",
        newer.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_are_compared_numerically() {
        assert!(summary_of("6.12.0+deb13").contains("new enough"));
        assert!(summary_of("6.8.0-45-generic").ends_with("need: landlock for signals (6.12)"));
        assert!(summary_of("4.18.0-553.el8").contains("need: landlock (5.13), "));
        assert!(summary_of("").contains("cannot be read"));
    }

    #[test]
    fn manual_lists_the_same_minimum_kernel_versions_as_the_code() {
        let manual = std::fs::read_to_string("../../docs/guides/workers.md")
            .unwrap()
            .replace('`', "");
        for (part, (major, minor)) in LEAST {
            let (start, version) = (format!("| {part}"), format!("| {major}.{minor} |"));
            assert!(
                manual
                    .lines()
                    .any(|row| row.starts_with(&start) && row.contains(&version)),
                "{part}"
            );
        }
    }
}
