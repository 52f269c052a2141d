//! [`Error`] and its codes. Messages quote text from a bundle with `{:?}`, so they contain no control characters.

use std::path::Path;
use std::{fmt, io};

/// The error codes. Each has a page in `docs/errors`.
pub mod code {
    /// `bundle.toml` or a file beside it cannot be packed.
    pub const SOURCE: &str = "N1240";
    /// The bundle file, its head or its manifest is malformed.
    pub const MALFORMED: &str = "N1241";
    /// A signature does not match the manifest, or was made for another purpose.
    pub const SIGNATURE: &str = "N1242";
    /// No trusted key has signed the bundle.
    pub const UNTRUSTED: &str = "N1243";
    /// A trusted key has signed the bundle, but may not sign its name.
    pub const NAME: &str = "N1244";
    /// The name needs more signatures.
    pub const TOO_FEW: &str = "N1245";
    /// An archive or a file differs from the manifest.
    pub const ALTERED: &str = "N1246";
    /// A path or an archive entry is not safe to unpack.
    pub const UNSAFE: &str = "N1247";
    /// The bundle has no archive for the platform.
    pub const PLATFORM: &str = "N1248";
    /// The list of trusted keys is invalid.
    pub const TRUST: &str = "N1249";
    /// A local file could not be read or written. This says nothing about the bundle.
    pub const IO: &str = "N1250";
    /// `ssh-keygen` is missing or did not sign.
    pub const SIGNING: &str = "N1251";
    /// The version is lower than one that was installed, and is not the kept one.
    pub const OLDER: &str = "N1265";
    /// The machine has had this version with other contents.
    pub const REUSED: &str = "N1266";
    /// There is no version to go back to.
    pub const NOT_KEPT: &str = "N1267";
    /// `state.json` is damaged.
    pub const STATE: &str = "N1268";
    /// The disk is too full for an installation.
    pub const FULL: &str = "N1274";
    /// The configuration does not fit the manifest.
    pub const UNFIT: &str = "N1276";
    /// A step of a change keeps failing, and the machine keeps retrying it.
    pub const UNFINISHED: &str = "N1277";
    /// The root runner could not start the services of a version.
    pub const NOT_STARTED: &str = "N1278";
    /// The root runner has ended a trial by itself.
    pub const UNDONE: &str = "N1279";
    /// The bundle needs root, and its signers may not act as root.
    pub const ROOT: &str = "N1323";
    /// The bundle has services, containers or devices that are not granted to its signers.
    pub const SERVICES: &str = "N1324";
}

/// The result of this crate's operations.
pub type Result<T> = std::result::Result<T, Error>;

/// The reason why a bundle was refused or could not be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// One of the constants in [`code`].
    pub code: &'static str,
    /// The thing that failed, and the cause.
    pub message: String,
    /// The suggested next step.
    pub next: String,
}

impl Error {
    /// Creates an error with the usual next step for its code.
    #[must_use]
    pub fn new(code: &'static str, message: impl Into<String>) -> Error {
        let next = match code {
            code::SOURCE => "correct it, then pack the bundle again",
            code::MALFORMED | code::SIGNATURE | code::ALTERED => {
                "get the bundle from its author again, and check it with: palyra bundle verify FILE"
            }
            code::UNTRUSTED | code::NAME => {
                "the machine's owner can add the entry that this prints: palyra bundle verify FILE"
            }
            code::TOO_FEW => "add a signature with: palyra bundle sign FILE --key KEY",
            code::UNSAFE => "pack the bundle without that entry: palyra bundle pack DIR --key KEY",
            code::PLATFORM => "add the platform to [platforms] in bundle.toml, and pack a new version",
            code::TRUST => "correct the list; to see an entry for a bundle: palyra bundle verify FILE",
            code::SIGNING => "give --key an SSH private key, or the .pub file of a key in your ssh-agent",
            _ => "check the path, its permissions and the free space",
        };
        Error {
            code,
            message: message.into(),
            next: next.to_owned(),
        }
    }

    /// Creates the error for a failed operation on a local file. `verb` is for example `read`.
    #[must_use]
    pub fn io(verb: &str, path: &Path, error: &io::Error) -> Error {
        Error::new(code::IO, format!("cannot {verb} {}: {error}", path.display()))
    }

    /// Starts the message with `place`, such as a file's name.
    #[must_use]
    pub fn at(mut self, place: impl fmt::Display) -> Error {
        self.message = format!("{place}: {}", self.message);
        self
    }

    /// Creates the error for a TOML file that does not parse.
    pub(crate) fn toml(code: &'static str, text: &str, error: &toml::de::Error) -> Error {
        let before = error.span().and_then(|span| text.get(..span.start));
        let line = before.unwrap_or_default().matches('\n').count() + 1;
        let cause = palyra_host::text::explain(error.message(), text, error.span());
        Error::new(
            code,
            format!("line {line}: {}", palyra_host::text::shorten(&cause)),
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
