//! What an agent is started with, on the command line and by what its folder remembers.
//!
//! What never lives here: what the options mean (`palyra_node`).

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use palyra_node::Options;

use super::labels::{Given, parse_given};
use crate::failure::Result;

/// What the agent offers.
#[derive(Debug, Args)]
pub(crate) struct Offer {
    /// A file that declares capabilities; may be repeated
    #[arg(long, value_name = "FILE")]
    capabilities: Vec<PathBuf>,
    /// Labels, for operators to select by: role=web,site=brno; may be repeated
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_given)]
    labels: Vec<Given>,
    /// Away for longer, this node is gone and nothing waits for it: 24h, 30d, never
    #[arg(long, value_name = "TIME", value_parser = parse_away)]
    lost_after: Option<String>,
    /// What carries the sessions: auto (QUIC, and gRPC where UDP does not get through), quic or grpc
    #[arg(long, value_name = "TRANSPORT", value_parser = ["auto", "quic", "grpc"])]
    transport: Option<String>,
}

/// Checks the text, which the agent gets as it is.
fn parse_away(text: &str) -> std::result::Result<String, String> {
    palyra_node::parse_lost_after(text).map(|_| text.to_owned())
}

impl Offer {
    /// The options that are named, with paths that a background process finds from anywhere.
    pub(crate) fn options(self) -> Options {
        let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
        Options {
            capabilities: self.capabilities.into_iter().map(absolute).collect(),
            labels: self.labels.into_iter().flat_map(|given| given.0).collect(),
            lost_after: self.lost_after,
            transport: self.transport,
            worker: None,
        }
    }
}

/// Options of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    Capabilities,
    Labels,
    LostAfter,
    Transport,
    /// The file of `palyra worker run --config`
    Worker,
    All,
}

/// What the agent offers, on top of what it was started with last.
#[derive(Debug, Args)]
pub(crate) struct Again {
    #[command(flatten)]
    offer: Offer,
    /// Begin without these options of the last start; what is not named here or above stays as it was
    #[arg(long, value_name = "WHAT", value_enum, value_delimiter = ',')]
    forget: Vec<Part>,
}

impl Again {
    /// The options of the last start in this folder, but for what is named.
    ///
    /// Errors: no such folder.
    pub(crate) fn options(self, dir: &Path) -> Result<Options> {
        let mut before = palyra_node::remembered(dir)?;
        for part in self.forget {
            match part {
                Part::Capabilities => before.capabilities.clear(),
                Part::Labels => before.labels.clear(),
                Part::LostAfter => before.lost_after = None,
                Part::Transport => before.transport = None,
                Part::Worker => before.worker = None,
                Part::All => before = Options::default(),
            }
        }
        Ok(self.offer.options().over(before))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        again: Again,
    }

    fn named(words: &[&'static str]) -> Again {
        Line::parse_from(std::iter::once("start").chain(words.iter().copied())).again
    }

    #[test]
    fn options_of_the_last_start_stay_until_they_are_forgotten() {
        let dir = std::env::temp_dir().join(format!("palyra-offer-{}", palyra_client::new_ulid()));
        palyra_node::Home::create(&dir).unwrap();
        let last = r#"["--capabilities", "/c.toml", "--label", "site=brno", "--label", "role=web",
            "--transport", "grpc"]"#;
        std::fs::write(dir.join("run/started.json"), last).unwrap();
        let words = |line: &[&'static str]| {
            let options = named(line).options(&dir).unwrap();
            let words = options
                .arguments()
                .into_iter()
                .map(|word| word.into_string().unwrap());
            words.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            words(&["-l", "role=db"]),
            "--capabilities /c.toml --label role=db --label site=brno --transport grpc"
        );
        assert_eq!(
            words(&["--forget", "labels,transport", "-l", "role=db"]),
            "--capabilities /c.toml --label role=db"
        );
        assert_eq!(words(&["--forget", "all"]), "");
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_background_process_gets_absolute_paths() {
        let offer = named(&["--capabilities", "c.toml"]).offer;
        assert!(offer.options().capabilities[0].is_absolute());
    }
}
