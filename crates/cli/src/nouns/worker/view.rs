//! Formats workers as table rows, labelled lines and JSON.
//!
//! An evidence level is always printed with an explanation of what it guarantees.

use std::collections::BTreeMap;

use palyra_client::wall_ms;
use palyra_proto::worker::v1::{
    AttestationInfo, ClaimedCapability, GetFleetResponse, HoldInfo, RefusalInfo, WorkerInfo,
};
use serde::Serialize;

use crate::nouns::lease::view::LeaseView;
use crate::shared::output::table::{Field, column, name_or_id, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Record, view};

view! {
    /// A worker, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct WorkerView from info: WorkerInfo {
        pub(crate) id: String,
        pub(crate) name: String,
        pub(crate) lifecycle: String,
        lifecycle_since: Moment = Moment(info.lifecycle_since_ms),
        lifecycle_reason: String,
        lifecycle_actor: String,
        registered_at: Moment = Moment(info.registered_at_ms),
        slots: u32,
        pub(crate) slots_used: u32,
        evidence: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) attestation: Option<AttestationView> = info.attestation.map(AttestationView::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        quarantine: Option<HoldView> = info.quarantine.map(HoldView::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) drain: Option<HoldView> = info.drain.map(HoldView::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        failure: Option<HoldView> = info.failure.map(HoldView::from),
        session_epoch: u64,
        session_replica: u64,
        reconciled: bool,
        unclean: Vec<String>,
        pub(crate) leases: Vec<LeaseView> = info.leases.into_iter().map(LeaseView::from).collect(),
        due_at: Moment = Moment(info.due_at_ms),
        reverify_asked: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) refusal: Option<RefusalView> = info.refusal.map(RefusalView::from),
    }
}

view! {
    /// The worker's most recently accepted attestation statement.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct AttestationView from info: AttestationInfo {
        pub(crate) evidence: String,
        image: String,
        build: String,
        artifact: String,
        supervisor: String,
        egress_proxy: String,
        capabilities: Vec<CapabilityView> = info.capabilities.into_iter().map(CapabilityView::from).collect(),
        sdk_protocol: u32,
        wit_abi: String,
        issued_at: Moment = Moment(info.issued_at_ms),
        pub(crate) expires_at: Moment = Moment(info.expires_at_ms),
        accepted_at: Moment = Moment(info.accepted_at_ms),
        pub(crate) policy_version: u64,
        hardware_provider: String,
        index: u64,
        local: bool,
    }
}

view! {
    #[derive(Debug, Clone, Serialize)]
    struct CapabilityView from claimed: ClaimedCapability {
        isolation: &'static str = crate::nouns::run::placement::claimed(&claimed),
        name: String,
        authority: String,
    }
}

view! {
    /// A quarantine, drain or failure that keeps work away from the worker.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct HoldView from info: HoldInfo {
        at: Moment = Moment(info.at_ms),
        by: String,
        cause: String,
        reason: String,
        pub(crate) until: Moment = Moment(info.until_ms),
        #[serde(skip_serializing_if = "String::is_empty")]
        lease_id: String = info.subject,
        pub(crate) forced: bool,
    }
}

view! {
    /// The worker's most recently rejected attestation statement.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct RefusalView from info: RefusalInfo {
        at: Moment = Moment(info.at_ms),
        pub(crate) code: String,
        pub(crate) message: String,
        severity: String,
    }
}

/// Explains what an evidence level guarantees.
pub(crate) fn worth(evidence: &str, provider: &str) -> String {
    match evidence {
        "self-reported" => "self-reported: nobody but the worker vouches for these digests".to_owned(),
        "supervisor" => {
            "supervisor: the program that starts the tools computed these digests itself; nothing outside of \
                         that machine vouches for that program"
                .to_owned()
        }
        "hardware" => format!(
            "hardware: provider {provider} vouches for these digests; this is only as strong as the protection of \
             that provider's key"
        ),
        _ => "none: the worker has not attested".to_owned(),
    }
}

impl AttestationView {
    /// The labelled lines that describe this attestation in table output.
    pub(crate) fn facts(&self, now: u64) -> Vec<(&'static str, String)> {
        let tools: Vec<String> = self
            .capabilities
            .iter()
            .map(|tool| match tool.isolation {
                "" => format!("{} (vouched for by {})", tool.name, tool.authority),
                level => format!(
                    "{} (vouched for by {}), isolation {level}",
                    tool.name, tool.authority
                ),
            })
            .collect();
        vec![
            ("evidence", worth(&self.evidence, &self.hardware_provider)),
            ("image", self.image.clone()),
            ("build", self.build.clone()),
            ("artifact", self.artifact.clone()),
            ("supervisor", self.supervisor.clone()),
            ("egress", self.egress_proxy.clone()),
            ("tools", tools.join("\n")),
            (
                "local",
                if self.local {
                    "yes, on a replica's machine"
                } else {
                    ""
                }
                .to_owned(),
            ),
            (
                "versions",
                format!("SDK protocol {}, WIT ABI {}", self.sdk_protocol, self.wit_abi),
            ),
            (
                "accepted",
                format!(
                    "{} at index {}, against policy {}",
                    self.accepted_at.to_text(now),
                    self.index,
                    self.policy_version
                ),
            ),
            (
                "valid until",
                format!(
                    "{} (issued {})",
                    self.expires_at.to_text(now),
                    self.issued_at.to_text(now)
                ),
            ),
        ]
    }
}

impl HoldView {
    fn to_text(&self, now: u64) -> String {
        let mut rendered = format!("{} {} by {}", self.cause, self.at.to_text(now), self.by);
        if !self.lease_id.is_empty() {
            rendered = format!("{rendered}, lease {}", self.lease_id);
        }
        if !self.reason.is_empty() {
            rendered = format!("{rendered}: {}", self.reason);
        }
        rendered
    }

    fn drain_text(&self, now: u64) -> String {
        let end = if self.forced {
            "its runs were terminated".to_owned()
        } else {
            format!("its runs are terminated {}", self.until.to_text(now))
        };
        format!("{}; {end}", self.to_text(now))
    }
}

impl RefusalView {
    /// Describes the rejection in one line.
    pub(crate) fn to_text(&self, now: u64) -> String {
        format!(
            "{} {} ({}): {}",
            self.code,
            self.at.to_text(now),
            self.severity,
            self.message
        )
    }
}

impl WorkerView {
    /// The worker's name, or its id if it has none.
    pub(crate) fn called(&self) -> &str {
        name_or_id(&self.name, &self.id)
    }

    /// The suggested fix for a worker that gets no work. Empty if there is none.
    fn to_do(&self) -> String {
        let id = self.called();
        match self.lifecycle.as_str() {
            "failed" => format!("inspect the machine, then: palyra worker cleanup {id}"),
            "quarantined" if self.lifecycle_reason == "digest_drift" => {
                format!("if you expected its software to change: palyra worker upgrade {id}")
            }
            "quarantined" => format!("after fixing the cause: palyra worker reverify {id} --reason ..."),
            "draining" if self.drain.is_none() => format!("palyra node uncordon {id}"),
            "draining" => format!("palyra worker release {id}"),
            "registered" if self.refusal.is_some() => {
                format!("its attestation was rejected: palyra worker attest {id}")
            }
            "registered" => {
                "it has no accepted attestation yet; check that a policy is set: palyra worker policy show"
                    .to_owned()
            }
            "degraded" if !self.unclean.is_empty() => {
                format!("it has not confirmed its cleanup: palyra worker cleanup {id}")
            }
            _ => String::new(),
        }
    }

    fn session_text(&self) -> String {
        let reconciled = if self.reconciled {
            ""
        } else {
            "; not reconciled yet"
        };
        match self.session_epoch {
            0 => "none".to_owned(),
            epoch => format!("epoch {epoch} at r{}{reconciled}", self.session_replica),
        }
    }

    /// The labelled lines that describe this worker in table output.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        let since = span(now.saturating_sub(self.lifecycle_since.0));
        let mut state = format!("{} for {since}", self.lifecycle);
        if !self.lifecycle_reason.is_empty() {
            state = format!("{state} ({}, by {})", self.lifecycle_reason, self.lifecycle_actor);
        }
        let hold = |hold: &Option<HoldView>| hold.as_ref().map(|hold| hold.to_text(now)).unwrap_or_default();
        let leases: Vec<String> = self.leases.iter().map(|lease| lease.line(now)).collect();
        let mut facts = vec![
            ("worker", self.id.clone()),
            ("name", self.name.clone()),
            ("lifecycle", state),
            ("to do", self.to_do()),
            ("slots", format!("{} of {} taken", self.slots_used, self.slots)),
            ("session", self.session_text()),
            ("quarantine", hold(&self.quarantine)),
            (
                "drain",
                self.drain
                    .as_ref()
                    .map(|drain| drain.drain_text(now))
                    .unwrap_or_default(),
            ),
            ("failure", hold(&self.failure)),
            ("not clean", self.unclean.join("\n")),
            (
                "reverify",
                if self.reverify_asked { "requested" } else { "" }.to_owned(),
            ),
            (
                "refused",
                self.refusal
                    .as_ref()
                    .map(|refusal| refusal.to_text(now))
                    .unwrap_or_default(),
            ),
        ];
        match &self.attestation {
            Some(attestation) => facts.extend(attestation.facts(now)),
            None => facts.push(("evidence", worth("", ""))),
        }
        facts.push(("leases", leases.join("\n")));
        facts.push(("registered", self.registered_at.to_text(now)));
        if self.due_at.0 != 0 {
            facts.push(("due", self.due_at.to_text(now)));
        }
        facts
    }
}

impl Record for WorkerView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("NAME").cell(|row, _| row.name.clone()),
        column("LIFECYCLE").cell(|row, _| row.lifecycle.clone()),
        column("SINCE").cell(|row, now| row.lifecycle_since.to_text(now)),
        column("SLOTS").cell(|row, _| format!("{}/{}", row.slots_used, row.slots)),
        text("REASON").cell(|row, _| row.lifecycle_reason.clone()),
        text("TOOLS").cell(|row, _| {
            Vec::from_iter(
                row.attestation
                    .iter()
                    .flat_map(|it| &it.capabilities)
                    .map(|tool| tool.name.as_str()),
            )
            .join(",")
        }),
        column("ID").cell(|row, _| row.id.clone()),
        wide("EVIDENCE").cell(|row, _| row.evidence.clone()),
        wide("ISOLATION").cell(|row, _| {
            let tools = row.attestation.iter().flat_map(|it| &it.capabilities);
            let claims = tools.filter(|tool| !tool.isolation.is_empty());
            Vec::from_iter(claims.map(|tool| format!("{}={}", tool.name, tool.isolation))).join(",")
        }),
        wide("GOOD UNTIL").cell(|row, now| {
            row.attestation
                .as_ref()
                .map_or_else(|| "-".to_owned(), |attested| attested.expires_at.to_text(now))
        }),
        wide("REPLICA").cell(|row, _| match row.session_replica {
            0 => String::new(),
            replica => format!("r{replica}"),
        }),
        wide("EPOCH").cell(|row, _| row.session_epoch.to_string()),
        wide("POLICY").cell(|row, _| {
            row.attestation
                .as_ref()
                .map_or_else(String::new, |attested| attested.policy_version.to_string())
        }),
        wide("ACTOR").cell(|row, _| row.lifecycle_actor.clone()),
        wide("TO DO").cell(|row, _| row.to_do()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

/// The `name: value` lines of `palyra worker fleet`.
pub(crate) fn totals(response: &GetFleetResponse) -> Vec<(&'static str, String)> {
    let counts = |counts: &BTreeMap<String, u64>| {
        let some = counts.iter().filter(|(_, count)| **count > 0);
        let rendered: Vec<String> = some.map(|(word, count)| format!("{count} {word}")).collect();
        if rendered.is_empty() {
            "none".to_owned()
        } else {
            rendered.join(", ")
        }
    };
    let policy = match response.policy_version {
        0 => "never set: no worker is admitted; palyra worker policy show --template".to_owned(),
        version => format!("version {version}"),
    };
    vec![
        ("workers", counts(&response.workers)),
        (
            "slots",
            format!("{} of {} taken", response.slots_used, response.slots),
        ),
        ("leases", format!("{} live", response.leases)),
        ("runs", counts(&response.runs)),
        ("policy", policy),
        ("files", format!("{} bytes kept", response.artifact_bytes)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check::{self, id};

    #[test]
    fn worker_details_explain_what_the_attestation_level_guarantees() {
        assert_eq!(
            worth("self-reported", ""),
            "self-reported: nobody but the worker vouches for these digests"
        );
        assert!(worth("hardware", "tpm").contains("provider tpm vouches"));
        assert!(worth("", "").starts_with("none"));
    }

    #[test]
    fn failed_or_quarantined_worker_is_shown_with_a_command_to_fix_it() {
        let worker = |lifecycle: &str| WorkerInfo {
            id: "01J".to_owned(),
            name: "w1".to_owned(),
            lifecycle: lifecycle.to_owned(),
            ..WorkerInfo::default()
        };
        let to_do = |info: WorkerInfo| WorkerView::from(info).to_do();
        assert!(to_do(worker("failed")).contains("palyra worker cleanup w1"));
        assert!(to_do(worker("quarantined")).contains("palyra worker reverify w1"));
        assert_eq!(to_do(worker("available")), "");
        let unclean = WorkerInfo {
            unclean: vec!["01K".to_owned()],
            ..worker("degraded")
        };
        assert!(to_do(unclean).contains("cleanup"));
    }

    #[test]
    fn worker_totals_report_that_no_policy_is_set() {
        let facts = totals(&GetFleetResponse {
            workers: [("available".to_owned(), 2), ("failed".to_owned(), 0)].into(),
            ..GetFleetResponse::default()
        });
        assert_eq!(facts[0].1, "2 available");
        assert!(facts[4].1.starts_with("never set"), "{facts:?}");
    }

    #[test]
    fn worker_list_fits_an_80_column_terminal() {
        let worker = |last, lifecycle: &str| {
            let tool = ClaimedCapability {
                name: "thumbnails-of-the-day".to_owned(),
                ..ClaimedCapability::default()
            };
            WorkerView::from(WorkerInfo {
                id: id(last),
                name: "camera-at-the-north-entrance".to_owned(),
                lifecycle: lifecycle.to_owned(),
                lifecycle_since_ms: 1,
                lifecycle_reason: "its statement is not allowed by the policy".to_owned(),
                slots: 12,
                slots_used: 10,
                attestation: Some(AttestationInfo {
                    capabilities: vec![tool.clone(), tool],
                    ..AttestationInfo::default()
                }),
                ..WorkerInfo::default()
            })
        };
        check::list(&[worker('N', "quarantined"), worker('P', "available")], 3_599_000);
    }
}
