//! Optional domains, built on the core: model calls, tasks, memory, schedules, search, notifications, configuration
//! sets and the day of history.
//!
//! The core must not import from here, which the layers test checks. To add a domain, write its calls and its loop as
//! functions that take a [`Handle`](crate::control::handle::Handle), as `search` and `models::upkeep` do. Then
//! register it in this file: its module, its calls in `handlers!`, and its loop in [`Control::run_extras`].

mod config;
mod history;
pub(crate) mod memory;
pub(crate) mod models;
pub(crate) mod notify;
pub(crate) mod schedules;
pub(crate) mod search;
mod tasks;

use std::future::{Ready, ready};
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use palyra_proto::config::v1 as sets;
use palyra_proto::history::v1::{GetHistoryRequest, GetHistoryResponse};
use palyra_proto::mcp::v1::{CallMcpRequest, CallMcpResponse};
use palyra_proto::notify::v1 as receivers;
use palyra_proto::{journal::v1 as journal, memory::v1 as items, model::v1 as model};
use palyra_state::Read;
use palyra_state::policy::Principal;
use palyra_state::rights::Kind;

use self::memory::recall;
use self::models::budgets;
use self::notify::calls as notifications;
use self::notify::deliver::transport::ReceiverTransport;
use crate::base::caller::{Answers, Caller, Origin};
use crate::base::error::Error;
use crate::components::evaluator::Evaluator;
use crate::control::Control;
use crate::domains::work::policy::enforce::judge_schedule;

/// Handles one message of the Model Context Protocol. The server provides it, because its tools use the table of calls.
pub type McpServer =
    fn(Control, Origin, CallMcpRequest) -> BoxFuture<'static, Result<CallMcpResponse, Error>>;

/// Wraps each function `(&Handle, &Caller, request)` in a `Control` method of the same name, for the router to call.
macro_rules! handlers {
    ($($module:ident::$name:ident($request:ty) -> $response:ty;)*) => {
        impl Control {$(
            #[doc = concat!("Serves the call `", stringify!($name), "` for an admitted caller.")]
            pub async fn $name(&self, caller: &Caller, request: $request) -> Result<$response, Error> {
                $module::$name(&self.handle(), caller, request).await
            }
        )*}
    };
}

handlers! {
    budgets::list_budgets(model::ListSettingsRequest) -> model::ListBudgetsResponse;
    budgets::list_projects(model::ListSettingsRequest) -> model::ListProjectsResponse;
    budgets::remove_budget(model::RemoveSettingRequest) -> model::SettingChange;
    budgets::remove_project(model::RemoveSettingRequest) -> model::SettingChange;
    budgets::set_budget(model::SetBudgetRequest) -> model::SettingChange;
    budgets::set_project(model::SetProjectRequest) -> model::SettingChange;
    config::apply_config(sets::ApplyConfigRequest) -> sets::ApplyConfigResponse;
    config::export_config(sets::ExportConfigRequest) -> sets::ExportConfigResponse;
    config::list_config_sets(sets::ListConfigSetsRequest) -> sets::ListConfigSetsResponse;
    history::get_history(GetHistoryRequest) -> GetHistoryResponse;
    memory::forget(items::ForgetRequest) -> items::MemoryChange;
    memory::get_memory(items::GetMemoryRequest) -> items::GetMemoryResponse;
    memory::list_memory(items::ListMemoryRequest) -> items::ListMemoryResponse;
    memory::memory_status(items::GetMemoryStatusRequest) -> items::MemoryStatus;
    memory::remember(items::RememberRequest) -> items::MemoryChange;
    memory::set_memory_model(items::SetMemoryModelRequest) -> items::MemoryChange;
    notifications::create_receiver(receivers::CreateReceiverRequest) -> receivers::ReceiverChange;
    notifications::get_receiver(receivers::GetReceiverRequest) -> receivers::GetReceiverResponse;
    notifications::list_receivers(receivers::ListReceiversRequest) -> receivers::ListReceiversResponse;
    notifications::pause_receiver(receivers::ReceiverRequest) -> receivers::ReceiverChange;
    notifications::remove_receiver(receivers::ReceiverRequest) -> receivers::ReceiverChange;
    notifications::resume_receiver(receivers::ReceiverRequest) -> receivers::ReceiverChange;
    notifications::rotate_receiver_secret(receivers::RotateReceiverSecretRequest) -> receivers::ReceiverChange;
    notifications::test_receiver(receivers::ReceiverRequest) -> receivers::TestReceiverResponse;
    recall::recall(items::RecallRequest) -> items::RecallResponse;
    search::search_record(journal::SearchRequest) -> journal::SearchResponse;
}

impl Control {
    /// Runs the background loops of all extras until this replica stops.
    pub async fn run_extras(self) {
        tokio::join!(
            Box::pin(self.clone().run_schedules()),
            Box::pin(models::upkeep::run(self.handle())),
            Box::pin(self.clone().run_tasks()),
            Box::pin(history::run(self.handle())),
            Box::pin(self.clone().run_notifications()),
            Box::pin(memory::sweep(self.handle())),
            Box::pin(memory::index::cache::run(self.handle())),
            Box::pin(memory::embedding::backfill::run(self.handle())),
        );
    }

    /// Runs only the background loop for model calls. The simulator uses this instead of [`Control::run_extras`].
    pub async fn keep_model_calls(self) {
        models::upkeep::run(self.handle()).await;
    }

    /// Returns the number of memory items in this replica's indexes for recall. It may be a second old.
    #[must_use]
    pub fn indexed_memory_items(&self) -> u64 {
        memory::index::cache::indexed_items(&self.handle())
    }

    /// Runs only the watcher and the sender of notifications.
    pub async fn run_notifications(self) {
        tokio::join!(
            Box::pin(notify::watch::run(self.handle())),
            Box::pin(notify::deliver::run(self.handle())),
        );
    }

    /// Installs the transport to the receivers of notifications. Later calls have no effect.
    pub fn notify_with(&self, transport: Arc<dyn ReceiverTransport>) {
        notify::deliver::install(&self.handle(), transport);
    }

    /// Returns the number of this replica's attempts to deliver a message, by outcome.
    #[must_use]
    pub fn delivery_attempts(&self) -> [(&'static str, u64); 3] {
        notify::deliver::attempts(&self.handle())
    }

    /// Runs only the background loop that deletes memory items, for the simulator.
    pub async fn sweep_memory(self) {
        memory::sweep(self.handle()).await;
    }

    /// Installs the function that handles MCP messages. Later calls have no effect.
    pub fn serve_mcp_with(&self, server: McpServer) {
        let _ = self.handle().local::<OnceLock<McpServer>>().set(server);
    }

    /// Returns the response as a stream, because the transports close a stream when its credential is revoked.
    pub(crate) fn call_mcp(
        &self,
        origin: Origin,
        request: CallMcpRequest,
    ) -> Ready<Result<Answers<CallMcpResponse>, Error>> {
        let server = self.handle().local::<OnceLock<McpServer>>().get().copied();
        let answers = server.map(|server| stream::once(server(self.clone(), origin, request)).boxed());
        ready(answers.ok_or(Error::Unavailable { leader_hint: None }))
    }

    /// Installs the full-text index. Later calls have no effect.
    pub fn search_with(&self, searcher: search::Searcher) {
        let replica = self.replica().clone();
        let index = self.handle().local::<search::Index>();
        let _ = index.set(Box::new(move |search| searcher(replica.clone(), search)));
    }
}

/// The principal whom the access policy denies a schedule's work, and the reason. `who` defaults to its owner.
pub(crate) fn schedule_denial(
    view: &dyn Read,
    evaluator: &Evaluator,
    name: &str,
    who: Option<&Principal>,
) -> Option<(Principal, String)> {
    let schedule = palyra_state::schedules::schedule(view, name)?;
    let who = who.cloned().or_else(|| Principal::of(view, &schedule.actor()))?;
    let decision = judge_schedule(schedule, view, evaluator, who.clone())?;
    (!decision.allowed).then_some((who, decision.reason))
}

/// The reason why a schedule or a receiver is paused. It is empty if the record is active.
pub(crate) fn pause_reason(view: &dyn Read, kind: Kind, name: &str) -> Option<String> {
    match kind {
        Kind::Schedule => Some(palyra_state::schedules::schedule(view, name)?.paused),
        Kind::Receiver => Some(palyra_state::notify::receiver(view, name)?.paused),
        _ => None,
    }
}
