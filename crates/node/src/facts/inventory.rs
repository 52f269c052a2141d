//! [`Packages`]: reads the machine's installed packages whenever their database has changed.
//!
//! Invariants: it reads them only while the owner offers `packages.list`; a failure becomes a fact with the cause, and
//! never an empty or an outdated list.

use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use palyra_capability::text::plain;
use palyra_types::Digest;
use palyra_types::inventory::{COMPRESSED_MAX, Inventory, Manager, Package, UNREADABLE};
use tokio::process::Command;
use tokio::time::{Instant, timeout};

use super::Facts;

const DPKG_STATUS: &str = "/var/lib/dpkg/status";
/// The files that change with the packages: dpkg's, and those of rpm's three formats in its two places.
const DATABASES: [&str; 10] = [
    DPKG_STATUS,
    "/var/lib/dpkg/updates",
    "/var/lib/rpm/Packages",
    "/var/lib/rpm/Packages.db",
    "/var/lib/rpm/rpmdb.sqlite",
    "/var/lib/rpm/rpmdb.sqlite-wal",
    "/usr/lib/sysimage/rpm/Packages",
    "/usr/lib/sysimage/rpm/Packages.db",
    "/usr/lib/sysimage/rpm/rpmdb.sqlite",
    "/usr/lib/sysimage/rpm/rpmdb.sqlite-wal",
];
const DPKG_FORMAT: &str =
    "${Package}\t${Version}\t${Architecture}\t${source:Package}\t${source:Version}\t${db:Status-Status}\n";
const RPM_FORMAT: &str = "%{NAME}\t%{EPOCHNUM}\t%{VERSION}-%{RELEASE}\t%{ARCH}\t%{SOURCERPM}\n";
/// How long the package manager may take. The other facts wait for it.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a list is trusted although its database looks unchanged, and a failure is not tried again.
const REREAD_AFTER: [Duration; 2] = [Duration::from_secs(6 * 3600), Duration::from_secs(10 * 60)];
/// The longest cause in the fact, in bytes.
const CAUSE_MAX: usize = 100;

/// The time and size of each of [`DATABASES`], and the system's name and release.
type Stamp = (Vec<Option<(SystemTime, u64)>>, [String; 2]);

/// One reading of the packages.
pub(super) struct Reading {
    /// The value of the fact `inventory`.
    pub(super) fact: String,
    /// The compressed list. Empty if it could not be read.
    pub(super) list: Vec<u8>,
    stamp: Stamp,
    valid_until: Instant,
}

/// The machine's last reading of its packages.
#[derive(Default)]
pub(super) struct Packages {
    is_enabled: AtomicBool,
    last: tokio::sync::Mutex<Option<Arc<Reading>>>,
}

impl Packages {
    /// Turns the inventory on or off, and returns whether that is a change.
    pub(super) fn enable(&self, is_enabled: bool) -> bool {
        self.is_enabled.swap(is_enabled, Ordering::Relaxed) != is_enabled
    }

    /// The reading that [`Packages::current`] has returned last.
    pub(super) async fn last(&self) -> Option<Arc<Reading>> {
        self.last.lock().await.clone()
    }

    /// The present reading on the machine with these facts; `None` while the inventory is off.
    pub(super) async fn current(&self, machine: &Facts) -> Option<Arc<Reading>> {
        if !self.is_enabled.load(Ordering::Relaxed) {
            return None;
        }
        let files = DATABASES.iter().map(|path| {
            // Each query by root recreates the empty write-ahead log of rpm's database.
            let found = Path::new(path).metadata().ok().filter(|found| found.len() > 0)?;
            Some((found.modified().ok()?, found.len()))
        });
        let system = ["os", "os_release"].map(|name| machine.get(name).cloned().unwrap_or_default());
        let stamp = (files.collect(), system);
        let mut last = self.last.lock().await;
        if last
            .as_ref()
            .is_none_or(|last| last.stamp != stamp || last.valid_until <= Instant::now())
        {
            *last = Some(Arc::new(read(stamp).await));
        }
        last.clone()
    }
}

async fn read(stamp: Stamp) -> Reading {
    let [after_success, after_failure] = REREAD_AFTER;
    let found = query()
        .await
        .and_then(|(manager, lines)| encode(manager, &stamp.1, &lines));
    let (fact, list, lifetime) = match found {
        Ok((digest, list)) => (digest.to_string(), list, after_success),
        Err(cause) => (
            format!("{UNREADABLE}{}", plain(&cause, CAUSE_MAX)),
            Vec::new(),
            after_failure,
        ),
    };
    Reading {
        fact,
        list,
        stamp,
        valid_until: Instant::now() + lifetime,
    }
}

/// Asks the package manager, and returns a line of [`Package::parse`] for each package.
async fn query() -> Result<(Manager, Vec<String>), String> {
    if Path::new(DPKG_STATUS)
        .metadata()
        .is_ok_and(|status| status.len() > 0)
    {
        let printed = run("dpkg-query", &["--show", "--showformat", DPKG_FORMAT]).await?;
        return Ok((Manager::Dpkg, printed.lines().filter_map(dpkg_line).collect()));
    }
    let printed = run("rpm", &["--query", "--all", "--queryformat", RPM_FORMAT]).await?;
    Ok((Manager::Rpm, printed.lines().filter_map(rpm_line).collect()))
}

async fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    command
        .env("LC_ALL", "C")
        .env("PATH", "/usr/local/bin:/usr/bin:/bin");
    let ended = match timeout(QUERY_TIMEOUT, command.output()).await {
        Ok(Ok(ended)) => ended,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err("the machine has neither dpkg nor rpm".to_owned());
        }
        Ok(Err(error)) => return Err(format!("cannot start {program}: {error}")),
        Err(_) => return Err(format!("{program} did not answer")),
    };
    // rpm skips a damaged record with a message, and still exits with 0.
    let messages = String::from_utf8_lossy(&ended.stderr);
    let error = messages.lines().find(|line| line.contains("error"));
    if !ended.status.success() || (program == "rpm" && error.is_some()) {
        return Err(format!("{program} failed: {}", error.unwrap_or(messages.trim())));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

/// Converts a line of [`DPKG_FORMAT`]. `None` for a package that has no programs on the machine.
fn dpkg_line(line: &str) -> Option<String> {
    match line.rsplit_once('\t') {
        Some((_, "not-installed" | "config-files")) => None,
        Some((package, "installed" | "triggers-awaited" | "triggers-pending")) => Some(package.to_owned()),
        _ => Some(line.to_owned()),
    }
}

/// Converts a line of [`RPM_FORMAT`]. `None` for a signing key, which rpm lists like a package.
fn rpm_line(line: &str) -> Option<String> {
    let [name, epoch, version, arch, source_file] = Vec::from_iter(line.split('\t'))[..] else {
        return Some(line.to_owned());
    };
    let epoch = if epoch == "0" {
        String::new()
    } else {
        format!("{epoch}:")
    };
    // The file is NAME-VERSION-RELEASE.src.rpm, or `(none)`. Its name has no epoch, so it gets the package's.
    let source = match Vec::from_iter(source_file.rsplitn(3, '.'))[..] {
        ["rpm", _, stem] => Vec::from_iter(stem.rsplitn(3, '-')),
        _ => Vec::new(),
    };
    let source = match source[..] {
        [release, version, name] => format!("{name}\t{epoch}{version}-{release}"),
        _ => String::new(),
    };
    (name != "gpg-pubkey").then(|| format!("{name}\t{epoch}{version}\t{arch}\t{source}"))
}

/// Returns the digest of the list, and the list compressed.
fn encode(
    manager: Manager,
    [os, os_release]: &[String; 2],
    lines: &[String],
) -> Result<(Digest, Vec<u8>), String> {
    let mut packages: Vec<Package<'_>> = lines
        .iter()
        .map(|line| Package::parse(line))
        .collect::<Result<_, _>>()?;
    packages.sort_unstable();
    packages.dedup();
    let text = Inventory {
        manager,
        os,
        os_release,
        packages,
    }
    .to_string();
    // The cluster applies the same checks.
    Inventory::parse(&text)?;
    let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::best());
    let written = encoder.write_all(text.as_bytes()).and_then(|()| encoder.finish());
    let list = written.map_err(|error| error.to_string())?;
    if list.len() > COMPRESSED_MAX {
        return Err(format!("the list of its {} packages is too large", lines.len()));
    }
    Ok((Digest::of(text.as_bytes()), list))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rpm_package_keeps_its_epoch_and_names_its_source() {
        let line = rpm_line("openssl-libs\t1\t3.0.7-27.el9\tx86_64\topenssl-3.0.7-27.el9.src.rpm").unwrap();
        assert_eq!(
            line,
            "openssl-libs\t1:3.0.7-27.el9\tx86_64\topenssl\t1:3.0.7-27.el9"
        );
        assert_eq!(
            rpm_line("till\t0\t1-1\tnoarch\t(none)").unwrap(),
            "till\t1-1\tnoarch\t"
        );
        assert_eq!(rpm_line("gpg-pubkey\t0\tab-cd\t(none)\t(none)"), None);
    }

    #[test]
    fn removed_package_is_left_out_and_a_broken_one_is_marked() {
        let state = |state: &str| dpkg_line(&format!("till\t1.0\tall\ttill\t1.0\t{state}"));
        assert_eq!(state("config-files"), None);
        assert_eq!(Package::parse(&state("installed").unwrap()).unwrap().state, "");
        assert_eq!(
            Package::parse(&state("unpacked").unwrap()).unwrap().state,
            "unpacked"
        );
    }

    #[test]
    fn digest_does_not_depend_on_the_order_of_installation() {
        let system = ["fedora".to_owned(), "43".to_owned()];
        let digest = |lines: [&str; 2]| {
            encode(Manager::Rpm, &system, &lines.map(str::to_owned))
                .unwrap()
                .0
        };
        assert_eq!(digest(["a\t1", "b\t2"]), digest(["b\t2", "a\t1"]));
        assert_ne!(digest(["a\t1", "b\t2"]), digest(["a\t1", "b\t3"]));
        assert!(
            encode(Manager::Rpm, &system, &[]).is_err(),
            "an unreadable database looks empty"
        );
    }
}
