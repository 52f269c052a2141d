//! `palyrad admin-recover`: asks the local running replica for a new admin, and writes the credential file.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use nix::unistd::Uid;
use palyra_host::files::{Folder, Mode, create_new};
use palyra_pki::{Credential, KeyPair, TrustBundle, TrustDomain};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use zeroize::Zeroizing;

use super::{Answer, Question, address, user};
use crate::base::exit::{Code, Failure};

const ANSWER_MAX: u64 = 1024 * 1024;

/// The arguments of `palyrad admin-recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The data directory of a replica that is running on this machine.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The new admin's name. It must differ from every existing operator's name.
    #[arg(long, value_name = "NAME", default_value = "recovered")]
    name: String,
    /// The credential file to create. It must not exist. Default: NAME.json.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Asks the local replica to create an admin, and writes the credential.
///
/// # Errors
/// [`Code::Unreachable`] if the replica or a majority is not running, [`Code::Precondition`] if the credential cannot
/// be written or the request is rejected.
pub(crate) async fn ask(args: Args) -> Result<(), Failure> {
    let Args { data_dir, name, out } = args;
    let out = out.unwrap_or_else(|| PathBuf::from(format!("{name}.json")));
    let stream = connect(&data_dir).await?;
    // Create the file first, so that an unwritable path cannot lose the new admin's credential.
    let mut file = create_new(&out, Mode::Secret, Folder::Any)
        .map_err(|error| unwritten(&out, &error, "choose another file with --out FILE"))?;
    let done = match credential(stream, &name).await {
        Ok(text) => write(&mut file, &text).map_err(|error| {
            let next =
                format!("the admin {name} was created: try again with another --name, then remove {name}");
            unwritten(&out, &error, &next)
        }),
        Err(failure) => Err(failure),
    };
    if done.is_err() {
        // Remove the useless file. If that fails, the next attempt reports it.
        let _ = fs::remove_file(&out);
    }
    done?;
    let out = out.display();
    println!(
        "admin       {name}\ncredential  {out} (secret)\n\
         next        palyra context add {name} --credential {out} --use --renew"
    );
    Ok(())
}

async fn connect(dir: &Path) -> Result<UnixStream, Failure> {
    let connected = match File::open(dir) {
        Ok(folder) => UnixStream::connect(address(dir, &folder)).await,
        Err(error) => Err(error),
    };
    connected.map_err(|error| {
        let (code, next) = match error.kind() {
            io::ErrorKind::PermissionDenied => {
                (Code::Precondition, "run this as root or as the replica's user")
            }
            _ => (
                Code::Unreachable,
                "start this replica, and enough others for a majority",
            ),
        };
        Failure::new(
            code,
            format!("no replica is responding in {}: {error}; {next}", dir.display()),
        )
    })
}

/// Requests the new admin's certificate, and returns the contents of the credential file.
async fn credential(stream: UnixStream, name: &str) -> Result<Zeroizing<String>, Failure> {
    let key = KeyPair::generate(&mut palyra_platform::fill_random).map_err(anyhow::Error::from)?;
    let question = Question {
        name: name.to_owned(),
        csr: key.make_csr().map_err(anyhow::Error::from)?,
        login: login(),
    };
    let answer = exchange(stream, &question).await.map_err(|error| {
        let message = format!("the replica did not respond: {error}; check its log, and try again");
        Failure::new(Code::Unreachable, message)
    })?;
    match answer {
        Answer::Admitted {
            cluster_id,
            trust_domain,
            chain,
            roots,
            endpoints,
        } => {
            let domain = TrustDomain::new(&trust_domain).map_err(anyhow::Error::from)?;
            let trust = TrustBundle::new(&cluster_id, domain, roots).map_err(anyhow::Error::from)?;
            let credential = Credential::new(&trust, endpoints, &chain, &key).map_err(anyhow::Error::from)?;
            Ok(credential.to_json().map_err(anyhow::Error::from)?)
        }
        Answer::Refused { why, may_pass } => {
            let code = if may_pass {
                Code::Unreachable
            } else {
                Code::Precondition
            };
            Err(Failure::new(code, format!("no admin was created: {why}")))
        }
    }
}

async fn exchange(mut stream: UnixStream, question: &Question) -> io::Result<Answer> {
    stream.write_all(&serde_json::to_vec(question)?).await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    stream.take(ANSWER_MAX).read_to_end(&mut answer).await?;
    Ok(serde_json::from_slice(&answer)?)
}

/// Returns the name of the user who logged in to this session.
pub(super) fn login() -> Option<String> {
    let text = fs::read_to_string("/proc/self/loginuid").ok()?;
    // The kernel uses `u32::MAX` for "not set".
    let uid = text.trim().parse().ok().filter(|uid| *uid != u32::MAX)?;
    Some(user(Uid::from_raw(uid)))
}

fn write(file: &mut File, text: &str) -> io::Result<()> {
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

fn unwritten(path: &Path, error: &io::Error, next: &str) -> Failure {
    let message = format!("cannot write {}: {error}; {next}", path.display());
    Failure::new(Code::Precondition, message)
}
