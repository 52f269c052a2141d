//! Formats codes and pairing requests as table rows, labelled lines and JSON.

pub(crate) use palyra_agent::grouped;
use palyra_client::wall_ms;
use palyra_proto::pairing::v1::{CodeInfo, RequestInfo};
use serde::Serialize;

use crate::shared::output::table::{Field, ID_MIN, column, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, view};

/// Removes everything except digits from `text`.
pub(crate) fn digits_of(text: &str) -> String {
    text.chars().filter(char::is_ascii_digit).collect()
}

view! {
    /// A pairing code or ticket.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct CodeView from info: CodeInfo {
        code_id: String = info.id,
        pub(crate) number: u32,
        method: String,
        pub(crate) status: String,
        device_name: String,
        attempts: u32,
        issued_by: String,
        created_at: Moment = Moment(info.created_at_ms),
        pub(crate) expires_at: Moment = Moment(info.expires_at_ms),
    }
}

impl CodeView {
    /// Whether `text` is the code's number, its id, or a suffix of its id.
    pub(super) fn is_called(&self, text: &str) -> bool {
        let upper = text.to_ascii_uppercase();
        self.number.to_string() == upper || (upper.len() >= ID_MIN && self.code_id.ends_with(&upper))
    }

    /// The labelled lines that describe this pairing code in table output.
    pub(super) fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        vec![
            ("code", format!("C{}", self.number)),
            ("status", self.status.clone()),
            ("method", self.method.clone()),
            ("for", self.device_name.clone()),
            ("attempts", self.attempts.to_string()),
            (
                "created",
                format!("{} by {}", self.created_at.to_text(now), self.issued_by),
            ),
            ("expires", self.expires_at.to_text(now)),
            ("id", self.code_id.clone()),
        ]
    }
}

impl Record for CodeView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("CODE").cell(|row, _| format!("C{}", row.number)),
        column("METHOD").cell(|row, _| row.method.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        text("FOR").cell(|row, _| row.device_name.clone()),
        column("ATTEMPTS").cell(|row, _| row.attempts.to_string()),
        column("EXPIRES").cell(|row, now| row.expires_at.to_text(now)),
        text("ISSUED BY").cell(|row, _| row.issued_by.clone()),
        wide("CREATED").cell(|row, now| row.created_at.to_text(now)),
        wide("ID").cell(|row, _| row.code_id.clone()),
    ];

    fn key(&self) -> String {
        self.code_id.clone()
    }
}

/// A row of the combined list of codes and requests.
#[derive(Debug, Clone, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "most entries are requests")]
pub(crate) enum Entry {
    Code(CodeView),
    Request(RequestView),
}

impl Record for Entry {
    const COLUMNS: &'static [Field<Self>] = &[
        text("NAME").cell(|row, _| {
            row.either(
                |code| code.device_name.clone(),
                |request| request.device_name.clone(),
            )
        }),
        column("STATUS")
            .cell(|row, _| row.either(|code| code.status.clone(), |request| request.status.clone())),
        column("CHECK").cell(|row, _| row.either(|_| String::new(), |request| request.digits())),
        text("FROM")
            .cell(|row, _| row.either(|code| code.issued_by.clone(), |request| request.source.clone())),
        column("EXPIRES").cell(|row, now| {
            row.either(
                |code| code.expires_at.to_text(now),
                |request| request.expires_at.to_text(now),
            )
        }),
        column("CODE OR ID")
            .cell(|row, _| row.either(|code| format!("C{}", code.number), |request| request.id.clone())),
        wide("SINCE").cell(|row, now| {
            row.either(
                |code| code.created_at.to_text(now),
                |request| request.created_at.to_text(now),
            )
        }),
        wide("CODE ID")
            .cell(|row, _| row.either(|code| code.code_id.clone(), |request| request.code_id.clone())),
        wide("DEVICE").cell(|row, _| row.either(|_| String::new(), |request| request.device_id.clone())),
        wide("METHOD")
            .cell(|row, _| row.either(|code| code.method.clone(), |request| request.method.clone())),
        wide("ATTEMPTS").cell(|row, _| row.either(|code| code.attempts.to_string(), |_| String::new())),
    ];

    fn key(&self) -> String {
        self.either(CodeView::key, RequestView::key)
    }
}

impl Entry {
    fn either(&self, code: impl Fn(&CodeView) -> String, request: impl Fn(&RequestView) -> String) -> String {
        match self {
            Entry::Code(view) => code(view),
            Entry::Request(view) => request(view),
        }
    }
}

/// A new code with its PIN.
#[derive(Serialize)]
pub(crate) struct MintedPin {
    pub(crate) pin: String,
    #[serde(flatten)]
    pub(crate) code: CodeView,
}

/// A new code with its ticket text.
#[derive(Serialize)]
pub(crate) struct MintedTicket {
    pub(crate) ticket: String,
    #[serde(flatten)]
    pub(crate) code: CodeView,
}

view! {
    /// A machine's pairing request, pending or decided.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct RequestView from info: RequestInfo {
        pub(crate) id: String,
        pub(crate) device_id: String,
        pub(crate) device_name: String,
        pub(crate) status: String,
        pub(crate) sas: String = digits_of(&info.sas),
        key_fingerprint: String,
        pub(super) source: String,
        method: String,
        code_id: String,
        proved_at_replica: u64 = info.served_by,
        created_at: Moment = Moment(info.created_at_ms),
        expires_at: Moment = Moment(info.expires_at_ms),
        decided_by: String,
        decided_at: Moment = Moment(info.decided_at_ms),
        reason: String,
        pub(crate) certificate_fingerprint: String,
        pub(crate) replaces_device: bool,
        #[serde(skip_serializing_if = "String::is_empty")]
        pub(crate) enrolment_key: String,
        #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
        pub(super) labels: std::collections::BTreeMap<String, String>,
    }
}

impl RequestView {
    /// The check digits, grouped in the same way as on the pairing machine's screen.
    pub(crate) fn digits(&self) -> String {
        grouped(&self.sas)
    }

    /// The enrolment key that the machine used, and the labels that it gives; empty for a PIN or ticket.
    pub(crate) fn terms(&self) -> String {
        format!("{} {}", self.enrolment_key, super::key::pairs(&self.labels))
            .trim()
            .to_owned()
    }

    /// The labelled lines that describe this pairing request in table output.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        let decided = self.decided_at.by(&self.decided_by, now);
        let warning = if self.replaces_device {
            "a device with this id exists; approving this request invalidates that device's certificates"
                .to_owned()
        } else {
            String::new()
        };
        vec![
            ("request", self.id.clone()),
            ("status", self.status.clone()),
            ("WARNING", warning),
            ("device", self.device_id.clone()),
            ("name", self.device_name.clone()),
            ("check digits", self.digits()),
            ("key", self.key_fingerprint.clone()),
            ("source", self.source.clone()),
            (
                "method",
                format!("{}, proved at replica {}", self.method, self.proved_at_replica),
            ),
            ("enrolment key", self.terms()),
            ("asked", self.created_at.to_text(now)),
            ("expires", self.expires_at.to_text(now)),
            ("decided", decided),
            ("reason", self.reason.clone()),
            ("certificate", self.certificate_fingerprint.clone()),
        ]
    }
}

impl Record for RequestView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("NAME").cell(|row, _| row.device_name.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("CHECK").cell(|row, _| row.digits()),
        text("SOURCE").cell(|row, _| row.source.clone()),
        column("ASKED").cell(|row, now| row.created_at.to_text(now)),
        column("ID").cell(|row, _| row.id.clone()),
        wide("DEVICE").cell(|row, _| row.device_id.clone()),
        wide("METHOD").cell(|row, _| row.method.clone()),
        wide("KEY").cell(|row, _| row.key_fingerprint.chars().take(16).collect()),
        wide("DECIDED BY").cell(|row, _| row.decided_by.clone()),
        wide("REASON").cell(|row, _| row.reason.clone()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check::{self, id};

    #[test]
    fn check_digits_are_grouped_in_tables_but_not_in_json() {
        assert_eq!(digits_of("097 546"), "097546");
        assert_eq!(grouped("097546"), "097 546");
        assert_eq!(grouped("12345678"), "1234 5678");
        assert_eq!(grouped(""), "");
        let view = RequestView::from(RequestInfo {
            sas: "097 546".to_owned(),
            ..RequestInfo::default()
        });
        assert_eq!((view.sas.as_str(), view.digits().as_str()), ("097546", "097 546"));
        let entry = serde_json::to_value(Entry::Request(view)).unwrap();
        assert_eq!(
            (&entry["kind"], &entry["sas"]),
            (&"request".into(), &"097546".into())
        );
    }

    #[test]
    fn pairing_list_fits_an_80_column_terminal() {
        let request = |last, status: &str| {
            RequestView::from(RequestInfo {
                id: id(last),
                device_id: id('D'),
                device_name: "camera-at-the-north-entrance".to_owned(),
                status: status.to_owned(),
                sas: "097546".to_owned(),
                source: "[2001:db8:1234:5678::9abc]:49152".to_owned(),
                code_id: id('C'),
                created_at_ms: 1,
                expires_at_ms: 9_000_000,
                ..RequestInfo::default()
            })
        };
        let code = |last, number| {
            CodeView::from(CodeInfo {
                id: id(last),
                number,
                method: "ticket".to_owned(),
                status: "expired".to_owned(),
                device_name: "camera-at-the-north-entrance".to_owned(),
                issued_by: "operator/anna-from-the-north".to_owned(),
                created_at_ms: 1,
                expires_at_ms: 9_000_000,
                ..CodeInfo::default()
            })
        };
        check::list(
            &[request('N', "pending_approval"), request('P', "completed")],
            3_599_000,
        );
        check::list(&[code('N', 3), code('P', 1_200)], 3_599_000);
        let both = [
            Entry::Code(code('N', 3)),
            Entry::Request(request('P', "pending_approval")),
        ];
        check::list(&both, 3_599_000);
    }
}
