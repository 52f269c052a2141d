//! The agent's start options: those on the command line, merged with those saved from the last start.
//!
//! The `palyra_node` crate interprets the options.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use palyra_node::Options;
use palyra_output::failure::Result;

use crate::labels::{GivenLabels, parse_given};

/// The values of `--transport`.
pub(crate) const TRANSPORTS: [&str; 4] = ["auto", "quic", "grpc", "websocket"];

/// The agent's capabilities, labels and connection options.
#[derive(Debug, Args)]
pub(crate) struct Offer {
    /// A file that declares this node's capabilities. Can be repeated
    #[arg(long, value_name = "FILE")]
    capabilities: Vec<PathBuf>,
    /// Labels that operators can select this node by, such as role=web,site=brno. Can be repeated
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_given)]
    labels: Vec<GivenLabels>,
    /// How long the node may be offline before the cluster stops queueing work for it. Examples: 24h, 30d, never
    #[arg(long, value_name = "TIME", value_parser = parse_away)]
    lost_after: Option<String>,
    /// The transport to the cluster. `auto` tries QUIC, then gRPC over TCP, a proxy and a WebSocket. Default: auto
    #[arg(long, value_name = "TRANSPORT", value_parser = TRANSPORTS)]
    transport: Option<String>,
    /// `metered` uses under 0.3 MB a day while idle, but a lost node is noticed only after minutes. Default: standard
    #[arg(long, value_name = "LINK", value_parser = ["standard", "metered"], ignore_case = true)]
    link: Option<String>,
    /// Limit the sum of this machine's file transfers to a rate, such as 2MB/s, 500k or 10Mbit/s. Default: none
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    transfer_rate: Option<String>,
    /// List this machine's SSH server as the port `ssh`, for `palyra ssh`. Without a value: 127.0.0.1:22
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, default_missing_value = "22", value_parser = parse_ssh)]
    ssh: Option<String>,
    #[command(flatten)]
    keys: Keys,
}

/// The options that select the list of trusted keys.
#[derive(Debug, Args)]
pub(crate) struct Keys {
    /// The list of the keys that may sign bundles for this machine. Default: /etc/palyra/trusted-keys.toml
    #[arg(long, value_name = "FILE")]
    trusted_keys: Option<PathBuf>,
    /// For trials: accept a list of trusted keys that the agent's own programs could change
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", hide_possible_values = true)]
    allow_writable_keys: Option<bool>,
}

impl Keys {
    /// The given options, with an absolute path.
    pub(crate) fn options(&self) -> Options {
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        Options {
            trusted_keys: self.trusted_keys.as_ref().map(absolute),
            allow_writable_keys: self.allow_writable_keys,
            ..Options::default()
        }
    }
}

/// Validates `--transfer-rate`. The agent receives the text without white space.
fn parse_rate(text: &str) -> std::result::Result<String, &'static str> {
    let parsed = text.parse::<palyra_client::blob::Rate>();
    parsed.map(|_| text.split_whitespace().collect())
}

fn parse_ssh(text: &str) -> std::result::Result<String, String> {
    palyra_node::capability::parse_address(text).map(|it| it.to_string())
}

/// Validates `--lost-after`. The agent receives the text unchanged.
fn parse_away(text: &str) -> std::result::Result<String, String> {
    palyra_node::parse_lost_after(text).map(|_| text.to_owned())
}

impl Offer {
    /// The given options, with absolute paths so that they are also valid in a background process.
    pub(crate) fn options(self) -> Options {
        let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
        Options {
            capabilities: self.capabilities.into_iter().map(absolute).collect(),
            labels: self.labels.into_iter().flat_map(|given| given.0).collect(),
            lost_after: self.lost_after,
            transport: self.transport,
            link: self.link,
            transfer_rate: self.transfer_rate,
            ssh: self.ssh,
            ..self.keys.options()
        }
    }
}

/// A group of saved options that `--forget` can discard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OptionKind {
    Capabilities,
    Labels,
    LostAfter,
    Transport,
    /// The saved `--proxy` and proxy variables
    Proxy,
    Link,
    TransferRate,
    Ssh,
    /// `--trusted-keys` and `--allow-writable-keys`
    TrustedKeys,
    /// The worker configuration file, given with `palyra worker run --config`
    Worker,
    All,
}

/// Options that override or discard the saved options of the agent's last start.
#[derive(Debug, Args)]
pub(crate) struct Relaunch {
    #[command(flatten)]
    offer: Offer,
    /// Discard these options of the previous start. All other previous options are kept unless you override them
    #[arg(long, value_name = "WHAT", value_enum, value_delimiter = ',')]
    forget: Vec<OptionKind>,
}

impl Relaunch {
    /// The given options alone.
    pub(crate) fn given(self) -> Options {
        self.offer.options()
    }

    /// Merges the options: loads those saved in `dir`, drops the ones in `--forget`, then applies the given ones.
    ///
    /// Fails if the directory does not exist.
    pub(crate) fn options(self, dir: &Path) -> Result<Options> {
        let mut before = palyra_node::remembered(dir)?;
        for part in self.forget {
            if matches!(part, OptionKind::Proxy | OptionKind::All) {
                palyra_node::network::forget_proxy(dir)?;
            }
            match part {
                OptionKind::Proxy => {}
                OptionKind::Capabilities => before.capabilities.clear(),
                OptionKind::Labels => before.labels.clear(),
                OptionKind::LostAfter => before.lost_after = None,
                OptionKind::Transport => before.transport = None,
                OptionKind::Link => before.link = None,
                OptionKind::TransferRate => before.transfer_rate = None,
                OptionKind::TrustedKeys => (before.trusted_keys, before.allow_writable_keys) = (None, None),
                OptionKind::Ssh => before.ssh = None,
                OptionKind::Worker => before.worker = None,
                OptionKind::All => before = Options::default(),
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
        again: Relaunch,
    }

    fn named(words: &[&'static str]) -> Relaunch {
        Line::parse_from(std::iter::once("start").chain(words.iter().copied())).again
    }

    #[test]
    fn agent_reuses_its_previous_options_unless_told_to_forget_them() {
        let dir = std::env::temp_dir().join(format!("palyra-offer-{}", palyra_client::new_ulid()));
        palyra_node::DataDir::create(&dir).unwrap();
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
    fn background_agent_gets_absolute_paths() {
        let offer = named(&["--capabilities", "c.toml"]).offer;
        assert!(offer.options().capabilities[0].is_absolute());
    }
}
