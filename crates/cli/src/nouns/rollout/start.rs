//! Starts a rollout: `palyra rollout start` with its preview, and the short form `palyra node invoke -l`.
//!
//! Invariant: a rollout that the user confirmed never runs on more nodes than the preview showed.

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use palyra_client::{Class, Client, Error};
use palyra_proto::rollout::v1::{
    PreviewRolloutRequest, PreviewRolloutResponse, RolloutSpec, StartRolloutRequest,
};
use palyra_state::rollouts;
use palyra_types::labels::Selector;

use super::fields::TableArgs;
use super::follow::{self, Patience};
use super::view;
use crate::shared::failure::{Failure, Result};
use crate::shared::files::{Carry, FileArgs};
use crate::shared::global::Global;
use crate::shared::input::InputArgs;
use crate::shared::output::time::millis;
use crate::shared::output::{clock, confirm, note, table};
use crate::shared::pace::PaceArgs;
use crate::shared::wait::{INTERRUPTED, interrupt};

/// The options of `palyra rollout start`.
#[derive(Debug, Args)]
pub(crate) struct Start {
    /// The capability to run, as listed by `palyra node describe`. Put it first, before --node
    capability: String,
    #[command(flatten)]
    input: InputArgs,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    options: RolloutArgs,
}

/// The targets, pace and confirmation of a rollout, for every verb that starts one.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("targets").required(true).args(["labels", "all", "node"]))]
pub(crate) struct RolloutArgs {
    /// Run on the nodes with these labels or facts. Examples: role=web,site!=brno; fact.os=debian. If repeated, all
    /// selectors must match
    #[arg(short, long = "label", visible_alias = "selector", value_name = "SELECTOR")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    /// Run on all nodes
    #[arg(long)]
    all: bool,
    /// Run on these nodes: names, ids or id prefixes. Takes every word that follows, so put other arguments first
    #[arg(
        long,
        alias = "nodes",
        value_name = "NAME",
        num_args = 1..,
        value_delimiter = ',',
        value_parser = NonEmptyStringValueParser::new(),
        conflicts_with = "follow_selector"
    )]
    node: Vec<String>,
    /// The rollout's name. Default: the capability and a number
    #[arg(long)]
    name: Option<String>,
    /// Show which nodes would be selected, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Exit as soon as the rollout is accepted, without waiting for its results
    #[arg(long)]
    no_wait: bool,
    /// Start without asking for confirmation, and show only the preview's warnings
    #[arg(short, long)]
    yes: bool,
    /// Start nothing and exit with 2 if the preview has a warning, such as a downgrade or an overlapping rollout
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    pace: PaceArgs,
    /// The time zone of --window, such as Europe/Prague or local. Default: UTC
    #[arg(long, requires = "window")]
    zone: Option<String>,
}

impl Start {
    pub(super) async fn run(self, global: &Global, client: &Client) -> Result {
        let work = RolloutSpec {
            capability: self.capability,
            input: self.input.read()?.into(),
            ..RolloutSpec::default()
        };
        let carry = self.files.open().await?;
        self.options.start_with(global, client, work, &carry).await
    }
}

impl RolloutArgs {
    /// The selector and the named nodes that the user has given.
    pub(crate) fn targets(&self) -> (String, &[String]) {
        (selector(&self.labels), &self.node)
    }

    /// These options for exactly the given nodes.
    pub(crate) fn only_on(self, nodes: Vec<String>) -> RolloutArgs {
        RolloutArgs {
            labels: Vec::new(),
            all: false,
            node: nodes,
            ..self
        }
    }

    /// Previews, confirms, starts and follows a rollout. `work` has the capability, the input, and the timeout that
    /// applies without `--timeout`.
    pub(crate) async fn start(self, global: &Global, client: &Client, work: RolloutSpec) -> Result {
        self.start_with(global, client, work, &Carry::default()).await
    }

    async fn start_with(self, global: &Global, client: &Client, work: RolloutSpec, carry: &Carry) -> Result {
        let mut spec = RolloutSpec {
            files: carry.unhashed(),
            selector: selector(&self.labels),
            all: self.all,
            nodes: self.node,
            zone: zone_name(self.zone.unwrap_or_default())?,
            timeout_ms: global.timeout.map_or(work.timeout_ms, millis),
            ..work
        };
        self.pace.fill(&mut spec);
        crate::shared::teams::require(client, !spec.teams.is_empty()).await?;
        check_files(client, &spec, carry, self.dry_run).await?;
        let mut max_targets = 0;
        if self.dry_run || !self.yes {
            check_name(self.name.as_deref().unwrap_or_default())?;
            let request = PreviewRolloutRequest {
                read: None,
                spec: Some(spec.clone()),
            };
            let preview = client.preview_rollout(request).await?;
            let facts = view::preview(&preview);
            if self.dry_run {
                global.out().message(&preview, preview.read.into(), &facts)?;
                return check_strict(client, &preview, self.strict).await;
            }
            note(table::facts(&facts).trim_end());
            check_strict(client, &preview, self.strict).await?;
            let what = format!("{} {}", spec.capability, view::reach(&preview));
            confirm(&what, "the same command")?;
            max_targets = preview.total;
        } else {
            warn(client, &spec, self.strict).await?;
        }
        spec.files = carry.upload(client).await?;
        let request = StartRolloutRequest {
            request_id: global.request_id(),
            name: self.name.unwrap_or_default(),
            spec: Some(spec),
            max_targets,
        };
        let patience = (!self.no_wait).then_some(Patience::Unlimited);
        submit(global, client, request, patience, carry, &TableArgs::default()).await
    }
}

/// Runs `palyra node invoke -l` or `--all`, which neither asks nor waits long for offline nodes.
pub(crate) async fn short_form(
    global: &Global,
    client: &Client,
    mut spec: RolloutSpec,
    (wait, is_strict): (bool, bool),
    carry: &Carry,
    table: &TableArgs,
) -> Result {
    table.check(global.out())?;
    spec.timeout_ms = global.timeout.map_or(0, millis);
    if spec.until_ms == 0 {
        spec.until_ms = palyra_types::limits::ONE_OFF_UNTIL;
    }
    spec.files = carry.unhashed();
    check_files(client, &spec, carry, false).await?;
    warn(client, &spec, is_strict).await?;
    spec.files = carry.upload(client).await?;
    let request = StartRolloutRequest {
        request_id: global.request_id(),
        spec: Some(spec),
        ..StartRolloutRequest::default()
    };
    let done = submit(
        global,
        client,
        request,
        wait.then_some(Patience::OnlineNodes),
        carry,
        table,
    )
    .await;
    done.map_err(super::explain_old_replica)
}

/// Prints the preview's warnings for a rollout that starts without a question.
async fn warn(client: &Client, spec: &RolloutSpec, is_strict: bool) -> Result {
    let request = PreviewRolloutRequest {
        read: None,
        spec: Some(spec.clone()),
    };
    let preview = match client.preview_rollout(request).await {
        Ok(preview) => preview,
        // The start gives the same refusal, unless it repeats a request that was accepted.
        Err(error) if !is_strict && ![Class::Unavailable, Class::Unreachable].contains(&error.class) => {
            return Ok(());
        }
        Err(error) => return Err(super::explain_old_replica(error.into())),
    };
    preview
        .warnings
        .iter()
        .for_each(|text| note(&format!("warning: {text}")));
    check_strict(client, &preview, is_strict).await
}

async fn check_strict(client: &Client, preview: &PreviewRolloutResponse, is_strict: bool) -> Result {
    if is_strict && client.status().await?.feature_level < palyra_types::Feature::OrderedChanges.level() {
        let cause = "--strict needs feature level 6, because older replicas do not give all warnings";
        return Err(Failure::usage(
            cause,
            "upgrade every replica, or leave out --strict",
        ));
    }
    if !is_strict || preview.warnings.is_empty() {
        return Ok(());
    }
    Err(Failure::usage(
        "the preview has warnings, so --strict started nothing",
        "fix their causes, or leave out --strict",
    ))
}

/// Refuses files that no selected node takes or returns, or that the access policy lets none receive, before anything
/// is uploaded. A dry run shows the denials in its preview instead.
async fn check_files(client: &Client, spec: &RolloutSpec, carry: &Carry, is_dry_run: bool) -> Result {
    if carry.is_empty() {
        return Ok(());
    }
    let request = PreviewRolloutRequest {
        read: None,
        spec: Some(spec.clone()),
    };
    let preview = client.preview_rollout(request).await;
    let preview = preview.map_err(|error| super::explain_old_replica(error.into()))?;
    let is_denied = matches!(&preview.groups[..], [only] if only.outcome == "denied");
    if is_denied && !carry.inputs.is_empty() && !spec.follow_selector && !is_dry_run {
        let (capability, total) = (&spec.capability, preview.total);
        let message = format!("the access policy does not let you invoke {capability} on any selected node");
        let next = format!(
            "run `palyra policy explain --capability {capability} --node NODE --targets {total}`, \
             and ask an admin for a rule"
        );
        return Err(Error::new(Class::Denied, "E0220", message).with_next(next).into());
    }
    carry.check_outputs(
        preview.with_outputs > 0 || spec.follow_selector,
        &spec.capability,
        "the selected nodes",
    )
}

/// The text of all given selectors, combined with AND.
pub(crate) fn selector(labels: &[Selector]) -> String {
    let all = labels.iter().cloned().fold(Selector::default(), Selector::and);
    all.to_string()
}

/// Refuses a name that the start would refuse, because the request for a preview does not include the name.
fn check_name(typed: &str) -> Result {
    let name = typed.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    // Everything except the name is valid.
    let start = rollouts::Start {
        name: name.to_lowercase(),
        capability: "echo".to_owned(),
        pace: rollouts::Pace::unlimited(),
        ..rollouts::Start::default()
    };
    start.validate().map_err(|_| {
        Failure::usage(
            format!("the name {typed:?} is invalid"),
            "use up to 63 letters, digits, '.', '_' and '-', and start with a letter or digit",
        )
    })
}

/// Resolves the zone `local` to its IANA name, because a replica does not know this machine's zone.
pub(crate) fn zone_name(typed: String) -> Result<String> {
    if !typed.eq_ignore_ascii_case("local") {
        return Ok(typed);
    }
    let zone = clock::zone_named(&typed).ok();
    let name = zone.and_then(|zone| zone.iana_name().map(str::to_owned));
    name.ok_or_else(|| {
        Failure::usage(
            "this machine's time zone has no name",
            "name a zone: --zone Europe/Prague",
        )
    })
}

/// Starts the rollout, and waits for it unless `patience` is `None`.
async fn submit(
    global: &Global,
    client: &Client,
    request: StartRolloutRequest,
    patience: Option<Patience>,
    carry: &Carry,
    table: &TableArgs,
) -> Result {
    let again = |id: &str| format!("the same command with --request-id {id}, or: palyra rollout ls");
    let request_id = request.request_id.clone();
    let change = tokio::select! {
        change = client.start_rollout(request) => change.map_err(|error| Failure::from(error).with_recheck(again))?,
        () = interrupt() => {
            note(&format!("interrupted; the rollout may have been accepted: {}", again(&request_id)));
            return Err(Failure::Silent(INTERRUPTED));
        }
    };
    let name = change
        .rollout
        .as_ref()
        .map(|it| it.name.clone())
        .unwrap_or_default();
    let Some(patience) = patience else {
        return view::print_change(global.out(), &change, &name);
    };
    note(&format!("started rollout {name}"));
    let id = change
        .rollout
        .as_ref()
        .map(|it| it.id.clone())
        .unwrap_or_default();
    match follow::after_change(global.out(), client, change, &name, patience, table).await {
        // The nodes that have finished have their files, also if others have not.
        Err(Failure::Silent(code)) if code != INTERRUPTED => {
            carry.download_rollout(client, &id, None).await?;
            Err(Failure::Silent(code))
        }
        Ok(()) => carry.download_rollout(client, &id, None).await,
        failed => failed.inspect_err(|_| carry.note_resumption(&format!("palyra rollout results {name}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_accepts_the_same_names_as_the_start() {
        let accepted = ["", " Update-42 ", "My Update"].map(|name| check_name(name).is_ok());
        assert_eq!(accepted, [true, true, false]);
    }
}
