//! [`Choice`]: the transport that the owner has configured.

use palyra_host::error::{Error, Kind, Result};

/// The transport that the user configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, strum::EnumString)]
#[strum(serialize_all = "lowercase", ascii_case_insensitive)]
pub enum Choice {
    /// QUIC, with gRPC as the fallback.
    #[default]
    Auto,
    /// QUIC only.
    Quic,
    /// gRPC only.
    Grpc,
    /// gRPC inside a WebSocket only.
    WebSocket,
}

impl Choice {
    /// Returns the transport selected by the option, or else by `node.toml`.
    pub(crate) fn of(option: Option<&String>, in_file: Option<&String>) -> Result<Choice> {
        option
            .or(in_file)
            .map_or(Ok(Choice::Auto), |text| Choice::parse(text))
    }

    /// Parses `auto`, `quic`, `grpc` or `websocket`.
    ///
    /// # Errors
    /// Any other text.
    pub fn parse(text: &str) -> Result<Choice> {
        text.parse().map_err(|_| {
            let shown: String = text.chars().take(32).collect();
            let message = format!("{shown:?} is not a transport; use auto, quic, grpc or websocket");
            let next = "correct `transport` in node.toml, or the --transport option";
            Error::new(Kind::Usage, "N0701", message, next)
        })
    }
}
