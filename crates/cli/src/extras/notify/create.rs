//! The options of `palyra notify create`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use palyra_client::Client;
use palyra_host::text;
use palyra_pki::layout;
use palyra_proto::notify::v1 as wire;
use palyra_types::labels::Selector;

use super::view;
use crate::nouns::rollout::start::selector;
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::millis;
use crate::shared::s3::{self, S3Options};

pub(super) const HELP: &str = "Example:
  palyra notify create ops --url-file slack-url.txt
  palyra notify create shops --url https://ntfy.sh/our-shops --on node.offline -l role=till --offline-after 10m
  palyra notify create pager --url https://pager.corp.example/hook --allow-private 10.1.0.0/16 --ca corp-ca.pem
  palyra notify create archive --url s3://audit/palyra --s3-region eu-west-1

Events:
  By default: node.offline, node.degraded, node.unhealthy, schedule.failing, rollout.paused, deployment.stuck,
  approval.waiting, worker.quarantined, backup.failing, certificate.expiring, replica.lost, receiver.failing and
  cluster.alive.
  The end of a reported problem, such as node.online, is sent too.
  On request: deployment.failing, cluster.degraded, node.cloned, job.failed and rollout.finished.
  patching.summary replaces the events of routine updates and reboots with one message a day.
  A pattern such as 'node.*' or '*' selects several, and `default` stands for the default events.";

/// The options of `palyra notify create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The receiver's name
    name: String,
    /// The address that messages are posted to, or - for standard input. It is stored encrypted and never shown again
    #[arg(long, required_unless_present_any = ["url_file", "replace"])]
    url: Option<String>,
    /// A file with the URL, which keeps a secret URL out of the shell's history
    #[arg(long, value_name = "FILE", conflicts_with = "url")]
    url_file: Option<PathBuf>,
    /// A header for each request, such as 'Authorization: Bearer TOKEN', @FILE with one on each line, or none. Can be
    /// repeated. Stored like the URL, which may also have USER:PASSWORD@ for Basic authentication
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    /// With --format pagerduty: read the service's integration key from this file. Use - for standard input
    #[arg(long, value_name = "FILE")]
    routing_key_file: Option<PathBuf>,
    /// Give a replica's HTTP proxy the host's name instead of its address. The proxy then decides what it reaches
    #[arg(long)]
    proxy_resolves: bool,
    /// The events to send, separated by commas. Can be repeated
    #[arg(long, visible_alias = "events", value_name = "EVENT")]
    on: Vec<String>,
    /// json, slack, mattermost, discord, ntfy, teams, pagerduty, or journal for an audit export. Default: the format of
    /// a well-known host, else json
    #[arg(long)]
    format: Option<String>,
    /// Send events about nodes only for those with these labels or facts, such as site=brno. Can be repeated
    #[arg(short, long = "label", visible_alias = "selector", value_name = "KEY=VALUE")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    /// How long a node must be offline before it is reported. Default: 5m
    #[arg(long, value_name = "DURATION", value_parser = palyra_host::duration::parse)]
    offline_after: Option<Duration>,
    /// The interval of the sign of life (cluster.alive), or `off`. Default: 24h
    #[arg(long, value_name = "DURATION", value_parser = parse_time)]
    alive_every: Option<Duration>,
    /// The address at which readers open the console, for the links in messages. Default: a replica's address
    #[arg(long, value_name = "URL")]
    console_url: Option<String>,
    /// A private address or range, such as 10.1.0.0/16, that the URL's host may have. Can be repeated
    #[arg(long, value_name = "RANGE", value_delimiter = ',')]
    allow_private: Vec<String>,
    /// Allow a URL on localhost, for a receiver that runs on each replica's machine
    #[arg(long)]
    loopback: bool,
    /// A PEM file with an extra certificate to trust: a private CA, or the receiver's self-signed certificate
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// A file with the signing secret (whsec_...), or - for standard input. Default: generate one, and show it once
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Overwrite the settings of a receiver with this name. It keeps its URL, with its format, and its secret unless
    /// you give new ones
    #[arg(long)]
    replace: bool,
    /// Check the options and show the result, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// The first row of an audit export: oldest (the oldest row that the journal still has) or now. Default: oldest
    #[arg(long, value_name = "WHERE")]
    start: Option<String>,
    #[command(flatten, next_help_heading = "An audit export with --url s3://BUCKET/PREFIX")]
    s3: S3Options,
}

/// Parses a duration that may be zero, which `off` and `never` also mean.
pub(super) fn parse_time(text: &str) -> std::result::Result<Duration, String> {
    match text.trim().to_lowercase().as_str() {
        "0" | "off" | "never" => Ok(Duration::ZERO),
        _ => palyra_host::duration::parse(text),
    }
}

fn read(path: &Path) -> Result<String> {
    text::read_argument(path, text::MAX).map_err(|error| Failure::file("read", path, &error))
}

/// Reads a URL or a secret; empty without a path. Refuses an empty file, which would mean "keep" or "generate".
pub(super) fn read_secret(path: Option<&Path>) -> Result<String> {
    let Some(path) = path else {
        return Ok(String::new());
    };
    crate::shared::preflight::forbid_core_dumps();
    let text = read(path)?;
    if text.trim().is_empty() {
        let source = match path.to_str() {
            Some("-") => "standard input".to_owned(),
            _ => path.display().to_string(),
        };
        return Err(Failure::usage(
            format!("{source} is empty"),
            "put the value there, on one line",
        ));
    }
    Ok(text)
}

fn header_file(header: &str) -> Option<&Path> {
    header.strip_prefix('@').map(Path::new)
}

fn read_headers(given: &[String]) -> Result<String> {
    let read = |header: &String| match header_file(header) {
        None if header.trim().is_empty() => Err(Failure::usage("--header is empty", "give NAME: VALUE")),
        None => Ok(header.clone() + "\n"),
        file => Ok(read_secret(file)? + "\n"),
    };
    given.iter().map(read).collect()
}

/// Reads only the certificates of a PEM file, because it may also contain the server's private key.
fn read_ca(path: &Path) -> Result<String> {
    let found = layout::certificates_from_pem(&read(path)?).filter(|found| !found.is_empty());
    let message = format!("{} contains no certificate in PEM", path.display());
    let found = found.ok_or_else(|| Failure::usage(message, "give the CA's certificate to --ca"))?;
    Ok(layout::certificates_to_pem(&found))
}

/// Replaces the API's field at the start of a refusal with the option that sets it.
fn with_option(mut error: palyra_client::Error) -> palyra_client::Error {
    if let ("E1014", Some((field, cause))) = (error.code.as_str(), error.message.split_once(": ")) {
        let option = match field {
            "events" => "on",
            "selector" => "label",
            "secret" => "secret-file",
            "headers" => "header",
            "routing_key" => "routing-key-file",
            "s3_secret_key" => "s3-secret-file",
            field => field.trim_end_matches("_ms"),
        };
        error.message = format!("--{}: {cause}", option.replace('_', "-"));
    }
    error
}

impl Create {
    pub(super) async fn run(self, global: &Global, client: &Client) -> Result {
        let request = self.request(global.request_id())?;
        features::require_for_receiver(client, &request).await?;
        let is_dry_run = request.dry_run;
        let mut change = client.create_receiver(request).await.map_err(with_option)?;
        let it = change.receiver.clone().unwrap_or_default();
        // Chat services check no signature, so their secret would only be one more thing to keep out of logs.
        if ["slack", "discord", "ntfy", "teams", "pagerduty"]
            .contains(&it.spec.unwrap_or_default().format.as_str())
        {
            change.secret.clear();
        }
        if is_dry_run && global.output.is_table() && change.outcome != "unchanged" {
            change.outcome.insert_str(0, "would be ");
        }
        view::change(global, &change)?;
        if is_dry_run {
            note("this was a dry run: nothing has changed");
        } else if change.outcome == "created" && global.output.is_table() {
            note(&format!("try it: palyra notify test {}", it.name));
        }
        Ok(())
    }

    fn request(self, request_id: String) -> Result<wire::CreateReceiverRequest> {
        let input = Path::new("-");
        let url_file = (self.url_file.as_deref()).or((self.url.as_deref() == Some("-")).then_some(input));
        let files = [
            url_file,
            self.secret_file.as_deref(),
            self.ca.as_deref(),
            self.routing_key_file.as_deref(),
        ];
        let files = files
            .into_iter()
            .chain(self.headers.iter().map(|it| header_file(it)));
        if files.filter(|file| *file == Some(input)).count() > 1 {
            let cause = "only one option can read standard input";
            return Err(Failure::usage(cause, "put the other value into a file"));
        }
        // An unset shell variable must not keep the old URL, or subscribe to the default events, without a word.
        let is_blank = |text: &String| text.trim_matches([' ', ',']).is_empty();
        if self.url.iter().chain(&self.on).any(is_blank) {
            let cause = "--url or --on is empty";
            return Err(Failure::usage(cause, "give a value, or leave the option out"));
        }
        if self
            .url
            .as_deref()
            .is_some_and(|url| url != "-" && Path::new(url).is_file())
        {
            let cause = "--url names a file";
            return Err(Failure::usage(cause, "give the file to --url-file"));
        }
        let url = match url_file {
            Some(_) => read_secret(url_file)?,
            None => self.url.clone().unwrap_or_default(),
        };
        // The cluster refuses S3 options for another URL. Variables that are set for other programs are not sent.
        let is_bucket = s3::is_bucket(&url) || self.s3.is_typed();
        let store = self.s3.read(is_bucket, |name| std::env::var(name).ok())?;
        let spec = wire::ReceiverSpec {
            start: self.start.unwrap_or_default(),
            s3_endpoint: store.endpoint,
            s3_region: store.region,
            s3_virtual_host: store.virtual_host,
            format: self.format.unwrap_or_default(),
            events: self.on,
            selector: selector(&self.labels),
            offline_after_ms: self.offline_after.map(millis),
            alive_every_ms: self.alive_every.map(millis),
            console_url: self.console_url.unwrap_or_default(),
            allow_private: self.allow_private,
            loopback: self.loopback,
            proxy_resolves: self.proxy_resolves,
            ca: self.ca.as_deref().map(read_ca).transpose()?.unwrap_or_default(),
        };
        Ok(wire::CreateReceiverRequest {
            request_id,
            name: self.name,
            spec: Some(spec),
            url,
            secret: read_secret(self.secret_file.as_deref())?,
            headers: read_headers(&self.headers)?,
            routing_key: read_secret(self.routing_key_file.as_deref())?,
            replace: self.replace,
            dry_run: self.dry_run,
            s3_access_key: store.access_key,
            s3_secret_key: store.secret_key,
            s3_session_token: store.session_token,
        })
    }
}
