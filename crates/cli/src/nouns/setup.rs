//! The admin's side of guided setup, which `palyra worker` and `palyra egress` share for `add` and `upgrade`.
//!
//! A [`Guide`] finds the [`Machine`], gets the [`Description`] of its software, and asks the one question. A new
//! machine sends the description in its pairing request. A paired one returns it from a job, which measures the files
//! on its disk, so the admin sees an upgrade before the restart.
//!
//! Invariants: only a ticket and that job are created before the answer; the answer covers only the lines that were
//! shown; Ctrl-C takes effect at a question or a wait, never between the writes that follow a yes.

mod description;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use palyra_client::{Class, Client, new_ulid};
use palyra_node::capability::MEASURE;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::node::v1::{GetDeviceRequest, GetNodeRequest};
use palyra_proto::pairing::v1 as wire;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Mutex;

use crate::nouns::pairing::grouped;
use crate::nouns::pairing::ticket::Destination;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::hint::quoted;
use crate::shared::output::time::millis;
use crate::shared::output::{agreed, interactive, note, table};
use crate::shared::pages::ALL;
use crate::shared::wait::INTERRUPTED;
use crate::shared::watch::until;
pub(crate) use description::Description;

/// The default limit of each wait, and the lifetime of the ticket.
const WAIT: Duration = Duration::from_secs(30 * 60);
/// The time limit of the job that measures a machine. Hashing a root directory can take minutes.
const MEASURE_MS: u32 = 300_000;

/// Labelled lines for the admin to read.
pub(crate) type Facts = Vec<(&'static str, String)>;

/// The options of `add`.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The name for a new machine, or the name or id of a paired node
    pub(crate) name: String,
    /// Write the ticket for a new machine to this private file instead of printing it
    #[arg(long, value_name = "FILE")]
    pub(crate) ticket_file: Option<PathBuf>,
    /// Do not ask. Whichever machine uses the ticket is trusted, with the software that it reports
    #[arg(short, long)]
    pub(crate) yes: bool,
}

impl Add {
    /// The options that a repetition of the command needs.
    pub(crate) fn options(&self) -> String {
        file_option("--ticket-file", self.ticket_file.as_deref())
    }
}

/// The options of `upgrade`.
#[derive(Debug, Args)]
pub(crate) struct Upgrade {
    /// The machine's name or id
    pub(crate) name: String,
    /// Trust the software in this output of the `measure` command, instead of asking the running agent
    #[arg(long, value_name = "FILE")]
    pub(crate) from: Option<PathBuf>,
    /// Only allow the new software beside the old. Do not wait for the restart
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Still allow the old software afterwards, so that you can go back
    #[arg(long)]
    pub(crate) keep: bool,
    /// Do not ask. The software that the machine reports is trusted
    #[arg(short, long)]
    pub(crate) yes: bool,
}

impl Upgrade {
    /// The options that a repetition of the command needs.
    pub(crate) fn options(&self) -> String {
        let no_wait = if self.no_wait { " --no-wait" } else { "" };
        let keep = if self.keep { " --keep" } else { "" };
        file_option("--from", self.from.as_deref()) + no_wait + keep
    }
}

fn file_option(option: &str, file: Option<&Path>) -> String {
    file.map(|file| format!(" {option} {}", quoted(file)))
        .unwrap_or_default()
}

/// A machine and the software that it asks the cluster to trust.
pub(crate) struct Machine {
    pub(crate) device_id: String,
    pub(crate) name: String,
    /// The machine's pairing request, if it is not paired yet.
    pub(crate) request: Option<wire::RequestInfo>,
    pub(crate) description: Description,
}

impl Machine {
    /// The lines that identify the machine and its `palyra` program.
    pub(crate) fn facts(&self) -> Result<Facts> {
        let (name, id, build) = (&self.name, &self.device_id, &self.description.build);
        let mut facts = match &self.request {
            Some(request) => vec![
                (
                    "machine",
                    format!("{name}, new, from {} (device {id})", request.source),
                ),
                ("check digits", check_digits(request)),
            ],
            None => vec![("machine", format!("{name}, already paired (device {id})"))],
        };
        let whose = if hex::encode(palyra_worker::tools::own_digest()?) == *build {
            "the same program as your palyra"
        } else {
            "NOT the same program as your palyra"
        };
        facts.push(("build", format!("{build}\n{whose}")));
        Ok(facts)
    }
}

fn check_digits(request: &wire::RequestInfo) -> String {
    grouped(&request.sas.replace(' ', ""))
}

/// One run of `add` or `upgrade`.
pub(crate) struct Guide<'a> {
    pub(crate) client: &'a Client,
    /// `worker` or `egress`.
    noun: &'static str,
    name: String,
    /// This command, as the admin repeats it to continue.
    pub(crate) again: String,
    /// This command without its options, as the reason of its changes in the journal.
    pub(crate) reason: String,
    /// The admin, as the cluster names the creator of a ticket.
    actor: String,
    yes: bool,
    limit: Duration,
    interrupt: Mutex<Signal>,
}

impl<'a> Guide<'a> {
    /// Starts `noun verb name options`. Fails unless the caller is an admin who can be asked, or passed `--yes`.
    pub(crate) async fn open(
        global: &Global,
        client: &'a Client,
        [noun, verb]: [&'static str; 2],
        name: &str,
        options: &str,
        yes: bool,
    ) -> Result<Guide<'a>> {
        let name = name.trim().to_owned();
        let reason = format!("palyra {noun} {verb} {}", quoted(Path::new(&name)));
        let again = format!("{reason}{options}");
        if global.request_id.is_some() {
            let message = "--request-id names one change, and this command makes several";
            return Err(Failure::usage(message, format!("repeating it is safe: {again}")));
        }
        let me = client.whoami().await?.operator.unwrap_or_default();
        if me.role != "admin" {
            let message = format!(
                "only an admin can trust a machine's software, and {} acts as {}; nothing was created",
                me.name, me.role
            );
            return Err(Failure::local(
                Class::Denied,
                message,
                format!("ask an admin to run: {again}"),
            ));
        }
        if !yes && !interactive() {
            let message =
                "this command asks before it trusts a machine, and there is no terminal; nothing was created";
            return Err(Failure::usage(
                message,
                format!("to trust it without a question: {again} --yes"),
            ));
        }
        Ok(Guide {
            client,
            noun,
            name,
            again,
            reason,
            actor: format!("operator/{}", me.name),
            yes,
            limit: global.timeout.unwrap_or(WAIT),
            interrupt: Mutex::new(signal(SignalKind::interrupt())?),
        })
    }

    /// Runs `work` until it finishes, the time limit passes or the admin presses Ctrl-C.
    pub(crate) async fn wait<T>(&self, what: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut interrupt = self.interrupt.lock().await;
        let next = format!("to continue: {}", self.again);
        tokio::select! {
            biased;
            _ = interrupt.recv() => {
                note(&format!("\nstopped waiting for {what}; {next}"));
                Err(Failure::Silent(INTERRUPTED))
            }
            done = Box::pin(work) => done,
            () = tokio::time::sleep(self.limit) => {
                Err(Failure::local(Class::Precondition, format!("gave up waiting for {what}"), next))
            }
        }
    }

    /// Shows `facts` and asks, unless `accepted` already has each of their lines. After a concurrent change of a
    /// policy, the admin is therefore asked again only if there is something new to trust.
    pub(crate) async fn confirm(
        &self,
        machine: &Machine,
        facts: &Facts,
        accepted: &mut Vec<String>,
    ) -> Result {
        let labelled = |(label, text): &(&str, String)| -> Vec<String> {
            text.lines().map(|line| format!("{label} {line}")).collect()
        };
        let lines: Vec<String> = facts.iter().flat_map(labelled).collect();
        if lines.iter().all(|line| accepted.contains(line)) {
            return Ok(());
        }
        if !accepted.is_empty() {
            note("\nSomeone else changed the policy meanwhile. Nothing is applied yet.");
        }
        note(&format!("\n{}", table::facts(facts)));
        let question = match &machine.request {
            Some(request) => format!(
                "Does the machine show {}, and do you trust all this?",
                check_digits(request)
            ),
            None => "Do you trust all this?".to_owned(),
        };
        let answer = async {
            if self.yes {
                return Ok(true);
            }
            let asked = tokio::task::spawn_blocking(move || agreed(&question));
            asked.await.map_err(std::io::Error::other)?
        };
        if self.wait("your answer", answer).await? {
            *accepted = lines;
            return Ok(());
        }
        let mut next = format!("to be asked again: {}", self.again);
        if let Some(request) = &machine.request {
            next += &format!(
                "; to turn the machine away: palyra pairing reject {} --reason unwanted",
                request.id
            );
        }
        Err(Failure::usage("not confirmed; nothing was trusted", next))
    }

    /// Approves the machine's pairing request, if it has one, and revokes the tickets that earlier attempts left open.
    pub(crate) async fn approve(&self, machine: &Machine) -> Result {
        let Some(request) = &machine.request else {
            return Ok(());
        };
        let approval = wire::ApproveRequest {
            request_id: new_ulid(),
            id: request.id.clone(),
            // The journal records whether a person compared the digits.
            sas: if self.yes {
                String::new()
            } else {
                request.sas.clone()
            },
            reason: self.reason.clone(),
        };
        self.client.approve(approval).await?;
        for code in self.tickets(self.client).await.unwrap_or_default() {
            if code.status == "open" {
                let request = wire::RevokeCodeRequest {
                    request_id: new_ulid(),
                    code: code.id,
                    reason: "the machine paired with another ticket".to_owned(),
                };
                // A ticket that stays open expires soon, and cannot pair without an approval.
                let _ = self.client.revoke_code(request).await;
            }
        }
        Ok(())
    }

    /// Finds the machine for `add`. If it has not joined yet, prints the command to run there, with `options`, and
    /// waits.
    pub(crate) async fn invite(&self, add: &Add, options: &str) -> Result<Machine> {
        let show = |proof: &str| {
            let (noun, name) = (self.noun, &self.name);
            note(&format!(
                "Run this on {name}:\n\n  palyra {noun} join{options}{proof}\n\nwaiting for {name}"
            ));
        };
        if let Some((device_id, name)) = self.paired().await? {
            if !can_measure(self.client, &device_id).await? {
                note(&format!("{name} is already paired, so it needs no ticket."));
                show("");
                let joined = async |client: Client| Ok(can_measure(&client, &device_id).await?.then_some(()));
                self.wait("the machine", until(self.client, joined)).await?;
            }
            return self.measured(device_id, name, None).await;
        }
        let request = match self.pending(self.client).await? {
            Some(request) => request,
            None => {
                self.mention_namesake().await?;
                show(&self.mint(add.ticket_file.as_deref()).await?);
                let asked = async |client: Client| self.pending(&client).await;
                self.wait("the machine", until(self.client, asked)).await?
            }
        };
        if request.description.is_empty() {
            let next = format!(
                "pair it first: palyra pairing approve {}; then: {}",
                request.id, self.again
            );
            let cause = "its pairing request has no description, or this replica is too old to return one";
            return Err(undescribed(&self.name, cause, &next));
        }
        Ok(Machine {
            device_id: request.device_id.clone(),
            name: request.device_name.clone(),
            description: self.of_this_role(Description::read(&request.description))?,
            request: Some(request),
        })
    }

    /// Describes a paired machine: from the file `from`, or else by a job on the machine.
    pub(crate) async fn measured(
        &self,
        device_id: String,
        name: String,
        from: Option<&Path>,
    ) -> Result<Machine> {
        let text = match from {
            Some(path) => palyra_host::text::read_argument(path, palyra_host::text::MAX)
                .map_err(|error| Failure::file("read", path, &error))?,
            None => self.measure(&device_id).await?,
        };
        let read = Description::parse(&text);
        if let Some(path) = from.filter(|_| !read.as_ref().is_some_and(|it| self.is_of_this_role(it))) {
            let command = format!("palyra {} measure", self.noun);
            let cause = format!("{} is not the whole output of `{command}`", path.display());
            let next = format!("on the machine: {command} > FILE; then copy the whole file here");
            return Err(undescribed(&self.name, &cause, &next));
        }
        Ok(Machine {
            device_id,
            name,
            request: None,
            description: self.of_this_role(read)?,
        })
    }

    async fn measure(&self, device_id: &str) -> Result<String> {
        let noun = self.noun;
        let next = format!(
            "on the machine, with the new program: palyra {noun} measure > FILE; then here: palyra {noun} upgrade {} \
             --from FILE",
            quoted(Path::new(&self.name))
        );
        if !can_measure(self.client, device_id).await? {
            let cause = "its agent is offline, runs in another role, or is too old to report its software";
            return Err(undescribed(&self.name, cause, &next));
        }
        let request = InvokeRequest {
            request_id: new_ulid(),
            device_id: device_id.to_owned(),
            capability: MEASURE.to_owned(),
            payload: "{}".into(),
            timeout_ms: MEASURE_MS.into(),
            wait_ms: MEASURE_MS,
            ..InvokeRequest::default()
        };
        let invoked = async { Ok(self.client.invoke(request).await?) };
        let job = self
            .wait("the measurement", invoked)
            .await?
            .dispatch
            .unwrap_or_default();
        if job.state != "succeeded" {
            if let Some(cause) = reported_error(&job.error_message) {
                let next = format!("correct that on the machine, then: {}", self.again);
                return Err(undescribed(&self.name, &cause, &next));
            }
            let cause = format!("job {} is {}: {}", job.id, job.state, job.error_message);
            return Err(undescribed(&self.name, &cause, &next));
        }
        Ok(String::from_utf8_lossy(&job.result).into_owned())
    }

    fn is_of_this_role(&self, description: &Description) -> bool {
        description.policy.is_some() == (self.noun == "worker")
    }

    fn of_this_role(&self, read: Option<Description>) -> Result<Description> {
        let (cause, next) = match read {
            Some(description) if self.is_of_this_role(&description) => {
                return Ok(description);
            }
            Some(Description { policy: Some(_), .. }) => {
                ("it joined as a worker", "use: palyra worker add NAME")
            }
            Some(_) => ("it joined as an egress proxy", "use: palyra egress add NAME"),
            None => (
                "the description is malformed",
                "compare the releases on both sides: palyra version",
            ),
        };
        Err(undescribed(&self.name, cause, next))
    }

    /// The id and name of the trusted device that the admin named.
    async fn paired(&self) -> Result<Option<(String, String)>> {
        let request = GetDeviceRequest {
            device_id: self.name.clone(),
            read: None,
        };
        let device = existing(self.client.get_device(request).await)?.and_then(|answer| answer.device);
        // The cluster also matches id prefixes, but a short name such as `01` means a new machine.
        let is_named = |text: &String| text.eq_ignore_ascii_case(&self.name);
        let device = device.filter(|it| it.status == "trusted" && (is_named(&it.name) || is_named(&it.id)));
        Ok(device.map(|device| (device.id, device.name)))
    }

    /// The tickets and PINs that this admin created for this name.
    async fn tickets(&self, client: &Client) -> Result<Vec<wire::CodeInfo>> {
        let request = wire::ListCodesRequest {
            all: true,
            read: None,
        };
        let mut codes = client.list_codes(request).await?.codes;
        codes.retain(|code| code.device_name == self.name && code.issued_by == self.actor);
        Ok(codes)
    }

    /// The newest pending request that used one of [`Guide::tickets`]. The name alone would not do, because any machine
    /// with a code can claim it.
    async fn pending(&self, client: &Client) -> Result<Option<wire::RequestInfo>> {
        let requests = waiting(client).await?;
        let tickets = self.tickets(client).await?;
        let is_ours = |request: &wire::RequestInfo| tickets.iter().any(|code| code.id == request.code_id);
        let Some(found) = requests.into_iter().rfind(is_ours) else {
            return Ok(None);
        };
        let request = wire::GetRequestRequest {
            id: found.id,
            read: None,
        };
        Ok(client.get_request(request).await?.request)
    }

    /// Tells the admin about a request that claims this name with another code, which `add` would never pick up.
    async fn mention_namesake(&self) -> Result {
        let requests = waiting(self.client).await?;
        if let Some(request) = requests
            .iter()
            .rfind(|it| it.device_name.eq_ignore_ascii_case(&self.name))
        {
            note(&format!(
                "A machine named {} already waits, with a code that you did not create for this name. If it is \
                 yours, press Ctrl-C and enter the digits that it shows:\n\n  palyra pairing approve {} --sas \
                 DIGITS\n  {}\n",
                self.name, request.id, self.again
            ));
        }
        Ok(())
    }

    /// Creates a ticket, and returns the option that passes it to the machine's command.
    async fn mint(&self, file: Option<&Path>) -> Result<String> {
        let place = file.map(Destination::reserve).transpose()?;
        let request = wire::MintTicketRequest {
            request_id: new_ulid(),
            ttl_ms: millis(WAIT),
            device_name: self.name.clone(),
        };
        let ticket = self.client.mint_ticket(request).await?.ticket;
        if ticket.is_empty() {
            return Err(Failure::local(
                Class::Unknown,
                "the response with the ticket was lost",
                &self.again,
            ));
        }
        match place.zip(file) {
            Some((place, file)) => place
                .fill(&ticket)
                .map(|()| format!(" --ticket-file {}", quoted(file))),
            None => Ok(format!(" --ticket {ticket}")),
        }
    }
}

/// The pairing requests that wait for an approval.
async fn waiting(client: &Client) -> Result<Vec<wire::RequestInfo>> {
    let (requests, _) = ALL
        .all(async |page| {
            let request = wire::ListRequestsRequest {
                status: "pending_approval".to_owned(),
                page: Some(page),
                read: None,
            };
            let answer = client.list_requests(request).await?;
            Ok((answer.requests, answer.page, answer.read.into()))
        })
        .await?;
    Ok(requests)
}

/// The message of the JSON error that a failed `measure` command printed, from the error message of its job.
fn reported_error(job_error: &str) -> Option<String> {
    let (_, stderr) = job_error.split_once("stderr ends with: ")?;
    let printed: serde_json::Value = serde_json::from_str(stderr).ok()?;
    Some(
        printed["error"]["message"]
            .as_str()?
            .replace(char::is_control, " "),
    )
}

/// Whether the node is online as a worker or proxy that can report its software.
async fn can_measure(client: &Client, device_id: &str) -> Result<bool> {
    let request = GetNodeRequest {
        device_id: device_id.to_owned(),
        read: None,
    };
    let node = existing(client.get_node(request).await)?.and_then(|answer| answer.node);
    Ok(node
        .is_some_and(|node| node.status == "online" && node.capabilities.iter().any(|it| it.name == MEASURE)))
}

/// Converts "not found" to `None`.
pub(crate) fn existing<T>(answer: std::result::Result<T, palyra_client::Error>) -> Result<Option<T>> {
    match answer {
        Err(error) if error.class == Class::NotFound => Ok(None),
        answer => Ok(Some(answer?)),
    }
}

fn undescribed(name: &str, cause: &str, next: &str) -> Failure {
    let message = format!("the software of {name} is not known: {cause}");
    palyra_node::Error::new(palyra_node::Kind::Precondition, "N1160", message, next).into()
}
