//! The core commands, with one module for each noun (a top-level command such as `palyra node` or `palyra job`).
//!
//! To add a noun, add its module and its entry to this file. A noun may import `shared` and other nouns (without
//! cycles), but not `extras` or `app`. `tests/imports.rs` checks this.

pub(crate) mod approval;
pub(crate) mod backup;
pub(crate) mod blob;
pub(crate) mod browser;
pub(crate) mod bundle;
pub(crate) mod ca;
pub(crate) mod can_i;
pub(crate) mod cluster;
pub(crate) mod connection;
pub(crate) mod console;
pub(crate) mod data;
pub(crate) mod debug;
pub(crate) mod deployment;
pub(crate) mod device;
pub(crate) mod doctor;
pub(crate) mod egress;
pub(crate) mod grant;
pub(crate) mod inventory;
pub(crate) mod job;
pub(crate) mod journal;
pub(crate) mod lease;
pub(crate) mod limit;
pub(crate) mod logs;
pub(crate) mod node;
pub(crate) mod operator;
pub(crate) mod pairing;
pub(crate) mod policy;
pub(crate) mod rollout;
pub(crate) mod run;
pub(crate) mod secret;
pub(crate) mod setup;
pub(crate) mod ssh;
pub(crate) mod team;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod vault;
pub(crate) mod worker;

crate::shared::registry::commands! {
    "Machines" {
        /// List machines, check their health, and run programs on them
        #[command(subcommand, alias = "nodes")]
        Node(node::Verb) => node::run,
        /// List, revoke and remove the identities of paired machines
        #[command(subcommand, alias = "devices")]
        Device(device::Verb) => device::run,
        /// Enrol new machines with pairing codes and tickets
        #[command(subcommand)]
        Pairing(pairing::Verb) => pairing::run,
        /// Find packages on machines, now or in the past, and export them for a scanner
        #[command(subcommand)]
        Inventory(inventory::Verb) => inventory::run,
        /// Read or follow the log of a unit on one machine or many
        #[command(
            after_help = "Example:\n  palyra logs till --node till-1 --since 22:00 --until 23:00\n  \
                palyra logs shop.web -l site=brno --grep '(?i)error' --follow\n\n\
                Exit code 12: the log of some machine could not be read."
        )]
        Logs(logs::Logs) => logs::run,
        /// Run the system's ssh to a node, through the cluster
        #[command(after_help = "Example:\n  palyra ssh root@till-1\n  palyra ssh -t till-1 sudo journalctl -f")]
        Ssh(ssh::Ssh) => ssh::run,
        /// Print the settings with which ssh, scp, rsync and editors reach NODE.palyra
        #[command(after_help = "Example:\n  palyra ssh-config >> ~/.ssh/config")]
        SshConfig(ssh::Route) => ssh::config,
        /// List and close connections to ports, or ask for their approval
        #[command(subcommand, alias = "connections")]
        Connection(connection::Verb) => connection::run,
    }
    "Work" {
        /// List, follow and cancel jobs (calls of a capability on a node)
        #[command(subcommand, alias = "jobs")]
        Job(job::Verb) => job::run,
        /// Run a program on many machines in waves, and stop if it fails
        #[command(subcommand, alias = "rollouts")]
        Rollout(rollout::Verb) => rollout::run,
        /// Pack and sign programs, and install them on nodes
        #[command(subcommand, alias = "bundles")]
        Bundle(bundle::Verb) => bundle::run,
        /// Keep machines at one version of a bundle, with their settings
        #[command(subcommand, aliases = ["deployments", "deploy"])]
        Deployment(deployment::Verb) => deployment::run,
        /// Save the data of deployed services, so that a replacement machine gets them
        #[command(subcommand)]
        Data(data::Verb) => data::run,
        /// Upload, download, list and remove blobs (files that the cluster stores)
        #[command(subcommand, alias = "blobs")]
        Blob(blob::Verb) => blob::run,
        /// List and decide the requests that need a person's approval
        #[command(subcommand, alias = "approvals")]
        Approval(approval::Verb) => approval::run,
        /// Manage secrets (credentials for services, or for the HTTP requests of tools)
        #[command(subcommand, alias = "secrets")]
        Secret(secret::Verb) => secret::run,
    }
    "Cluster" {
        /// Create a cluster, show its status and manage its replicas
        #[command(subcommand)]
        Cluster(cluster::Verb) => cluster::run,
        /// Create, verify and restore encrypted backups of the cluster
        #[command(subcommand)]
        Backup(backup::Verb) => backup::run,
        /// Open the web console in a browser, signed in as you
        #[command(alias = "ui", after_help = "Example:\n  palyra console --print --role viewer")]
        Console(console::Console) => console::run,
        /// Show and rotate the cluster's root and intermediate CAs
        #[command(subcommand)]
        Ca(ca::Verb) => ca::run,
        /// Show and rotate the keys that encrypt secrets
        #[command(subcommand)]
        Vault(vault::Verb) => vault::run,
        /// Manage operators (the people who may use the cluster)
        #[command(subcommand, alias = "operators")]
        Operator(operator::Verb) => operator::run,
        /// Divide the machines into teams, to which operators can be limited
        #[command(subcommand, alias = "teams")]
        Team(team::Verb) => team::run,
        /// Manage the access policy for capabilities and tools
        #[command(subcommand, alias = "policies")]
        Policy(policy::Verb) => policy::run,
        /// Manage rate limits and each operator's share of the cluster
        #[command(subcommand, alias = "limits")]
        Limit(limit::Verb) => limit::run,
        /// Manage API tokens for scripts and other programs
        #[command(subcommand, alias = "tokens")]
        Token(token::Verb) => token::run,
        /// Manage the operators' browser sessions
        #[command(subcommand, alias = "sessions")]
        Session(browser::Verb) => browser::run,
        /// Read and verify the journal (the audit log of the cluster)
        #[command(
            after_help = "Example:\n  palyra journal --since yesterday --actor anna\n  palyra journal --subject web-1"
        )]
        Journal(journal::Journal) => journal::run,
        /// Search the journal and the output of jobs and runs
        #[command(after_help = "Example:\n  palyra search disk full web-1")]
        Search(journal::search::Search) => journal::search::run,
    }
    "Diagnosis" {
        /// Check the cluster for problems and suggest fixes
        #[command(after_help = "Example:\n  palyra doctor\n  palyra doctor --fail-on critical -o json")]
        Doctor(doctor::Doctor) => doctor::run,
        /// Show the live load of each replica and the busiest calls
        #[command(after_help = "Example:\n  palyra top\n  palyra top -n 1 -o json")]
        Top(top::Top) => top::run,
        /// Change log levels, or collect a bundle for a bug report
        #[command(subcommand)]
        Debug(debug::Verb) => debug::run,
    }
    "Untrusted tools" {
        /// Run tools in a sandbox on workers, with input and output files
        #[command(subcommand, alias = "runs")]
        Run(run::Verb) => run::run,
        /// Manage workers (nodes that run tools in a sandbox)
        #[command(subcommand, alias = "workers")]
        Worker(worker::Verb) => worker::run,
        /// List the leases that assign runs to workers
        #[command(subcommand, alias = "leases")]
        Lease(lease::Verb) => lease::run,
        /// Manage grants (permissions to run one tool once)
        #[command(subcommand, alias = "grants")]
        Grant(grant::Verb) => grant::run,
        /// Control which hosts the tools on workers may connect to
        #[command(subcommand)]
        Egress(egress::Verb) => egress::run,
    }
}
