//! Tests that the help examples, manual pages and packaged files match the program.

use std::collections::BTreeSet;
use std::path::Path;

use clap::{CommandFactory, Parser};

use super::{Command, man};
use crate::base::config::{Config, OidcSection};

const REPLICA: &str = "[replica]\nid = 1\nname = \"r1\"\ncluster_id = \"01JD7Z8QK3M5N7P9R1S3T5V7X9\"\n\
                       trust_domain = \"palyra.01jd7z8q.internal\"\n";

fn packaged(file: &str) -> String {
    std::fs::read_to_string(Path::new("../../packaging").join(file)).unwrap()
}

fn parse(text: &str) -> Config {
    Config::parse(text, Path::new("/d/palyrad.toml")).unwrap()
}

#[test]
fn every_command_has_a_valid_example_in_its_help() {
    Command::command().debug_assert();
    for command in Command::command()
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let name = command.get_name();
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let example = help
            .strip_prefix("Example:\n  ")
            .unwrap_or_else(|| panic!("{name} has no example"));
        let words = example.split(" > ").next().unwrap().split(' ');
        Command::try_parse_from(words).unwrap_or_else(|error| panic!("{example}\n{error}"));
    }
}

#[test]
fn every_command_has_manual_page() {
    let dir = tempfile::tempdir().unwrap();
    let made = dir.path().join("share/man1");
    man(&made).unwrap();
    let page = |name: &str| std::fs::read_to_string(made.join(name)).unwrap();
    assert!(page("palyrad.1").contains("palyrad\\-check\\-config(1)"));
    for command in Command::command()
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let text = page(&format!("palyrad-{}.1", command.get_name()));
        assert!(text.contains("Example:"), "{text}");
    }
}

#[test]
fn systemd_unit_starts_palyrad_with_valid_arguments() {
    let unit = packaged("palyrad@.service");
    let start = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
        .unwrap();
    Command::try_parse_from(start.split(' ')).unwrap();
}

#[test]
fn example_configuration_lists_every_key_with_its_default() {
    let example = packaged("palyrad.toml")
        .replace("# [oidc]", "[oidc]")
        .replace("# [upgrade]", "[upgrade]");
    let mut keys = BTreeSet::new();
    let mut section = "";
    let mut switched_on = String::new();
    for line in example.lines() {
        let key = line
            .strip_prefix("# ")
            .filter(|line| line.split_once(" = ").is_some_and(|(key, _)| !key.contains(' ')));
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.split(']').next()) {
            section = name;
        }
        if let Some(key) = key {
            keys.insert(format!("{section}.{}", key.split(' ').next().unwrap()));
        }
        switched_on += &format!("{}\n", key.unwrap_or(line));
    }
    let (told, default) = (
        parse(&switched_on.replace("[replica]\n", REPLICA)),
        parse(REPLICA),
    );
    assert_eq!(told.listen_addresses(), default.listen_addresses());
    assert_eq!(told.advertised_addresses(), default.advertised_addresses());
    let others = |config: Config| {
        let Config {
            limits,
            quic,
            timers,
            certificates,
            raft,
            log,
            ..
        } = config;
        format!("{limits:#?}\n{quic:#?}\n{timers:#?}\n{certificates:#?}\n{raft:#?}\n{log:#?}")
    };
    assert_eq!(others(told), others(default.clone()));

    // These keys are written by `palyra cluster init` and `palyrad join`, or are only for tests.
    for key in [
        "replica.id",
        "replica.name",
        "replica.cluster_id",
        "replica.restored_as",
        "replica.trust_domain",
        "certificates.short_lives",
        // Setting these to any value switches off the longer times of idle nodes.
        "timers.heartbeat",
        "timers.heartbeat_timeout",
        // The example mentions this key only in a comment, because it conflicts with `client_secret_file`.
        "oidc.client_key_file",
    ] {
        keys.insert(key.to_owned());
    }
    let oidc = format!("{:#?}", OidcSection::default());
    for (key, _) in oidc.lines().filter_map(|line| line.trim().split_once(": ")) {
        assert!(keys.remove(&format!("oidc.{key}")), "{key}");
    }
    assert_eq!(keys, fields(&default));
}

/// Returns every `section.key` of a configuration, taken from its `Debug` output.
fn fields(config: &Config) -> BTreeSet<String> {
    let mut section = String::new();
    let mut fields = BTreeSet::new();
    for line in format!("{config:#?}").lines() {
        let name = line.split(':').next().unwrap_or_default();
        match name.len() - name.trim_start().len() {
            4 if line.ends_with('{') => section = name.trim().to_owned(),
            8 if line.contains(": ") => _ = fields.insert(format!("{section}.{}", name.trim())),
            _ => {}
        }
    }
    fields
}
