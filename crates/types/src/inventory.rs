//! [`Inventory`]: a machine's operating system and installed packages, in the text form that agents upload.
//!
//! The text has a header of `NAME VALUE` lines, an empty line, and then one line for each package, with tabs between
//! its fields. Readers ignore unknown header lines and further fields. Invariant: equal systems have the same text, and
//! so the same digest, because it has nothing that identifies a machine.

mod version;

use std::cmp::Ordering;
use std::fmt;

/// The maximum size of the text, in bytes. That is room for about 25,000 packages.
pub const TEXT_MAX: usize = 2 << 20;
/// The maximum size of the compressed text, in bytes. A desktop with 2,500 packages needs about 30 KiB.
pub const COMPRESSED_MAX: usize = 192 * 1024;
/// The maximum length of one field, in bytes.
const FIELD_MAX: usize = 256;
/// The start of the fact of a machine that could not read its inventory. The cause follows.
pub const UNREADABLE: &str = "unknown: ";

/// The program that keeps a machine's list of packages, and decides the order of their versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Manager {
    /// Debian's.
    Dpkg,
    /// Red Hat's.
    Rpm,
}

crate::named!(Manager);

impl Manager {
    /// Compares an installed version with one that a user has typed, by this manager's rules.
    #[must_use]
    pub fn compare(self, installed: &str, typed: &str) -> Ordering {
        match self {
            Manager::Dpkg => version::compare_dpkg(installed, typed),
            Manager::Rpm => version::compare_rpm(installed, typed),
        }
    }
}

/// Splits a version into its epoch, which is empty if it has none, and the rest.
#[must_use]
pub fn split_epoch(version: &str) -> (&str, &str) {
    let parts = version.split_once(':');
    parts
        .filter(|(epoch, _)| epoch.bytes().all(|byte| byte.is_ascii_digit()))
        .unwrap_or(("", version))
}

/// One installed package.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Package<'a> {
    /// The name of the binary package.
    pub name: &'a str,
    /// The whole version, with its epoch if that is not 0.
    pub version: &'a str,
    /// The architecture, as the manager names it.
    pub arch: &'a str,
    /// The name of the source package, by which advisories know it.
    pub source: &'a str,
    /// The version of the source package.
    pub source_version: &'a str,
    /// Empty if the package is completely installed, and otherwise its state, such as `half-configured`.
    pub state: &'a str,
}

impl<'a> Package<'a> {
    /// Reads one line. An empty source or source version is the same as the package's own.
    ///
    /// # Errors
    /// The line has no name or no version, or a field that is too long or has a control character.
    pub fn parse(line: &'a str) -> Result<Package<'a>, String> {
        let mut fields = line.split('\t');
        let [name, version, arch, source, source_version, state] =
            std::array::from_fn(|_| fields.next().unwrap_or_default());
        let is_valid = line.split('\t').all(is_field);
        if !is_valid || name.is_empty() || version.is_empty() {
            return Err(format!("the package {} is invalid", shown(line)));
        }
        Ok(Package {
            name,
            version,
            arch,
            source: if source.is_empty() { name } else { source },
            source_version: if source_version.is_empty() {
                version
            } else {
                source_version
            },
            state,
        })
    }

    /// The version that answers a question about `name`: the package's own, or else that of its source.
    #[must_use]
    pub fn version_as(&self, name: &str) -> Option<&'a str> {
        if self.name.eq_ignore_ascii_case(name) {
            return Some(self.version);
        }
        // Debian adds `+bN` to the packages of a source that it rebuilds, and people compare with that version.
        let suffix = self.version.strip_prefix(self.source_version);
        let is_rebuilt = suffix.is_some_and(|suffix| suffix.starts_with("+b"));
        let version = if is_rebuilt {
            self.version
        } else {
            self.source_version
        };
        self.source.eq_ignore_ascii_case(name).then_some(version)
    }
}

fn is_field(text: &str) -> bool {
    text.len() <= FIELD_MAX && !text.bytes().any(|byte| byte.is_ascii_control())
}

fn shown(line: &str) -> String {
    crate::quote(&line[..line.floor_char_boundary(80)])
}

/// A machine's operating system and packages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inventory<'a> {
    /// The package manager.
    pub manager: Manager,
    /// `ID` of os-release, such as `debian`.
    pub os: &'a str,
    /// `VERSION_ID` of os-release, such as `12`.
    pub os_release: &'a str,
    /// The packages, in order.
    pub packages: Vec<Package<'a>>,
}

impl<'a> Inventory<'a> {
    /// Reads the text form.
    ///
    /// # Errors
    /// The text is too long or invalid, or lists no package.
    pub fn parse(text: &'a str) -> Result<Inventory<'a>, String> {
        if text.len() > TEXT_MAX {
            return Err(format!("the list has more than {TEXT_MAX} bytes"));
        }
        let (header, lines) = text.split_once("\n\n").ok_or("the list has no header")?;
        if let Some(line) = header.lines().find(|line| !is_field(line)) {
            return Err(format!("the header {} is invalid", shown(line)));
        }
        let value = |name: &str| {
            let mut pairs = header.lines().filter_map(|line| line.split_once(' '));
            pairs.find(|pair| pair.0 == name).map_or("", |pair| pair.1)
        };
        let packages: Vec<Package<'a>> = lines.lines().map(Package::parse).collect::<Result<_, _>>()?;
        if packages.is_empty() {
            return Err("the package manager lists no package".to_owned());
        }
        Ok(Inventory {
            manager: Manager::parse(value("manager")).ok_or("the package manager is not known")?,
            os: value("os"),
            os_release: value("os_release"),
            packages,
        })
    }
}

impl fmt::Display for Inventory<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "manager {}", self.manager.as_str())?;
        writeln!(f, "os {}\nos_release {}\n", self.os, self.os_release)?;
        for package in &self.packages {
            let source = unless_same(package.source, package.name);
            let source_version = unless_same(package.source_version, package.version);
            let fields = [
                package.name,
                package.version,
                package.arch,
                source,
                source_version,
                package.state,
            ];
            writeln!(f, "{}", fields.join("\t").trim_end_matches('\t'))?;
        }
        Ok(())
    }
}

fn unless_same<'a>(value: &'a str, default: &str) -> &'a str {
    if value == default { "" } else { value }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Clusters store this form, so it must never change.
    const GOLDEN: &str = "manager dpkg\nos debian\nos_release 12\n\nbash\t5.2-2+b7\tamd64\t\t5.2-2\n\
        libssl3\t3.0.11-1\tamd64\topenssl\ntill\t1:1.0\tall\t\t\thalf-configured\n";

    #[test]
    fn stored_text_keeps_its_meaning() {
        let inventory = Inventory::parse(GOLDEN).unwrap();
        assert_eq!(inventory.to_string(), GOLDEN);
        let versions = |name| {
            Vec::from_iter(
                inventory
                    .packages
                    .iter()
                    .filter_map(|package| package.version_as(name)),
            )
        };
        assert_eq!(versions("OpenSSL"), ["3.0.11-1"]);
        assert_eq!(versions("bash"), ["5.2-2+b7"]);
        assert_eq!(inventory.packages[2].state, "half-configured");
    }

    #[test]
    fn rebuilt_package_answers_for_its_source_with_its_own_version() {
        let text = "manager dpkg\nos debian\nos_release 12\n\nlibss2\t1.47-2+b2\tamd64\te2fsprogs\t1.47-2\n";
        let inventory = Inventory::parse(text).unwrap();
        assert_eq!(inventory.packages[0].version_as("e2fsprogs"), Some("1.47-2+b2"));
    }

    #[test]
    fn list_without_packages_is_no_inventory() {
        assert!(
            Inventory::parse("manager rpm\n\n")
                .unwrap_err()
                .contains("no package")
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn accepted_text_reads_back_the_same(lines in "([a-c1:ž \t\r\u{1b}]{0,12}\n){0,3}") {
            let text = format!("manager rpm\nlater x\n\n{lines}");
            if let Ok(inventory) = Inventory::parse(&text) {
                let written = inventory.to_string();
                prop_assert!(!written.contains(['\r', '\u{1b}']), "it has a control character");
                prop_assert_eq!(Inventory::parse(&written), Ok(inventory));
            }
        }
    }
}
