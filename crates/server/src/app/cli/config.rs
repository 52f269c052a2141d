//! `palyrad config`: checks a configuration without starting anything, and prints the defaults.

use std::path::Path;

use clap::Subcommand;

use super::ConfigFile;
use crate::app::startup::check_settings;
use crate::base::config::{Config, DEFAULTS, Environment};
use crate::base::exit::Failure;
use crate::data_dir::expired_ca;
use crate::data_dir::files::ReplicaFiles;

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Checks a configuration file, the environment variables that override it, and the files that it refers to.
    #[command(after_help = "Example:\n  palyrad config check --config /var/lib/palyra/r1/palyrad.toml")]
    Check(ConfigFile),
    /// Prints every key with its default, as a commented palyrad.toml.
    #[command(after_help = "Example:\n  palyrad config defaults")]
    Defaults,
}

pub(super) fn run(verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Check(file) => check(&file.config),
        Verb::Defaults => super::print(DEFAULTS.as_bytes()),
    }
}

pub(super) fn check(path: &Path) -> Result<(), Failure> {
    let config = Config::load(path)?;
    let mut files = ReplicaFiles::load(&config)?;
    expired_ca::renew_if_invalid(&config, &mut files)?;
    check_settings(&config, &files)?;
    let (listens, told) = (config.listen_addresses(), config.advertised_addresses());
    println!(
        "{}: replica {} ({}) of cluster {}",
        path.display(),
        config.replica.id,
        config.replica.name,
        config.replica.cluster_id
    );
    for (name, listen, advertised) in [
        ("node", &listens.node, &told.node),
        ("enrol", &listens.enrol, &told.enrol),
        ("peers", &listens.peers, &told.peers),
        ("metrics", &listens.metrics, &told.metrics),
        ("quic", &listens.quic, &told.quic),
        ("http", &listens.http, &told.http),
    ] {
        if listen.is_empty() {
            println!("  {name:<8} is off");
            continue;
        }
        println!("  {name:<8} listens on {listen}, advertised as {advertised}");
    }
    match (listens.public.as_str(), told.public.as_str()) {
        ("", "") => {}
        ("", advertised) => println!("  public   is a proxy at {advertised}"),
        (listen, advertised) => println!("  public   listens on {listen}, advertised as {advertised}"),
    }
    for warning in config.public_warnings() {
        eprintln!("palyrad: warning: {warning}");
    }
    let environment = Environment::of_process()?;
    for (key, variable) in environment.keys() {
        println!("  {key} is set by {variable}");
    }
    for variable in environment.ignored {
        eprintln!("palyrad: warning: {variable} matches no configuration section and is ignored");
    }
    Ok(())
}
