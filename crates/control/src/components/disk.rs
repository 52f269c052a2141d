//! [`DiskReport`]: the usage of a replica's disk, and the conditions derived from it, such as `DiskLow`.
//!
//! Each free-space threshold is a percentage of the file system with a cap, so that it suits small and large disks.

use palyra_state::Command;

const MIB: u64 = 1 << 20;
/// The mean fsync time at which a disk counts as slow: more than half of the shortest election timeout.
const SLOW_SYNC_US: u64 = 250_000;
/// The commands that are refused when the disk is full. All others still work, so that running work can finish and
/// access can be revoked.
const NEW_WORK: [&str; 10] = [
    "approvals.create_grant",
    "dispatch.submit",
    "leases.start_run",
    "memory.remember",
    "pairing.mint_code",
    "pairing.create_key",
    "rollouts.retry",
    "rollouts.start",
    "tasks.start",
    "vault.set_secret",
];

/// The server's last measurement of the disk. The default means "unknown" and has no conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskReport {
    /// Bytes that the replica may still use.
    pub available_bytes: u64,
    /// The size of the file system.
    pub size_bytes: u64,
    /// Files that the replica may still create.
    pub available_inodes: u64,
    /// The inodes of the file system; 0 if it has no fixed number.
    pub inodes: u64,
    /// The mean time of recent syncs in microseconds; 0 when there were too few.
    pub sync_us: u64,
    /// Whether a write has been waiting for seconds.
    pub is_stalled: bool,
}

impl DiskReport {
    /// The free space, in bytes, that a backup must leave, because a replica may be using the same disk.
    pub const BACKUP_RESERVE: u64 = 256 * MIB;
    /// The minimum number of free inodes, below which backups and new work are refused. Database flushes need inodes.
    const INODE_RESERVE: u64 = 100;

    /// Whether so few inodes are free that the database will soon fail.
    #[must_use]
    pub fn lacks_inodes(&self) -> bool {
        self.inodes > 0 && self.available_inodes < Self::INODE_RESERVE
    }

    fn is_below(&self, percent: u64, cap: u64) -> bool {
        self.available_bytes < (self.size_bytes / 100 * percent).min(cap)
    }

    /// Whether free space is so low (under 5 %, capped at 256 MiB) that new work is refused.
    fn is_full(&self) -> bool {
        self.is_below(5, 256 * MIB)
    }

    /// Whether the disk has so little free space that the next database flush would fail.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.is_below(1, 32 * MIB)
    }

    /// Returns the names of the disk's current conditions, such as `DiskLow`.
    #[must_use]
    pub fn conditions(&self) -> Vec<&'static str> {
        let refuses_backups = self.size_bytes > 0 && self.available_bytes < Self::BACKUP_RESERVE;
        let is_low = self.is_below(15, 5 * 1024 * MIB) || refuses_backups;
        let has_few_inodes = self.available_inodes < (self.inodes / 10).min(100_000);
        let all = [
            ("DiskLow", is_low && !self.is_full()),
            ("DiskFull", self.is_full()),
            ("DiskSlow", self.sync_us >= SLOW_SYNC_US),
            ("DiskStalled", self.is_stalled),
            ("InodesLow", has_few_inodes || self.lacks_inodes()),
        ];
        all.into_iter()
            .filter_map(|(name, holds)| holds.then_some(name))
            .collect()
    }

    pub(crate) fn refuses(&self, command: &Command) -> bool {
        (self.is_full() || self.lacks_inodes()) && NEW_WORK.contains(&command.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(available_mib: u64, size_mib: u64) -> DiskReport {
        DiskReport {
            available_bytes: available_mib * MIB,
            size_bytes: size_mib * MIB,
            ..DiskReport::default()
        }
    }

    #[test]
    fn free_space_thresholds_scale_with_disk_size() {
        for (available, size, conditions, is_exhausted) in [
            (0, 0, "", false),
            (1_500, 10_000, "", false),
            (1_499, 10_000, "DiskLow", false),
            (256, 1_000, "", false),
            (200, 1_000, "DiskLow", false),
            (49, 1_000, "DiskFull", false),
            (9, 1_000, "DiskFull", true),
            (6_000, 1_000_000, "", false),
            (256, 1_000_000, "DiskLow", false),
            (32, 1_000_000, "DiskFull", false),
        ] {
            let disk = disk(available, size);
            assert_eq!(disk.conditions().concat(), conditions, "{disk:?}");
            assert_eq!(disk.is_exhausted(), is_exhausted, "{disk:?}");
        }
        let slow = DiskReport {
            sync_us: SLOW_SYNC_US,
            ..disk(500, 1_000)
        };
        assert_eq!(slow.conditions(), ["DiskSlow"]);
    }

    #[test]
    fn inode_shortage_causes_a_warning_before_new_work_is_refused() {
        let submit = palyra_state::dispatch::Submit::default().into();
        for (available_inodes, inodes, conditions, refuses) in [
            (0, 0, "", false),
            (1_000, 10_000, "", false),
            (999, 10_000, "InodesLow", false),
            (99, 200, "InodesLow", true),
            (100_000, 60_000_000, "", false),
        ] {
            let disk = DiskReport {
                available_inodes,
                inodes,
                ..disk(900, 1_000)
            };
            assert_eq!(disk.conditions().concat(), conditions, "{disk:?}");
            assert_eq!(disk.refuses(&submit), refuses, "{disk:?}");
        }
    }

    #[test]
    fn full_disk_refuses_new_work_but_allows_revocation() {
        let submit = palyra_state::dispatch::Submit::default().into();
        assert!(disk(49, 1_000).refuses(&submit) && !disk(50, 1_000).refuses(&submit));
        assert!(!disk(0, 1_000).refuses(&palyra_state::identity::RevokeDevice::default().into()));
    }
}
