//! The commands of the extra features, which are built on the core: schedules, browsers, models and tasks.
//!
//! To add a top-level command, add its module and its entry to this file. Extras may import `shared` and `nouns`.

mod browser;
mod mcp;
pub(crate) mod memory;
mod model;
mod schedule;
mod task;

crate::shared::registry::commands! {
    "Work" {
        /// Manage schedules, which start jobs and runs at cron times or at fixed intervals
        #[command(subcommand, alias = "schedules")]
        Schedule(schedule::Verb) => schedule::run,
        /// Open Chromium on a worker, for Playwright, Puppeteer and screenshots
        #[command(subcommand, alias = "browsers")]
        Browser(browser::Verb) => browser::run,
    }
    "Models" {
        /// Call language models, or serve them to local programs
        #[command(subcommand, alias = "models")]
        Model(model::Verb) => model::run,
        /// Manage tasks, in which a language model works on a prompt by starting jobs and runs
        #[command(subcommand, alias = "tasks")]
        Task(task::Verb) => task::run,
        /// Let an assistant use the fleet: serve the Model Context Protocol on standard input and output
        #[command(after_help = "Example:\n  palyra mcp config\n  palyra mcp --capability web-1:system.health")]
        Mcp(mcp::Options) => mcp::run,
        /// Store notes, and recall them by their words and meaning
        #[command(subcommand, alias = "memories")]
        Memory(memory::Verb) => memory::run,
        /// Manage providers (the servers that host language models)
        #[command(subcommand, alias = "providers")]
        Provider(model::provider::Verb) => model::provider::run,
        /// Manage projects (groups of operators and API tokens whose model usage is counted together)
        #[command(subcommand, alias = "projects")]
        Project(model::project::Verb) => model::project::run,
        /// Limit the tokens and requests that model calls may use
        #[command(subcommand, alias = "budgets")]
        Budget(model::budget::Verb) => model::budget::run,
    }
}
