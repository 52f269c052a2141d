//! `palyra can-i`: says whether a credential has a right, and which step refuses it.

use clap::Args;
use palyra_client::{Class, wall_ms};
use palyra_proto::access::v1::{CheckRightsRequest, CheckRightsResponse, RightDecision};
use serde::Serialize;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, Record, note, view};

/// The options of `palyra can-i`.
#[derive(Debug, Args)]
pub(crate) struct CanI {
    /// The right, such as deploy. --list shows all
    #[arg(required_unless_present_any = ["list", "call"])]
    right: Option<String>,
    /// The capability, tool, bundle, port or area. Default: any
    object: Option<String>,
    /// Ask about an operator, or about a token as OPERATOR/TOKEN. Only admins may ask about others. Default: you
    #[arg(long = "as", value_name = "NAME")]
    principal: Option<String>,
    /// Ask about one machine. Default: any
    #[arg(long)]
    node: Option<String>,
    /// Show the decision for every right
    #[arg(long, conflicts_with_all = ["right", "call"])]
    list: bool,
    /// Ask about a call of the API in place of a right, such as FleetService/ListNodes
    #[arg(long, value_name = "SERVICE/METHOD", conflicts_with_all = ["right", "node"])]
    call: Option<String>,
}

impl CanI {
    /// Refuses a blank value, because an unset shell variable must not turn a question into another one.
    fn request(&self) -> Result<CheckRightsRequest> {
        let value = |name: &str, given: &Option<String>| match given {
            Some(text) if text.trim().is_empty() => Err(Failure::usage(
                format!("{name} is empty"),
                "give it a value, or leave it out",
            )),
            _ => Ok(given.clone().unwrap_or_default()),
        };
        Ok(CheckRightsRequest {
            principal: value("--as", &self.principal)?,
            right: value("the right", &self.right)?,
            object: value("the object", &self.object)?,
            node: value("--node", &self.node)?,
            call: value("--call", &self.call)?,
            read: None,
        })
    }
}

/// Runs `palyra can-i`. A refusal exits with the code of a denied command.
pub(crate) async fn run(global: &Global, question: CanI) -> Result {
    let request = question.request()?;
    let session = global.open()?;
    let mut answer = session.client.check_rights(request).await?;
    session.close().await;
    let mut decisions = Vec::from_iter(
        std::mem::take(&mut answer.decisions)
            .into_iter()
            .map(DecisionView::from),
    );
    if question.list {
        if global.out().format.is_table() {
            note(&describe_credential(&answer));
        }
        return global.out().list(&decisions, answer.read.into());
    }
    let decision = decisions.pop().unwrap_or_default();
    let is_granted = ["allowed", "needs_approval"].contains(&decision.decision.as_str());
    print_one(global.out(), decision, &answer)?;
    if is_granted {
        return Ok(());
    }
    Err(Failure::Silent(Class::Denied.exit_code()))
}

fn describe_credential(answer: &CheckRightsResponse) -> String {
    let mut text = format!("{}, role {}", answer.principal, answer.role);
    if !answer.teams.is_empty() {
        text += &format!(", in the teams {}", answer.teams.join(", "));
    }
    if answer.ends_at_ms != 0 {
        text += &format!(", expires {}", Moment(answer.ends_at_ms).to_text(wall_ms()));
    }
    text
}

fn print_one(out: Out, decision: DecisionView, answer: &CheckRightsResponse) -> Result {
    let facts = [
        ("decision", decision.decision.replace('_', " ")),
        (
            "right",
            format!("{} {}", decision.right, decision.object)
                .trim_end()
                .to_owned(),
        ),
        ("only for", decision.limited_to.join(", ")),
        ("credential", describe_credential(answer)),
        ("step", decision.step.clone()),
        ("reason", decision.reason.clone()),
        ("code", decision.code.clone()),
        ("next", decision.next.clone()),
    ];
    let view = Answer {
        decision,
        principal: &answer.principal,
        role: &answer.role,
        teams: &answer.teams,
        ends_at: Moment(answer.ends_at_ms),
    };
    out.one(&view, answer.read.into(), &facts)
}

#[derive(Serialize)]
struct Answer<'a> {
    #[serde(flatten)]
    decision: DecisionView,
    principal: &'a str,
    role: &'a str,
    teams: &'a [String],
    ends_at: Moment,
}

view! {
    /// The decision about one right, in the form that the CLI prints.
    #[derive(Debug, Clone, Default, Serialize)]
    struct DecisionView from info: RightDecision {
        right: String,
        object: String,
        decision: String,
        step: String,
        reason: String,
        code: String,
        next: String,
        limited_to: Vec<String>,
        summary: String,
    }
}

impl DecisionView {
    fn brief(&self) -> String {
        match (self.decision.as_str(), self.limited_to.as_slice()) {
            ("refused", _) => format!("no ({})", self.step),
            ("needs_approval", []) => "with approval".to_owned(),
            ("needs_approval", names) => format!("{}, with approval", names.join(",")),
            (_, []) => "yes".to_owned(),
            (_, names) => format!("only {}", names.join(",")),
        }
    }
}

impl Record for DecisionView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("RIGHT").cell(|row, _| row.right.clone()),
        column("ALLOWED").cell(|row, _| row.brief()),
        text("MEANING").cell(|row, _| match row.reason.as_str() {
            reason if reason.is_empty() || row.step == "right" => row.summary.clone(),
            reason => format!("{}; {reason}", row.summary),
        }),
    ];

    fn key(&self) -> String {
        self.right.clone()
    }
}
