//! Raises the open file limit and checks that it covers the configured number of connections.
//!
//! A low limit is not fatal: the replica logs a warning at startup and serves as many nodes as it can.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::base::config::LimitsSection;

/// The enrolment listener's connection limits are the general limits divided by this number.
pub(crate) const ENROL_SHARE: usize = 16;
/// The file descriptors reserved for the database, its logs, the listeners and other replicas.
const OTHERS: u64 = 1_024;
/// [`connections`] lowers no limit below this number: with so few files, the reserve would leave too few connections.
const ALWAYS_ALLOWED: u64 = 16_384;

/// Raises the soft limit to the hard limit, and warns if that is too low for the configured connections.
pub(crate) fn provide(limits: &LimitsSection) {
    let (soft, hard) = match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok(limit) => limit,
        Err(error) => return tracing::warn!(%error, "cannot read the open file limit"),
    };
    let has = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(error) => {
            tracing::warn!(%error, soft, hard, "cannot raise the open file limit");
            soft
        }
    };
    if let Some(warning) = shortage(limits, has) {
        tracing::warn!("{warning}");
    }
}

/// Returns the number of file descriptors that these limits may need.
pub(crate) fn needed(limits: &LimitsSection) -> u64 {
    // Each listener has its own connection limit, so add the enrolment listener's share.
    let connections = limits.connections.get().max(limits.sessions.get());
    let strangers = limits.connections.get() / ENROL_SHARE as u64;
    connections.saturating_add(strangers).saturating_add(OTHERS)
}

/// Returns `limits.connections`, lowered if a large fleet would otherwise take the files that the database needs.
pub(crate) fn connections(limits: &LimitsSection) -> usize {
    let has = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    usize::try_from(fitting(limits.connections.get(), has)).unwrap_or(usize::MAX)
}

fn fitting(connections: u64, has: u64) -> u64 {
    let share = ENROL_SHARE as u64;
    let room = has.saturating_sub(OTHERS) / (share + 1) * share;
    connections.min(room.max(ALWAYS_ALLOWED))
}

/// Returns a warning if a limit of `has` open files is too low.
fn shortage(limits: &LimitsSection, has: u64) -> Option<String> {
    let needs = needed(limits);
    (has < needs).then(|| {
        format!(
            "this process can open only {has} files, but limits.connections and limits.sessions need {needs}, so some \
             nodes may be rejected; raise LimitNOFILE= in the systemd unit (or ulimit -n), or lower the limits"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_about_a_low_open_file_limit_explains_how_to_raise_it() {
        let limits = LimitsSection::default();
        let said = shortage(&limits, 1_024).unwrap();
        assert!(
            said.contains(" 1024 files") && said.contains("LimitNOFILE"),
            "{said}"
        );
        assert_eq!(shortage(&limits, 1 << 20), None);
    }

    #[test]
    fn connection_limit_leaves_files_for_the_database() {
        let allowed = [1_024, 35_024, 1 << 20, u64::MAX].map(|has| fitting(65_536, has));
        assert_eq!(allowed, [16_384, 32_000, 65_536, 65_536]);
        assert_eq!(fitting(100, 1_024), 100);
    }
}
