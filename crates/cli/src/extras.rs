//! The commands of the extra features, which are built on the core: schedules, browsers, notifications, configuration
//! files, models, tasks, memory and MCP.
//!
//! To add a top-level command, add its module and its entry to this file. Extras may import `shared` and `nouns`.

mod apply;
mod browser;
mod mcp;
pub(crate) mod memory;
mod model;
mod notify;
mod schedule;
mod task;

crate::shared::registry::commands! {
    "Work" {
        /// Manage schedules, which start jobs and runs at cron times or at fixed intervals
        #[command(subcommand, alias = "schedules")]
        Schedule(schedule::Verb) => schedule::run,
    }
    "Untrusted tools" {
        /// Open Chromium on a worker, for Playwright, Puppeteer and screenshots
        #[command(subcommand, alias = "browsers")]
        Browser(browser::Verb) => browser::run,
    }
    "Diagnosis" {
        /// Send events such as "node offline" to chat or to a webhook, and export the journal
        #[command(subcommand, aliases = ["notification", "notifications", "receiver", "receivers"])]
        Notify(notify::Verb) => notify::run,
    }
    "Configuration as files" {
        /// Make the cluster's configuration match TOML or YAML files
        #[command(after_help = "Example:\n  palyra apply -f config/\n  \
            palyra apply -f config/ --set shops --prune\n\n\
            All changes are made, or none. docs/reference/apply.md lists the keys of the files.")]
        Apply(apply::Apply) => apply::apply,
        /// Show how the cluster differs from configuration files
        #[command(after_help = "Example:\n  palyra diff -f config/\n\n\
            Exits with 0 if nothing differs, and with 14 if something does. Any other code is an error.")]
        Diff(apply::Input) => apply::diff,
        /// Write the cluster's configuration as a file, without secrets
        #[command(after_help = "Example:\n  palyra export -f cluster.toml\n  \
            palyra export schedules budgets -o yaml\n  palyra export --schema")]
        Export(apply::Export) => apply::export,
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
