//! The checks of a rollout's pace: `rollout.threshold` and `rollout.window`.
//!
//! A job that was not abandoned is open in the cluster for at least as long as its node has it. So if such jobs overlap
//! on the nodes, their targets were running at the same time.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Job, Rollout};
use super::operator::Change;
use super::{End, THRESHOLD, Target, WINDOW, conclude};
use crate::evidence::violation;
use crate::{Check, Violation};

/// Parses a number, or a percentage of `whole`, into hundredths.
fn hundredths(amount: &str, whole: usize) -> Option<usize> {
    match amount.strip_suffix('%') {
        Some(percent) => Some(percent.parse::<usize>().ok()? * whole),
        None => Some(amount.parse::<usize>().ok()? * 100),
    }
}

impl Rollout<'_> {
    /// How many targets may have started by the end of this wave, which is counted from 1.
    fn wave_end(&self, wave: u32) -> usize {
        let total = self.spec.sites.len();
        let Some(sizes) = self.spec.waves.get(..wave as usize) else {
            return total;
        };
        let sizes = sizes.iter().filter_map(|size| hundredths(size, total));
        sizes.max().unwrap_or(0).div_ceil(100).min(total)
    }

    /// The most failures that the rollout tolerates in any wave; `None` if it has no threshold.
    fn failures_allowed(&self) -> Option<usize> {
        let spec = &self.spec;
        let by_default = (!spec.waves.is_empty() || !spec.check.is_empty()).then_some(0);
        let chosen = hundredths(&spec.max_failures, spec.sites.len());
        chosen.map(|amount| amount / 100).or(by_default)
    }

    /// The periods in which certainly no resume or retry took effect, as (after, before).
    fn stretches(&self) -> Vec<(u64, u64)> {
        let mut resets = self.periods(&[Change::Resume, Change::Retry]);
        resets.sort_unstable();
        let (mut after, mut all) = (0, Vec::new());
        for (from, by) in resets.into_iter().chain([(u64::MAX, u64::MAX)]) {
            all.extend((after < from).then_some((after, from)));
            after = after.max(by);
        }
        all
    }

    /// The limits on running targets: overall (`None`), and at each site.
    pub(super) fn limits(&self) -> BTreeMap<Option<&str>, usize> {
        let per_site = self.spec.per_label.split_once('=');
        let per_site = per_site.and_then(|(_, limit)| limit.parse().ok());
        let sites = self.spec.sites.values();
        let sites = sites.filter_map(|site| Some((Some(site.as_str()), per_site?)));
        let overall = (self.spec.max_in_flight > 0).then_some((None, self.spec.max_in_flight as usize));
        sites.chain(overall).collect()
    }

    pub(super) fn is_at(&self, site: Option<&str>, device: &str) -> bool {
        site.is_none() || self.spec.sites.get(device).map(String::as_str) == site
    }
}

pub(super) fn threshold(all: &[Rollout<'_>]) -> Check {
    let (mut found, mut stopped) = (Vec::new(), 0);
    for it in all {
        let Some(allowed) = it.failures_allowed() else {
            continue;
        };
        for stretch in it.stretches() {
            found.extend(overshoot(it, allowed, stretch));
            stopped += usize::from(stops(it, allowed, stretch, &mut found));
        }
    }
    conclude(THRESHOLD, found, &[("rollouts_held_by_their_threshold", stopped)])
}

/// Counts the jobs that failed on the nodes within one stretch.
fn overshoot(it: &Rollout<'_>, allowed: usize, (after, before): (u64, u64)) -> Option<Violation> {
    let has_failed = |job: &&Job<'_>| matches!(job.outcome(), Some(End::Failed | End::Rejected));
    let failed = it
        .jobs
        .values()
        .filter(has_failed)
        .filter(|job| !job.is_abandoned);
    let failed = failed.filter(|job| job.until() > after && job.began().invoke.time < before);
    let failed: Vec<_> = failed.map(Job::began).collect();
    let (name, count, window) = (it.name, failed.len(), *it.limits().get(&None)?);
    let what = format!("{count} jobs of {name} failed; it tolerates {allowed}, with {window} in flight");
    (count > allowed + window).then(|| violation(what, &failed))
}

/// Compares the listed times of failures and starts within one stretch. Returns whether a target was held back.
fn stops(it: &Rollout<'_>, allowed: usize, (after, before): (u64, u64), found: &mut Vec<Violation>) -> bool {
    let mut listings = it
        .listings
        .iter()
        .filter(|(op, _)| op.invoke.time > after && op.returned().is_some_and(|returned| returned < before));
    // The failures in the first listing may be older than the resume, which accepted them.
    let first = if after == 0 { None } else { listings.next() };
    let accepted = first
        .iter()
        .flat_map(|(_, targets)| targets)
        .filter(|it| it.is_failure());
    let accepted: BTreeSet<&str> = accepted.map(|target| target.device_id.as_str()).collect();
    let mut has_held = false;
    for (op, targets) in listings {
        let counts = |it: &&Target| it.is_failure() && !accepted.contains(it.device_id.as_str());
        let mut times: Vec<u64> = targets.iter().filter(counts).map(|it| it.ended_at_ms).collect();
        times.sort_unstable();
        let Some(exceeded_at) = times.get(allowed) else {
            continue;
        };
        has_held |= targets.iter().any(|target| target.state == "pending");
        if let Some(late) = targets.iter().find(|it| it.started_at_ms > *exceeded_at) {
            let (name, device, ms) = (it.name, &late.device_id, late.started_at_ms - exceeded_at);
            let what = format!("{name} started {device} {ms} ms after it had more than {allowed} failures");
            found.push(violation(what, &[op]));
            break;
        }
    }
    has_held
}

pub(super) fn window(all: &[Rollout<'_>]) -> Check {
    let (mut found, mut full, mut full_sites, mut waved) = (Vec::new(), 0, 0, 0);
    for it in all {
        for (site, limit) in it.limits() {
            let place = site.map_or_else(String::new, |site| format!(" at site {site}"));
            let excess = |count| {
                format!(
                    "{count} targets of {}{place} at once; the limit is {limit}",
                    it.name
                )
            };
            let peak = peak(it, site);
            if peak.len() > limit {
                let began: Vec<_> = peak.iter().map(|job| job.began()).collect();
                found.push(violation(format!("the nodes ran {}", excess(peak.len())), &began));
            }
            let nodes = it.spec.sites.keys().filter(|device| it.is_at(site, device));
            let counter = if site.is_some() {
                &mut full_sites
            } else {
                &mut full
            };
            *counter += usize::from(peak.len() == limit && nodes.count() > limit);
            found.extend(it.listings.iter().find_map(|(op, targets)| {
                let running = targets.iter().filter(|target| target.state == "running");
                let count = running.filter(|target| it.is_at(site, &target.device_id)).count();
                (count > limit).then(|| violation(format!("the API lists {}", excess(count)), &[op]))
            }));
        }
        let mut listings = it.listings.iter();
        found.extend(listings.find_map(|(op, targets)| Some(violation(broken_wave(it, targets)?, &[op]))));
        let mut targets = it.listings.iter().flat_map(|(_, targets)| targets);
        waved += usize::from(targets.any(|target| target.wave > 1));
    }
    let cases = [
        ("full_windows", full),
        ("full_sites", full_sites),
        ("rollouts_past_their_first_wave", waved),
    ];
    conclude(WINDOW, found, &cases)
}

/// The largest set of jobs that the nodes of a site had at one time.
fn peak<'r, 'a>(it: &'r Rollout<'a>, site: Option<&str>) -> Vec<&'r Job<'a>> {
    let jobs = it.jobs.values();
    let jobs: Vec<_> = jobs
        .filter(|job| !job.is_abandoned && it.is_at(site, job.device))
        .collect();
    let held_at = |time: u64| {
        let held = jobs
            .iter()
            .filter(|job| (job.began().invoke.time..job.until()).contains(&time));
        held.copied().collect::<Vec<_>>()
    };
    let sets = jobs.iter().map(|job| held_at(job.began().invoke.time));
    sets.max_by_key(Vec::len).unwrap_or_default()
}

/// Describes a wave that is too large, or that a node began before another had finished an earlier wave.
fn broken_wave(it: &Rollout<'_>, targets: &[Target]) -> Option<String> {
    let job = |target: &Target| {
        it.jobs
            .get(target.job_id.as_str())
            .filter(|job| !job.is_abandoned)
    };
    let started = || targets.iter().filter(|target| target.wave > 0);
    started().find_map(|target| {
        let (name, wave, limit) = (it.name, target.wave, it.wave_end(target.wave));
        // Another target takes the place of one that gave no evidence.
        let is_evidence = |other: &&Target| {
            let is_refused = ["rejected", "cancelled"].contains(&other.reason.as_str());
            !is_refused && other.state != "unknown" && !it.abandoned.contains(&other.job_id)
        };
        let count = started()
            .filter(is_evidence)
            .filter(|other| other.wave <= wave)
            .count();
        if count > limit {
            return Some(format!(
                "{name} started {count} targets up to wave {wave}; the limit is {limit}"
            ));
        }
        let began = job(target)?.began().invoke.time;
        let mut earlier = started().filter(|other| other.wave < wave).filter_map(job);
        let busy = earlier.find(|other| other.until() > began)?.device;
        Some(format!(
            "wave {wave} of {name} began while {busy} ran an earlier wave"
        ))
    })
}
