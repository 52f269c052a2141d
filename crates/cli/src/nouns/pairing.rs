//! `palyra pairing`: creates pairing codes, tickets and enrolment keys, and decides the requests of new machines.

pub(crate) mod key;
pub(crate) mod name_clash;
mod selection;
pub(crate) mod ticket;
mod view;
mod wait;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_proto::pairing::v1::{
    ApproveRequest, GetRequestRequest, ListCodesRequest, ListRequestsRequest, MintPinRequest, RejectRequest,
    RevokeCodeRequest,
};
use serde::Serialize;
use tokio::time::Instant;

use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::output::{Format, Out, Record, Source, agreed, interactive, note, table};
use crate::shared::pages::{ALL, Limit};
use crate::shared::session::Session;
use crate::shared::values::{one_of, required_reason};
use crate::shared::watch::watch;
use view::{CodeView, Entry, MintedPin, RequestView, digits_of};

pub(crate) use view::grouped;

/// The status of a request that awaits an operator's decision.
const PENDING: &str = "pending_approval";
/// The statuses of a pairing request.
const REQUEST_STATUSES: &[&str] = &[PENDING, "approved", "rejected", "completed", "expired"];
/// The statuses of a pairing code.
const CODE_STATUSES: &[&str] = &["open", "used", "burned", "expired", "revoked"];
/// The values of `--status`: all statuses of pairing requests and of pairing codes.
const STATUSES: &[&str] = &[
    PENDING,
    "approved",
    "rejected",
    "completed",
    "expired",
    "open",
    "used",
    "burned",
    "revoked",
];

/// The subcommands of `palyra pairing`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create an eight-digit PIN that lets one machine request pairing
    #[command(after_help = "Example:\n  palyra pairing code\n  palyra pairing code --ttl 1h --name web-1")]
    Code(Mint),
    /// Create a ticket (text and QR code) that lets one machine request pairing
    #[command(after_help = "Example:\n  palyra pairing ticket --name web-1\n  \
                            palyra pairing ticket --name web-1 --file web-1.ticket")]
    Ticket(ticket::Ticket),
    /// Manage enrolment keys, with which many machines pair without a person
    #[command(subcommand)]
    Key(key::Verb),
    /// List open pairing codes and the pairing requests of machines
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra pairing ls\n  palyra pairing ls --status pending_approval -w"
    )]
    Ls(List),
    /// Show a pairing code, or a pairing request with its check digits, key and source address
    #[command(
        visible_aliases = ["get", "show"],
        after_help = "Example:\n  palyra pairing describe web-1\n  palyra pairing describe C3"
    )]
    Describe {
        /// A pairing id or device id (full or partial), the name of a waiting machine, or a code such as C3
        id: String,
    },
    /// Approve a machine's pairing request after comparing the check digits, or approve a selection of requests
    #[command(
        after_help = "Example:\n  palyra pairing approve 01J9ZK --sas 123456 --reason \"rack 4, compared\"\n  \
                            palyra pairing approve web-1 --wait --yes\n  palyra pairing approve --key shops\n\n\
                            Exit code 12: only some of the selected requests were approved."
    )]
    Approve(Approve),
    /// Reject a machine's pairing request
    #[command(after_help = "Example:\n  palyra pairing reject 01J9ZK --reason \"nobody expects it\"")]
    Reject {
        /// A pairing id or device id (or a prefix of one), or the name of a waiting machine
        id: String,
        /// The reason, recorded in the journal and sent to the machine
        #[arg(long)]
        reason: String,
    },
    /// Revoke an unused pairing code or ticket
    #[command(after_help = "Example:\n  palyra pairing revoke C3 --reason \"read out in public\"")]
    Revoke {
        /// The code's number (C3 or 3) or id
        code: String,
        /// The reason, recorded in the journal
        #[arg(long, default_value = "")]
        reason: String,
    },
}

/// The options that codes and tickets share.
#[derive(Debug, Args)]
pub(crate) struct Mint {
    /// How long the code or ticket is valid, from 30s to 24h. Default: 10m
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    ttl: Option<std::time::Duration>,
    /// The name that the new node will get
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
}

impl Mint {
    fn ttl_ms(&self) -> u64 {
        self.ttl.map_or(0, millis)
    }
}

/// The options of `palyra pairing ls`.
#[derive(Debug, Default, Args)]
pub(crate) struct List {
    /// Show only requests or codes with this status
    #[arg(
        long,
        value_name = "STATUS",
        default_value = "",
        hide_default_value = true,
        value_parser = one_of(STATUSES)
    )]
    status: String,
    /// Include codes that are used, burned (too many wrong attempts), expired or revoked
    #[arg(long)]
    all: bool,
    /// Keep running and print each change, until interrupted
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    limit: Limit,
}

impl List {
    /// Whether the requested status applies only to pairing codes, not to pairing requests.
    fn is_of_codes(&self) -> bool {
        let status = self.status.as_str();
        CODE_STATUSES.contains(&status) && !REQUEST_STATUSES.contains(&status)
    }
}

/// The options of `palyra pairing approve`.
#[derive(Debug, Args)]
pub(crate) struct Approve {
    /// One or more pairing ids or device ids (or prefixes), or names of waiting machines
    #[arg(required_unless_present_any = ["key", "all"], conflicts_with_all = ["key", "all"])]
    id: Vec<String>,
    /// Approve all waiting machines that used this enrolment key
    #[arg(long, value_name = "NAME", conflicts_with = "all")]
    key: Option<String>,
    /// Approve all waiting machines
    #[arg(long)]
    all: bool,
    /// Only list the requests that would be approved
    #[arg(long)]
    dry_run: bool,
    /// The six check digits shown on the new machine. The approval fails if they do not match
    #[arg(long, default_value = "", hide_default_value = true)]
    sas: String,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Approve without comparing the check digits. Anyone who knew the pairing code could then be approved
    #[arg(short, long)]
    yes: bool,
    /// Wait for the machine to request pairing and then to connect, for at most --timeout (default: 10m)
    #[arg(long)]
    wait: bool,
}

/// Runs a subcommand of `palyra pairing`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Code(mint) => code(global, &session, mint).await?,
        Verb::Ticket(ticket) => ticket::run(global, &session, ticket).await?,
        Verb::Key(verb) => key::run(global, client, verb).await?,
        Verb::Ls(list) => ls(client, out, list).await?,
        Verb::Describe { id } => show(client, out, id).await?,
        Verb::Approve(approval) => approve(global, client, approval).await?,
        Verb::Reject { id, reason } => {
            required_reason(&reason)?;
            let id = request(client, id).await?.id;
            let again = again(format!("palyra pairing reject {id} --reason \"...\""));
            let request_id = global.request_id();
            let request = RejectRequest {
                request_id,
                id,
                reason,
            };
            let answer = client.reject(request).await;
            let answer = answer.map_err(|error| Failure::from(error).with_recheck(again))?;
            let view = RequestView::from(answer.request.unwrap_or_default());
            out.one(
                &view,
                answer.write.into(),
                &[("rejected", view.id.clone()), ("device", view.device_id.clone())],
            )?;
        }
        Verb::Revoke { code, reason } => {
            let request = RevokeCodeRequest {
                request_id: global.request_id(),
                code: number(&code),
                reason,
            };
            let answer = client.revoke_code(request).await?;
            out.one(
                &Revoked { revoked: &code },
                answer.write.into(),
                &[("revoked", code.clone())],
            )?;
        }
    }
    session.close().await;
    Ok(())
}

#[derive(Serialize)]
struct Revoked<'a> {
    revoked: &'a str,
}

/// Strips the `C` from a code such as `C3`, because the server expects only the number.
fn number(code: &str) -> String {
    match code.strip_prefix(['C', 'c']) {
        Some(digits) if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) => {
            digits.to_owned()
        }
        _ => code.to_owned(),
    }
}

/// The error for a retry whose response lacks the PIN or ticket, because the cluster returns a secret only once.
fn lost_secret(what: &str, number: u32) -> Failure {
    let message = format!(
        "the {what} was created, but the response that contained it was lost; it cannot be shown again"
    );
    let next = format!("palyra pairing revoke C{number} --reason \"answer lost\", and create another");
    Failure::local(Class::Unknown, message, next)
}

async fn code(global: &Global, session: &Session, mint: Mint) -> Result {
    let ttl_ms = mint.ttl_ms();
    name_clash::warn(&session.client, &mint.name, "").await;
    let request = MintPinRequest {
        request_id: global.request_id(),
        ttl_ms,
        device_name: mint.name,
    };
    let answer = session.client.mint_pin(request).await?;
    let view = CodeView::from(answer.code.unwrap_or_default());
    if answer.pin.is_empty() {
        return Err(lost_secret("code", view.number));
    }
    let minted = MintedPin {
        // Remove any separators from the PIN, because users and scripts copy it into other commands.
        pin: digits_of(&answer.pin),
        code: view,
    };
    let enrol = enrol_endpoints(&session.client).await;
    let facts = [
        ("PIN", grouped(&minted.pin)),
        ("code", format!("C{}", minted.code.number)),
        (
            "expires",
            minted.code.expires_at.new_expiry_text(palyra_client::wall_ms()),
        ),
        (
            "next",
            format!(
                "on the machine: palyra node pair --pin {} --code C{} --enrol {enrol}",
                minted.pin, minted.code.number
            ),
        ),
        (
            "then",
            "palyra pairing ls, compare the check digits, and: palyra pairing approve ID --sas DIGITS"
                .to_owned(),
        ),
    ];
    global.out().one(&minted, answer.write.into(), &facts)
}

/// The enrolment addresses for the suggested command, or a placeholder if the status is unavailable.
async fn enrol_endpoints(client: &Client) -> String {
    let status = client
        .clone()
        .with_base_timeout(std::time::Duration::from_secs(2))
        .status()
        .await;
    let live = status.map(|status| status.replicas).unwrap_or_default();
    let live = live
        .into_iter()
        .filter(|replica| replica.status != "removed" && !replica.enrol_addr.is_empty());
    let (mut list, public): (Vec<String>, Vec<String>) = live
        .map(|replica| (replica.enrol_addr, replica.public_addr))
        .unzip();
    for address in public {
        if !address.is_empty() && !list.contains(&address) {
            list.push(address);
        }
    }
    if list.is_empty() {
        "HOST:7442".to_owned()
    } else {
        list.join(",")
    }
}

async fn requests(client: &Client, list: &List, limit: Limit) -> Result<(Vec<RequestView>, Source)> {
    limit
        .newest(async |page| {
            let request = ListRequestsRequest {
                status: list.status.clone(),
                page: Some(page),
                ..ListRequestsRequest::default()
            };
            let answer = client.list_requests(request).await?;
            let items = answer.requests.into_iter().map(RequestView::from).collect();
            Ok((items, answer.page, answer.read.into()))
        })
        .await
}

async fn codes(client: &Client, list: &List) -> Result<(Vec<CodeView>, Source)> {
    let request = ListCodesRequest {
        all: list.all || !list.status.is_empty(),
        ..ListCodesRequest::default()
    };
    let answer = client.list_codes(request).await?;
    let codes = answer.codes.into_iter().map(CodeView::from);
    let wanted = codes.filter(|code| list.status.is_empty() || code.status == list.status);
    Ok((wanted.collect(), answer.read.into()))
}

/// The pairing codes and requests to list. Without `--status`, lists all open codes and all requests. Otherwise lists
/// the matching requests, or the matching codes if the status applies only to codes.
async fn listed(
    client: &Client,
    list: &List,
    limit: Limit,
) -> Result<(Vec<CodeView>, Vec<RequestView>, Source)> {
    if list.is_of_codes() {
        let (codes, source) = codes(client, list).await?;
        return Ok((codes, Vec::new(), source));
    }
    // Report the replica and log index of this first read, because it is the older of the two reads.
    let (requests, source) = requests(client, list, limit).await?;
    if list.status.is_empty() {
        return Ok((codes(client, list).await?.0, requests, source));
    }
    Ok((Vec::new(), requests, source))
}

async fn entries(client: &Client, list: &List, limit: Limit) -> Result<(Vec<Entry>, Source)> {
    let (codes, requests, source) = listed(client, list, limit).await?;
    let codes = codes.into_iter().map(Entry::Code);
    Ok((
        codes.chain(requests.into_iter().map(Entry::Request)).collect(),
        source,
    ))
}

async fn ls(client: &Client, out: Out, list: List) -> Result {
    if list.watch {
        let fetch = async |client: Client| entries(&client, &list, ALL).await;
        return watch(client, out, list.limit.count(), fetch).await;
    }
    if matches!(out.format, Format::Jsonl | Format::Name) {
        let (items, source) = entries(client, &list, list.limit).await?;
        return out.list(&items, source);
    }
    let (codes, items, source) = listed(client, &list, list.limit).await?;
    if !out.format.is_table() {
        if !list.status.is_empty() && !list.is_of_codes() {
            return out.list(&items, source);
        }
        let both = RequestsAndCodes {
            items: &items,
            codes: &codes,
            source,
        };
        return out.plain(&both, "");
    }
    if !codes.is_empty() {
        out.list(&codes, source)?;
        if items.is_empty() {
            return Ok(());
        }
        out.write("\n")?;
    }
    out.list(&items, source)?;
    if let Some(first) = items.iter().find(|item| item.status == PENDING) {
        note(&format!(
            "compare the check digits, then: palyra pairing approve {} --sas {}",
            first.id, first.sas
        ));
    }
    Ok(())
}

#[derive(Serialize)]
struct RequestsAndCodes<'a> {
    items: &'a [RequestView],
    codes: &'a [CodeView],
    #[serde(flatten)]
    source: Source,
}

async fn show(client: &Client, out: Out, id: String) -> Result {
    let refused = match client.get_request(named(id.clone())).await {
        Ok(answer) => {
            let view = RequestView::from(answer.request.unwrap_or_default());
            return out.one(&view, answer.read.into(), &view.facts());
        }
        Err(error) if error.class == Class::NotFound => error,
        Err(error) => return Err(error.into()),
    };
    let all = List {
        all: true,
        ..List::default()
    };
    let (codes, source) = codes(client, &all).await?;
    let code = codes.iter().find(|code| code.is_called(&number(&id)));
    let code = code.ok_or(refused)?;
    out.one(code, source, &code.facts())
}

fn named(id: String) -> GetRequestRequest {
    GetRequestRequest {
        id,
        ..GetRequestRequest::default()
    }
}

/// Finds the pairing request that the user named. Decisions then use its id, because the machine's name stops matching
/// once the request is decided, and that would break retries.
async fn request(client: &Client, id: String) -> Result<RequestView> {
    let answer = client.get_request(named(id)).await?;
    Ok(RequestView::from(answer.request.unwrap_or_default()))
}

/// The hint for retrying `command` when its outcome is unknown.
fn again(command: String) -> impl FnOnce(&str) -> String {
    move |request_id| format!("{command} --request-id {request_id}: this retry cannot act twice")
}

async fn approve(global: &Global, client: &Client, approval: Approve) -> Result {
    let ([id], false) = (approval.id.as_slice(), approval.dry_run) else {
        return selection::approve(global, client, approval).await;
    };
    let mut sas = digits(&approval.sas)?;
    let deadline = Instant::now() + global.timeout.unwrap_or(wait::WAIT);
    // A retry (with `--request-id`) must not wait, because the first attempt may already have approved the pairing.
    let view = if approval.wait && global.request_id.is_none() {
        wait::asked(client, id, deadline).await?
    } else {
        request(client, id.clone()).await?
    };
    // A machine that used an enrolment key gets a suffix if its name is taken.
    if view.status == PENDING && view.enrolment_key.is_empty() {
        name_clash::warn(client, &view.device_name, &view.device_id).await;
    }
    if sas.is_empty() && !approval.yes && view.status == PENDING {
        sas = confirm(&view)?;
    }
    let again = again(format!("palyra pairing approve {} {}", view.id, compared(&sas)));
    let request = ApproveRequest {
        request_id: global.request_id(),
        id: view.id,
        sas,
        reason: approval.reason,
    };
    let answer = client.approve(request).await;
    let answer = answer.map_err(|error| Failure::from(error).with_recheck(again))?;
    let view = RequestView::from(answer.request.unwrap_or_default());
    let facts = [
        ("approved", view.key()),
        ("device", view.device_id.clone()),
        ("name", view.device_name.clone()),
        ("certificate", view.certificate_fingerprint.clone()),
        ("next", "palyra node ls".to_owned()),
    ];
    global.out().one(&view, answer.write.into(), &facts)?;
    if approval.wait && !wait::connected(client, &view.device_id, deadline).await? {
        note("approved, but not connected yet; on the machine: palyra node start");
        return Err(Failure::Silent(PARTIAL));
    }
    Ok(())
}

/// Extracts the check digits from the user's input. Empty if none were given.
pub(crate) fn digits(typed: &str) -> Result<String> {
    let digits = digits_of(typed);
    if digits.is_empty() && !typed.is_empty() {
        return Err(Failure::usage(
            format!("{typed:?} contains no check digits"),
            "give all six digits: --sas 123456",
        ));
    }
    Ok(digits)
}

/// The flag for a retry hint: `--sas` only if the digits were really compared, otherwise `--yes`.
pub(crate) fn compared(sas: &str) -> String {
    if sas.is_empty() {
        "--yes".to_owned()
    } else {
        format!("--sas {sas}")
    }
}

/// Shows the pairing request and asks the user to compare its check digits. Returns the confirmed digits.
pub(crate) async fn compare(client: &Client, id: String) -> Result<String> {
    let view = request(client, id).await?;
    name_clash::warn(client, &view.device_name, &view.device_id).await;
    confirm(&view)
}

/// Asks the user to compare the check digits, and returns them. Fails without a terminal, where `--sas` or `--yes` is
/// required.
fn confirm(view: &RequestView) -> Result<String> {
    if !interactive() {
        let id = &view.id;
        return Err(Failure::usage(
            format!("the check digits of {id} must be compared, but there is no terminal"),
            format!(
                "give the digits that the machine shows: palyra pairing approve {id} --sas DIGITS; or trust the code \
                 alone: --yes"
            ),
        ));
    }
    note(&table::facts(&view.facts()));
    if agreed(&format!("Does the machine's screen show {}?", view.digits()))? {
        return Ok(view.sas.clone());
    }
    let next = format!(
        "if the digits differ, someone may be intercepting the pairing: palyra pairing reject {} --reason \"digits \
         differ\"",
        view.id
    );
    Err(Failure::local(Class::Precondition, "nothing was approved", next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairing_code_prefix_is_stripped_only_before_a_number() {
        assert_eq!(number("C3"), "3");
        assert_eq!(number("c12"), "12");
        assert_eq!(number("7"), "7");
        assert_eq!(number("01ARZ3NDEKTSV4RRFFQ69G5FAV"), "01ARZ3NDEKTSV4RRFFQ69G5FAV");
        assert_eq!(number("CAFE"), "CAFE");
    }

    #[test]
    fn suggested_retry_includes_check_digits_only_if_they_were_compared() {
        assert_eq!(compared(""), "--yes");
        assert_eq!(compared("015033"), "--sas 015033");
    }
}
