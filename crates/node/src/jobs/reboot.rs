//! Jobs that reboot the machine. The ledger stores the boot id with the job's start, and the next agent compares it.
//!
//! Invariant: such a job succeeds only when an agent starts with a different boot id, or if its program says that it
//! does not reboot. The program's exit code 0, or a restart of the agent alone, is never a success.

use std::io;
use std::path::{Path, PathBuf};

use palyra_capability::Outcome;
use palyra_capability::reboot::NOT_REBOOTED;

use crate::base::sys;

/// The environment variable that names another file with the boot id, for example in a container.
const BOOT_ID_VARIABLE: &str = "PALYRA_BOOT_ID_FILE";

/// The file that holds this machine's boot id, or the name of the system's own source.
pub(crate) fn boot_id_file() -> PathBuf {
    let named = std::env::var_os(BOOT_ID_VARIABLE).filter(|path| !path.is_empty());
    named.map_or_else(|| sys::BOOT_ID.into(), PathBuf::from)
}

/// Reads the boot id, as a digest so that its size is fixed. An empty file is an error, which names the file.
pub(crate) fn boot_id(file: &Path) -> io::Result<String> {
    let unreadable = |cause: &dyn std::fmt::Display| {
        io::Error::other(format!(
            "cannot read the boot id from {}: {cause}",
            file.display()
        ))
    };
    let text = if file == Path::new(sys::BOOT_ID) {
        sys::boot_id()
    } else {
        palyra_client::context::read_text(file)
    };
    match text.map_err(|error| unreadable(&error))?.trim() {
        "" => Err(unreadable(&"the file is empty")),
        id => Ok(hex::encode(palyra_pki::sha256(id.as_bytes()))),
    }
}

/// The outcome of a job that an earlier agent started under the boot id `before`.
pub(crate) fn outcome(before: &str, file: &Path) -> Outcome {
    match boot_id(file) {
        Ok(now) if now != before => Outcome::Succeeded(br#"{"rebooted":true}"#.to_vec()),
        Ok(_) => Outcome::failed(
            NOT_REBOOTED,
            "the agent restarted, but the machine did not reboot",
        ),
        Err(error) => Outcome::failed(
            "boot_id_unreadable",
            format!("the machine may have rebooted; {error}"),
        ),
    }
}
