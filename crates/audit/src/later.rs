//! [`LaterRows`] reads the audit export of a lost cluster, and finds the [`LaterChanges`] that its backup lacks.
//!
//! The hashes of an export have no key, so whoever can write its files can invent rows. Invariants: an [`Ending`] never
//! gives an access; any other change that may have taken one away becomes a [`Review`], and so does an action that this
//! release does not know.

use std::collections::{BTreeMap, BTreeSet};

use palyra_state::Row;
use palyra_state::journal::Class;
use serde::Serialize;

use crate::{Position, Selection, Verifier};

/// The access that an [`Ending`] takes away.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the fields have the names of the calls' arguments")]
pub enum Target {
    /// A device was revoked.
    Device { id: String, name: String },
    /// An operator was removed.
    Operator { name: String },
    /// An operator's certificate was revoked.
    Certificate { fingerprint: String },
    /// An API token was revoked.
    Token { operator: String, name: String },
    /// A browser session was ended.
    Session { operator: String, id: String },
    /// An enrolment key was revoked, perhaps with its devices.
    EnrolmentKey { name: String, with_devices: bool },
    /// An approval was withdrawn.
    Approval { id: String },
    /// A schedule was paused or removed, and not resumed.
    Schedule { name: String },
    /// A receiver was paused or removed, and not resumed.
    Receiver { name: String },
}

/// An access that ended after the backup, and that a restored cluster can end again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    /// The access.
    pub target: Target,
    /// The time of the ending, in Unix milliseconds.
    pub at_ms: u64,
    /// The actor who ended the access.
    pub actor: String,
    /// Whether the ending would also stop records that the lost cluster had handed to somebody else.
    pub follows_transfer: bool,
}

/// The changes of one kind that may have restricted an access, and that only a person can make again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Review {
    /// The journal's action.
    pub action: String,
    /// The subjects of its rows.
    pub subjects: BTreeSet<String>,
    /// The next step for the admin.
    pub next: &'static str,
}

/// The changes that an export records after a backup.
#[derive(Clone, Debug, Default)]
pub struct LaterChanges {
    /// The endings, the oldest first.
    pub endings: Vec<Ending>,
    /// The other restrictions, by action.
    pub reviews: Vec<Review>,
    /// Why endings may be missing before `last_at_ms`.
    pub problems: Vec<String>,
    /// The time of the export's last row. Nothing is known about later endings.
    pub last_at_ms: Option<u64>,
}

/// Collects the audit rows of one cluster after a log index.
pub struct LaterRows {
    cluster: String,
    last_index: u64,
    verifier: Verifier,
    rows: BTreeMap<Position, Row>,
    /// The ids of the clusters that were restored from this one.
    successors: BTreeSet<String>,
    /// The texts of the files named [`INCOMPLETE_FILE`].
    losses: Vec<String>,
}

/// The name of the file in which a restore says why its export lacks the last rows.
pub const INCOMPLETE_FILE: &str = "incomplete.txt";

/// The routine actions that delete what a backup may have.
const DELETIONS: [&str; 2] = ["memory.forgotten", "blob.removed"];

/// The effect of a journal row on a restored cluster.
enum Meaning {
    Ends(Target),
    /// It undoes an earlier pause.
    Resumes(Target),
    NeedsReview(&'static str),
    /// It takes no access away, or the restore has ended that access already.
    Harmless,
}

/// The facts of earlier rows that change the meaning of a later one.
#[derive(Default)]
struct EarlierRows {
    /// The people who first signed in after the backup.
    new_people: BTreeSet<String>,
    /// Whether a machine has left its team, which also takes it off that team's enrolment key.
    has_moved_machine: bool,
}

impl EarlierRows {
    /// Takes the next row, and returns it with each of its meanings.
    fn meanings<'a>(&mut self, row: &'a Row) -> Vec<(&'a Row, Meaning)> {
        match row.action.as_str() {
            "access.operator_added" if !row.detail("issuer").is_empty() => {
                self.new_people.insert(row.subject.clone());
            }
            "node.left_team" => self.has_moved_machine = true,
            _ => {}
        }
        let meanings = match meaning(row) {
            Meaning::Ends(Target::Operator { name }) if self.new_people.contains(&name) => {
                vec![Meaning::NeedsReview(LOST_LOCKOUT)]
            }
            ending @ Meaning::Ends(_) if follows_transfer(row) => {
                vec![ending, Meaning::NeedsReview(LOST_TRANSFER)]
            }
            // The backup still has the moved machines on the key. Each device that was revoked has a row of its own.
            Meaning::Ends(Target::EnrolmentKey { name, with_devices })
                if with_devices && self.has_moved_machine =>
            {
                let key_alone = Target::EnrolmentKey {
                    name,
                    with_devices: false,
                };
                vec![Meaning::Ends(key_alone), Meaning::NeedsReview(LOST_MOVES)]
            }
            other => vec![other],
        };
        meanings.into_iter().map(|meaning| (row, meaning)).collect()
    }
}

fn follows_transfer(row: &Row) -> bool {
    row.action == "access.operator_removed" && !row.detail("transferred_to").is_empty()
}

impl LaterRows {
    /// Looks for the rows of the cluster with this id after `last_index`.
    #[must_use]
    pub fn new(cluster: &str, last_index: u64) -> LaterRows {
        LaterRows {
            cluster: cluster.to_owned(),
            last_index,
            verifier: Verifier::default(),
            rows: BTreeMap::new(),
            successors: BTreeSet::new(),
            losses: Vec::new(),
        }
    }

    /// Reads the text of one file.
    pub fn add_file(&mut self, name: &str, text: &str) {
        if name.ends_with(INCOMPLETE_FILE) {
            return self.losses.push(text.trim().to_owned());
        }
        self.verifier.add_file_with(name, text, &mut |cluster, row| {
            let matters = Class::of(&row.action) == Class::Audit || DELETIONS.contains(&row.action.as_str());
            if row.index <= self.last_index || !matters {
                return;
            }
            if row.action == "cluster.restored" && row.detail("from") == self.cluster {
                self.successors.insert(row.subject);
            } else if cluster.eq_ignore_ascii_case(&self.cluster) {
                self.rows.insert(row.cursor().into(), row);
            }
        });
    }

    /// Verifies the export, and sorts its rows. `restored_as` is the id of the cluster that asks.
    #[must_use]
    pub fn finish(&self, restored_as: &str) -> LaterChanges {
        let mut changes = self.verify();
        changes.problems.extend_from_slice(&self.losses);
        for other in self.successors.iter().filter(|id| *id != restored_as) {
            changes.problems.push(format!(
                "the lost cluster was also restored as {other}, whose revocations are not listed"
            ));
        }
        let mut reviews = BTreeMap::<&str, Review>::new();
        let mut ended = BTreeSet::new();
        let mut earlier = EarlierRows::default();
        for (row, meaning) in self.rows.values().flat_map(|row| earlier.meanings(row)) {
            match meaning {
                Meaning::Ends(target) if ended.insert(target.clone()) => changes.endings.push(Ending {
                    target,
                    at_ms: row.at_ms,
                    actor: row.actor.clone(),
                    follows_transfer: follows_transfer(row),
                }),
                Meaning::Resumes(target) if ended.remove(&target) => {
                    changes.endings.retain(|ending| ending.target != target);
                }
                Meaning::NeedsReview(next) => {
                    let review = reviews.entry(&row.action).or_insert_with(|| Review {
                        action: row.action.clone(),
                        subjects: BTreeSet::new(),
                        next,
                    });
                    review.subjects.insert(row.subject.clone());
                }
                Meaning::Ends(_) | Meaning::Resumes(_) | Meaning::Harmless => {}
            }
        }
        changes.reviews = reviews.into_values().collect();
        changes
    }

    /// Checks that the export has every row from the backup to its own end.
    fn verify(&self) -> LaterChanges {
        let backup = Position {
            index: self.last_index,
            ordinal: u32::MAX,
        };
        let report = self.verifier.finish(&Selection {
            cluster: Some(self.cluster.clone()),
            after: Some(backup),
        });
        let findings = report.findings.iter();
        let mut problems = Vec::from_iter(
            findings.map(|finding| format!("{}:{}: {}", finding.file, finding.line, finding.message)),
        );
        let complete_from = report.start.max(report.thinned_before.map(|(cursor, _)| cursor));
        match complete_from {
            None => problems.push(format!(
                "the export has no batch of the cluster {} after the backup",
                self.cluster
            )),
            Some(start) if start > backup => problems.push(format!(
                "the export is complete only from row {start}, and the backup ends at index {}",
                self.last_index
            )),
            Some(_) => {}
        }
        LaterChanges {
            problems,
            last_at_ms: report.last.map(|(_, at_ms)| at_ms),
            ..LaterChanges::default()
        }
    }
}

/// The next step for an action that has no rule.
const UNKNOWN_ACTION: &str = "this release does not know the action; read its rows in the export";
/// The next step for a removed person whom the backup does not know. Only a record of the removal locks them out.
const LOST_LOCKOUT: &str =
    "company sign-in would admit these people again; take away their groups at the provider";
/// The next step for a removal with a transfer. A forged row must not give anybody an operator's records.
const LOST_TRANSFER: &str = "hand their records over again: palyra operator remove NAME --transfer-to OTHER; \
                             --force removes them without that, which stops those records";
/// The next step for a key that was revoked with its devices, after machines had changed teams.
const LOST_MOVES: &str =
    "move the machines to their present teams, and then run: palyra pairing key revoke NAME --devices";
/// The next step for a lost revision, which may have removed a login, or withdrawn a key from the owner's choices.
const OUTDATED_REVISION: &str =
    "deploy the present versions and settings before you resume these, or machines get withdrawn ones again";

fn meaning(row: &Row) -> Meaning {
    let subject = row.subject.clone();
    let detail = |name: &str| row.detail(name).to_owned();
    Meaning::Ends(match row.action.as_str() {
        "identity.device_revoked" | "identity.device_removed" => Target::Device {
            id: subject,
            name: detail("name"),
        },
        "access.operator_removed" => Target::Operator { name: subject },
        "identity.operator_certificate_revoked" => Target::Certificate {
            fingerprint: detail("fingerprint"),
        },
        "access.token_revoked" => Target::Token {
            operator: subject,
            name: detail("token"),
        },
        "access.session_revoked" => Target::Session {
            operator: subject,
            id: detail("session"),
        },
        "pairing.key_revoked" => Target::EnrolmentKey {
            name: subject,
            with_devices: row.detail("devices") != "0",
        },
        "approval.withdrawn" if row.detail("subject") != "pairing" => Target::Approval { id: subject },
        "schedule.paused" | "schedule.removed" => Target::Schedule { name: subject },
        "receiver.paused" | "receiver.removed" => Target::Receiver { name: subject },
        // A newer copy has displaced it. A deletion by an admin has the row `data.removed`.
        "blob.removed" if subject.starts_with("saved data of ") => return Meaning::Harmless,
        "deployment.revised" => return Meaning::NeedsReview(OUTDATED_REVISION),
        "schedule.resumed" => return Meaning::Resumes(Target::Schedule { name: subject }),
        "receiver.resumed" => return Meaning::Resumes(Target::Receiver { name: subject }),
        other => return meaning_of_other(other),
    })
}

fn meaning_for_saved_data(verb: &str) -> Meaning {
    Meaning::NeedsReview(match verb {
        "restore_requested" | "restore_suspended" => return Meaning::Harmless,
        "restored" | "restore_cancelled" => "cancel the restores that are open again; see `palyra data ls`",
        "removed" => "delete these copies again: palyra data rm BUNDLE NODE",
        "scheduled" | "unscheduled" => "set these schedules for saving data again",
        _ => UNKNOWN_ACTION,
    })
}

/// The meaning of an action that cannot be repeated from its row.
fn meaning_of_other(action: &str) -> Meaning {
    Meaning::NeedsReview(match action.split_once('.').unwrap_or((action, "")) {
        ("access", "restricted") => "limit these operators again: palyra operator set NAME --team TEAM",
        ("access", "terms_changed") => "set the present rights, expiry and pipeline of these operators again",
        ("access", "transferred") => {
            "these records have their former owners, and stop if those are removed again"
        }
        ("access", "pipeline_signed_in") | ("secret", "delivered") => return Meaning::Harmless,
        ("access", "role_changed") => "end their sessions and tokens, so that they sign in again",
        ("access", "limit_set" | "limit_removed") => "set the present limits of these operators",
        ("node", "labelled" | "joined_team" | "left_team") => {
            "set the present labels and teams of these nodes, which decide who reaches them and their secrets"
        }
        ("node", "cordoned") => {
            "cordon these nodes again, unless they were uncordoned: palyra node cordon NODE"
        }
        ("identity", "device_renamed") => {
            "rename these nodes again, because policies and secrets match names"
        }
        ("identity", "device_replaced") => {
            "replace the same machines again, and do not rename them first: palyra node replace OLD NEW"
        }
        ("identity", "rotation_requested") => {
            "the former keys of these devices work again until the new ones connect; revoke a device whose key leaked"
        }
        ("identity", "operator_certificate_renewed") => {
            "the former certificates of these operators work again until the new ones are used; revoke any that \
             leaked, or whose successor was revoked: palyra operator revoke-certificate FINGERPRINT"
        }
        ("pairing", "rejected") => "reject these requests again, if they are pending: palyra pairing ls",
        ("identity", "clone_suspected") => "revoke these devices, unless the suspicion was cleared",
        ("secret", _) => "set the present values, and remove or destroy the same secrets: palyra secret ls",
        ("policy", "set" | "removed")
        | ("approval" | "identity", "policy_changed")
        | ("egress" | "fleet", "policy_set") => "set the present policy",
        ("egress", "proxy_removed") => "remove these egress proxies again",
        ("worker", "quarantined") => {
            "quarantine these workers again: palyra worker quarantine NAME --reason TEXT"
        }
        ("ca", "rotation_begun" | "root_retired") => {
            "the old root CA is trusted again; see: palyra ca status"
        }
        ("cluster", "replica_removed") => {
            "these replicas could sign certificates; unless you trust their disks, restore with --no-readmit"
        }
        ("vault", "rekey_begun") => {
            "the old key encrypts the secrets again; rotate it: palyra vault rekey begin"
        }
        ("backup", "schedule_set" | "schedule_removed") => "set the present schedule of backups",
        ("bundle", "removed" | "owner_changed" | "teams_changed") => {
            "remove or hand over these bundles again"
        }
        ("receiver" | "schedule", "set")
        | ("receiver", "secret_rotated")
        | ("deployment", "removed")
        | ("budget" | "project" | "provider", _) => "set the present definitions, or apply your files",
        ("data", verb) => return meaning_for_saved_data(verb),
        ("memory", "forgotten" | "cleared") => "forget these items again",
        ("blob", "removed" | "purged") => "remove these blobs again, before you copy any back",
        ("access", "admin_recovered" | "operator_added" | "operator_forgotten" | "operator_restored")
        | ("access", "session_opened" | "sign_in_created" | "token_created" | "work_stopped")
        | ("approval" | "backup" | "blob" | "bundle" | "ca" | "cluster" | "config" | "deployment", _)
        | (
            "egress" | "grant" | "health" | "identity" | "journal" | "lease" | "memory" | "model" | "node",
            _,
        )
        | ("pairing" | "receiver" | "rollout" | "schedule" | "task" | "team" | "vault" | "worker", _) => {
            return Meaning::Harmless;
        }
        _ => UNKNOWN_ACTION,
    })
}
