//! [`Feature`]: the table that maps each gated behaviour to the feature level that introduced it.
//!
//! Replicas of neighbouring releases compare state hashes, so a replica must write the same bytes as the older release
//! until every replica is upgraded and the cluster's level rises. A new command gets its level in the table of
//! commands. Any other change to apply gets a row here, and its code asks `cluster::has(state, Feature::Name)`.
//!
//! Levels up to [`RELEASED_FEATURE_LEVEL`] are closed. A new row takes the next level, and the first such row raises
//! [`FEATURE_LEVEL`]. A row can be deleted once no supported data directory or backup is below its level.

use crate::limits::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL, RELEASED_FEATURE_LEVEL};

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $level:literal,)*) => {
        /// A behaviour that a cluster has only from some feature level.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        const LEVELS: &[u32] = &[$($level),*];
    };
}

features! {
    /// A command may carry the decision of the access policy.
    PolicyDecisions = 4,
    /// The worker policy may require egress proxies.
    EgressProxies = 4,
    /// A request id may be an idempotency key.
    IdempotencyKeys = 4,
    /// Replies to replicas' periodic commands are not stored, so they cannot evict others.
    UnstoredPeriodicReplies = 4,
    /// Cluster downtime does not count towards a certificate's recovery window.
    DowntimeExtendsRecovery = 4,
    /// Each intermediate CA has a unique name. An older leader would cross-sign every intermediate CA of a replica
    /// under the name of that replica's first CA.
    UniqueCaNames = 4,
    /// The key encryption key can be exported.
    KekExport = 4,
    /// A record knows the right that created it, and stops when that right ends.
    RecordOrigins = 5,
    /// A token's children count against it, and work is bound to the token or session that started it.
    DelegatedTokens = 5,
    /// Each operator has a share of every pool, and may have rate limits.
    Shares = 5,
    /// Company accounts and operators with certificates have separate limits.
    SeparateOperatorLimits = 5,
    /// An approval is bound to the run that the approver saw, and the policy and tokens can restrict approvals.
    BoundApprovals = 5,
    /// Resuming, triggering or backfilling a schedule needs the caller's own permission.
    ScheduleCallerPolicy = 5,
    /// A schedule may start a rollout or a task.
    ScheduledRolloutsAndTasks = 5,
    /// A job may wait for a node that is offline.
    DeferredJobs = 5,
    /// Jobs carry files, and the files of a run may be blobs.
    JobFiles = 5,
    /// Capabilities and tools may have input schemas.
    InputSchemas = 5,
    /// A run may select its worker by facts and bundles.
    FactSelectors = 5,
    /// Workers claim the isolation of their tools, runs and the policy may require it, and results list more of it.
    Isolation = 5,
    /// Tasks may use memory, whose scopes follow the members of projects.
    Memory = 5,
    /// A task may continue an earlier one.
    TaskFollowUps = 5,
    /// A task whose token expires finishes its current job or run.
    TaskOutlivesToken = 5,
    /// A model provider may have settings.
    ProviderSettings = 5,
    /// A replica may charge a model call to a named payer.
    ModelPayers = 5,
    /// A budget keeps the usage of its past windows.
    BudgetHistory = 5,
    /// The cluster counts the outcomes of jobs, and keeps a day of samples.
    History = 5,
    /// Setting a record to its current value writes nothing.
    IdempotentSettings = 5,
    /// Objects may belong to a set of configuration files.
    ConfigurationSets = 5,
    /// The journal is trimmed per retention class.
    JournalClasses = 5,
    /// The journal records denied calls, and the message of a failed job or run.
    JournalDetails = 5,
    /// A feed of the journal may select several action prefixes.
    JournalPrefixLists = 5,
    /// A backup schedule may have an S3 session token, CA and virtual host, and an outcome names the failed step.
    BackupOptions = 5,
    /// The cluster records since when its key encryption key has not been exported.
    KekExportWarning = 5,
    /// A restored cluster allows for the rounded signing time of a short-lived certificate.
    ShortCertificateReadmission = 5,
    /// A replica may announce a public address.
    PublicAddress = 5,
    /// Continuing work needs the caller's own rights. A token owns only what it made, and journal rows name it.
    CallerRights = 6,
    /// A rollout's limits count missing nodes, only evidence fills a wave, and only a resume accepts failures.
    RolloutEvidence = 6,
    /// The leader reviews each release, so that changes reach a node in the order of their rollouts.
    OrderedChanges = 6,
    /// The journal lists the nodes of a rollout, and downloads of jobs' files.
    TargetRows = 6,
    /// Nodes that have stopped offering something are indexed.
    NodeProblems = 6,
    /// A bundle records the oldest agent that can read it, and keeps a head that a schedule names.
    BundleUsers = 6,
    /// A stored selector may compare numbers and versions.
    Comparisons = 6,
    /// A receiver may have sealed headers, let a proxy resolve its host, and use the formats for Teams and PagerDuty.
    ReceiverHeaders = 6,
    /// Requests may ask for the behaviour of release 0.2, with `even_if_same` and `exact_subject`.
    OlderBehaviour = 6,
    /// Runs and stored selectors match a node's label `fact.NAME` if there is no fact of that name.
    LabelsNamedLikeFacts = 6,
    /// Nodes report the states of health checks, and offline nodes do not make a schedule `failing`.
    HealthChecks = 6,
    /// Operators may connect to the ports of nodes, and every open stream has a record.
    Ports = 6,
    /// Deployments, secrets of services, and the fact that describes the state of a bundle.
    Deployments = 6,
    /// Devices belong to teams, and operators and tokens may be limited to teams or to work.
    Teams = 6,
    /// A task that waits for an approval or a result accepts only the step that it waits for.
    AwaitedSteps = 7,
    /// A token may own everything that its operator owns.
    SharedOwnership = 7,
    /// A jump of log time holds deletions for a day, and what was signed for the future is not handed out again.
    TimeJumps = 7,
    /// A root rotation also reaches the nodes that have visited a restored copy of the cluster.
    SkippedGenerations = 7,
    /// A replica can replace an unusable intermediate CA without waiting for an older one to be retired.
    SpareAuthorities = 7,
    /// Nodes with a failing or stopped bundle are indexed and journaled, and a result may have a service's output.
    BundleHealth = 7,
    /// Credentials may have a list of rights, and operators may expire, be a service, or hand over their automation.
    /// Approvals and devices record the credential, and taking a secret from a machine needs the right to give it.
    NamedRights = 7,
    /// A restored cluster can be held until its new admin opens it.
    Hold = 7,
    /// A backup schedule may archive the log and copy blobs.
    Archive = 7,
    /// Replicas have zones and kinds, and a spare replaces a dead voter.
    Placement = 7,
    /// An admin can cut replicas off for a limited time.
    Drills = 7,
    /// The entry that starts a deployment's jobs journals the secrets that they take to machines.
    SecretDeliveries = 7,
    /// Nodes report their installed packages, and the cluster keeps the history of each.
    Inventory = 7,
    /// The cluster keeps the past failures of each node's checks and bundles, with excerpts of their logs.
    FailureHistory = 7,
    /// A stream may lead to the log of a unit.
    LogStreams = 7,
    /// The journal rows of jobs and rollouts have the parameters that machines enforce.
    JournalParameters = 7,
    /// A deployment may keep the owner's list of trusted keys, and the facts about its choices have their own limits.
    OwnerChoices = 7,
    /// The devices that are suspected of being cloned are indexed.
    SuspectedClones = 7,
    /// Machines upload copies of the data of their bundles, and their replacements restore them.
    SavedData = 7,
    /// The stored replies to machines and replicas are kept apart from those to operators.
    SeparateReplies = 7,
}

/// The number of rows at released levels. It grows only when a release raises [`RELEASED_FEATURE_LEVEL`].
const RELEASED_FEATURES: usize = 69;

const _: () = {
    let mut row = 0;
    while row < LEVELS.len() {
        assert!(
            (LEVELS[row] <= RELEASED_FEATURE_LEVEL) == (row < RELEASED_FEATURES),
            "a released level is closed: give a new feature the next level, in the last row"
        );
        assert!(LEVELS[row] > FIRST_FEATURE_LEVEL, "every cluster has this level");
        assert!(LEVELS[row] <= FEATURE_LEVEL, "raise FEATURE_LEVEL");
        row += 1;
    }
};

impl Feature {
    /// The feature level that introduced this behaviour.
    #[must_use]
    pub const fn level(self) -> u32 {
        LEVELS[self as usize]
    }

    /// Whether a cluster or replica at `level` has this behaviour.
    #[must_use]
    pub const fn is_in(self, level: u32) -> bool {
        level >= self.level()
    }

    /// The level that a command needs for this feature: 0 unless the command uses it.
    #[must_use]
    pub const fn level_if(self, is_used: bool) -> u32 {
        if is_used { self.level() } else { 0 }
    }
}
