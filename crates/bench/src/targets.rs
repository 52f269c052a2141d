//! `palyra-bench targets`: runs the benchmarks for all performance targets and prints one summary table.
//!
//! The benchmarks run one after another, each on its own cluster, and define their own targets.

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser as _;

use crate::report::{Format, Report};
use crate::versus::field::Peer;
use crate::{Cli, Keep, say};

/// Arguments of `palyra-bench targets`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// System to compare with, under the same load
    #[arg(long, value_enum)]
    against: Option<Peer>,
    /// Length of a round, in seconds
    #[arg(long, default_value = "10")]
    seconds: u64,
    /// Number of rounds for each system
    #[arg(long, default_value = "3")]
    rounds: u32,
    /// Make one call per write and read, as the agent and the clients do, and fill the tables first
    #[arg(long)]
    calls: bool,
    /// Number of leader kills, and of leader transfers
    #[arg(long, default_value = "20")]
    strikes: u32,
    /// Number of devices to revoke
    #[arg(long, default_value = "100")]
    revoked: u32,
    /// Numbers of registered nodes. The largest cluster is compared with the smallest
    #[arg(long, default_value = "1000,100000")]
    nodes: String,
    /// Directory that keeps the `growth` clusters for the next run
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Duration of the soak run, in seconds
    #[arg(long, default_value = "600")]
    soak: u64,
    /// Run only these benchmarks, such as write,read
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

impl Args {
    /// Returns the command-line arguments of each benchmark to run.
    fn lines(&self) -> Vec<Vec<String>> {
        let rounds = format!("--seconds {} --rounds {}", self.seconds, self.rounds);
        let (write, read) = if self.calls {
            ("write --calls --fill", "read --calls")
        } else {
            ("write", "read")
        };
        let beside = [
            format!("{write} --clients 1,64,256,1024 {rounds}"),
            format!("{read} --linearizable --clients 256 {rounds}"),
            format!("{read} --linearizable --at followers --clients 256 {rounds}"),
            format!("heartbeat --clients 256 {rounds}"),
            format!("takeover --kills {0} --transfers {0}", self.strikes),
            format!("growth --nodes {}", self.nodes),
        ];
        let alone = [
            "dispatch".to_owned(),
            format!("revoke --count {}", self.revoked),
            format!("soak --time {}", self.soak),
        ];
        let against = self.against.map(|_| "--against etcd");
        let beside = beside.iter().map(|line| (line, against));
        let all = beside.chain(alone.iter().map(|line| (line, None)));
        let mut lines: Vec<Vec<String>> = all
            .map(|(line, more)| {
                let words = line
                    .split(' ')
                    .chain(more.into_iter().flat_map(|more| more.split(' ')));
                words.map(str::to_owned).collect()
            })
            .filter(|words: &Vec<String>| self.only.is_empty() || self.only.contains(&words[0]))
            .collect();
        if let Some(dir) = &self.dir {
            let growth = lines.iter_mut().filter(|words| words[0] == "growth");
            growth.for_each(|words| words.extend(["--dir".to_owned(), dir.display().to_string()]));
        }
        lines
    }
}

/// Runs the benchmarks.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut table = Report::new("targets");
    for words in args.lines() {
        let line = words.join(" ");
        say(&format!("\npalyra-bench {line}"));
        let mut cli = Cli::try_parse_from(std::iter::once("palyra-bench".to_owned()).chain(words))?;
        cli.keep = keep.0;
        match Box::pin(crate::run(cli)).await {
            Ok(report) => {
                say(&report.render(Format::Table));
                table.take_in(&line, report);
            }
            Err(error) => {
                say(&format!("error: {error:#}"));
                table.promise(&format!("{line} comes to its end"), false, format!("{error:#}"));
            }
        }
    }
    table.note("each command's own tables are on standard error");
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    fn lines(words: &str) -> Vec<Vec<String>> {
        let cli = Cli::try_parse_from(words.split(' ')).unwrap();
        match cli.command {
            Command::Targets(args) => args.lines(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn every_generated_benchmark_command_line_is_valid() {
        let all = lines("palyra-bench targets --against etcd --dir /tmp/x");
        assert_eq!(all.len(), 9);
        for words in &all {
            let line = std::iter::once("palyra-bench".to_owned()).chain(words.iter().cloned());
            Cli::try_parse_from(line).unwrap();
        }
        assert_eq!(lines("palyra-bench targets --only read,soak").len(), 3);
    }
}
