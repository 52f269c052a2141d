//! [`Global`]: the options that every command accepts.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use palyra_client::{Client, new_ulid};

use crate::shared::failure::Result;
use crate::shared::output::time::parse_limit;
use crate::shared::output::{Color, Format, Out};

/// Options that every command has.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// The context (cluster and credential) to use. Default: the current one, set by `palyra context use`
    #[arg(long, global = true, env = "PALYRA_CONTEXT", value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// Connect to these replicas instead of the context's: HOST:PORT[,HOST:PORT...]
    #[arg(
        long = "endpoint",
        global = true,
        env = "PALYRA_ENDPOINTS",
        value_name = "HOST:PORT"
    )]
    pub(crate) endpoint: Option<String>,
    /// The CA certificates (PEM) to trust when using a token or login, such as the output of `palyra ca export`
    #[arg(long, global = true, env = "PALYRA_CACERT", value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    #[arg(long, global = true, value_name = "URL", help = palyra_agent::PROXY_HELP)]
    pub(crate) proxy: Option<String>,
    /// The output format
    #[arg(
        short,
        long,
        global = true,
        env = "PALYRA_OUTPUT",
        value_enum,
        ignore_case = true,
        default_value = "table",
        value_name = "FORMAT"
    )]
    pub(crate) output: Format,
    /// Do not use colours, even on a terminal
    #[arg(long, global = true)]
    pub(crate) no_color: bool,
    /// The `color` setting from `config.toml`.
    #[arg(skip)]
    pub(crate) color: Color,
    /// The time limit for the command, such as 500ms, 30s or 10m
    #[arg(long, global = true, value_parser = parse_limit, value_name = "DURATION")]
    pub(crate) timeout: Option<Duration>,
    /// An idempotency key (a ULID). A command repeated with the same key returns the first result and does nothing more
    #[arg(long, global = true, value_name = "ULID", value_parser = parse_ulid)]
    pub(crate) request_id: Option<String>,
    /// Read from the replica's local state, which is faster but may be stale. After several seconds without a quorum,
    /// the replica answers only `cluster status`
    #[arg(long, global = true)]
    pub(crate) local: bool,
    /// Make reads wait until the replica has applied at least this log index
    #[arg(
        long,
        global = true,
        value_name = "INDEX",
        default_value_t = 0,
        hide_default_value = true
    )]
    pub(crate) min_index: u64,
    /// Show no result for a job or run that failed, as release 0.3 did. Default: the result is the program's output
    #[arg(long, global = true, env = "PALYRA_NO_FAILED_RESULTS", hide_short_help = true)]
    #[arg(value_parser = clap::builder::FalseyValueParser::new())]
    pub(crate) no_failed_results: bool,
}

fn parse_ulid(text: &str) -> std::result::Result<String, String> {
    let upper = text.to_ascii_uppercase();
    if palyra_client::ids::is_ulid(&upper) {
        Ok(upper)
    } else {
        Err(format!("{text:?} is not a ULID (26 characters)"))
    }
}

impl Global {
    /// The printer for the chosen format and colour setting.
    pub(crate) fn out(&self) -> Out {
        Out::new(self.output, if self.no_color { Color::Never } else { self.color })
    }

    /// The options for the commands of this machine's agent.
    pub(crate) fn agent(&self) -> palyra_agent::Global {
        palyra_agent::Global {
            out: self.out(),
            timeout: self.timeout,
            endpoint: self.endpoint.clone(),
        }
    }

    /// The request id for this command's write: `--request-id`, or a new ULID.
    pub(crate) fn request_id(&self) -> String {
        self.request_id.clone().unwrap_or_else(new_ulid)
    }

    /// The directory that holds the contexts.
    pub(crate) fn home() -> Result<PathBuf> {
        let path = |name: &str| std::env::var_os(name).map(PathBuf::from);
        Ok(palyra_client::context::home(
            path("PALYRA_HOME"),
            path("XDG_CONFIG_HOME"),
            path("HOME"),
        )?)
    }

    pub(crate) fn limited(&self, mut client: Client) -> Client {
        if let Some(timeout) = self.timeout {
            client = client.with_timeout(timeout);
        }
        if self.local {
            client = client.with_local_reads();
        }
        if self.no_failed_results {
            client = client.without_failed_results();
        }
        client
            .at_least(self.min_index)
            .on_ending(crate::shared::endings::observe)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_is_accepted_in_upper_or_lower_case() {
        assert_eq!(
            parse_ulid("01arz3ndektsv4rrffq69g5fav").unwrap(),
            "01ARZ3NDEKTSV4RRFFQ69G5FAV"
        );
        assert!(parse_ulid("1").is_err());
    }
}
