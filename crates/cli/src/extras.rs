//! The commands of the features that are built on the core: schedules, models and tasks.
//!
//! To add a noun, add its module and its row to this file. Extras may import `shared` and the core `nouns`.

mod model;
mod schedule;
mod task;

crate::shared::registry::commands! {
    "Work" {
        /// Start jobs and runs on a cron expression or at an interval
        #[command(subcommand, alias = "schedules")]
        Schedule(schedule::Verb) => schedule::run,
    }
    "Models" {
        /// Call language models, or serve them to local programs
        #[command(subcommand, alias = "models")]
        Model(model::Verb) => model::run,
        /// Manage tasks, in which a model uses jobs and runs as its tools
        #[command(subcommand, alias = "tasks")]
        Task(task::Verb) => task::run,
        /// Manage providers (the servers that host language models)
        #[command(subcommand, alias = "providers")]
        Provider(model::provider::Verb) => model::provider::run,
        /// Group operators and tokens whose model usage is counted together
        #[command(subcommand, alias = "projects")]
        Project(model::project::Verb) => model::project::run,
        /// Limit the tokens and requests that model calls may use
        #[command(subcommand, alias = "budgets")]
        Budget(model::budget::Verb) => model::budget::run,
    }
}
