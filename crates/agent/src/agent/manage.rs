//! `manage`: installs the root runner and the standard capabilities on this machine.

use clap::Args;
use palyra_node::manage;
use palyra_node::service::StartConfig;
use palyra_output::failure::Result;
use palyra_output::{note, table};
use palyra_runner::DEFINITIONS;

use super::{DataDir, START_WAIT};
use crate::Global;

/// The options of `palyra node manage`.
#[derive(Debug, Args)]
pub struct Manage {
    #[command(flatten)]
    folder: DataDir,
    /// Enable the standard capabilities and health checks. The cluster may control these systemd units and read their
    /// logs, such as till,cups, or `none`. This replaces an earlier list
    #[arg(long, visible_alias = "unit", value_name = "UNITS", num_args = 1..)]
    units: Option<Vec<String>>,
    /// Let the cluster connect to this port, such as metrics=9100 or printer=printer.lan:631. Can be repeated
    #[arg(long, value_name = "NAME=ADDRESS")]
    port: Vec<String>,
    /// Let the cluster copy files to and from this directory, which is created if it is missing
    #[arg(long, value_name = "DIR")]
    files: Option<std::path::PathBuf>,
    /// The text of your SSH public key. It may sign anything for this machine, and can change all its choices later
    #[arg(long, value_name = "KEY")]
    owner: Option<String>,
    /// With --owner: the group of machines that share one signed file of choices. NAME@VERSION refuses older versions
    /// of that file. Default: fleet
    #[arg(long, value_name = "NAME", requires = "owner")]
    audience: Option<String>,
    /// Only check the options, on any machine and as any user
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(global: &Global, options: Manage) -> Result {
    let units = options.units.map(|lists| {
        let all = lists
            .iter()
            .flat_map(|list| list.split(','))
            .flat_map(str::split_whitespace);
        Vec::from_iter(
            all.filter(|unit| !unit.eq_ignore_ascii_case("none"))
                .map(str::to_owned),
        )
    });
    let owner = options
        .owner
        .map(|key| manage::Owner::parse(&key, options.audience.as_deref()));
    let offered = manage::Offered {
        units,
        ports: options.port,
        files: options.files,
        owner: owner.transpose()?,
    };
    if options.dry_run {
        offered.check()?;
        note("the options are valid; nothing was changed");
        return Ok(());
    }
    manage::check_machine()?;
    let config = StartConfig {
        data_dir: options.folder.existing().dir(),
        program: std::env::current_exe().unwrap_or_default(),
        options: palyra_node::Options::default(),
        replicas: Vec::new(),
        wait: global.timeout.unwrap_or(2 * START_WAIT),
    };
    let done = manage::manage(config, &offered).await?;
    if let Some(list) = done.kept_choices.as_ref().filter(|_| offered.owner.is_some()) {
        note(&format!(
            "warning: {} has the owner's choices already, and they stay as they are",
            list.display()
        ));
    }
    if !done.demoted.is_empty() {
        let names = done.demoted.join(", ");
        let user = &done.user;
        note(&format!(
            "warning: these now run as {user}: {names}. Add user = \"root\" to a program that needs root, \
             and move its entry to {DEFINITIONS}"
        ));
    }
    for unit in offered
        .units
        .iter()
        .flatten()
        .filter(|unit| !manage::has_unit(unit))
    {
        note(&format!("warning: this machine has no unit {unit} now"));
    }
    let facts = [
        (
            "agent",
            format!("{}, as the user {}", done.agent.state, done.user),
        ),
        ("last error", done.agent.last_error.clone()),
        ("capabilities", done.agent.capabilities.join(" ")),
        ("cannot be run", done.agent.obstacles.join("\n")),
        ("definitions", DEFINITIONS.to_owned()),
    ];
    global.out().plain(&done.agent, &table::facts(&facts))
}
