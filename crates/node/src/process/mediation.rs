//! Lists and decides the jobs that wait for the local user, through the running agent's socket.

use std::path::Path;

use palyra_host::error::Result;

use crate::data_dir::DataDir;
pub use crate::jobs::mediation::Pending;
use crate::process::socket::{self, Answer, Question};

/// Lists the jobs that are waiting for a decision, oldest first.
///
/// Errors: no agent is running, or the data directory does not exist.
pub async fn list(data_dir: &Path) -> Result<Vec<Pending>> {
    match socket::ask(&DataDir::open(data_dir)?, &Question::Mediation).await? {
        Answer::Mediation(pending) => Ok(pending),
        other => Err(socket::odd(&other)),
    }
}

/// Sends the local user's decision to the running agent. `id` may be a unique prefix of a job id.
///
/// Errors: no agent is running, no waiting job matches, or the prefix is ambiguous.
pub async fn decide(data_dir: &Path, id: &str, allow: bool) -> Result<Pending> {
    let question = Question::Decide {
        id: id.to_owned(),
        allow,
    };
    match socket::ask(&DataDir::open(data_dir)?, &question).await? {
        Answer::Decided(pending) => Ok(pending),
        other => Err(socket::odd(&other)),
    }
}
