//! The way back in when no admin can get in, and the warnings before it comes to that.
//!
//! `palyrad admin-recover` (`ask`) asks the replica that runs on a data folder, over a socket there. Invariants: only
//! root and the user that the replica runs as are heard, by the kernel's word on who is at the other end; a key is made
//! where it is used and never travels; the journal has the admin, and who asked, before anybody gets the certificate.

mod ask;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{Uid, User, geteuid, gethostname};
use palyra_control::{Control, Error};
use palyra_replica::Replica;
use palyra_state::identity::Certificate;
use palyra_state::{Id, access, cluster, limits};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

pub(crate) use ask::{Args, ask};

const SOCKET: &str = "admin.sock";
/// A name and a signing request have a few hundred bytes.
const QUESTION_MAX: u64 = 64 * 1024;
/// For a question to arrive; what follows has the control plane's own limits.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often it is asked what became of a request, each time for as long as a write may take.
const TRIES: u32 = 3;
/// After a failure of the socket, such as too many open files.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause between two looks at how long an admin can get in.
const LOOK: Duration = Duration::from_secs(600);
/// Pause between two warnings.
const REMIND: Duration = Duration::from_secs(24 * 3_600);

/// What the command asks.
#[derive(Debug, Serialize, Deserialize)]
struct Question {
    name: String,
    /// The signing request, DER.
    csr: Vec<u8>,
    /// Who has logged in, when it is known: with `sudo` everybody is root.
    login: Option<String>,
}

/// What it hears.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Answer {
    /// What the credential is made of, besides its key.
    Admitted {
        cluster_id: String,
        trust_domain: String,
        chain: Vec<Vec<u8>>,
        roots: Vec<Vec<u8>>,
        endpoints: Vec<String>,
    },
    /// Nobody was let in, or that is not known.
    Refused {
        why: String,
        /// The same question may be answered otherwise later.
        may_pass: bool,
    },
}

/// The socket's address, through the open folder: the path of a data folder may be longer than a socket's may be.
fn address(dir: &Path, folder: &File) -> PathBuf {
    if cfg!(target_os = "linux") {
        PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()))
    } else {
        dir.join(SOCKET)
    }
}

/// Answers whoever has the data folder, and warns, until it is dropped. Call with the folder's lock held.
pub(crate) async fn serve(dir: PathBuf, control: Control, replica: Replica) {
    tokio::join!(answer_all(&dir, &control), warn(&dir, &replica));
}

/// The socket in the data folder. It goes with the replica: whoever copies the folder later would stumble over it.
struct Socket {
    path: PathBuf,
    listener: UnixListener,
}

impl Drop for Socket {
    fn drop(&mut self) {
        // It may have gone with its folder; the next replica on it makes it anew.
        let _ = fs::remove_file(&self.path);
    }
}

impl Socket {
    fn open(dir: &Path) -> io::Result<Socket> {
        let path = dir.join(SOCKET);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let folder = File::open(dir)?;
        let listener = UnixListener::bind(address(dir, &folder))?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(Socket { path, listener })
    }
}

async fn answer_all(dir: &Path, control: &Control) {
    let socket = match Socket::open(dir) {
        Ok(socket) => socket,
        Err(error) => {
            let socket = dir.join(SOCKET);
            tracing::warn!(%error, socket = %socket.display(), "`palyrad admin-recover` will not work here");
            return;
        }
    };
    loop {
        match socket.listener.accept().await {
            Ok((stream, _)) => {
                if let Err(error) = converse(stream, control).await {
                    tracing::warn!(%error, "`palyrad admin-recover` was not answered");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "`palyrad admin-recover` is not heard");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

async fn converse(mut stream: UnixStream, control: &Control) -> io::Result<()> {
    let uid = Uid::from_raw(stream.peer_cred()?.uid());
    // Also of who is refused: an end that closes with something unread takes its answer back.
    let mut question = Vec::new();
    let mut limited = AsyncReadExt::take(&mut stream, QUESTION_MAX);
    tokio::time::timeout(PATIENCE, limited.read_to_end(&mut question)).await??;
    let answer = if may_ask(uid, geteuid()) {
        match serde_json::from_slice::<Question>(&question) {
            Ok(question) => admit(&question, uid, control).await,
            Err(error) => refused(&format!("the question is malformed: {error}")),
        }
    } else {
        refused("only root and the user that the replica runs as may ask")
    };
    stream.write_all(&serde_json::to_vec(&answer)?).await
}

/// Both read the data folder, and with it the keys of the cluster.
fn may_ask(asker: Uid, own: Uid) -> bool {
    asker.is_root() || asker == own
}

fn refused(why: &str) -> Answer {
    Answer::Refused {
        why: why.to_owned(),
        may_pass: false,
    }
}

async fn admit(question: &Question, uid: Uid, control: &Control) -> Answer {
    let Question { name, csr, login } = question;
    let host = gethostname().map_or_else(|_| "?".to_owned(), |host| host.to_string_lossy().into_owned());
    let asked_by = who(&user(uid), &host, login.as_deref());
    let request_id = Id::from_bytes(palyra_platform::new_ulid_bytes()).to_string();
    let mut is_unknown = false;
    for _ in 0..TRIES {
        match control.recover_admin(&request_id, name, &asked_by, csr).await {
            Ok(recovered) => {
                let roots = recovered.trust.roots().iter();
                return Answer::Admitted {
                    cluster_id: recovered.trust.cluster_id().to_owned(),
                    trust_domain: recovered.trust.trust_domain().to_string(),
                    chain: recovered.chain,
                    roots: roots.map(|root| root.to_vec()).collect(),
                    endpoints: recovered.endpoints,
                };
            }
            Err(error) if error.is_unknown() || (is_unknown && error.is_retryable()) => is_unknown = true,
            Err(error) => return told(&error),
        }
    }
    Answer::Refused {
        why: format!("it is not known whether {name} was let in; ask again with another --name"),
        may_pass: true,
    }
}

fn told(error: &Error) -> Answer {
    let may_pass = error.is_retryable();
    let next = if may_pass {
        "start as many replicas as make a majority, and ask again".to_owned()
    } else {
        error.next()
    };
    Answer::Refused {
        why: format!("{}: {error}; {next}", error.code()),
        may_pass,
    }
}

/// The name of a user of this machine.
fn user(uid: Uid) -> String {
    match User::from_uid(uid) {
        Ok(Some(user)) => user.name,
        _ => format!("user {uid}"),
    }
}

/// Who asked, for the journal.
fn who(user: &str, host: &str, login: Option<&str>) -> String {
    match login {
        Some(login) if login != user => format!("{user} on {host}, logged in as {login}"),
        _ => format!("{user} on {host}"),
    }
}

/// Tells the log of the replica that leads, once a day.
async fn warn(dir: &Path, replica: &Replica) {
    loop {
        let warning = if replica.leads() {
            let (view, now) = (replica.view(), replica.log_ms());
            let last = access::last_admin_certificate(&view, now);
            // Before the cluster is born there is nobody to miss.
            cluster::cluster(&view).and_then(|_| warning(last.as_ref(), now, dir))
        } else {
            None
        };
        let pause = if let Some(warning) = warning {
            tracing::warn!("{warning}");
            REMIND
        } else {
            LOOK
        };
        tokio::time::sleep(pause).await;
    }
}

/// What there is to say of the last certificate of an admin: that there is none, or that the last third of its life has
/// begun. By then one that is used has been renewed.
fn warning(last: Option<&Certificate>, now: u64, dir: &Path) -> Option<String> {
    let Some(last) = last else {
        let command = format!("palyrad admin-recover --data-dir {}", dir.display());
        return Some(format!("no admin can get in; as root on this machine: {command}"));
    };
    let left = last.not_after.saturating_sub(now);
    let life = last.not_after.saturating_sub(last.issued_at);
    (left <= life / 3).then(|| {
        format!(
            "the last certificate of an admin, {name}'s, ends in {hours} hours; then nobody can change operators or \
             replicas. Before that, as {name}: palyra operator renew",
            name = last.subject,
            hours = left / limits::HOUR,
        )
    })
}

#[cfg(test)]
mod tests;
