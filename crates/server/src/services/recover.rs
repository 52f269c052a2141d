//! Admin recovery: creates a new admin when none can sign in, and warns before the last admin certificate expires.
//!
//! `palyrad admin-recover` ([`mod@ask`]) calls the running replica over a Unix socket in its data directory. Only root
//! and the replica's own user are accepted, based on the socket's peer credentials. The private key never leaves the
//! command. The journal records the new admin and the requester before the certificate is returned.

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
/// The maximum request size. A name and a signing request take a few hundred bytes.
const QUESTION_MAX: u64 = 64 * 1024;
/// The timeout for receiving the request. The control plane's own timeouts apply after that.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The number of attempts to commit the request. Each attempt has the normal write timeout.
const TRIES: u32 = 3;
/// The delay after a socket error, such as too many open files.
const PAUSE: Duration = Duration::from_secs(1);
/// How often the expiry of the last admin certificate is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The interval between repeated expiry warnings.
const REMIND: Duration = Duration::from_secs(24 * 3_600);

/// The request that `palyrad admin-recover` sends.
#[derive(Debug, Serialize, Deserialize)]
struct Question {
    name: String,
    /// The certificate signing request in DER.
    csr: Vec<u8>,
    /// The requester's login name, if known. It identifies the person behind `sudo`.
    login: Option<String>,
}

/// The replica's response to `palyrad admin-recover`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Answer {
    /// Success. Contains everything for the credential except its private key.
    Admitted {
        cluster_id: String,
        trust_domain: String,
        chain: Vec<Vec<u8>>,
        roots: Vec<Vec<u8>>,
        endpoints: Vec<String>,
    },
    /// The request failed, or its outcome is unknown.
    Refused {
        why: String,
        /// Whether the same request may succeed later.
        may_pass: bool,
    },
}

/// Returns a short path to the socket through the directory's file descriptor. The full path may be too long to bind.
fn address(dir: &Path, folder: &File) -> PathBuf {
    if cfg!(target_os = "linux") {
        PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()))
    } else {
        dir.join(SOCKET)
    }
}

/// Serves recovery requests and logs expiry warnings until dropped. The caller must hold the data directory's lock.
pub(crate) async fn serve(dir: PathBuf, control: Control, replica: Replica) {
    tokio::join!(answer_all(&dir, &control), warn(&dir, &replica));
}

/// The recovery socket. Its file is removed on drop, because it would break later copies of the directory.
struct Socket {
    path: PathBuf,
    listener: UnixListener,
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Ignore errors: the directory may be gone, and the next start replaces the socket anyway.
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
                    tracing::warn!(%error, "an admin recovery request failed");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept admin recovery requests");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

async fn converse(mut stream: UnixStream, control: &Control) -> io::Result<()> {
    let uid = Uid::from_raw(stream.peer_cred()?.uid());
    // Read the request even if the user will be rejected, because closing with unread data discards the response.
    let mut question = Vec::new();
    let mut limited = AsyncReadExt::take(&mut stream, QUESTION_MAX);
    tokio::time::timeout(TIMEOUT, limited.read_to_end(&mut question)).await??;
    let answer = if may_ask(uid, geteuid()) {
        match serde_json::from_slice::<Question>(&question) {
            Ok(question) => admit(&question, uid, control).await,
            Err(error) => refused(&format!("the request is malformed: {error}")),
        }
    } else {
        refused("only root and the replica's user may run this command")
    };
    stream.write_all(&serde_json::to_vec(&answer)?).await
}

/// Allows root and the replica's own user. Both can already read the cluster's keys in the data directory.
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
    let asked_by = who(&user(uid), &host(), login.as_deref());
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
        why: format!("it is not known whether the admin {name} was created; try again with another --name"),
        may_pass: true,
    }
}

fn told(error: &Error) -> Answer {
    let may_pass = error.is_retryable();
    let next = if may_pass {
        "start a majority of the replicas, and try again".to_owned()
    } else {
        error.next()
    };
    Answer::Refused {
        why: format!("{}: {error}; {next}", error.code()),
        may_pass,
    }
}

/// Returns the name of a local user, or `user UID` if it has none.
fn user(uid: Uid) -> String {
    match User::from_uid(uid) {
        Ok(Some(user)) => user.name,
        _ => format!("user {uid}"),
    }
}

fn host() -> String {
    gethostname().map_or_else(|_| "?".to_owned(), |host| host.to_string_lossy().into_owned())
}

/// Describes the person who runs this process, for the journal.
pub(super) fn own_identity() -> String {
    who(&user(geteuid()), &host(), ask::login().as_deref())
}

/// Describes the requester for the journal.
fn who(user: &str, host: &str, login: Option<&str>) -> String {
    match login {
        Some(login) if login != user => format!("{user} on {host}, logged in as {login}"),
        _ => format!("{user} on {host}"),
    }
}

/// On the leader, logs a daily warning if the last admin certificate has expired or will expire soon.
async fn warn(dir: &Path, replica: &Replica) {
    loop {
        let warning = if replica.leads() {
            let (view, now) = (replica.view(), replica.log_ms());
            let last = access::last_admin_certificate(&view, now);
            // No admin is expected before the cluster is bootstrapped.
            cluster::cluster(&view).and_then(|_| warning(last.as_ref(), now, dir))
        } else {
            None
        };
        let pause = if let Some(warning) = warning {
            tracing::warn!("{warning}");
            REMIND
        } else {
            CHECK_INTERVAL
        };
        tokio::time::sleep(pause).await;
    }
}

/// Returns a warning if no admin certificate is valid, or if the last one is in the final third of its lifetime. A
/// certificate that is in use would have been renewed by then.
fn warning(last: Option<&Certificate>, now: u64, dir: &Path) -> Option<String> {
    let Some(last) = last else {
        let command = format!("palyrad admin-recover --data-dir {}", dir.display());
        return Some(format!(
            "no admin has a valid certificate; as root on this machine, run: {command}"
        ));
    };
    let left = last.not_after.saturating_sub(now);
    let life = last.not_after.saturating_sub(last.issued_at);
    (left <= life / 3).then(|| {
        format!(
            "the last admin certificate ({name}) expires in {hours} hours; after that, nobody can change operators or \
             replicas. Renew it as {name}: palyra operator renew",
            name = last.subject,
            hours = left / limits::HOUR,
        )
    })
}

#[cfg(test)]
mod tests;
