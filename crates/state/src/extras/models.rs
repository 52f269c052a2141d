//! Language models: [`Provider`]s, the [`Project`]s that use them, [`Budget`]s, and the [`Call`]s in progress.
//!
//! Prompts and responses are not stored here. Invariants: a reservation never makes spent plus reserved tokens exceed a
//! limit; a budget's reserved tokens equal the sum over its open calls; a budget window never moves backwards.

mod calls;
mod history;
pub(super) mod hooks;
mod invariants;
mod rules;
mod window;

pub use crate::commands::models::{Action, Command};

pub(crate) use calls::project_of;
pub use calls::{projects_of, shortage};
pub use history::{WindowUsage, history};
pub(crate) use rules::{apply, check_model};
pub use window::Window;

use crate::Feature;
use crate::ids::Id;
use crate::limits;
use crate::read::Read;
use crate::tables::{BUDGET_USAGE, BUDGETS, MODEL_CALLS_DUE, PROJECTS, PROVIDERS, Text};

pub use palyra_types::names::EACH;

/// A model of a provider.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Offer {
    /// The name that clients ask for.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The model's name at the provider.
    #[prost(string, tag = "2")]
    pub upstream: String,
}

/// A server that speaks the OpenAI API.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Provider {
    /// The provider's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The base URL without a final slash, checked by the proposing replica; empty for the test provider.
    #[prost(string, tag = "2")]
    pub url: String,
    /// The models that the provider serves.
    #[prost(message, repeated, tag = "3")]
    pub models: Vec<Offer>,
    /// The name of the vault secret that holds the API key; may be empty.
    #[prost(string, tag = "4")]
    pub secret: String,
    /// The provider's priority. Providers of the same model are tried in ascending order of this number, then by name.
    #[prost(uint32, tag = "5")]
    pub priority: u32,
    /// Whether the provider listens on the loopback address of each replica.
    #[prost(bool, tag = "6")]
    pub loopback: bool,
    /// How long the provider may send nothing before the call times out, in milliseconds.
    #[prost(uint64, tag = "7")]
    pub timeout_ms: u64,
    /// The number of response tokens that are reserved at a time.
    #[prost(uint32, tag = "8")]
    pub step: u32,
    /// Overrides for requests to this provider; `None` uses the defaults. Needs feature level 5.
    #[prost(message, optional, tag = "9")]
    pub settings: Option<Settings>,
}

/// How requests to a provider differ from the default. The proposing replica checks the syntax.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Settings {
    /// Whether to request complete responses instead of streams.
    #[prost(bool, tag = "1")]
    pub no_stream: bool,
    /// Fields that are never sent: `NAME` of the request, or `messages.NAME` of each message.
    #[prost(string, repeated, tag = "2")]
    pub omit: Vec<String>,
    /// The field that carries the response's token limit; if empty, the field that the client used.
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

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Models(command) = command else {
        return 0;
    };
    match &command.action {
        Some(Action::SetProvider(set)) => Feature::ProviderSettings.level_if(set.provider.settings.is_some()),
        Some(Action::Reserve(reserve)) => Feature::ModelPayers.level_if(!reserve.payer.is_empty()),
        _ => 0,
    }
}

/// A group of operators and tokens whose model calls are counted together.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Project {
    /// The project's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Operators (`ann`) and tokens (`ann/ci`).
    #[prost(string, repeated, tag = "2")]
    pub members: Vec<String>,
}

/// A limit on the calls that match all of its filters. An empty filter matches every call.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Budget {
    /// The budget's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Filter by caller: an operator, a token, or [`EACH`] for a separate allowance per operator.
    #[prost(string, tag = "2")]
    pub principal: String,
    /// Filter by project name.
    #[prost(string, tag = "3")]
    pub project: String,
    /// Filter by model name.
    #[prost(string, tag = "4")]
    pub model: String,
    /// The period after which the counts reset.
    #[prost(enumeration = "Window", tag = "5")]
    pub window: i32,
    /// The maximum number of tokens per window.
    #[prost(uint64, optional, tag = "6")]
    pub tokens: Option<u64>,
    /// The maximum number of calls per window.
    #[prost(uint64, optional, tag = "7")]
    pub requests: Option<u64>,
    /// The log index from which the budget counts usage. The state machine sets this field.
    #[prost(uint64, tag = "8")]
    pub serial: u64,
}

/// The usage counted against a budget.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Usage {
    /// The operator's name if the budget gives each operator a separate allowance; otherwise empty.
    #[prost(string, tag = "1")]
    pub holder: String,
    /// When the window ends, in cluster wall time.
    #[prost(uint64, tag = "2")]
    pub until: u64,
    /// The tokens used by calls that finished in the window.
    #[prost(uint64, tag = "3")]
    pub spent: u64,
    /// Calls that began in the window.
    #[prost(uint64, tag = "4")]
    pub requests: u64,
    /// The tokens reserved by open calls, including calls from an earlier window.
    #[prost(uint64, tag = "5")]
    pub reserved: u64,
}

/// A budget that a call counts against.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Charge {
    /// The budget's name.
    #[prost(string, tag = "1")]
    pub budget: String,
    /// The budget's `serial` when the call began, used to detect that the budget was redefined.
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The operator's name if the budget gives each operator a separate allowance; otherwise empty.
    #[prost(string, tag = "3")]
    pub holder: String,
}

/// A model call that is in progress and has not been charged yet.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Call {
    /// The call's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The caller: an operator (`ann`) or a token (`ann/ci`).
    #[prost(string, tag = "2")]
    pub principal: String,
    /// The project that the call counts for; may be empty.
    #[prost(string, tag = "3")]
    pub project: String,
    /// The model name that the client requested.
    #[prost(string, tag = "4")]
    pub model: String,
    /// The number of tokens reserved for the call.
    #[prost(uint32, tag = "5")]
    pub reserved: u32,
    /// The budgets that the reservation counts against.
    #[prost(message, repeated, tag = "6")]
    pub charges: Vec<Charge>,
    /// The log time at which the call is charged its full reservation if it has not finished.
    #[prost(uint64, tag = "7")]
    pub deadline_at: u64,
}

/// Creates or replaces a provider. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetProvider {
    /// The provider's new definition.
    #[prost(message, required, tag = "1")]
    pub provider: Provider,
}

/// Creates or replaces a project. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetProject {
    /// The project's new definition.
    #[prost(message, required, tag = "1")]
    pub project: Project,
}

/// Creates or replaces a budget, keeping its counts if only the limits change. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetBudget {
    /// The budget's new definition.
    #[prost(message, required, tag = "1")]
    pub budget: Budget,
    /// Whether to reset the spent tokens and requests to zero.
    #[prost(bool, tag = "2")]
    pub reset: bool,
}

/// The kind of record that [`Remove`] deletes.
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
    /// The kind of record to delete.
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    /// The name of the record to delete.
    #[prost(string, tag = "2")]
    pub name: String,
}

/// Opens a call and reserves tokens. Actor: operator, or a project's member. Reply: `Counted`, the reserved tokens.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reserve {
    /// The call's id. Repeating the command with the same id changes nothing.
    #[prost(message, required, tag = "1")]
    pub call_id: Id,
    /// The requested model.
    #[prost(string, tag = "2")]
    pub model: String,
    /// The project that the caller named; may be empty.
    #[prost(string, tag = "3")]
    pub project: String,
    /// The minimum number of tokens that the call needs to start.
    #[prost(uint32, tag = "4")]
    pub least: u32,
    /// The number of tokens to reserve, if the budgets have that many left.
    #[prost(uint32, tag = "5")]
    pub wanted: u32,
    /// The current cluster wall time.
    #[prost(uint64, tag = "6")]
    pub wall_ms: u64,
    /// The task that makes the call for its owner, if any. The actor is then a replica.
    #[prost(message, optional, tag = "7")]
    pub task_id: Option<Id>,
    /// The operator (`ann`) or token (`ann/ci`) for whom the cluster makes the call, if any. The actor is then a
    /// replica, and `project` is charged as given. Needs feature level 5.
    #[prost(string, tag = "8")]
    pub payer: String,
}

/// Raises a reservation as far as the budgets allow, and extends its deadline. Actor: replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Extend {
    /// The call's id.
    #[prost(message, required, tag = "1")]
    pub call_id: Id,
    /// The desired total reservation. A total, not an increment, makes the command idempotent.
    #[prost(uint32, tag = "2")]
    pub wanted: u32,
    /// The current cluster wall time.
    #[prost(uint64, tag = "3")]
    pub wall_ms: u64,
}

/// Closes a call and charges its actual usage. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Settle {
    /// The call's id. A call that is already closed is not changed.
    #[prost(message, required, tag = "1")]
    pub call_id: Id,
    /// The number of prompt and response tokens used.
    #[prost(uint32, tag = "2")]
    pub tokens: u32,
    /// Whether `tokens` is an estimate because the provider reported no usage.
    #[prost(bool, tag = "3")]
    pub is_estimate: bool,
    /// The provider that was asked last.
    #[prost(string, tag = "4")]
    pub provider: String,
    /// How the call ended: `answered`, `cut`, `abandoned` or `failed`.
    #[prost(string, tag = "5")]
    pub outcome: String,
    /// The current cluster wall time.
    #[prost(uint64, tag = "6")]
    pub wall_ms: u64,
}

/// Closes the calls past their deadline, and charges their full reservation. Actor: replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Expire {
    /// The current cluster wall time.
    #[prost(uint64, tag = "1")]
    pub wall_ms: u64,
}

impl Usage {
    /// The usage in the window that contains `wall_ms`, with the counts reset if a new window has begun.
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

/// The stored usage records of a budget, ordered by holder. They may belong to an earlier window.
#[must_use]
pub fn usages(r: &dyn Read, budget: &str) -> Vec<Usage> {
    BUDGET_USAGE.list(r, Text(budget), usize::MAX)
}

/// The earliest deadline of any open call.
#[must_use]
pub fn next_deadline(r: &dyn Read) -> Option<u64> {
    MODEL_CALLS_DUE.next_due(r)
}
