//! Crashes or delays a replica at a failpoint: a named place in its code (`palyra_platform::io_point`).
//!
//! This needs a binary built with `--features planted`, which listens on the socket in `PALYRA_FAILPOINTS`. The
//! protocol is in `crates/fault/src/armed.rs`. A replica's first such fault restarts it with that variable set.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::{Evidence, Fault, Kind, Nemesis, revive};
use crate::cluster::{Excuse, State};
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;

/// Timeout for a reply on the failpoint socket.
const ANSWER: Duration = Duration::from_secs(2);
/// Number of times that one fault delays its failpoint.
const TIMES: u64 = 20;
/// Maximum length of a socket path, in bytes.
const PATH_MAX: usize = 100;

pub(super) const KINDS: &[Kind] = &[Kind {
    name: "failpoint",
    argument: Some("POINT=crash|POINT=sleep:MS"),
    does: "a replica dies or waits at a named place of its code; needs a binary built with --features planted",
    needs: &[],
    all: None,
    make: |argument| Ok(Box::new(Failpoint::parse(argument)?)),
}];

/// The action at the failpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Does {
    Crash,
    Sleep(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Failpoint {
    name: String,
    point: String,
    does: Does,
}

impl Failpoint {
    fn parse(argument: &str) -> Result<Failpoint> {
        let wrong =
            || format!("failpoint:{argument}: write failpoint:POINT=crash or failpoint:POINT=sleep:MS");
        let (point, does) = argument.split_once('=').with_context(wrong)?;
        let named = |c: char| c.is_ascii_lowercase() || c == '.' || c == '-' || c == '_';
        ensure!(
            !point.is_empty() && point.len() < 64 && point.chars().all(named),
            wrong()
        );
        let does = match (does, does.strip_prefix("sleep:")) {
            ("crash", _) => Does::Crash,
            (_, Some(ms)) => Does::Sleep(
                ms.parse()
                    .ok()
                    .filter(|ms| (1..=60_000).contains(ms))
                    .with_context(wrong)?,
            ),
            _ => bail!(wrong()),
        };
        Ok(Failpoint {
            name: format!("failpoint:{argument}"),
            point: point.to_owned(),
            does,
        })
    }

    fn arm(&self) -> String {
        match self.does {
            Does::Crash => format!("arm {} crash", self.point),
            Does::Sleep(ms) => format!("arm {} sleep {ms} {TIMES}", self.point),
        }
    }

    fn disarm(&self) -> String {
        format!("disarm {}", self.point)
    }

    async fn arm_at(&self, run: &Arc<Run>, id: u64) -> Result<Armed> {
        let socket = listening(run, id).await?;
        let hits = hits(&socket, &self.point).await?;
        let excuse = match self.does {
            Does::Crash => Some(run.cluster.may_end(id)?),
            Does::Sleep(_) => None,
        };
        // Read these before arming, because the replica may hit the failpoint at once.
        let (pid, since) = (run.cluster.pid(id), run.record.clock().nanos());
        ask(&socket, &self.arm()).await?;
        Ok(Armed {
            socket,
            pid,
            since,
            hits,
            _excuse: excuse,
        })
    }
}

/// Sends one line to the failpoint socket and returns the reply.
async fn ask(socket: &Path, line: &str) -> Result<String> {
    let talk = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{line}\n").as_bytes()).await?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer).await?;
        std::io::Result::Ok(answer.trim().to_owned())
    };
    let answer = tokio::time::timeout(ANSWER, talk)
        .await
        .with_context(|| format!("{} does not answer", socket.display()))?
        .with_context(|| format!("{} does not answer", socket.display()))?;
    ensure!(
        answer != "what?" && !answer.is_empty(),
        "{line:?} was not understood"
    );
    Ok(answer)
}

async fn hits(socket: &Path, point: &str) -> Result<u64> {
    let answer = ask(socket, &format!("hits {point}")).await?;
    answer
        .parse()
        .with_context(|| format!("hits of {point}: {answer:?} is no number"))
}

/// Returns a replica's failpoint socket, restarting the replica to enable it if needed.
async fn listening(run: &Arc<Run>, id: u64) -> Result<PathBuf> {
    let socket = run.cluster.folder(id).join("failpoints.sock");
    ensure!(
        socket.as_os_str().len() < PATH_MAX,
        "the path {} is too long for a socket; run it from a shorter folder",
        socket.display()
    );
    if ask(&socket, "hits none").await.is_ok() {
        return Ok(socket);
    }
    let value = socket.clone().into_os_string();
    run.cluster.launch(id, |launch| {
        launch.environment.insert("PALYRA_FAILPOINTS".to_owned(), value);
    })?;
    ensure!(run.cluster.state(id) == State::Up, "r{id} does not run");
    run.cluster.kill(id).await?;
    run.cluster.start(id).await?;
    ask(&socket, "hits none").await.with_context(|| {
        format!("r{id} has no failpoints: build it with --features palyra-server/planted")
    })?;
    Ok(socket)
}

/// The state of an armed failpoint on one replica.
struct Armed {
    socket: PathBuf,
    pid: Option<u32>,
    /// When the failpoint was armed, in nanoseconds since the start of the run.
    since: u64,
    hits: u64,
    _excuse: Option<Excuse>,
}

struct Pointed {
    asked: Failpoint,
    armed: BTreeMap<u64, Armed>,
}

#[async_trait]
impl Nemesis for Failpoint {
    fn name(&self) -> &str {
        &self.name
    }

    fn targets(&self) -> &'static [Target] {
        &[Target::Leader, Target::One, Target::Follower]
    }

    async fn start(&self, run: &Arc<Run>, _: &Step, targets: &[u64]) -> Result<Box<dyn Fault>> {
        let mut armed = BTreeMap::new();
        for id in targets {
            match self.arm_at(run, *id).await {
                Ok(one) => drop(armed.insert(*id, one)),
                Err(error) => {
                    for one in armed.values() {
                        // The replica may have crashed already.
                        drop(ask(&one.socket, &self.disarm()).await);
                    }
                    return Err(error);
                }
            }
        }
        let asked = self.clone();
        Ok(Box::new(Pointed { asked, armed }))
    }
}

#[async_trait]
impl Fault for Pointed {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        let ends = self.armed.iter().map(|(id, armed)| self.end(run, *id, armed));
        let ends = futures::future::join_all(ends).await;
        let ends = ends.into_iter().collect::<Result<Vec<_>>>()?;
        let happened = ends.iter().all(|(happened, _)| *happened);
        let seen: Vec<String> = ends.into_iter().map(|(_, seen)| seen).collect();
        Ok(Evidence::when(happened, seen.join("; ")))
    }
}

impl Pointed {
    /// Disarms one replica and gets it serving again. Returns whether the failpoint fired, and a description.
    async fn end(&self, run: &Arc<Run>, id: u64, armed: &Armed) -> Result<(bool, String)> {
        let point = &self.asked.point;
        let passed = hits(&armed.socket, point).await.ok();
        let ended = armed.pid.is_none_or(|pid| !is_alive(pid));
        match (self.asked.does, passed) {
            (Does::Crash, _) if ended => {
                revive::serves(run, id).await?;
                // Check for an unexpected exit, to distinguish a failpoint crash from a kill by another fault.
                let ends = run.cluster.ended();
                let own = ends
                    .iter()
                    .any(|end| end.replica == id && end.time >= armed.since);
                let how = if own {
                    "died at"
                } else {
                    "was killed before it died at"
                };
                Ok((own, format!("r{id} {how} {point}")))
            }
            (Does::Sleep(_), Some(passed)) if passed > armed.hits => {
                ask(&armed.socket, &self.asked.disarm()).await?;
                Ok((
                    true,
                    format!("r{id} passed {point} {} times", passed - armed.hits),
                ))
            }
            (_, passed) => {
                // Another fault may have killed the process, which also disarms it.
                drop(ask(&armed.socket, &self.asked.disarm()).await);
                let passed = passed.map_or_else(|| "is gone".to_owned(), |_| format!("did not pass {point}"));
                Ok((false, format!("r{id} {passed}")))
            }
        }
    }
}

/// Returns whether a process is running. A zombie is not.
fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit(") ").next().and_then(|rest| rest.chars().next());
    !matches!(state, None | Some('Z' | 'X'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failpoint_parser_accepts_only_valid_crash_and_sleep_arguments() {
        let crash = Failpoint::parse("log.sync=crash").unwrap();
        assert_eq!(
            (crash.name.as_str(), crash.arm().as_str()),
            ("failpoint:log.sync=crash", "arm log.sync crash")
        );
        let sleep = Failpoint::parse("apply.write=sleep:250").unwrap();
        assert_eq!(sleep.arm(), "arm apply.write sleep 250 20");
        for wrong in [
            "",
            "x",
            "=crash",
            "log.sync=",
            "log.sync=boom",
            "log.sync=sleep:",
            "a b=crash",
            "x=sleep:0",
        ] {
            let error = Failpoint::parse(wrong).unwrap_err().to_string();
            assert!(error.contains("POINT=crash"), "{wrong}: {error}");
        }
    }

    #[test]
    fn liveness_check_distinguishes_running_from_missing_processes() {
        assert!(is_alive(std::process::id()));
        assert!(!is_alive(u32::MAX));
    }
}
