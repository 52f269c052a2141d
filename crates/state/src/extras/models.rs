//! Providers of language models, the projects that use them, their budgets, and the calls under way.
//!
//! What never lives here: a prompt or an answer. Invariants: no reservation takes spent and reserved tokens past a
//! limit; a usage's reserved tokens are those of its open calls; a window never goes back.

mod calls;
pub(super) mod hooks;
mod invariants;
mod rules;
mod window;

pub use crate::commands::models::{Action, Command};

pub(crate) use calls::project_of;
pub use calls::shortage;
pub(crate) use rules::{apply, check_model};
pub use window::Window;

use crate::ids::Id;
use crate::limits;
use crate::read::Read;
use crate::tables::{BUDGET_USAGE, BUDGETS, MODEL_CALLS_DUE, PROJECTS, PROVIDERS, Text};

/// The [`Budget::principal`] that gives each operator an allowance of their own.
pub const EACH: &str = "*";

/// A model of a provider.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Offer {
    /// The name that clients ask for.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The name that the provider knows.
    #[prost(string, tag = "2")]
    pub upstream: String,
}

/// A server that speaks the OpenAI API.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Provider {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The base URL without a final slash, checked by the proposing replica; empty for the test provider.
    #[prost(string, tag = "2")]
    pub url: String,
    /// What it serves.
    #[prost(message, repeated, tag = "3")]
    pub models: Vec<Offer>,
    /// The vault's secret that holds its key; may be empty.
    #[prost(string, tag = "4")]
    pub secret: String,
    /// Providers of one model are tried from the lowest number up, then by name.
    #[prost(uint32, tag = "5")]
    pub priority: u32,
    /// Whether it listens on the loopback address of each replica.
    #[prost(bool, tag = "6")]
    pub loopback: bool,
    /// How long it may be silent.
    #[prost(uint64, tag = "7")]
    pub timeout_ms: u64,
    /// Tokens of an answer that are reserved at a time.
    #[prost(uint32, tag = "8")]
    pub step: u32,
    /// `None` if all settings have their defaults. Needs feature level 5.
    #[prost(message, optional, tag = "9")]
    pub settings: Option<Settings>,
}

/// How requests to a provider differ from the default. The proposing replica checks the syntax.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Settings {
    /// Whether the provider is asked for whole answers.
    #[prost(bool, tag = "1")]
    pub no_stream: bool,
    /// Fields that are never sent: `NAME` of the request, or `messages.NAME` of each message.
    #[prost(string, repeated, tag = "2")]
    pub omit: Vec<String>,
    /// The field that carries the answer's token limit; empty for the one that the client used.
    #[prost(string, tag = "3")]
    pub max_tokens_field: String,
    /// Fixed headers, as `Name: value`.
    #[prost(string, repeated, tag = "4")]
    pub headers: Vec<String>,
    /// Lower-case names of the client's headers that are forwarded.
    #[prost(string, repeated, tag = "5")]
    pub pass_headers: Vec<String>,
    /// Secrets that are sent in addition to [`Provider::secret`].
    #[prost(string, repeated, tag = "6")]
    pub extra_secrets: Vec<String>,
    /// The query of each request's URL, with its `?`; may be empty.
    #[prost(string, tag = "7")]
    pub query: String,
}

impl Provider {
    /// The names of all secrets that are sent to the provider.
    pub fn secrets(&self) -> impl Iterator<Item = &String> {
        let extra = self.settings.iter().flat_map(|settings| &settings.extra_secrets);
        std::iter::once(&self.secret)
            .chain(extra)
            .filter(|name| !name.is_empty())
    }
}

/// Whether the command sets a provider with [`Settings`].
pub(crate) fn has_settings(command: &crate::Command) -> bool {
    matches!(
        command,
        crate::Command::Models(Command { action: Some(Action::SetProvider(set)) })
            if set.provider.settings.is_some()
    )
}

/// Principals whose calls are counted together.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Project {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Operators (`ann`) and tokens (`ann/ci`).
    #[prost(string, repeated, tag = "2")]
    pub members: Vec<String>,
}

/// A limit on the calls that match all of its filters. An empty filter matches every call.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Budget {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// An operator, a token, or [`EACH`].
    #[prost(string, tag = "2")]
    pub principal: String,
    /// A project.
    #[prost(string, tag = "3")]
    pub project: String,
    /// A model.
    #[prost(string, tag = "4")]
    pub model: String,
    /// The span after which counting begins anew.
    #[prost(enumeration = "Window", tag = "5")]
    pub window: i32,
    /// Tokens in a window.
    #[prost(uint64, optional, tag = "6")]
    pub tokens: Option<u64>,
    /// Calls in a window.
    #[prost(uint64, optional, tag = "7")]
    pub requests: Option<u64>,
    /// The log index from which it counts; set by apply.
    #[prost(uint64, tag = "8")]
    pub serial: u64,
}

/// What is counted against a budget.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Usage {
    /// The operator, in a budget for [`EACH`]; else empty.
    #[prost(string, tag = "1")]
    pub holder: String,
    /// The civil time at which the window ends.
    #[prost(uint64, tag = "2")]
    pub until: u64,
    /// Tokens of the calls that were settled in the window.
    #[prost(uint64, tag = "3")]
    pub spent: u64,
    /// Calls that began in the window.
    #[prost(uint64, tag = "4")]
    pub requests: u64,
    /// Tokens that open calls hold, also those of an earlier window.
    #[prost(uint64, tag = "5")]
    pub reserved: u64,
}

/// A budget that a call counts against.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Charge {
    /// Its name.
    #[prost(string, tag = "1")]
    pub budget: String,
    /// [`Budget::serial`].
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// [`Usage::holder`].
    #[prost(string, tag = "3")]
    pub holder: String,
}

/// A call that is not settled.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Call {
    /// Its id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// Who calls: `ann` or `ann/ci`.
    #[prost(string, tag = "2")]
    pub principal: String,
    /// May be empty.
    #[prost(string, tag = "3")]
    pub project: String,
    /// As the client named it.
    #[prost(string, tag = "4")]
    pub model: String,
    /// Tokens that it holds.
    #[prost(uint32, tag = "5")]
    pub reserved: u32,
    /// Where it holds them.
    #[prost(message, repeated, tag = "6")]
    pub charges: Vec<Charge>,
    /// The log's time at which it is charged as reserved.
    #[prost(uint64, tag = "7")]
    pub deadline_at: u64,
}

/// Makes or replaces a provider. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetProvider {
    /// The provider.
    #[prost(message, required, tag = "1")]
    pub provider: Provider,
}

/// Makes or replaces a project. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetProject {
    /// The project.
    #[prost(message, required, tag = "1")]
    pub project: Project,
}

/// Makes or replaces a budget. It keeps its counts if only limits change. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetBudget {
    /// The budget.
    #[prost(message, required, tag = "1")]
    pub budget: Budget,
    /// Whether spent tokens and requests begin at zero.
    #[prost(bool, tag = "2")]
    pub reset: bool,
}

/// What [`Remove`] deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Kind {
    /// A provider.
    Provider = 0,
    /// A project.
    Project = 1,
    /// A budget.
    Budget = 2,
}

named!(Kind);

/// Deletes a provider, project or budget. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Remove {
    /// Which of them.
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    /// Its name.
    #[prost(string, tag = "2")]
    pub name: String,
}

/// Opens a call. Actor: operator, or a project's member. Reply: `Counted`, the tokens that it holds.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reserve {
    /// The call. A repetition changes nothing.
    #[prost(message, required, tag = "1")]
    pub call_id: Id,
    /// The model.
    #[prost(string, tag = "2")]
    pub model: String,
    /// The project that the caller named; may be empty.
    #[prost(string, tag = "3")]
    pub project: String,
    /// Tokens without which it cannot begin.
    #[prost(uint32, tag = "4")]
    pub least: u32,
    /// Tokens that it gets, unless the budget has less left.
    #[prost(uint32, tag = "5")]
    pub wanted: u32,
    /// The civil time.
    #[prost(uint64, tag = "6")]
    pub wall_ms: u64,
    /// The task whose owner calls; the actor is then a replica.
    #[prost(message, optional, tag = "7")]
    pub task_id: Option<Id>,
}

/// Raises a reservation as far as there is room, and moves its deadline. Actor: replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Extend {
    /// The call.
    #[prost(message, required, tag = "1")]
    pub call_id: Id,
    /// Tokens in all, so that a repetition changes nothing.
    #[prost(uint32, tag = "2")]
    pub wanted: u32,
    /// The civil time.
    #[prost(uint64, tag = "3")]
    pub wall_ms: u64,
}

/// Closes a call with what it has used. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Settle {
    /// The call. One that is closed stays as it is.
    #[prost(message, required, tag = "1")]
    pub call_id: Id,
    /// Tokens of prompt and answer.
    #[prost(uint32, tag = "2")]
    pub tokens: u32,
    /// Whether the provider reported no usage.
    #[prost(bool, tag = "3")]
    pub is_estimate: bool,
    /// The provider that was asked last.
    #[prost(string, tag = "4")]
    pub provider: String,
    /// `answered`, `cut`, `abandoned` or `failed`.
    #[prost(string, tag = "5")]
    pub outcome: String,
    /// The civil time.
    #[prost(uint64, tag = "6")]
    pub wall_ms: u64,
}

/// Charges the calls past their deadline as reserved. Actor: replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Expire {
    /// The civil time.
    #[prost(uint64, tag = "1")]
    pub wall_ms: u64,
}

impl Usage {
    /// The usage in the window of this civil time.
    #[must_use]
    pub fn at(self, window: Window, wall_ms: u64) -> Usage {
        if wall_ms < self.until {
            return self;
        }
        Usage {
            until: window.end_after(wall_ms),
            spent: 0,
            requests: 0,
            ..self
        }
    }
}

/// All providers, in the order in which they are tried.
#[must_use]
pub fn providers(r: &dyn Read) -> Vec<Provider> {
    let mut all = PROVIDERS.list(r, (), limits::PROVIDERS);
    all.sort_by_key(|provider| provider.priority);
    all
}

/// All projects, by name.
#[must_use]
pub fn projects(r: &dyn Read) -> Vec<Project> {
    PROJECTS.list(r, (), limits::PROJECTS)
}

/// All budgets, by name.
#[must_use]
pub fn budgets(r: &dyn Read) -> Vec<Budget> {
    BUDGETS.list(r, (), limits::BUDGETS)
}

/// The usages of a budget as they were last written, by holder.
#[must_use]
pub fn usages(r: &dyn Read, budget: &str) -> Vec<Usage> {
    BUDGET_USAGE.list(r, Text(budget), usize::MAX)
}

/// The earliest deadline of a call.
#[must_use]
pub fn next_deadline(r: &dyn Read) -> Option<u64> {
    MODEL_CALLS_DUE.next_due(r)
}
