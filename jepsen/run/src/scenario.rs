//! Scenarios: named regression tests for bugs found in Palyra or in other systems.
//!
//! A scenario is a TOML file. Those in `jepsen/scenarios` are built in, and `jepsen scenario FILE.toml` loads others.
//! This module defines the format and each stage's command line; `commands::scenario` runs them. Unknown keys are
//! errors, so that a typo cannot weaken a test.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use crate::cli;
use crate::nemesis;
use crate::target::Target;
use crate::workloads;

/// A regression test for one known bug.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The scenario's name, taken from its file name.
    #[serde(skip)]
    pub name: String,
    /// A one-line description of the bug.
    pub title: String,
    /// Where the bug is described: a URL, or a document in this repository.
    pub source: String,
    /// A longer account of the bug.
    pub story: String,
    /// How Palyra prevents the bug, and how a failure would show.
    pub ours: String,
    /// Ids of mutants that cause the same bug. `jepsen mutants --only M4` shows that it would be detected.
    #[serde(default)]
    pub mutants: Vec<String>,
    /// For a bug in Palyra, the commit that fixed it.
    #[serde(default)]
    pub fixed: Option<String>,
    /// The last commit at which the bug was reproduced in Palyra, and how.
    #[serde(default)]
    pub reproduced: Option<String>,
    /// The runs, in this order.
    #[serde(rename = "stage")]
    pub stages: Vec<Stage>,
}

/// Where a stage runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, serde::Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// In the simulation.
    Sim,
    /// On real processes.
    Run,
}

/// The expected outcome of a stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Expect {
    /// Every check holds.
    #[default]
    Valid,
    /// A check must fail. Use this for a binary that is known to have the bug.
    Violated,
}

/// One run of a scenario. Omitted keys use the command's defaults.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stage {
    /// Whether to use the simulator or real processes.
    pub level: Level,
    /// The expected outcome.
    #[serde(default)]
    pub expect: Expect,
    /// With `expect = "violated"`: the check that must fail.
    #[serde(default)]
    pub check: Option<String>,
    /// The workload's name.
    #[serde(default)]
    pub workload: Option<String>,
    /// Simulation: seeds, `1..200`, both ends included.
    #[serde(default)]
    pub seeds: Option<String>,
    /// Real processes: the seed for the operations and the fault plan.
    #[serde(default)]
    pub seed: Option<u64>,
    /// Real processes: the faults to inject.
    #[serde(default)]
    pub nemesis: Vec<String>,
    /// Real processes: the replicas to target.
    #[serde(default)]
    pub target: Option<String>,
    /// Real processes: the duration of the run.
    #[serde(default)]
    pub time: Option<String>,
    /// Real processes: the time between faults.
    #[serde(default)]
    pub interval: Option<String>,
    /// Real processes: how many replicas.
    #[serde(default)]
    pub replicas: Option<u64>,
    /// Real processes: operations per second.
    #[serde(default)]
    pub rate: Option<u64>,
    /// Real processes: the number of clients, such as `6`, or `2n` for two per replica.
    #[serde(default)]
    pub concurrency: Option<String>,
    /// Real processes: the network fabric.
    #[serde(default)]
    pub fabric: Option<String>,
    /// Real processes: the storage for data directories.
    #[serde(default)]
    pub disk: Option<String>,
    /// Real processes: whether each replica gets a different boot clock offset.
    #[serde(default)]
    pub boot_offsets: bool,
}

macro_rules! built_in {
    ($($name:literal),* $(,)?) => {
        const BUILT_IN: &[(&str, &str)] = &[$(($name, include_str!(concat!("../../scenarios/", $name, ".toml")))),*];
    };
}

built_in![
    "consul-stale-reads",
    "etcd-13766",
    "etcd-14140",
    "etcd-14370",
    "etcd-14685",
    "etcd-15247",
    "etcd-15271",
    "etcd-17529",
    "etcd-20418",
    "etcd-9395",
    "etcd-locks-2020",
    "nats-bitflip",
    "nats-fsync",
    "nomad-1269",
    "openraft-1747",
    "openraft-1795",
    "openraft-1802",
    "openraft-failed-transfer",
    "openraft-leader-restore",
    "palyra-answers-held-back",
    "palyra-damaged-backup",
    "palyra-deleted-files",
    "palyra-dialled-without-pause",
    "palyra-distant-regions",
    "palyra-expired-by-hearsay",
    "palyra-folder-not-synced",
    "palyra-frozen-time",
    "palyra-hole-behind-snapshot",
    "palyra-lease-cut-by-clock",
    "palyra-lone-leader-too-fresh",
    "palyra-narrow-link",
    "palyra-nonces-pushed-out",
    "palyra-purged-behind-stream",
    "palyra-removed-too-soon",
    "palyra-requests-after-the-end",
    "palyra-second-answer",
    "palyra-snapshot-without-copy",
    "palyra-spin-on-dead-raft",
    "palyra-stale-after-write",
    "palyra-stalled-leader",
    "palyra-woken-by-refusal",
    "palyra-wrong-start",
    "palyra-young-id",
    "palyra-young-quorum",
    "redis-raft-mix",
    "rocksdb-log-holes",
    "rqlite-2759",
    "tendermint-truncate",
    "tigerbeetle-upgrade",
    "yugabyte-32875",
];

/// Returns all built-in scenarios, sorted by name.
///
/// # Errors
/// When one is invalid, which a test rules out.
pub fn all() -> Result<Vec<Scenario>> {
    BUILT_IN.iter().map(|(name, text)| read(name, text)).collect()
}

/// Finds a built-in scenario by name, or loads a `.toml` file.
///
/// # Errors
/// When the name is unknown (the error suggests similar ones), or the file is invalid.
pub fn find(wanted: &str) -> Result<Scenario> {
    if Path::new(wanted)
        .extension()
        .is_some_and(|ending| ending == "toml")
    {
        let text = std::fs::read_to_string(wanted).with_context(|| format!("cannot read {wanted}"))?;
        let name = Path::new(wanted)
            .file_stem()
            .and_then(|stem| stem.to_str())
            .unwrap_or(wanted);
        return read(name, &text);
    }
    if let Some((name, text)) = BUILT_IN.iter().find(|(name, _)| *name == wanted) {
        return read(name, text);
    }
    let near: Vec<&str> = BUILT_IN
        .iter()
        .map(|(name, _)| *name)
        .filter(|name| is_near(name, wanted))
        .collect();
    let hint = if near.is_empty() {
        String::new()
    } else {
        format!(" (near: {})", near.join(", "))
    };
    bail!("{wanted:?} is no scenario{hint}; see jepsen list scenarios")
}

fn is_near(name: &str, wanted: &str) -> bool {
    name.split('-')
        .any(|word| word.len() > 2 && wanted.split('-').any(|other| other == word))
}

/// Parses and validates a scenario.
///
/// # Errors
/// When it is invalid. The error names the scenario, the stage and the key.
pub fn read(name: &str, text: &str) -> Result<Scenario> {
    let mut scenario: Scenario = toml::from_str(text).with_context(|| format!("scenario {name}"))?;
    name.clone_into(&mut scenario.name);
    for said in [&mut scenario.story, &mut scenario.ours] {
        *said = said.trim().to_owned();
    }
    for (key, said) in [
        ("title", &scenario.title),
        ("source", &scenario.source),
        ("story", &scenario.story),
    ] {
        ensure!(!said.is_empty(), "scenario {name}: {key} is empty");
    }
    ensure!(
        !scenario.stages.is_empty(),
        "scenario {name}: it has no [[stage]]"
    );
    for (at, stage) in scenario.stages.iter().enumerate() {
        stage
            .check()
            .with_context(|| format!("scenario {name}, stage {}", at + 1))?;
    }
    Ok(scenario)
}

impl Stage {
    /// Validates the stage's keys.
    fn check(&self) -> Result<()> {
        ensure!(
            self.check.is_some() == (self.expect == Expect::Violated),
            "check names what has to be violated: it comes with expect = \"violated\", and only with that"
        );
        match self.level {
            Level::Sim => self.check_sim(),
            Level::Run => self.check_run(),
        }
    }

    fn check_sim(&self) -> Result<()> {
        let seeds = self
            .seeds
            .as_deref()
            .context("a stage of the simulation needs seeds = \"1..200\"")?;
        let ends = seeds.split_once("..");
        let ends = ends.and_then(|(from, to)| Some((from.parse::<u64>().ok()?, to.parse::<u64>().ok()?)));
        ensure!(
            ends.is_some_and(|(from, to)| from <= to),
            "seeds = {seeds:?}: from..to, both ends included"
        );
        let only = self.run_only();
        ensure!(only.is_empty(), "{} is for level = \"run\"", only.join(", "));
        Ok(())
    }

    /// Returns the keys that are set but apply only to real processes.
    fn run_only(&self) -> Vec<&'static str> {
        let given = [
            ("seed", self.seed.is_some()),
            ("nemesis", !self.nemesis.is_empty()),
            ("target", self.target.is_some()),
            ("time", self.time.is_some()),
            ("interval", self.interval.is_some()),
            ("replicas", self.replicas.is_some()),
            ("rate", self.rate.is_some()),
            ("concurrency", self.concurrency.is_some()),
            ("fabric", self.fabric.is_some()),
            ("disk", self.disk.is_some()),
            ("boot_offsets", self.boot_offsets),
        ];
        given
            .iter()
            .filter(|(_, given)| *given)
            .map(|(key, _)| *key)
            .collect()
    }

    fn check_run(&self) -> Result<()> {
        ensure!(
            self.seeds.is_none(),
            "seeds is for level = \"sim\"; a run has one seed"
        );
        ensure!(self.workload.is_some(), "a run needs a workload");
        for (key, time) in [("time", &self.time), ("interval", &self.interval)] {
            if let Some(time) = time {
                cli::duration(time).map_err(|why| anyhow::anyhow!("{key}: {why}"))?;
            }
        }
        if let Some(target) = &self.target {
            target.parse::<Target>().map_err(anyhow::Error::msg)?;
        }
        Ok(())
    }

    /// Checks that the stage's workload and nemeses exist.
    ///
    /// # Errors
    /// The first unknown name.
    pub fn check_names(&self) -> Result<()> {
        if let Some(workload) = self.workload.as_deref().filter(|_| self.level == Level::Run) {
            workloads::find(workload)?;
        }
        let usual = |name: &String| match (name.as_str(), &self.workload) {
            ("usual", Some(workload)) => nemesis::usual(workload),
            (name, _) => name.to_owned(),
        };
        let names: Vec<String> = self.nemesis.iter().map(usual).collect();
        nemesis::parse(&names, |_| true).map(|_| ())
    }

    /// Returns the stage's arguments for `jepsen run` or `jepsen-sim`.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        let mut words = Vec::new();
        let mut option = |name: &str, value: Option<String>| {
            if let Some(value) = value {
                words.extend([format!("--{name}"), value]);
            }
        };
        let number = |number: Option<u64>| number.map(|number| number.to_string());
        option("workload", self.workload.clone());
        option("seeds", self.seeds.clone());
        option("seed", number(self.seed));
        option(
            "nemesis",
            (!self.nemesis.is_empty()).then(|| self.nemesis.join(",")),
        );
        option("target", self.target.clone());
        option("time", self.time.clone());
        option("nemesis-interval", self.interval.clone());
        option("replicas", number(self.replicas));
        option("rate", number(self.rate));
        option("concurrency", self.concurrency.clone());
        option("fabric", self.fabric.clone());
        option("disk", self.disk.clone());
        if self.boot_offsets {
            words.push("--boot-offsets".to_owned());
        }
        words
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "title = \"t\"\nsource = \"s\"\nstory = \"x\"\nours = \"y\"\n";

    fn stage(keys: &str) -> Result<Scenario> {
        read("it", &format!("{GOOD}[[stage]]\n{keys}"))
    }

    #[test]
    fn every_scenario_file_is_built_into_the_binary() {
        let scenarios = all().unwrap();
        assert!(scenarios.len() >= 20);
        let folder = Path::new(".").join("../scenarios");
        let mut files: Vec<String> = std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter_map(|name| name.strip_suffix(".toml").map(str::to_owned))
            .collect();
        files.sort();
        let names: Vec<String> = scenarios.iter().map(|scenario| scenario.name.clone()).collect();
        assert_eq!(names, files);
        for scenario in scenarios {
            let own = scenario.name.starts_with("palyra-");
            assert!(
                !own || scenario.fixed.is_some(),
                "{}: which commit fixed it?",
                scenario.name
            );
            let known = |id: &String| crate::mutants::mutants().any(|mutant| mutant.id == id);
            assert!(scenario.mutants.iter().all(known), "{}", scenario.name);
            for stage in &scenario.stages {
                stage.check_names().unwrap();
            }
        }
    }

    #[test]
    fn documents_cited_by_scenarios_exist() {
        let root = Path::new(".").join("../..");
        for scenario in all().unwrap() {
            let there = scenario.source.contains("://") || root.join(&scenario.source).is_file();
            assert!(there, "{}: {} is not there", scenario.name, scenario.source);
        }
    }

    #[test]
    fn error_for_an_invalid_scenario_stage_names_the_problem() {
        let cases = [
            ("level = \"run\"", "a run needs a workload"),
            (
                "level = \"run\"\nworkload = \"registry\"\nnemeses = [\"kill\"]",
                "nemeses",
            ),
            (
                "level = \"run\"\nworkload = \"registry\"\ntime = \"soon\"",
                "time: \"soon\"",
            ),
            ("level = \"run\"\nworkload = \"registry\"\ntarget = \"r0\"", "r0"),
            (
                "level = \"run\"\nworkload = \"registry\"\nseeds = \"1..2\"",
                "seeds is for level = \"sim\"",
            ),
            (
                "level = \"run\"\nworkload = \"registry\"\ncheck = \"x\"",
                "expect = \"violated\"",
            ),
            ("level = \"sim\"", "needs seeds"),
            ("level = \"sim\"\nseeds = \"9..3\"", "both ends included"),
            (
                "level = \"sim\"\nseeds = \"1..3\"\ndisk = \"dir\"",
                "disk is for level = \"run\"",
            ),
            ("level = \"moon\"", "moon"),
        ];
        for (keys, why) in cases {
            let error = format!("{:#}", stage(keys).unwrap_err());
            assert!(
                error.contains(why) && error.contains("scenario it"),
                "{keys}: {error}"
            );
        }
        let error = format!("{:#}", read("it", GOOD).unwrap_err());
        assert!(error.contains("stage"), "{error}");
        assert!(read("it", "titel = \"t\"").is_err());
    }

    #[test]
    fn scenario_with_an_unknown_workload_or_fault_is_rejected() {
        for (keys, why) in [
            ("workload = \"bank\"", "bank"),
            (
                "workload = \"registry\"\nnemesis = [\"kil\"]",
                "\"kil\" is no nemesis",
            ),
        ] {
            let scenario = stage(&format!("level = \"run\"\n{keys}")).unwrap();
            let error = scenario.stages[0].check_names().unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn scenario_stage_is_converted_to_command_line_arguments() {
        let keys = "level = \"run\"\nworkload = \"registry\"\nnemesis = [\"kill\", \"pause\"]\ntime = \"45s\"\n\
                    replicas = 5\ninterval = \"2s\"\nboot_offsets = true";
        let words = stage(keys).unwrap().stages[0].arguments().join(" ");
        let expected = "--workload registry --nemesis kill,pause --time 45s --nemesis-interval 2s --replicas 5 \
                        --boot-offsets";
        assert_eq!(words, expected);
        let words = stage("level = \"sim\"\nseeds = \"1..9\"").unwrap().stages[0].arguments();
        assert_eq!(words, ["--seeds", "1..9"]);
    }

    #[test]
    fn error_for_an_unknown_scenario_suggests_similar_names() {
        let error = find("etcd-1524").unwrap_err().to_string();
        assert!(
            error.contains("etcd-15247") && error.contains("jepsen list scenarios"),
            "{error}"
        );
        assert!(
            find("/nowhere/x.toml")
                .unwrap_err()
                .to_string()
                .contains("/nowhere/x.toml")
        );
    }
}
