//! `palyra operator` and `palyra whoami`: manage the people who may use the cluster.

pub(crate) mod certificates;
mod forget;
mod set;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use palyra_client::context::write_private;
use palyra_client::{Class, Client, fill_random, wall_ms};
use palyra_pki::{Credential, KeyPair, TrustBundle, TrustDomain};
use palyra_proto::access::v1::{
    AddOperatorRequest, AddOperatorResponse, ListOperatorsRequest, OperatorInfo, RemoveOperatorRequest,
    RestoreOperatorRequest, WhoAmIResponse,
};
use palyra_proto::common::v1::WriteInfo;
use serde::Serialize;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Out, Record, Source, confirm, interactive, note, view};
use crate::shared::session::{ClusterNames, Session};
use crate::shared::teams;
use crate::shared::watch::watch;

/// The subcommands of `palyra operator`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List operators
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra operator ls -o wide\n  palyra operator ls -w"
    )]
    Ls {
        /// Keep running and print each change, until interrupted
        #[arg(short, long)]
        watch: bool,
    },
    /// Add an operator and write a credential file for them. The private key is generated on this machine
    #[command(
        after_help = "Example:\n  palyra operator add anna --role operator --out anna.json\n  \
                            palyra operator add omar --role operator --team north --work-only\n\n\
                            On Anna's machine: palyra context add prod --credential anna.json"
    )]
    Add(Add),
    /// Change the teams of an operator, or limit them to work. The work that they may no longer do stops
    #[command(after_help = "Example:\n  palyra operator set anna --team north,east\n  \
        palyra operator set anna --all-teams --work-only")]
    Set(set::Set),
    /// Show one operator and its certificates
    #[command(
        visible_aliases = ["get", "show"],
        after_help = "Example:\n  palyra operator describe anna"
    )]
    Describe {
        /// The operator's name
        name: String,
    },
    /// Renew this context's certificate. Copies of the old credential stop working. Renewal also happens automatically
    /// in the last third of the lifetime, unless the credential was imported from a file
    #[command(after_help = "Example:\n  palyra operator renew\n  palyra operator renew --ttl 90d")]
    Renew(certificates::Renew),
    /// Revoke an operator's certificate, and cancel the work started with it or with the certificates it replaced
    #[command(
        after_help = "Example:\n  palyra operator revoke-certificate 0f3a9c1e77 --reason \"laptop stolen\""
    )]
    RevokeCertificate(certificates::Revoke),
    /// Remove an operator, revoke their credentials, cancel their remaining work and delete their memory items
    #[command(after_help = "Example:\n  palyra operator remove anna --reason \"left the team\"")]
    Remove {
        /// The operator's name
        name: String,
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        /// Do not ask before deleting their memory items. Without a terminal, the command never asks
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete the records of single sign-on (SSO) users who were removed, to free capacity. They still cannot sign in
    #[command(
        after_help = "Example:\n  palyra operator forget anna_example.com\n  palyra operator forget --removed"
    )]
    Forget(forget::Forget),
    /// Allow a single sign-on (SSO) user who was removed to sign in again
    #[command(after_help = "Example:\n  palyra operator restore anna_example.com")]
    Restore {
        /// The operator's name
        name: String,
        /// The reason, recorded in the journal
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
}

/// An operator's role.
#[derive(Debug, Clone, Copy, ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Role {
    /// Full access
    Admin,
    /// Can pair machines, start work and revoke devices
    Operator,
    /// Read-only access
    Viewer,
}

/// The options of `palyra operator add`.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The operator's name. It may contain a-z, 0-9, '.', '-' and '_'
    name: String,
    /// The operator's role
    #[arg(long, value_enum)]
    role: Role,
    #[command(flatten)]
    restriction: teams::Restriction,
    /// The credential file to write. Default: NAME.json
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// The first certificate's lifetime, at most one year. The operator can renew it. Default: 30d
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    ttl: Option<std::time::Duration>,
    /// Write the cluster's public addresses into the credential, for an operator who cannot reach the replicas' own
    /// ports. That operator needs a CLI of release 0.3 or later
    #[arg(long)]
    public: bool,
}

/// Runs a subcommand of `palyra operator`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let mut session = global.open()?;
    match verb {
        Verb::Ls { watch: true } => {
            let fetch = async |client: Client| operators(&client).await;
            watch(&session.client, global.out(), usize::MAX, fetch).await?;
        }
        Verb::Ls { watch: false } => {
            let (items, source) = operators(&session.client).await?;
            global.out().list(&items, source)?;
        }
        Verb::Describe { name } => certificates::show(global, &session.client, name).await?,
        Verb::Renew(renew) => {
            session.stop_trust_updates().await;
            certificates::renew(global, &session, renew).await?;
            return Ok(());
        }
        Verb::RevokeCertificate(revoke) => certificates::revoke(global, &session.client, revoke).await?,
        Verb::Add(add) => add_operator(global, &session, add).await?,
        Verb::Set(set) => set.run(global, &session.client).await?,
        Verb::Forget(which) => forget::run(global, &session.client, which).await?,
        Verb::Restore { name, reason } => {
            let request = RestoreOperatorRequest {
                request_id: global.request_id(),
                name: name.clone(),
                reason,
            };
            let answer = session.client.restore_operator(request).await?;
            let view = serde_json::json!({ "restored": name });
            global
                .out()
                .one(&view, answer.write.into(), &[("restored", name)])?;
        }
        Verb::Remove { name, reason, yes } => {
            let items = announce_deletion(&session.client, &name, yes).await?;
            let request = RemoveOperatorRequest {
                request_id: global.request_id(),
                name: name.clone(),
                reason,
            };
            let answer = session.client.remove_operator(request).await?;
            crate::shared::stopped::print(
                global.out(),
                ("removed", &name),
                answer.write,
                &answer.stopped,
                answer.stopped_count,
            )?;
            if let Some(items) = items {
                note(&format!("deleted {items}"));
            }
        }
    }
    session.close().await;
    Ok(())
}

/// Warns that removing `operator` deletes their memory items, and asks at a terminal. Returns their count as a phrase.
///
/// Neither a missing terminal nor a failed count stops the removal, because it revokes access.
async fn announce_deletion(client: &Client, operator: &str, yes: bool) -> Result<Option<String>> {
    let scope = format!("operator:{operator}");
    let scopes = client.memory_status().await.unwrap_or_default().scopes;
    let Some(found) = scopes.iter().find(|it| it.name == scope && it.items > 0) else {
        return Ok(None);
    };
    let noun = if found.items == 1 { "item" } else { "items" };
    let items = format!("{} memory {noun} of {operator}", found.items);
    let what = format!("This permanently deletes {items}");
    if interactive() && !yes {
        confirm(&what, &format!("palyra operator remove {operator} --yes"))?;
    } else {
        note(&what);
    }
    Ok(Some(items))
}

async fn operators(client: &Client) -> Result<(Vec<OperatorView>, Source)> {
    let answer = client.list_operators(ListOperatorsRequest::default()).await?;
    let items = answer.operators.into_iter().map(OperatorView::from).collect();
    Ok((items, answer.read.into()))
}

async fn public_addresses(client: &Client) -> Result<Vec<String>> {
    let replicas = client.status().await?.replicas.into_iter();
    let mut addresses = Vec::from_iter(replicas.map(|replica| replica.public_addr));
    addresses.retain(|address| !address.is_empty());
    addresses.sort();
    addresses.dedup();
    if addresses.is_empty() {
        let next = "set listen.public or advertise.public in palyrad.toml and restart the replicas, or omit --public";
        return Err(Failure::usage(
            "--public: no replica advertises a public address",
            next,
        ));
    }
    Ok(addresses)
}

async fn add_operator(global: &Global, session: &Session, add: Add) -> Result {
    let path = (add.out.clone()).unwrap_or_else(|| PathBuf::from(format!("{}.json", add.name)));
    teams::require(&session.client, add.restriction.is_given()).await?;
    let mut cluster = session.cluster_names().await?;
    if add.public {
        cluster.endpoints = public_addresses(&session.client).await?;
    }
    let place = Destination::reserve(&path)?;
    let defect = |what: &dyn std::fmt::Display| {
        Failure::local(
            Class::Internal,
            format!("cannot create a credential: {what}"),
            "palyra version",
        )
    };
    let key = KeyPair::generate(&mut fill_random).map_err(|error| defect(&error))?;
    let csr = key.make_csr().map_err(|error| defect(&error))?;
    let request = AddOperatorRequest {
        request_id: global.request_id(),
        name: add.name.clone(),
        role: add.role.to_string(),
        csr: csr.into(),
        ttl_ms: add.ttl.map_or(0, millis),
        teams: add.restriction.teams.clone(),
        work_only: add.restriction.work_only,
    };
    let name = add.name.clone();
    let look = move |_: &str| {
        // Do not suggest a retry: it would return a certificate for a private key that is lost when this process exits.
        let remove = format!("palyra operator remove {name} --reason \"credential lost\"");
        format!("palyra operator ls; if {name} is listed: {remove}, and add it again")
    };
    let answer = session.client.add_operator(request).await;
    let answer = answer.map_err(|error| Failure::from(error).with_recheck(look))?;
    let credential = credential(cluster, &answer, &key).map_err(|error| {
        // A deduplicated request returns the certificate for the first attempt's key, which is lost.
        let next = format!(
            "palyra operator remove {} --reason \"credential lost\", and add it again",
            add.name
        );
        Failure::local(
            Class::Unknown,
            format!("the operator was added, but its credential is unusable: {error}"),
            next,
        )
    })?;
    let json = credential.to_json().map_err(|error| defect(&error))?;
    write_private(&path, json.as_bytes())?;
    place.keep();
    teams::note_new(&answer.new_teams);
    if add.ttl.is_some() {
        let name = &add.name;
        note(&format!(
            "note: {name} can renew the certificate; `palyra operator remove {name}` ends the access"
        ));
    }
    print_added(global, &add, &path, answer.write)
}

fn print_added(global: &Global, add: &Add, path: &std::path::Path, write: Option<WriteInfo>) -> Result {
    let [limit, work_only] = teams::facts(&add.restriction.teams, add.restriction.work_only);
    let view = Added {
        name: &add.name,
        role: add.role.to_string(),
        credential: path,
    };
    let facts = [
        ("added", add.name.clone()),
        ("role", add.role.to_string()),
        limit,
        work_only,
        (
            "credential",
            format!("{} (secret: hand it over safely)", path.display()),
        ),
        (
            "next",
            format!(
                "on the operator's machine: palyra context add NAME --credential {}",
                path.display()
            ),
        ),
    ];
    global.out().one(&view, write.into(), &facts)
}

/// The credential file, created before the operator is added so that an unwritable path is detected in time.
struct Destination<'a>(Option<&'a std::path::Path>);

impl Destination<'_> {
    fn reserve(path: &std::path::Path) -> Result<Destination<'_>> {
        use palyra_host::files::{Folder, Mode, create_new};
        match create_new(path, Mode::Secret, Folder::Any) {
            Ok(_) => Ok(Destination(Some(path))),
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Err(Failure::local(
                Class::Conflict,
                format!("{} already exists", path.display()),
                "choose another file: --out FILE",
            )),
            Err(error) => Err(Failure::file("write", path, &error)),
        }
    }

    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for Destination<'_> {
    fn drop(&mut self) {
        if let Some(path) = self.0 {
            // Remove our empty placeholder. If that fails, the next attempt reports that the file exists.
            let _ = std::fs::remove_file(path);
        }
    }
}

fn credential(
    cluster: ClusterNames,
    answer: &AddOperatorResponse,
    key: &KeyPair,
) -> std::result::Result<Credential, String> {
    let roots: Vec<Vec<u8>> = answer.roots.iter().map(|root| root.to_vec()).collect();
    let domain = TrustDomain::new(&cluster.trust_domain).map_err(|error| error.to_string())?;
    let trust = TrustBundle::new(&cluster.cluster_id, domain, roots).map_err(|error| error.to_string())?;
    let chain: Vec<Vec<u8>> = answer
        .chain
        .iter()
        .map(|certificate| certificate.to_vec())
        .collect();
    Credential::new(&trust, cluster.endpoints, &chain, key).map_err(|error| error.to_string())
}

#[derive(Serialize)]
struct Added<'a> {
    name: &'a str,
    role: String,
    credential: &'a std::path::Path,
}

view! {
    /// An operator, in the form that the CLI prints.
    #[derive(Debug, Clone, Default, Serialize)]
    struct OperatorView from info: OperatorInfo {
        name: String,
        role: String,
        status: String,
        created_at: Moment = Moment(info.created_at_ms),
        created_by: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        teams: Vec<String>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        work_only: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        company_login: Option<String> = info.company.map(|person| person.login),
    }
}

impl Record for OperatorView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        column("ROLE").cell(|row, _| row.role.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("ADDED").cell(|row, now| row.created_at.to_text(now)),
        text("LIMITED TO")
            .if_filled()
            .cell(|row, _| teams::cell(&row.teams, row.work_only)),
        wide("ADDED BY").cell(|row, _| row.created_by.clone()),
        wide("COMPANY LOGIN").cell(|row, _| row.company_login.clone().unwrap_or_default()),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}

#[derive(Serialize)]
struct Identity<'a> {
    #[serde(flatten)]
    operator: OperatorView,
    cluster_id: String,
    context: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<crate::nouns::token::TokenView>,
    certificate_not_after: Moment,
}

/// Prints the identity that the cluster sees for this context's credential.
pub(crate) async fn whoami(global: &Global) -> Result {
    let session = global.open()?;
    let answer = session.client.whoami().await?;
    print_identity(
        global.out(),
        &session.name,
        answer,
        crate::shared::bearer::from_environment().is_some(),
    )?;
    session.close().await;
    Ok(())
}

pub(crate) fn print_identity(
    out: Out,
    context: &str,
    answer: WhoAmIResponse,
    from_environment: bool,
) -> Result {
    let ends = Moment(answer.certificate_not_after_ms).to_text(wall_ms());
    let shown = match &answer.token {
        Some(token) if !from_environment => ("token", format!("{}; expires {ends}", token.name)),
        Some(token) => (
            "token",
            format!("{}, from PALYRA_TOKEN; expires {ends}", token.name),
        ),
        None => ("certificate", format!("expires {ends}")),
    };
    let identity = Identity {
        token: answer.token.map(Into::into),
        operator: answer.operator.map(OperatorView::from).unwrap_or_default(),
        cluster_id: answer.cluster_id,
        context,
        certificate_not_after: Moment(answer.certificate_not_after_ms),
    };
    let [limit, work_only] = teams::facts(&identity.operator.teams, identity.operator.work_only);
    let facts = [
        ("operator", identity.operator.name.clone()),
        ("role", identity.operator.role.clone()),
        limit,
        work_only,
        ("cluster", identity.cluster_id.clone()),
        ("context", context.to_owned()),
        shown,
    ];
    out.one(&identity, Source::from(answer.read), &facts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check;

    #[test]
    fn operator_list_fits_an_80_column_terminal() {
        let operator = |name: &str, role: &str| {
            OperatorView::from(OperatorInfo {
                name: name.to_owned(),
                role: role.to_owned(),
                status: "active".to_owned(),
                created_at_ms: 1,
                ..OperatorInfo::default()
            })
        };
        check::list(
            &[
                operator("anna-from-the-north", "operator"),
                operator("ci", "viewer"),
            ],
            3_599_000,
        );
    }
}
