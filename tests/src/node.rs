//! Nodes for tests: pairing through the library, the real [`Agent`], and the [`Puppet`] that a test controls directly.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use palyra_client::{ConnectOptions, connect};
use palyra_node::{DataDir, Error, PairConfig, PairEvent, PairMethod, PairUi, Paired, pair};
use palyra_pki::Credential;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::node_service_client::NodeServiceClient;
use palyra_proto::node::v1::server_message::Body as Said;
use palyra_proto::pairing::v1::{MintPinRequest, RequestInfo};
pub use palyra_testkit::session::succeeded;
use palyra_testkit::session::{capability, message};
use palyra_testkit::{Process, pairing, process};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use zeroize::Zeroizing;

use crate::cluster::{Cluster, binary, block, eventually};
use crate::hands::{LOOK, PATIENCE};

/// Records the events of a pairing.
#[derive(Default)]
pub struct PairLog(Mutex<Vec<PairEvent>>);

impl PairUi for PairLog {
    fn event(&self, event: PairEvent) {
        self.0.lock().unwrap().push(event);
    }
}

impl PairLog {
    /// Waits for the six verification digits. The operator may see the request before the node has them.
    pub async fn sas(&self) -> String {
        eventually("the proof to be accepted", async || {
            self.0.lock().unwrap().iter().find_map(|event| match event {
                PairEvent::Proved { sas, .. } => Some(sas.clone()),
                _ => None,
            })
        })
        .await
    }
}

/// Builds the pairing method that proves a PIN at the given replicas.
#[must_use]
pub fn by_pin(pin: &str, code: u32, endpoints: &[String]) -> PairMethod {
    PairMethod::Pin {
        pin: Zeroizing::new(pin.to_owned()),
        code,
        endpoints: endpoints.to_vec(),
    }
}

/// Pairs a data directory. Fails after `wait` if the operator has not decided.
///
/// # Errors
/// The errors of [`pair`].
pub async fn pair_dir(dir: &Path, method: PairMethod, wait: Duration, ui: &PairLog) -> Result<Paired, Error> {
    let (data_dir, name) = (
        dir.to_path_buf(),
        dir.file_name().map(|name| name.to_string_lossy().into_owned()),
    );
    pair(
        PairConfig {
            data_dir,
            name,
            method,
            wait,
            replace: false,
        },
        ui,
    )
    .await
}

impl Cluster {
    /// Mints a PIN at replica `at`. Returns the digits and the code's number.
    pub async fn mint(&self, at: u64) -> (String, u32) {
        let minted = self
            .client_at(at)
            .mint_pin(MintPinRequest::default())
            .await
            .unwrap();
        (minted.pin, minted.code.unwrap().number)
    }

    /// Waits until replica `at` lists a pending pairing request of the device `name`.
    pub async fn request_of(&self, name: &str, at: u64) -> RequestInfo {
        let client = self.client_at(at);
        eventually("the pairing request", async || {
            pairing::pending_request(&client, name).await.ok()?
        })
        .await
    }

    /// Pairs a new data directory `name`. The PIN is minted at replica 1, proved at 2 and approved at 3.
    pub async fn pair_node(&self, name: &str) -> PathBuf {
        self.pair_node_at(name, [1, 2, 3]).await
    }

    /// Like [`Cluster::pair_node`], with other replicas for the three steps.
    pub async fn pair_node_at(&self, name: &str, [minted, proved, approved]: [u64; 3]) -> PathBuf {
        let dir = self.path().join(name);
        assert!(!dir.exists(), "another test has a node {name}");
        let (pin, code) = self.mint(minted).await;
        let ui = PairLog::default();
        let method = by_pin(&pin, code, &[self.enrol_addr(proved)]);
        let approve = async {
            let (request, client) = (self.request_of(name, approved).await, self.client_at(approved));
            pairing::approve(&client, request.id).await.unwrap();
        };
        let (paired, ()) = tokio::join!(pair_dir(&dir, method, Duration::from_secs(30), &ui), approve);
        paired.unwrap();
        dir
    }

    /// Starts `palyra node run` on a paired data directory.
    #[must_use]
    pub fn start_node(&self, dir: &Path, capabilities: Option<&Path>) -> Agent {
        self.start_agent("node", dir, capabilities.map(|file| ("--capabilities", file)))
    }

    /// Starts a node's agent with additional environment variables.
    pub fn start_node_with(&self, dir: &Path, capabilities: &Path, env: &[(&str, &str)]) -> Agent {
        let mut command = Command::new(binary("palyra"));
        command.args(["node", "run", "--data-dir"]).arg(dir);
        command
            .arg("--capabilities")
            .arg(capabilities)
            .envs(env.iter().copied());
        let name = dir.file_name().unwrap().to_string_lossy();
        Agent::of(block(async { self.0.spawn(&name, &mut command) }).unwrap())
    }

    /// Starts `palyra KIND run` on a paired data directory, with an optional flag that names a file.
    pub(crate) fn start_agent(&self, kind: &str, dir: &Path, flag: Option<(&str, &Path)>) -> Agent {
        let mut command = Command::new(binary("palyra"));
        command.args([kind, "run", "--data-dir"]).arg(dir);
        if let Some((flag, file)) = flag {
            command.arg(flag).arg(file);
        }
        let name = dir.file_name().unwrap().to_string_lossy();
        Agent::of(block(async { self.0.spawn(&name, &mut command) }).unwrap())
    }

    /// Starts `palyra KIND run` on a paired data directory, with more arguments.
    #[must_use]
    pub fn start_agent_with(&self, kind: &str, dir: &Path, arguments: &[&str]) -> Agent {
        let mut command = Command::new(binary("palyra"));
        command.args([kind, "run", "--data-dir"]).arg(dir).args(arguments);
        let name = dir.file_name().unwrap().to_string_lossy();
        Agent::of(block(async { self.0.spawn(&name, &mut command) }).unwrap())
    }

    /// Waits until the control plane sees a node online.
    pub async fn online(&self, device_id: &str) -> wire::NodeInfo {
        let client = self.client();
        eventually("the node to be online", async || {
            let request = wire::GetNodeRequest {
                device_id: device_id.to_owned(),
                ..Default::default()
            };
            client
                .get_node(request)
                .await
                .ok()?
                .node
                .filter(|node| node.status == "online" && node.session_replica != 0)
        })
        .await
    }
}

/// A running `palyra node run` or `palyra worker run`. Dropping it kills the process.
pub struct Agent {
    process: Process,
    /// The file that receives the agent's output.
    pub log: PathBuf,
}

impl Agent {
    pub(crate) fn of(process: Process) -> Self {
        let log = process.log.clone();
        Self { process, log }
    }

    /// Waits until the agent exits, and returns its exit code.
    pub async fn ended(&mut self) -> i32 {
        let status = eventually("the agent to exit", async || self.process.exited().unwrap());
        status.await.code().unwrap_or(-1)
    }

    /// Blocks until the agent exits. Returns its exit code and its output.
    pub fn end(&mut self) -> (i32, String) {
        let began = Instant::now();
        loop {
            let (status, log) = (self.process.exited().unwrap(), process::read_log(&self.log));
            if let Some(status) = status {
                return (status.code().unwrap_or(-1), log);
            }
            assert!(began.elapsed() < PATIENCE, "the agent does not exit:\n{log}");
            std::thread::sleep(LOOK);
        }
    }

    /// Sends SIGTERM and asserts that the agent exits with code 0.
    pub fn stop(mut self) {
        self.terminate();
        let (code, log) = self.end();
        assert_eq!(code, 0, "{log}");
    }

    /// Sends SIGTERM without waiting.
    pub fn terminate(&self) {
        self.process.signal(Signal::SIGTERM).unwrap();
    }

    /// Suspends the agent with SIGSTOP, as if its machine were asleep.
    pub fn freeze(&self) {
        self.process.freeze().unwrap();
    }

    /// Resumes a frozen agent.
    pub fn thaw(&self) {
        self.process.signal(Signal::SIGCONT).unwrap();
    }

    /// Kills the agent with SIGKILL and waits until it has exited.
    pub fn kill(&mut self) {
        block(self.process.kill()).unwrap();
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = block(self.process.kill());
    }
}

/// Reads the device id and credential from a paired data directory.
#[must_use]
pub fn identity(dir: &Path) -> (String, Credential) {
    let home = DataDir::open(dir).unwrap();
    (
        home.record().unwrap().unwrap().device_id,
        home.credential().unwrap().unwrap(),
    )
}

/// Connects with any credential, valid or not.
///
/// # Errors
/// The connection or the TLS handshake failed.
pub async fn dial(credential: &Credential, address: &str) -> Result<Channel, palyra_client::ConnectError> {
    let (identity, trust) = credential.for_tls().unwrap();
    let tls = connect::mutual(trust, identity, None).unwrap();
    connect::connect(address, &tls, &ConnectOptions::default()).await
}

/// A simulated node that sends only heartbeats on its own. It exposes raw gRPC statuses and messages to the test.
pub struct Puppet {
    /// The device id that the node claims.
    pub device_id: String,
    /// The session's epoch.
    pub epoch: u64,
    /// A client on the session's connection.
    pub client: NodeServiceClient<Channel>,
    say: mpsc::Sender<wire::NodeMessage>,
    heard: Streaming<wire::ServerMessage>,
    heart: tokio::task::AbortHandle,
}

impl Drop for Puppet {
    fn drop(&mut self) {
        self.heart.abort();
    }
}

impl Puppet {
    /// Registers `echo` and `once`, and attaches at one replica.
    ///
    /// # Errors
    /// The replica is unreachable or rejects the node.
    pub async fn attach(dir: &Path, address: &str, held: Vec<String>) -> Result<Self, Status> {
        let (device_id, credential) = identity(dir);
        let channel = dial(&credential, address)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = NodeServiceClient::new(channel);
        client.register(registration(&device_id)).await?;
        let (say, said) = mpsc::channel(16);
        let request_id = palyra_client::new_ulid();
        let first = message(
            &device_id,
            Body::Attach(wire::Attach {
                request_id,
                held,
                ..wire::Attach::default()
            }),
        );
        say.send(first).await.unwrap();
        let mut heard = client.session(ReceiverStream::new(said)).await?.into_inner();
        match heard.message().await?.and_then(|message| message.body) {
            Some(Said::Attached(attached)) => {
                let beat = beat(device_id.clone(), say.clone(), attached.heartbeat_interval_ms);
                let heart = tokio::spawn(beat).abort_handle();
                Ok(Self {
                    device_id,
                    epoch: attached.epoch,
                    client,
                    say,
                    heard,
                    heart,
                })
            }
            other => Err(Status::internal(format!("not Attached: {other:?}"))),
        }
    }

    /// Sends a message.
    pub async fn say(&self, body: Body) {
        let _ = self.say.send(message(&self.device_id, body)).await;
    }

    /// Sends a message that claims to come from `device_id`.
    pub async fn say_as(&self, device_id: &str, body: Body) {
        let _ = self.say.send(message(device_id, body)).await;
    }

    /// Returns the next message, skipping heartbeat replies.
    ///
    /// # Errors
    /// The stream failed, or nothing arrived for 20 seconds.
    pub async fn hear(&mut self) -> Result<Option<Said>, Status> {
        loop {
            let next = tokio::time::timeout(Duration::from_secs(20), self.heard.message()).await;
            match next.map_err(|_| Status::deadline_exceeded("nothing came"))?? {
                Some(wire::ServerMessage {
                    body: Some(Said::Heartbeat(_)),
                }) => {}
                Some(wire::ServerMessage { body }) => return Ok(body),
                None => return Ok(None),
            }
        }
    }

    /// Waits for the next job assignment.
    pub async fn assigned(&mut self) -> wire::Assignment {
        loop {
            match self.hear().await.unwrap() {
                Some(Said::Assignment(assignment)) => return assignment,
                Some(_) => {}
                None => panic!("the session ended"),
            }
        }
    }

    /// Reports a job's result and returns the replica's reply.
    pub async fn report(&mut self, result: wire::Result) -> wire::ResultAnswer {
        let id = result.dispatch_id.clone();
        self.say(Body::Result(result)).await;
        loop {
            match self.hear().await.unwrap() {
                Some(Said::Result(answer)) if answer.dispatch_id == id => return answer,
                Some(_) => {}
                None => panic!("the session ended"),
            }
        }
    }

    /// Builds a successful job result with this session's epoch.
    #[must_use]
    pub fn result(&self, dispatch_id: &str, payload: &str) -> wire::Result {
        succeeded(dispatch_id, self.epoch, payload)
    }
}

async fn beat(device_id: String, say: mpsc::Sender<wire::NodeMessage>, interval_ms: u64) {
    let mut ticks = tokio::time::interval(Duration::from_millis(interval_ms));
    for sequence in 1.. {
        ticks.tick().await;
        if say
            .send(message(
                &device_id,
                Body::Heartbeat(wire::Heartbeat {
                    sequence,
                    usage: None,
                }),
            ))
            .await
            .is_err()
        {
            return;
        }
    }
}

/// Builds a registration with the capabilities `echo` and `once`.
#[must_use]
pub fn registration(device_id: &str) -> wire::RegisterRequest {
    wire::RegisterRequest {
        request_id: palyra_client::new_ulid(),
        device_id: device_id.to_owned(),
        platform: "test/puppet".to_owned(),
        agent_version: "0".to_owned(),
        capabilities: vec![
            capability("echo", "idempotent", 30_000, 4),
            capability("once", "once", 30_000, 4),
        ],
        ..Default::default()
    }
}

/// Returns the error code and message of a failed call. The code is empty for a broken connection.
#[must_use]
pub fn refusal(status: &Status) -> (String, String) {
    match palyra_client::error::classify(status) {
        palyra_client::error::Failure::Answered(error) => (error.code.clone(), error.message.clone()),
        palyra_client::error::Failure::Lost { cause, .. } => (String::new(), cause),
    }
}

/// Builds a credential for this device that is signed by a different root CA.
#[must_use]
pub fn forged(device_id: &str, real: &Credential) -> Credential {
    use palyra_pki::ca::HostNames;
    use palyra_pki::{Authority, KeyPair, Role, Root, SpiffeId, TrustBundle};
    let mut rng = palyra_client::fill_random;
    let now = palyra_client::wall_ms();
    let trust = real.trust().unwrap();
    let domain = trust.trust_domain().clone();
    let root = Root::create(trust.cluster_id(), &domain, now, &mut rng).unwrap();
    let authority_key = KeyPair::generate(&mut rng).unwrap();
    let signed = root
        .sign_authority(&authority_key.make_csr().unwrap(), 1, now, &mut rng)
        .unwrap();
    let authority = Authority::new(signed.der, authority_key).unwrap();
    let key = KeyPair::generate(&mut rng).unwrap();
    let id = SpiffeId::new(domain.clone(), Role::Node, device_id).unwrap();
    let csr = key.make_csr().unwrap();
    let leaf = authority
        .issue_from_csr(&csr, &id, 3_600_000, &HostNames::default(), now, &mut rng)
        .unwrap();
    let chain = vec![leaf.der, authority.der().to_vec()];
    let own = TrustBundle::new(trust.cluster_id(), domain, vec![root.der().to_vec()]).unwrap();
    let mut credential = Credential::new(&own, real.endpoints.clone(), &chain, &key).unwrap();
    // Trust the real cluster, so that only the server can reject the handshake.
    credential.roots = real.roots.clone();
    credential
}
