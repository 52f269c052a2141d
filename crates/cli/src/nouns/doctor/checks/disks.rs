//! The `palyra doctor` checks for the latency and the free space of the replicas' disks.

use super::{Critical, Facts, Findings, critical_if};
use crate::shared::reports::{bytes, micros};

/// The median disk sync time that causes a warning. Even a spinning disk syncs faster.
const SYNC_MEDIAN_US: u64 = 25_000;
/// The sync time that counts as very slow: half the time after which a leader with a stalled disk steps down.
const SYNC_SLOW_US: u64 = 250_000;

pub(super) fn latency(facts: &Facts, found: &mut Findings) -> Option<String> {
    let measured = || facts.vitals().filter(|(_, vitals)| vitals.recent_syncs > 0);
    for (name, vitals) in measured() {
        let median = vitals.sync_median_us;
        let p99 = vitals.sync_p99_us;
        if median > SYNC_MEDIAN_US || p99 > SYNC_SLOW_US {
            let evidence = format!(
                "its last {} syncs took {} in the median, {} at p99",
                vitals.recent_syncs,
                micros(median),
                micros(p99)
            );
            let fix =
                "move its data directory to a local SSD, or find other writers on that disk: pidstat -d 1";
            found.add(critical_if(median > SYNC_SLOW_US), name, evidence, fix);
        }
    }
    // A sync that has not finished is in no measurement yet.
    for replica in facts.reachable() {
        if replica
            .conditions
            .iter()
            .any(|condition| condition == "DiskStalled")
        {
            found.add(
                Critical,
                &replica.name,
                "its disk is not responding",
                "on its machine: dmesg",
            );
        }
    }
    let worst = measured().map(|(_, vitals)| vitals.sync_p99_us).max()?;
    Some(format!("recent syncs take up to {} at p99", micros(worst)))
}

pub(super) fn space(facts: &Facts, found: &mut Findings) -> Option<String> {
    let known = || facts.reachable().filter(|replica| replica.disk_bytes > 0);
    for replica in known() {
        let free = replica.disk_free_bytes;
        let size = replica.disk_bytes;
        // A database compaction needs about 256 MiB of free space, even on a small disk.
        let is_critical = free < 256 << 20;
        if is_critical || free < size / 10 {
            let evidence = format!("{} of {} are free", bytes(free), bytes(size));
            found.add(
                critical_if(is_critical),
                &replica.name,
                evidence,
                "enlarge its disk, or find what fills it: du -xh -d 2 MOUNT",
            );
        }
        if replica
            .conditions
            .iter()
            .any(|condition| condition == "InodesLow")
        {
            let free = replica.disk_free_inodes;
            let all = replica.disk_inodes;
            found.add(
                critical_if(free < 100),
                &replica.name,
                format!("{free} of {all} inodes are free"),
                "find what holds the files: du -x --inodes -d 2 MOUNT",
            );
        }
    }
    Some(format!(
        "at least {} free",
        bytes(known().map(|replica| replica.disk_free_bytes).min()?)
    ))
}
