//! The worker's interface on systems other than Linux, which have no sandbox.
//!
//! Invariant: reading a worker's configuration fails with N1210, so no value of these types ever exists. The agent
//! therefore compiles without conditions, and the compiler proves that it never reaches the methods below.
#![allow(
    missing_docs,
    clippy::unused_async,
    reason = "each item mirrors the one for Linux"
)]

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_proto::node::v1::node_message::Body;
use palyra_proto::worker::v1::WorkerOrder;

use crate::{Error, Kind, Result};

/// The error for a role that only Linux supports.
pub fn needs_linux(role: &str) -> Error {
    if cfg!(target_os = "linux") {
        let message = format!("this program cannot run {role}");
        return Error::new(Kind::Usage, "N1190", message, "install palyra on this machine");
    }
    let message = format!(
        "{role} needs Linux, and this machine runs {}",
        std::env::consts::OS
    );
    let next = "use a Linux machine for that role; this machine can be a node that runs capabilities";
    Error::new(Kind::Unsupported, "N1210", message, next)
}

#[allow(dead_code, reason = "only the built-in tools use some of it")]
#[path = "builtin"]
pub mod builtin {
    pub mod url;
}

#[allow(dead_code, reason = "only a worker uses some of it")]
#[path = "egress"]
pub mod egress {
    pub mod uplink;
}

pub mod config {
    use super::{Infallible, Path, PathBuf, Result, needs_linux};

    pub const GRACE_MAX_S: u64 = 0;

    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Config(pub(super) Infallible);

    impl Config {
        pub fn read(_: &Path) -> Result<Config> {
            Err(needs_linux("a worker"))
        }

        pub fn key_file(&self) -> Option<PathBuf> {
            match self.0 {}
        }

        pub fn code_files(&self) -> Vec<PathBuf> {
            match self.0 {}
        }

        pub fn mentions(&self) -> Vec<String> {
            match self.0 {}
        }

        pub fn with_tools(&self, _: &str, _: &Path) -> Result<Config> {
            match self.0 {}
        }

        pub fn checked(self, _: &Path) -> Result<Config> {
            match self.0 {}
        }
    }

    impl<'de> serde::Deserialize<'de> for Config {
        fn deserialize<D: serde::Deserializer<'de>>(_: D) -> std::result::Result<Self, D::Error> {
            Err(serde::de::Error::custom(
                "a worker needs Linux and the program palyra; remove [worker]",
            ))
        }
    }
}

pub mod tools {
    pub fn measure(config: &super::config::Config) -> crate::Result<()> {
        match config.0 {}
    }
}

pub mod warden {
    pub mod supervise {
        #[derive(Debug, Clone)]
        pub struct Program;

        impl Program {
            pub fn this() -> Program {
                Program
            }
        }
    }
}

pub mod port {
    use super::{Infallible, Result};

    pub struct Port(Infallible);

    pub struct Connection {
        pub socket: tokio::net::TcpStream,
    }

    impl Connection {
        pub fn complete(self) {}
    }

    impl Port {
        pub async fn connect(&self) -> Result<Connection> {
            match self.0 {}
        }

        pub async fn closed(&self) {
            match self.0 {}
        }
    }
}

pub struct Wardens(pub warden::supervise::Program);

pub fn open(
    _: &Path,
    config: config::Config,
    _: &str,
    _: Box<Wardens>,
    _: egress::uplink::Uplink,
) -> Result<LeaseManager> {
    match config.0 {}
}

pub type Signer<'a> = dyn Fn(&[u8]) -> Result<(Vec<u8>, Vec<u8>)> + 'a;

pub struct LeaseManager(Infallible);

impl LeaseManager {
    pub fn describe(&self) -> String {
        match self.0 {}
    }

    pub fn attached(&mut self) -> Vec<Body> {
        match self.0 {}
    }

    pub fn detached(&mut self) {}

    pub fn hear(&mut self, _: WorkerOrder, _: &Signer<'_>) -> Vec<Body> {
        match self.0 {}
    }

    pub async fn next(&mut self) -> Vec<Body> {
        match self.0 {}
    }

    pub fn statement(&mut self, _: &Signer<'_>) -> Vec<Body> {
        match self.0 {}
    }

    pub fn begin_stop(&mut self) {}

    pub fn grace(&self) -> Duration {
        match self.0 {}
    }

    pub async fn abort(self) {}

    pub fn is_busy(&self) -> bool {
        match self.0 {}
    }

    pub fn port(&self, _: &str, _: u64) -> Result<port::Port> {
        match self.0 {}
    }
}
