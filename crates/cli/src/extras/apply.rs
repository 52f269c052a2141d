//! `palyra apply`, `palyra diff` and `palyra export`: the cluster's configuration as TOML or YAML files.
//!
//! The cluster makes the plan and applies it in one log entry. This module only reads files into objects, maps the
//! cluster's problems back to file and line, and prints. An apply sends the digest of the plan that it has shown, so it
//! never does anything else.

mod files;
mod format;
mod print;
mod read;
mod report;
mod tree;
mod wire;
mod write;
mod yaml;

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::NonEmptyStringValueParser as NonEmpty;
use palyra_client::{Class, Client, new_ulid};
use palyra_host::files::{Folder, Mode, make_dir, replace};
use palyra_proto::config::v1::object::Spec;
use palyra_proto::config::v1::{
    ApplyConfigRequest, ApplyConfigResponse, Change, ExportConfigRequest, Object,
};
use palyra_proto::notify::v1::CreateReceiverRequest;

use self::files::{Files, Origin, Problem, title};
use crate::nouns::deployment;
use crate::shared::endings;
use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::{Format, Out, confirm, note, pretty};

/// The options of `palyra diff`, which `palyra apply` has too.
#[derive(Debug, Args)]
pub(crate) struct Input {
    /// A TOML, YAML or JSON file, a directory of TOML and YAML files, or - for standard input. Can be repeated
    #[arg(short, long = "file", value_name = "FILE|DIR", required = true, num_args = 1..)]
    files: Vec<PathBuf>,
    /// The configuration set, which remembers the objects that it creates. Default: `set` in the files, or default
    #[arg(long, value_name = "NAME", value_parser = NonEmpty::new())]
    set: Option<String>,
    /// Also remove the objects that this set created and that the files no longer have
    #[arg(long)]
    prune: bool,
    /// Skip the labels and schedules of nodes that the cluster does not have
    #[arg(long)]
    skip_missing_nodes: bool,
    /// Accept objects that another set created. No set prunes them afterwards
    #[arg(long)]
    adopt: bool,
}

/// The options of `palyra apply`.
#[derive(Debug, Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    input: Input,
    /// Show the changes without making them
    #[arg(long)]
    dry_run: bool,
    /// Only check the syntax, keys and forms of values, without a cluster. With -o toml, yaml or json: print the result
    #[arg(long, conflicts_with_all = ["dry_run", "prune", "skip_missing_nodes", "adopt", "secrets_dir"])]
    offline: bool,
    /// Remove objects without asking
    #[arg(short, long)]
    yes: bool,
    /// Write new enrolment keys and signing secrets to files in this directory, instead of printing them
    #[arg(long, value_name = "DIR")]
    secrets_dir: Option<PathBuf>,
    /// Wait for the deployments in the files, and exit as `palyra deployment wait` does
    #[arg(long, conflicts_with_all = ["dry_run", "offline"])]
    wait: bool,
}

/// The options of `palyra export`.
#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Export only these kinds, such as schedules or budgets. Default: all
    #[arg(value_name = "KIND", value_delimiter = ',', value_parser = parse_kind)]
    kinds: Vec<String>,
    /// Write to this file instead of standard output. Its extension selects the format: .toml, .yaml or .json
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Replace the file if it exists
    #[arg(long, requires = "file")]
    overwrite: bool,
    /// Export only the objects that this configuration set created
    #[arg(long, value_name = "NAME", value_parser = NonEmpty::new())]
    set: Option<String>,
    /// Print the JSON Schema of the files, for editors. Needs no cluster
    #[arg(long, conflicts_with_all = ["kinds", "set"])]
    schema: bool,
}

fn parse_kind(text: &str) -> std::result::Result<String, String> {
    let kind = format::kind(&read::spelling(text.trim())).map(|kind| kind.wire.to_owned());
    let keys = Vec::from_iter(format::KINDS.iter().map(|kind| kind.key));
    kind.ok_or_else(|| format!("the kinds are {}", keys.join(", ")))
}

impl Input {
    fn read(&self) -> Result<Files> {
        let files = Files::read(&self.files, self.set.as_deref())?;
        if self.prune && files.set.is_empty() && files.problems.is_empty() {
            return Err(Failure::usage(
                "--prune needs the name of the set, so that it cannot remove what other files created",
                "write set = \"NAME\" in a file, or add --set NAME; files without a name use the set `default`",
            ));
        }
        Ok(files)
    }

    fn request(&self, files: &Files) -> ApplyConfigRequest {
        ApplyConfigRequest {
            request_id: new_ulid(),
            set: files.set.clone(),
            objects: files.objects.clone(),
            prune: self.prune && files.problems.is_empty(),
            dry_run: true,
            skip_missing_nodes: self.skip_missing_nodes,
            adopt: self.adopt,
            ..ApplyConfigRequest::default()
        }
    }

    /// Reads the files. If they have mistakes, fails with those and with what the cluster finds in the other objects.
    async fn load(&self, global: &Global) -> Result<Files> {
        if global.output == Format::Name {
            return Err(Failure::usage("a plan cannot be printed as names", "use -o json"));
        }
        let mut files = self.read()?;
        if files.problems.is_empty() {
            return Ok(files);
        }
        let mut answer = ApplyConfigResponse::default();
        // The mistakes must be shown even if the cluster cannot be asked.
        if let (false, Ok(session)) = (files.has_gaps, global.open()) {
            answer = (self.dry_run(&session.client, &files).await).unwrap_or_default();
        }
        Err(refusal(global.out(), &mut files, answer))
    }

    /// Asks for the plan. A new receiver whose secrets are missing is planned with stand-ins. That plan is never
    /// applied, because the stand-ins are not in `files`, and [`require_secrets`] refuses it.
    async fn dry_run(&self, client: &Client, files: &Files) -> Result<ApplyConfigResponse> {
        let mut request = self.request(files);
        for object in &request.objects {
            let names_teams = match &object.spec {
                Some(Spec::EnrolmentKey(it)) => !it.team.is_empty(),
                Some(Spec::Schedule(it)) => it.rollout.as_ref().is_some_and(|it| !it.teams.is_empty()),
                _ => false,
            };
            crate::shared::teams::require(client, names_teams).await?;
            if let Some(Spec::Receiver(receiver)) = &object.spec {
                crate::shared::features::require_for_receiver(client, receiver).await?;
            } else if let Some(Spec::ApprovalPolicy(policy)) = &object.spec {
                crate::shared::features::require_for_approvals(client, policy).await?;
            } else if let Some(Spec::Deployment(_)) = &object.spec {
                crate::shared::features::require(client, palyra_types::Feature::Deployments, "a deployment")
                    .await?;
            }
        }
        if files.origins.iter().any(|origin| !origin.missing.is_empty()) {
            let known = client.list_receivers(Default::default()).await?.receivers;
            for (object, origin) in request.objects.iter_mut().zip(&files.origins) {
                if let Some(Spec::Receiver(receiver)) = &mut object.spec
                    && !known
                        .iter()
                        .any(|it| it.name.eq_ignore_ascii_case(&receiver.name))
                {
                    add_stand_ins(receiver, origin);
                }
            }
        }
        let mut answer = client.apply_config(request).await?;
        for change in answer.changes.iter_mut().filter(|it| it.action == "create") {
            let lacks_url = |origin: &Origin| origin.missing.iter().any(|it| it.field.key == "url");
            if files.origin(change.index).is_some_and(lacks_url) {
                // The address is that of the stand-in.
                change.hidden.clear();
            }
        }
        Ok(answer)
    }
}

fn add_stand_ins(receiver: &mut CreateReceiverRequest, origin: &Origin) {
    let lacks = |key: &str| origin.missing.iter().any(|it| it.field.key == key);
    let keys = [
        ("s3_access_key", &mut receiver.s3_access_key),
        ("s3_secret_key", &mut receiver.s3_secret_key),
    ];
    for (_, value) in keys.into_iter().filter(|(key, _)| lacks(key)) {
        "unset".clone_into(value);
    }
    if lacks("url") {
        let url = match &receiver.spec {
            _ if !receiver.s3_secret_key.is_empty() => "s3://unset/unset",
            Some(spec) if spec.loopback => "https://localhost/unset",
            _ => "https://unset.invalid/unset",
        };
        url.clone_into(&mut receiver.url);
    }
}

/// Prints the mistakes in the files together with the cluster's problems.
fn refusal(out: Out, files: &mut Files, answer: ApplyConfigResponse) -> Failure {
    let mut all = std::mem::take(&mut files.problems);
    let mut exit = (!all.is_empty()).then_some(Class::Invalid.exit_code());
    for found in answer.problems {
        let (origin, error) = (files.origin(found.index), found.error.unwrap_or_default());
        // The cluster did not get the values that could not be read.
        if origin.is_some_and(|origin| origin.has_mistakes) {
            continue;
        }
        exit.get_or_insert(Class::parse(&error.class).exit_code());
        let field = origin.and_then(|origin| {
            let is_quoted = |(key, _): &&(&str, usize)| error.message.contains(&format!("`{key}`"));
            (origin.lines.get(found.field.as_str())).or_else(|| origin.lines.values().find(is_quoted))
        });
        // The cluster names the field of its message, which may differ from the key in the file.
        let mut message = match (field, error.message.strip_prefix(&format!("{}: ", found.field))) {
            (Some((key, _)), Some(cause)) => format!("`{key}`: {cause}"),
            _ => error.message,
        };
        if let Some(first) = files.origin(found.other_index) {
            message += &format!("; see {}:{}", first.file, first.line);
        }
        all.push(Problem {
            file: origin.map(|origin| origin.file.clone()).unwrap_or_default(),
            line: (field.map(|(_, line)| *line).or(origin.map(|origin| origin.line))).unwrap_or(0),
            object: origin.map_or_else(|| title(&found.kind, &found.name), |origin| origin.title.clone()),
            code: error.code,
            message,
            next: error.next,
        });
    }
    report::problems(out, all, exit.unwrap_or(Class::Invalid.exit_code()))
}

fn show(out: Out, files: &Files, plan: &ApplyConfigResponse) -> Result {
    if out.format.is_table() {
        out.write(&report::plan(files, plan, out.style.color)?)?;
    }
    report::warnings(files, plan);
    Ok(())
}

pub(crate) async fn diff(global: &Global, mut input: Input) -> Result {
    let (out, mut files) = (global.out(), input.load(global).await?);
    // Without the name of a set, only settings are compared, so that an export of several sets shows no drift.
    let ignores_sets = files.set.is_empty() && !input.adopt;
    input.adopt |= ignores_sets;
    let session = global.open()?;
    let mut plan = input.dry_run(&session.client, &files).await?;
    session.close().await;
    // The cluster also returns the changes if its problems would stop only an apply, as a role that is too low does.
    if plan.changes.is_empty() && !plan.problems.is_empty() {
        return Err(refusal(out, &mut files, plan));
    }
    for change in plan.changes.iter_mut().filter(|_| ignores_sets) {
        change.warnings.retain(|text| !text.contains(" leaves the set "));
        if change.action == "release" {
            "unchanged".clone_into(&mut change.action);
        }
    }
    let shown = show(out, &files, &plan)
        .and_then(|()| out.plain(&report::view(&files, &plan)?, &report::summary(&plan, false)));
    match shown {
        // A closed pipe counts as success, but must not hide the drift.
        Ok(()) | Err(Failure::Silent(0)) if plan.changes.iter().any(report::writes) => {
            Err(Failure::Silent(PROBLEMS))
        }
        other => other,
    }
}

pub(crate) async fn apply(global: &Global, it: Apply) -> Result {
    let out = global.out();
    if it.offline {
        return check(out, it.input.read()?);
    }
    let mut files = it.input.load(global).await?;
    let session = global.open()?;
    let plan = it.input.dry_run(&session.client, &files).await?;
    if !plan.problems.is_empty() {
        return Err(refusal(out, &mut files, plan));
    }
    if !it.dry_run {
        require_secrets(out, &files, &plan)?;
    }
    match show(out, &files, &plan) {
        // Exiting with 0 here would claim that the changes were made.
        Err(Failure::Silent(0)) => {}
        other => other?,
    }
    if it.dry_run || !plan.changes.iter().any(report::writes) {
        if !it.dry_run {
            endings::confirm_state(&session.client).await?;
        }
        session.close().await;
        out.plain(&report::view(&files, &plan)?, &report::summary(&plan, false))?;
        return it.await_deployments(global, &plan).await;
    }
    let removed = plan.changes.iter().filter(|change| change.action == "remove");
    let removed = Vec::from_iter(removed.map(|change| title(&change.kind, &change.name)));
    if !removed.is_empty() && !out.format.is_table() {
        note(&format!("to remove: {}", removed.join(", ")));
    }
    if !removed.is_empty() && !it.yes {
        let noun = if removed.len() == 1 { "object" } else { "objects" };
        let what = format!("--prune removes {} {noun} of the set {}", removed.len(), plan.set);
        confirm(&what, "palyra apply -f FILE --prune --yes")?;
    }
    if let Some(dir) = &it.secrets_dir {
        prepare(dir, &plan)?;
    }
    let request = ApplyConfigRequest {
        request_id: global.request_id(),
        dry_run: false,
        expected_digest: plan.digest,
        ..it.input.request(&files)
    };
    let answer = session.client.apply_config(request).await;
    let mut answer =
        answer.map_err(|error| Failure::from(error).with_recheck(|_| "palyra diff -f FILE".to_owned()))?;
    session.close().await;
    if !answer.problems.is_empty() {
        return Err(refusal(out, &mut files, answer));
    }
    let secrets = answer
        .changes
        .iter_mut()
        .map(|change| deliver(it.secrets_dir.as_deref(), change));
    let text = String::from_iter(secrets) + &report::summary(&answer, true);
    out.plain(&report::view(&files, &answer)?, &text)?;
    it.await_deployments(global, &answer).await
}

impl Apply {
    /// With `--wait`, follows each deployment in the files, also an unchanged one. Fails as the first that fails.
    async fn await_deployments(&self, global: &Global, plan: &ApplyConfigResponse) -> Result {
        let is_declared = |it: &&Change| {
            self.wait && it.kind == "deployment" && it.index.is_some() && it.action != "skipped"
        };
        let (deadline, mut failure) = (global.timeout.map(|it| tokio::time::Instant::now() + it), None);
        for change in plan.changes.iter().filter(is_declared) {
            let session = global.open()?;
            let revision = Some(change.revision).filter(|it| *it > 0);
            let (answer, code) =
                deployment::wait::follow(&session.client, (&change.name, revision), deadline).await?;
            session.close().await;
            failure = failure.or(Some(code).filter(|code| *code != 0));
            if global.out().format.is_table() {
                // A closed pipe must not hide a failure.
                drop(deployment::view::outcome(global.out(), &answer, code));
            }
        }
        failure.map_or(Ok(()), |code| Err(Failure::Silent(code)))
    }
}

/// Refuses to create an object whose file refers to a secret that is missing.
fn require_secrets(out: Out, files: &Files, plan: &ApplyConfigResponse) -> Result {
    let (mut all, created) = (Vec::new(), plan.changes.iter().filter(|it| it.action == "create"));
    for origin in created.filter_map(|change| files.origin(change.index)) {
        for it in &origin.missing {
            all.push(Problem {
                next: "supply the secret there, and apply again; it is needed to create the object"
                    .to_owned(),
                ..origin.problem(it.line, format!("`{}`: {}", it.field.key, it.cause))
            });
        }
    }
    if all.is_empty() {
        return Ok(());
    }
    Err(report::problems(out, all, Class::Invalid.exit_code()))
}

/// The file for the secret that the cluster generates when it makes this change, if it can have one.
fn secret_file(dir: &Path, change: &Change) -> Option<PathBuf> {
    let extension = match (change.action.as_str(), change.kind.as_str()) {
        ("create", "enrolment_key") => "key",
        ("create", "receiver") => "secret",
        _ => return None,
    };
    Some(dir.join(format!("{}.{extension}", change.name.replace(['/', '\\'], "_"))))
}

/// Checks that the new secrets can be saved, because the cluster returns each only once.
fn prepare(dir: &Path, plan: &ApplyConfigResponse) -> Result {
    for path in plan.changes.iter().filter_map(|change| secret_file(dir, change)) {
        make_dir(dir, 0o700, Folder::Any)
            .and_then(|()| palyra_host::files::create_new(&path, Mode::Secret, Folder::Any))
            .and_then(|_| std::fs::remove_file(&path))
            .map_err(|error| {
                let message = format!("cannot create {}: {error}; nothing was changed", path.display());
                Failure::local(
                    Class::Precondition,
                    message,
                    "choose another --secrets-dir, or remove that file",
                )
            })?;
    }
    Ok(())
}

/// Moves a new secret from the change to its file, and returns the line to print. Prints the secret if it has no file.
fn deliver(dir: Option<&Path>, change: &mut Change) -> String {
    // Chat services check no signature, so their secret would only be one more thing to keep out of logs.
    if let Some(Spec::Receiver(it)) = change.after.as_ref().and_then(|after| after.spec.as_ref())
        && (it.spec.iter()).any(|spec| ["slack", "discord", "ntfy"].contains(&spec.format.as_str()))
    {
        change.created_secret.clear();
    }
    let (name, path) = (
        title(&change.kind, &change.name),
        dir.and_then(|dir| secret_file(dir, change)),
    );
    let secret = (change.created_key.as_mut()).map_or(&mut change.created_secret, |key| &mut key.text);
    if secret.is_empty() {
        return String::new();
    }
    if let Some(path) = path {
        match replace(&path, format!("{secret}\n").as_bytes(), Mode::Secret, Folder::Any) {
            Ok(()) => {
                secret.clear();
                return format!("{name}: the secret is in {}\n", path.display());
            }
            Err(error) => note(&format!("warning: cannot write {}: {error}", path.display())),
        }
    }
    format!("{name}: save this secret, which is shown only once: {secret}\n")
}

/// Runs `palyra apply -f FILE --offline`.
fn check(out: Out, files: Files) -> Result {
    if !files.problems.is_empty() {
        return Err(report::problems(out, files.problems, Class::Invalid.exit_code()));
    }
    if out.format.is_table() {
        let count = files.objects.len();
        note(
            "only the form was checked; `palyra apply -f FILE --dry-run` also checks rules, names and limits",
        );
        return out.write(&format!("no mistakes found; objects: {count}\n"));
    }
    out.write(&render(out.format, &files.set, &files.objects)?)
}

fn render(format: Format, set: &str, objects: &[Object]) -> Result<String> {
    let mut all = Vec::new();
    for object in objects {
        all.push(write::object(object)?.ok_or_else(|| {
            let message = "the cluster has a kind of object that this program does not know";
            Failure::local(
                Class::Unsupported,
                message,
                "use the `palyra` of the cluster's release",
            )
        })?);
    }
    let document = write::document(set, all);
    let text = match format {
        Format::Json | Format::Jsonl => pretty(&document)?,
        Format::Yaml => print::yaml("", &document),
        _ => print::toml(&[], &document),
    };
    Ok(text.trim_start().to_owned())
}

pub(crate) async fn export(global: &Global, it: Export) -> Result {
    let path = it.file.filter(|path| path != Path::new("-"));
    if let Some(path) = path.as_deref().filter(|path| path.is_file() && !it.overwrite) {
        let message = format!("{} already exists", path.display());
        let next = "choose another --file, or use --overwrite to replace the file";
        return Err(Failure::local(Class::Conflict, message, next));
    }
    let extension = path.as_deref().and_then(Path::extension).unwrap_or_default();
    let format = match extension.to_ascii_lowercase().to_str() {
        Some("toml") => Format::Toml,
        Some("yaml" | "yml") => Format::Yaml,
        Some("json") => Format::Json,
        _ => global.output,
    };
    let text = if it.schema {
        pretty(&write::schema())?
    } else {
        let (session, set) = (global.open()?, it.set.unwrap_or_default());
        let request = ExportConfigRequest {
            kinds: it.kinds,
            set: set.clone(),
            read: None,
        };
        let answer = session.client.export_config(request).await?;
        session.close().await;
        answer.notes.iter().for_each(|text| note(text));
        if answer.objects.is_empty() {
            note("there is nothing to export");
        } else if path.is_some() {
            note(
                "an object made by hand stays when you delete it from this file; \
                 --prune removes only what apply has created",
            );
        }
        render(format, &set, &answer.objects)?
    };
    let Some(path) = path else {
        return global.out().write(&text);
    };
    replace(&path, text.as_bytes(), Mode::Umask(0o666), Folder::Any)
        .map_err(|error| Failure::file("write", &path, &error))
}
