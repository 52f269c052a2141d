//! The table of mutants, each with its workload, nemesis and expected checks.
//!
//! `M1` to `M24` come from the design, `P` are additional ones, `R` run on real processes, `B` are runs without faults,
//! `E` belong to the egress proxy, `S` to signed bundles, `D` to deployments, `T` to teams, `G` to rights, and `A` to
//! the log archive and spares. A test compares this table with the product's `palyra_fault::planted` calls. A simulated
//! mutant's workload and nemesis only describe what it needs.

mod bundles;
mod deployments;
mod disasters;
mod egress;
mod processes;
mod rights;
mod slow_faults;
mod teams;

/// Where a mutant is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, clap::ValueEnum)]
#[strum(serialize_all = "lowercase")]
pub enum Level {
    /// In the simulator, for a number of seeds.
    Sim,
    /// On real processes, for a number of runs.
    // `jepsen scenario --level` calls it `run`.
    #[value(alias = "run")]
    Real,
    /// In the egress proxy, between a scripted tool and a scripted server.
    Proxy,
    /// In the code that verifies and installs bundles.
    Bundle,
    /// In a real replica, under an end-to-end test.
    #[value(name = "e2e")]
    E2e,
}

/// One mutant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mutant {
    /// A short id, such as `M1`.
    pub id: &'static str,
    /// The name passed to `palyra_fault::planted` in the product.
    pub name: &'static str,
    /// A description of the bug.
    pub breaks: &'static str,
    /// The workload that exposes the bug.
    pub workload: &'static str,
    /// The nemesis that exposes the bug.
    pub nemesis: &'static str,
    /// Extra arguments for `jepsen run` or `jepsen-sim`.
    pub options: &'static [&'static str],
    /// The expected checks. At least one must fail.
    pub checks: &'static [&'static str],
    /// Where the mutant is run.
    pub level: Level,
}

impl Mutant {
    /// Returns whether `word` is this mutant's id or name.
    #[must_use]
    pub fn is(&self, word: &str) -> bool {
        self.id.eq_ignore_ascii_case(word) || self.name == word
    }
}

/// The check name that is reported when a run is rejected because it tested too little.
pub(super) const NOTHING: &str = "exit 2";
/// The name of a control case, not a real mutant: a simulated run in which no fault is injected.
pub(super) const BLIND_SIM: &str = "nothing-strikes";
/// The name of a control case, not a real mutant: a run on real processes whose nemesis does nothing.
pub(super) const BLIND_REAL: &str = "nemesis-does-nothing";

const fn sim(
    (id, name): (&'static str, &'static str),
    breaks: &'static str,
    (workload, nemesis): (&'static str, &'static str),
    checks: &'static [&'static str],
) -> Mutant {
    Mutant {
        id,
        name,
        breaks,
        workload,
        nemesis,
        options: &[],
        checks,
        level: Level::Sim,
    }
}

/// Defines a simulated mutant that needs the `schedule` workload, which `mix` does not include.
const fn schedule(
    named: Named,
    breaks: &'static str,
    nemesis: &'static str,
    checks: &'static [&'static str],
) -> Mutant {
    Mutant {
        options: &["--workload", "schedule"],
        ..sim(named, breaks, ("schedule", nemesis), checks)
    }
}

/// Defines a simulated mutant that needs the `task` workload, which `mix` does not include.
const fn task(named: Named, breaks: &'static str, checks: &'static [&'static str]) -> Mutant {
    Mutant {
        options: &["--workload", "task"],
        ..sim(named, breaks, ("task", "kill"), checks)
    }
}

/// Defines a simulated mutant that needs the `notify` workload, which `mix` does not include.
const fn notify(named: Named, breaks: &'static str, checks: &'static [&'static str]) -> Mutant {
    Mutant {
        options: &["--workload", "notify"],
        ..sim(named, breaks, ("notify", "kill"), checks)
    }
}

/// Defines a simulated mutant that needs the `key` workload.
const fn key(named: Named, breaks: &'static str, checks: &'static [&'static str]) -> Mutant {
    Mutant {
        options: &["--workload", "key"],
        ..sim(named, breaks, ("key", "kill"), checks)
    }
}

/// A mutant's id, and its name in the product's code.
type Named = (&'static str, &'static str);

/// Defines a simulated mutant that needs the `rollout` workload, which `mix` does not include.
const fn rollout(named: Named, breaks: &'static str, checks: &'static [&'static str]) -> Mutant {
    Mutant {
        options: &["--workload", "rollout"],
        ..sim(named, breaks, ("rollout", "none"), checks)
    }
}

const fn real(
    named: Named,
    breaks: &'static str,
    against: (&'static str, &'static str),
    checks: &'static [&'static str],
) -> Mutant {
    Mutant {
        level: Level::Real,
        ..sim(named, breaks, against, checks)
    }
}

/// Returns all mutants.
pub fn mutants() -> impl Iterator<Item = Mutant> {
    let all = DESIGNED.iter().chain(OWN).chain(deployments::DEPLOYMENTS);
    all.chain(disasters::DISASTERS)
        .chain(processes::REAL)
        .chain(
            [
                slow_faults::SLOW_FAULTS,
                egress::PROXY,
                bundles::BUNDLES,
                teams::TEAMS,
                rights::RIGHTS,
                BLIND,
            ]
            .into_iter()
            .flatten(),
        )
        .copied()
}

const BLIND: &[Mutant] = &[
    sim(
        ("B1", BLIND_SIM),
        "No fault ever strikes in the simulation",
        ("mix", "none"),
        &[NOTHING],
    ),
    real(
        ("B2", BLIND_REAL),
        "The nemesis does nothing",
        ("registry", "noop"),
        &[NOTHING],
    ),
];

const DESIGNED: &[Mutant] = &[
    sim(
        ("M1", "flush-before-sync"),
        "Entries are told to be durable before they are synced",
        ("registry", "power"),
        &["raft.quorum", "journal.acknowledged"],
    ),
    sim(
        ("M2", "vote-not-saved"),
        "A vote is never written",
        ("registry", "kill"),
        &["raft.durable", "replica.same-state"],
    ),
    sim(
        ("M3", "leader-restored"),
        "A restarted leader goes on in its term, without an election",
        ("journal", "power:all"),
        &["raft.leader", "replica.same-state"],
    ),
    sim(
        ("M4", "local-reads"),
        "Whoever believes that it leads answers reads alone",
        ("registry", "partition:peers-only"),
        &["registry.linearizable", "registry.real-time"],
    ),
    sim(
        ("M5", "lease-read"),
        "A leader trusts a lease for reads that outlasts its followers' patience",
        ("registry", "pause,transfer"),
        &["registry.linearizable", "registry.real-time"],
    ),
    sim(
        ("M6", "fence-ignored"),
        "Whoever held a run once may still speak for it",
        ("lease", "pause"),
        &["lease.fenced-control", "lease.one-result"],
    ),
    sim(
        ("M7", "fence-forgets"),
        "Fences are counted from what is held now, and so are given again",
        ("lease", "kill:leader"),
        &["lease.tokens-rise"],
    ),
    sim(
        ("M8", "sweeper-decides"),
        "A sweeper ends leases that are not due yet, renewed meanwhile or not",
        ("lease", "disk:stall:leader"),
        &["lease.not-early"],
    ),
    sim(
        ("M9", "apply-in-two-writes"),
        "What entries did and that they did it are two writes",
        ("journal", "kill"),
        &["replica.same-state"],
    ),
    sim(
        ("M10", "apply-by-own-clock"),
        "Each replica applies entries by its own clock",
        ("journal", "clock:skew"),
        &["replica.same-state"],
    ),
    sim(
        ("M11", "code-checked-before-log"),
        "That a code is open is looked at before the entry and not in it",
        ("pairing", "none"),
        &["pairing.one-winner"],
    ),
    sim(
        ("M12", "stale-serves-on"),
        "What a replica knew once is good for ever",
        ("revocation", "partition:peers-only"),
        &["revocation.enforced", "revocation.bounded"],
    ),
    sim(
        ("M13", "snapshot-without-revocations"),
        "Who is revoked is left out of the snapshot",
        ("revocation", "isolate-until-snapshot"),
        &["replica.same-state"],
    ),
    sim(
        ("M14", "resume-off-by-one"),
        "A follower of the journal goes on too late after it moved",
        ("watch", "reset"),
        &["watch.gapless", "watch.bookmarks"],
    ),
    sim(
        ("M15", "snapshot-without-journal"),
        "Events that a snapshot stands for are passed over in silence",
        ("watch", "isolate-until-snapshot"),
        &["watch.gapless", "watch.committed"],
    ),
    sim(
        ("M16", "events-before-commit"),
        "What is in the log is told as if it had happened",
        ("watch", "partition:leader"),
        &["watch.committed", "watch.gapless"],
    ),
    sim(
        ("M17", "ok-before-commit"),
        "A submission is answered before it is committed",
        ("dispatch", "kill:leader"),
        &["dispatch.one-job-per-key", "dispatch.all-end"],
    ),
    sim(
        ("M18", "given-again"),
        "What a node was given is given again when it comes back",
        ("dispatch", "reset"),
        &["dispatch.delivered-once"],
    ),
    sim(
        ("M19", "ack-before-write"),
        "Entries are acknowledged before they are on their way to the disk",
        ("registry", "power:minority,kill"),
        &["raft.quorum", "journal.acknowledged"],
    ),
    sim(
        ("M20", "head-without-batch"),
        "The journal's head is what the disk has, without the entries of the same batch",
        ("journal", "partition:leader"),
        &["journal.chain", "replica.same-state"],
    ),
    sim(
        ("M21", "install-in-two-writes"),
        "A snapshot replaces the log first and the state later",
        ("journal", "failpoint:snapshot.flip=crash"),
        &["raft.durable", "replica.starts"],
    ),
    sim(
        ("M22", "wiped-comes-back"),
        "A replica that lost its disk comes back under its id",
        ("membership", "member"),
        &["membership.ids-are-new"],
    ),
    sim(
        ("M23", "checksums-unread"),
        "What the disk returns is believed",
        ("journal", "bitflip"),
        &[
            "replica.lives",
            "replica.starts",
            "replica.same-state",
            "journal.chain",
        ],
    ),
    sim(
        ("M24", "expiry-unwatched"),
        "A stream that is open outlives its certificate",
        ("revocation", "cert-expire"),
        &["revocation.expired-refused"],
    ),
];

const OWN: &[Mutant] = &[
    sim(
        ("P1", "epoch-ignored"),
        "A result counts from a session that is over",
        ("dispatch", "reset"),
        &["dispatch.results-kept"],
    ),
    sim(
        ("P2", "retry-applied-again"),
        "A retry under the same request id is another request",
        ("registry", "kill"),
        &["journal.acknowledged"],
    ),
    sim(
        ("P3", "unknown-told-as-refused"),
        "A lost answer is taken for a refusal",
        ("registry", "kill:leader"),
        &["journal.acknowledged"],
    ),
    sim(
        ("P4", "approval-used-twice"),
        "An approval may be used again",
        ("pairing", "none"),
        &["pairing.same-answer", "pairing.one-certificate"],
    ),
    sim(
        ("P5", "revoked-let-in"),
        "Whoever is revoked is let in",
        ("revocation", "none"),
        &["revocation.enforced"],
    ),
    sim(
        ("P6", "once-tried-again"),
        "Work that must not run twice is tried again",
        ("dispatch", "reset"),
        &["dispatch.effects"],
    ),
    sim(
        ("P7", "epoch-by-node"),
        "Epochs of sessions are counted by node instead of by the log",
        ("dispatch", "none"),
        &["dispatch.epochs-rise"],
    ),
    sim(
        ("P8", "leader-always-fresh"),
        "A leader takes its own word for that of a quorum",
        ("revocation", "partition:peers-only"),
        &["replica.freshness"],
    ),
    sim(
        ("P9", "fresh-by-arrival"),
        "The leader's word counts from when it arrived, not from when it was said",
        ("revocation", "delay"),
        &["replica.freshness"],
    ),
    sim(
        ("P10", "fresh-before-applied"),
        "A replica calls itself fresh before it has applied what makes it so",
        ("revocation", "disk:stall"),
        &["replica.freshness"],
    ),
    sim(
        ("P11", "truncation-not-saved"),
        "Entries that a new leader overruled stay on the disk",
        ("journal", "partition:leader,kill"),
        &["raft.log", "raft.committed"],
    ),
    sim(
        ("P14", "deadline-by-sweeper"),
        "A sweeper ends dispatches that are not late yet",
        ("dispatch", "clock:skew"),
        &["dispatch.not-early"],
    ),
    sim(
        ("P15", "cancelled-delivered"),
        "A dispatch that was taken back is delivered",
        ("dispatch", "none"),
        &["dispatch.cancelled-stays", "journal.acknowledged"],
    ),
    sim(
        ("P16", "unclean-given-work"),
        "A worker that never said that it is clean is given work",
        ("lease", "machine-kill"),
        &["lease.clean-first"],
    ),
    sim(
        ("P17", "crl-forgets"),
        "The list of revoked certificates stays empty",
        ("revocation", "none"),
        &["replica.invariants"],
    ),
    sim(
        ("P18", "renewal-before-commit"),
        "A worker is told that its lease is longer before anybody has written it down",
        ("lease", "partition:leader"),
        &["lease.not-early", "lease.exclusive"],
    ),
    schedule(
        ("P19", "slot-not-compared"),
        "A firing is applied without a comparison with its schedule",
        "kill",
        &["schedule.once"],
    ),
    schedule(
        ("P20", "slot-by-own-clock"),
        "Slots are due by the leader's own clock",
        "clock",
        &["schedule.not-early"],
    ),
    schedule(
        ("P21", "all-slots-caught-up"),
        "Every slot that was missed starts",
        "power",
        &["schedule.newest-only"],
    ),
    task(
        ("P22", "any-finish-is-complete"),
        "A task takes an answer with an unknown finish reason for complete",
        &["task.whole-answer"],
    ),
    task(
        ("P23", "job-started-again"),
        "A task's new driver starts the running job again",
        &["task.job-once"],
    ),
    task(
        ("P24", "tokens-not-reserved"),
        "The relay passes on tokens that the budget has no room for",
        &["model.within-budget"],
    ),
    key(
        ("K1", "key-retry-counted"),
        "A machine that repeats its proof of an enrolment key takes another use",
        &["key.exact-uses"],
    ),
    key(
        ("K2", "connections-not-swept"),
        "Nobody records the end of a connection whose replica has crashed",
        &["connection.one-end"],
    ),
    key(
        ("K3", "recovered-node-stays-listed"),
        "A node stays in the list of unhealthy nodes after its checks have recovered",
        &["health.listed"],
    ),
    key(
        ("K4", "known-system-not-recorded"),
        "A node's history misses its change to a system whose list the cluster has",
        &["inventory.current"],
    ),
    key(
        ("K5", "evicted-retry-applied"),
        "A node's retry is applied again once its reply has left the node's record",
        &["registry.late-retry"],
    ),
    notify(
        ("W1", "acknowledged-before-sent"),
        "The leader removes a message from the outbox before the receiver has accepted it",
        &["notify.complete"],
    ),
    notify(
        ("W2", "message-id-of-leader"),
        "A new leader repeats a message under another id",
        &["notify.same-id"],
    ),
    notify(
        ("W3", "one-receiver-at-a-time"),
        "A receiver that is down delays the others",
        &["notify.independent"],
    ),
    rollout(
        ("P25", "rollout-once-retried"),
        "A retry starts a `once` target that has already run",
        &["rollout.once"],
    ),
    rollout(
        ("P26", "rollout-threshold-ignored"),
        "A rollout does not pause at its failure threshold",
        &["rollout.threshold"],
    ),
    rollout(
        ("P27", "rollout-window-exceeded"),
        "A rollout runs one target more than its limit allows",
        &["rollout.window"],
    ),
    rollout(
        ("P28", "rollout-success-assumed"),
        "A target whose job ended without a result counts as succeeded",
        &["rollout.true-state"],
    ),
    rollout(
        ("P33", "rollout-missing-forgotten"),
        "A node that is missing after its job frees its place",
        &["rollout.missing"],
    ),
    rollout(
        ("P34", "rollout-order-ignored"),
        "A rollout starts its targets without regard to older and newer ones",
        &["rollout.order"],
    ),
    sim(
        ("P29", "isolation-ignored"),
        "A run is leased to a worker with less isolation than it requires",
        ("lease", "kill"),
        &["lease.isolation"],
    ),
    key(
        ("P30", "memory-not-swept"),
        "The leader does not delete the remaining items of a deleted memory scope",
        &["memory.forgotten"],
    ),
    task(
        ("P31", "memory-write-not-fenced"),
        "A task's write to memory takes effect again when its step is repeated",
        &["task.memory-once"],
    ),
    rollout(
        ("P32", "schema-released-early"),
        "An input schema is deleted while another node still refers to it",
        &["replica.invariants"],
    ),
    Mutant {
        options: &["--workload", "registry"],
        ..sim(
            ("P35", "resume-without-first-part"),
            "A resumed snapshot lacks the records that arrived before the transfer broke",
            ("registry", "isolate-until-snapshot"),
            &["replica.same-state"],
        )
    },
];

#[cfg(test)]
mod tests;
