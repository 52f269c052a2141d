//! Serves the install script and the agent's programs without a token, and writes the line that runs the script.
//!
//! A new machine cannot check the replica's certificate. The line therefore holds the script's SHA-256, and the script
//! holds the SHA-256 of each program. The script depends only on the release and the programs, so all replicas with the
//! same files serve the same script.
//!
//! The programs come from the file [`BUNDLE`] if the directory has it, so that new machines get the same bytes as those
//! that upgrade. Otherwise each program is a file of its own.
//!
//! Invariants: only [`BUNDLE`] and the files in [`PLATFORMS`] are ever opened; downloads are limited in number and in
//! total rate.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use aws_lc_rs::digest;
use axum::body::Body;
use axum::extract::{self, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;
use http::{StatusCode, header};
use palyra_bundle::{AGENT, Bundle};
use palyra_control::{InstallCommand, Installer, network_of};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::Api;
use super::problem::Problem;
use crate::net::listener::Peer;

const SCRIPT: &str = concat!(
    include_str!("install/agent.sh"),
    include_str!("install/image.sh"),
    include_str!("install/options.sh"),
);
/// The line of [`SCRIPT`] that is replaced by the programs' sizes and digests.
const PLACEHOLDER: &str = "        # DOWNLOADS\n";
/// A download's name is this prefix and one of [`PLATFORMS`].
const PROGRAM: &str = "palyra-agent-";
const PLATFORMS: [&str; 4] = [
    "linux-x86_64",
    "linux-aarch64",
    "linux-armv7",
    "windows-x86_64.exe",
];
/// The agent's bundle, as `cluster/package` names it.
const BUNDLE: &str = "palyra-agent.bundle";
/// The directory of the packages. It is used if there is no directory `agents` beside `palyrad`.
const PACKAGED: &str = "/usr/share/palyra/agents";
/// The most concurrent downloads in total, and for one source address.
const DOWNLOADS: (usize, usize) = (64, 16);
const CHUNK: usize = 64 * 1024;
/// The time between two chunks of all downloads together, which gives about 32 MB/s.
const CHUNK_EVERY: Duration = Duration::from_millis(2);
/// A download ends if the client takes longer than this for one chunk.
const STALL: Duration = Duration::from_secs(60);

/// The inode, size and change time of a file.
type Version = (u64, u64, i64, i64);

/// The agent's programs on this replica.
pub(super) struct Downloads {
    dir: PathBuf,
    /// The SHA-256 of each platform's program, in hex. The lock is held while a file is read.
    digests: Arc<tokio::sync::Mutex<HashMap<&'static str, (Version, String)>>>,
    /// The source network of each current download.
    sources: Mutex<Vec<IpAddr>>,
    /// When the next chunk may be sent.
    next_chunk: Mutex<Instant>,
}

/// The place of one download within [`DOWNLOADS`].
struct Slot(Arc<Downloads>, IpAddr);

impl Drop for Slot {
    fn drop(&mut self) {
        let mut sources = self.0.sources.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = sources.iter().position(|source| *source == self.1) {
            sources.swap_remove(at);
        }
    }
}

impl Downloads {
    /// Uses the configured directory, or else a default one.
    pub(super) fn new(configured: Option<PathBuf>) -> Arc<Downloads> {
        let beside = || {
            let program = std::env::current_exe().ok()?;
            // The second one is the archive's, below /usr/local.
            let dirs = ["agents", "../share/palyra/agents"].map(|dir| program.with_file_name(dir));
            dirs.into_iter().find(|dir| dir.is_dir())
        };
        Arc::new(Downloads {
            dir: configured.or_else(beside).unwrap_or_else(|| PACKAGED.into()),
            digests: Arc::default(),
            sources: Mutex::default(),
            next_chunk: Mutex::new(Instant::now()),
        })
    }

    /// Returns the script, and the platforms for which it has no program.
    async fn script(&self) -> (String, Vec<&'static str>) {
        let (mut digests, dir) = (Arc::clone(&self.digests).lock_owned().await, self.dir.clone());
        let build = move || {
            let (mut cases, mut missing) = (String::new(), Vec::new());
            for platform in PLATFORMS.into_iter().filter(|name| name.starts_with("linux")) {
                let found = bundled(&dir, platform).map(|found| found.map(|(size, sum, _)| (size, sum)));
                let found = found.unwrap_or_else(|| {
                    let file = dir.join(format!("{PROGRAM}{platform}"));
                    let (version, sum) = measure(&file, digests.remove(platform))?;
                    digests.insert(platform, (version, sum.clone()));
                    Ok((version.1, sum))
                });
                match found {
                    Ok((size, sum)) => {
                        let _ = writeln!(cases, "        {platform}) echo {size} {sum} ;;");
                    }
                    Err(_) => missing.push(platform),
                }
            }
            (SCRIPT.replace(PLACEHOLDER, &cases), missing)
        };
        let built = spawn_blocking(build).await;
        built.unwrap_or_else(|_| (SCRIPT.to_owned(), PLATFORMS.to_vec()))
    }

    /// The function with which the control plane gets the command for an enrolment key.
    pub(super) fn installer(self: &Arc<Self>, path_prefix: String) -> Installer {
        let downloads = Arc::clone(self);
        Box::new(move |key_name, addresses| {
            let (downloads, prefix) = (Arc::clone(&downloads), path_prefix.clone());
            Box::pin(async move {
                let (script, missing) = downloads.script().await;
                let mut install = InstallCommand::default();
                if missing.len() < PLATFORMS.len() - 1 {
                    install.command = command(&script, &key_name, &addresses, &prefix);
                }
                if !missing.is_empty() {
                    install.warning = format!(
                        "this replica has no agent for {}; copy the release's {BUNDLE} into {} on each replica, or its \
                         {PROGRAM}* files without a bundle, then: palyra pairing key get {key_name} --install",
                        missing.join(", "),
                        downloads.dir.display()
                    );
                }
                install
            })
        })
    }

    fn admit(self: &Arc<Self>, source: IpAddr) -> Option<Slot> {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let source = network_of(source);
        let own = sources.iter().filter(|other| **other == source).count();
        (sources.len() < DOWNLOADS.0 && own < DOWNLOADS.1).then(|| {
            sources.push(source);
            Slot(Arc::clone(self), source)
        })
    }

    /// Reserves the time at which one more chunk may be sent.
    fn turn(&self) -> Instant {
        let mut next = self.next_chunk.lock().unwrap_or_else(PoisonError::into_inner);
        *next = (*next + CHUNK_EVERY).max(Instant::now());
        *next
    }
}

type Reader = Box<dyn Read + Send>;

/// Returns the size, the SHA-256 and the bytes of a platform's program in [`BUNDLE`]. `None` if there is no such file.
fn bundled(dir: &Path, platform: &str) -> Option<io::Result<(u64, String, Reader)>> {
    let path = dir.join(BUNDLE);
    path.exists().then(|| {
        let bundle = Bundle::open(&path).map_err(|error| io::Error::other(error.message))?;
        let (file, bytes) = match platform.strip_suffix(".exe") {
            Some(platform) => bundle.file(platform, &format!("{AGENT}.exe"))?,
            None => bundle.file(platform, AGENT)?,
        };
        Ok((file.size, file.digest.clone(), bytes))
    })
}

/// Returns the size and the bytes of a platform's program.
fn open(dir: &Path, platform: &str) -> io::Result<(u64, Reader)> {
    if let Some(found) = bundled(dir, platform) {
        return found.map(|(size, _, bytes)| (size, bytes));
    }
    let path = dir.join(format!("{PROGRAM}{platform}"));
    let meta = std::fs::metadata(&path)?;
    if !meta.is_file() {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok((meta.len(), Box::new(std::fs::File::open(&path)?.take(meta.len()))))
}

/// Returns a file's version and SHA-256. The file is read only if it differs from the `known` version.
fn measure(path: &Path, known: Option<(Version, String)>) -> io::Result<(Version, String)> {
    let meta = std::fs::metadata(path)?;
    if !meta.is_file() || meta.len() == 0 {
        return Err(io::ErrorKind::NotFound.into());
    }
    let version = (meta.ino(), meta.len(), meta.ctime(), meta.ctime_nsec());
    if let Some(known) = known.filter(|known| known.0 == version) {
        return Ok(known);
    }
    let (mut file, mut hash) = (std::fs::File::open(path)?, digest::Context::new(&digest::SHA256));
    let mut chunk = vec![0; CHUNK];
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok((version, hex::encode(hash.finish()))),
            count => hash.update(&chunk[..count]),
        }
    }
}

/// The shell command that downloads `script`, checks it and runs it. Arguments may follow, and the key is its input.
///
/// The text that is checked is the text that runs: it never leaves the variable `s`, from which the script also copies
/// itself into an image. `--proxy` must be read here, because the script's own download needs it. wget knows only the
/// lower-case variables. `dd` limits the size, because Yocto's BusyBox has no `head -c`.
fn command(script: &str, key_name: &str, addresses: &[String], prefix: &str) -> String {
    let is_plain = |text: &&String| {
        text.bytes()
            .all(|c| c.is_ascii_alphanumeric() || b".-_:[]".contains(&c))
    };
    let from: Vec<String> = addresses
        .iter()
        .filter(is_plain)
        .map(|it| format!("{it}{prefix}"))
        .collect();
    let (from, sum) = (from.join(" "), hex::encode(palyra_pki::sha256(script.as_bytes())));
    let again = format!("palyra pairing key get {key_name} --install");
    format!(
        "sh -c 'PALYRA_FROM=\"{from}\";\
         p=\" $*\";case $p in *\" --proxy\"?*)p=${{p#* --proxy?}};p=${{p%% *}};\
         https_proxy=${{p%none}} HTTPS_PROXY=;esac;\
         export https_proxy=\"${{https_proxy:-$HTTPS_PROXY}}\" no_proxy=\"${{no_proxy:-$NO_PROXY}}\";\
         for a in $PALYRA_FROM;do u=https://$a/v1/install.sh;\
         s=$( (curl -fsSgkm30 $u||wget -qO- -t1 --no-check-certificate $u)|dd bs=1 count=65536 2>/dev/null);\
         case $(printf \"%s\\n\" \"$s\"|(sha256sum||openssl sha256)) in *{sum}*)eval \"$s\";esac;done;\
         echo \"error: no replica sent the expected script; nothing ran. Check the network and the proxy. \
         Current line: {again}\">&2;exit 1' install"
    )
}

pub(super) fn routes() -> Router<Arc<Api>> {
    Router::new()
        .route("/v1/install.sh", get(script))
        .route("/v1/agents/{name}", get(program))
}

async fn script(Extension(downloads): Extension<Arc<Downloads>>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, downloads.script().await.0).into_response()
}

async fn program(
    State(api): State<Arc<Api>>,
    Extension(downloads): Extension<Arc<Downloads>>,
    Extension(peer): Extension<Arc<Peer>>,
    extract::Path(name): extract::Path<String>,
) -> Result<Response, Problem> {
    let refusal = |status, code, message: &str, next: &str| {
        Problem::of(status, code, message, next, api.control.replica_id())
    };
    let missing = || {
        let next = "add the release's file of this name to the directory `http.agents` on each replica";
        refusal(
            StatusCode::NOT_FOUND,
            "E2400",
            "this replica has no such agent",
            next,
        )
    };
    let platform = name.strip_prefix(PROGRAM).filter(|it| PLATFORMS.contains(it));
    let (dir, platform) = (downloads.dir.clone(), platform.ok_or_else(missing)?.to_owned());
    let slot = downloads.admit(peer.source.ip()).ok_or_else(|| {
        let message = "this replica is sending too many downloads";
        refusal(
            StatusCode::TOO_MANY_REQUESTS,
            "E2401",
            message,
            "try again, or ask another replica",
        )
    })?;
    let opened = spawn_blocking(move || open(&dir, &platform).ok()).await;
    let (length, file) = opened.ok().flatten().ok_or_else(missing)?;
    // A task does the sending, because the body of a client that has stopped reading is never polled.
    let (chunks, body) = mpsc::channel(1);
    tokio::spawn(send(file, chunks, slot));
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
    ];
    Ok((headers, Body::from_stream(ReceiverStream::new(body))).into_response())
}

/// Sends the file. If it stops early, the client sees that the body is shorter than its stated length.
async fn send(mut file: Reader, chunks: mpsc::Sender<io::Result<Bytes>>, slot: Slot) {
    while let Ok(Ok(place)) = timeout(STALL, chunks.reserve()).await {
        sleep_until(slot.0.turn()).await;
        let read = spawn_blocking(move || {
            let mut chunk = Vec::with_capacity(CHUNK);
            let count = file.by_ref().take(CHUNK as u64).read_to_end(&mut chunk);
            matches!(count, Ok(1..)).then_some((file, chunk))
        });
        let Ok(Some((rest, chunk))) = read.await else {
            return;
        };
        file = rest;
        place.send(Ok(chunk.into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn downloads_are_limited_per_source_and_in_total() {
        let downloads = Downloads::new(None);
        let take = |source: u8| -> Vec<Slot> {
            std::iter::from_fn(|| downloads.admit([10, 0, 0, source].into())).collect()
        };
        let held = [1, 2, 3, 4, 5].map(take);
        assert_eq!(held.each_ref().map(Vec::len), [16, 16, 16, 16, 0]);
        drop(held);
        assert_eq!(take(5).len(), 16);
    }
}
