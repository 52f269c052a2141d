//! [`Failure`] is a fatal error of `palyrad`: an exit code, a stable error code (see `docs/errors`) and a message.
//!
//! A failure that may clear without a change to the configuration or data has an exit code that makes the supervisor
//! restart the replica. A permanent failure has an exit code that prevents a restart.

use std::fmt;
use std::process::ExitCode;

use palyra_backup::offline::Refusal;
use palyra_replica::OpenError;
use palyra_storage::EngineError;

/// The exit code for temporary failures: `EX_TEMPFAIL` from sysexits.h.
const MAY_PASS: u8 = 75;

/// The category of a fatal error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    /// A bug in Palyra or a fault of the machine.
    Internal,
    /// The command line or configuration is wrong.
    Usage,
    /// A key, token or certificate is refused.
    Auth,
    /// No replica of the cluster can be reached.
    Unreachable,
    /// The data was written by a newer release.
    Unsupported,
    /// A file in the data directory, or the cluster's state, does not meet a requirement.
    Precondition,
    /// The requested name or resource is already taken.
    Conflict,
    /// A check found problems.
    Problems,
    /// A listen address is in use or not available yet.
    Address,
    /// This process is not permitted to listen on an address.
    AddressDenied,
    /// Another process is using the data directory.
    InUse,
    /// The data directory belongs to another cluster or replica.
    Foreign,
    /// The database is damaged.
    Damaged,
    /// The replica was removed from its cluster.
    Removed,
    /// The data directory is an outdated copy.
    Outdated,
    /// The other replicas have lost data that this replica holds.
    Overruled,
    /// This replica's state differs from the majority's. This is only reported; the process keeps running.
    Diverged,
    /// The disk is full, failing or unresponsive.
    Disk,
    /// The system clock shows a time at which the replica's CA certificate is not yet valid.
    Clock,
    /// The data directory is missing or empty, for example because its disk is not mounted yet.
    Absent,
    /// `kek.command` failed, for example because its key service is down.
    KekCommand,
    /// This data directory must not be used, because its cluster was replaced by a recovery.
    Fenced,
    /// A file is not a backup, or is a damaged backup.
    BackupDamaged,
    /// The root CA has expired by this machine's clock.
    RootExpired,
}

impl Code {
    /// Returns the documented process exit code.
    fn exit(self) -> u8 {
        match self {
            Code::Internal | Code::RootExpired => 1,
            Code::Usage => 2,
            Code::Auth => 3,
            Code::Unreachable => 4,
            Code::Unsupported => 5,
            Code::Precondition | Code::AddressDenied | Code::Foreign | Code::Damaged => 7,
            Code::Removed | Code::Outdated | Code::Overruled | Code::Diverged => 7,
            Code::Conflict => 11,
            Code::Fenced => 7,
            Code::Problems | Code::BackupDamaged => 14,
            Code::Address | Code::InUse | Code::Disk | Code::Clock | Code::Absent | Code::KekCommand => {
                MAY_PASS
            }
        }
    }

    /// Returns the stable error code, such as `E9100`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Code::Internal => "E9100",
            Code::Usage => "E9101",
            Code::Auth => "E9102",
            Code::Unreachable => "E9103",
            Code::Unsupported => "E9104",
            Code::Precondition => "E9105",
            Code::Conflict => "E9106",
            Code::Problems => "E9107",
            Code::Address | Code::AddressDenied => "E9108",
            Code::InUse => "E9109",
            Code::Foreign => "E9110",
            Code::Damaged => "E9111",
            Code::Removed => "E9112",
            Code::Outdated => "E9116",
            Code::Overruled => "E9117",
            Code::Diverged => "E1510",
            Code::Disk => "E9113",
            Code::Clock => "E9114",
            Code::Absent => "E9115",
            Code::KekCommand => "E9122",
            Code::Fenced => "E9123",
            Code::BackupDamaged => "E9124",
            Code::RootExpired => "E9125",
        }
    }
}

/// A fatal error that makes `palyrad` exit.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    code: Code,
    message: String,
}

impl Failure {
    /// Creates a failure. The message should give the cause, then `; ` and the next step.
    pub(crate) fn new(code: Code, message: impl fmt::Display) -> Failure {
        Failure {
            code,
            message: message.to_string(),
        }
    }

    /// Returns the failure's category.
    pub(crate) fn code(&self) -> Code {
        self.code
    }

    /// Returns the cause: the part of the message before the advice on what to do next.
    pub(crate) fn cause(&self) -> &str {
        self.message.split("; ").next().unwrap_or_default()
    }

    /// Whether data was read and found damaged, as opposed to data that could not be checked.
    pub(crate) fn is_damage(&self) -> bool {
        matches!(self.code, Code::Damaged | Code::BackupDamaged | Code::Problems)
    }

    /// Converts the failure into the error response for the `palyra` process that started this one.
    pub(crate) fn into_refusal(self) -> Refusal {
        Refusal {
            code: self.code.as_str().to_owned(),
            message: self.message,
            exit: self.code.exit(),
        }
    }

    /// Returns the process exit code.
    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code.exit())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code.as_str(), self.message)
    }
}

impl std::error::Error for Failure {}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        Failure::new(Code::Internal, format!("{error:#}"))
    }
}

pub(crate) fn engine_failure(error: EngineError) -> Failure {
    let code = match &error {
        EngineError::Future { .. } => Code::Unsupported,
        EngineError::Corrupt { .. } => Code::Damaged,
        EngineError::Locked { .. } => Code::InUse,
        other if other.may_pass() => Code::Disk,
        _ => Code::Precondition,
    };
    Failure::new(code, error)
}

pub(crate) fn open_failure(error: &OpenError) -> Failure {
    let code = match error {
        OpenError::FromTheFuture { .. } => Code::Unsupported,
        OpenError::Config(_) => Code::Usage,
        OpenError::NotOurs { .. } => Code::Foreign,
        // A read or write failed after opening. Only the error's text tells a disk problem from damaged data.
        OpenError::Storage(cause) if !cause.contains("the data is damaged") => Code::Disk,
        OpenError::Damaged(_) | OpenError::Storage(_) => Code::Damaged,
    };
    Failure::new(code, error)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    const ALL: [Code; 21] = [
        Code::Internal,
        Code::Usage,
        Code::Auth,
        Code::Unreachable,
        Code::Unsupported,
        Code::Precondition,
        Code::Conflict,
        Code::Problems,
        Code::Address,
        Code::AddressDenied,
        Code::InUse,
        Code::Foreign,
        Code::Damaged,
        Code::Removed,
        Code::Outdated,
        Code::Overruled,
        Code::Disk,
        Code::Clock,
        Code::Absent,
        Code::KekCommand,
        Code::RootExpired,
    ];

    fn text(path: &str) -> String {
        std::fs::read_to_string(Path::new("../..").join(path)).unwrap()
    }

    #[test]
    fn systemd_unit_and_documentation_agree_on_which_exit_codes_restart() {
        let unit = text("packaging/palyrad@.service");
        let prevented = unit
            .lines()
            .find_map(|line| line.strip_prefix("RestartPreventExitStatus="))
            .unwrap();
        let prevented: BTreeSet<u8> = prevented.split(' ').map(|code| code.parse().unwrap()).collect();
        assert_eq!(prevented, BTreeSet::from([0, 2, 3, 5, 7]));
        let manual = text("docs/reference/exit-codes.md");
        assert!(manual.contains("after any exit code but 0, 2, 3, 5 and 7."));
        for code in ALL {
            let row = format!("| {} |", code.exit());
            let row = manual.lines().find(|line| line.starts_with(&row)).unwrap();
            assert!(
                row.contains(code.as_str()),
                "{} stands not in: {row}",
                code.as_str()
            );
        }
    }
}
