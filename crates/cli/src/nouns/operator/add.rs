//! `palyra operator add`: adds a person with a credential file, or a service without one.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use palyra_client::context::write_private;
use palyra_client::{Class, Client, fill_random};
use palyra_pki::{Credential, KeyPair, TrustBundle, TrustDomain};
use palyra_proto::access::v1::{AddOperatorRequest, AddOperatorResponse, OperatorInfo};
use serde::Serialize;

use super::terms::{self, Terms};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::session::{ClusterNames, Session};
use crate::shared::{rights, teams};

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
    /// The operator's role. Default with --allow: the lowest role that has those rights
    #[arg(long, value_enum, ignore_case = true, required_unless_present = "allow")]
    role: Option<Role>,
    #[command(flatten)]
    terms: Terms,
    /// Add an operator that is not a person and has no credential, to own deployments, schedules and receivers
    #[arg(long, conflicts_with_all = ["out", "ttl", "public"])]
    service: bool,
    #[command(flatten)]
    restriction: teams::Restriction,
    /// The credential file to write. Default: NAME.json
    #[arg(long, value_name = "FILE", conflicts_with = "issuer")]
    out: Option<PathBuf>,
    /// The first certificate's lifetime, at most one year. The operator can renew it, so see --expires. Default: 30d
    #[arg(long, value_parser = parse_limit, value_name = "DURATION", conflicts_with = "issuer")]
    ttl: Option<std::time::Duration>,
    /// Write the cluster's public addresses into the credential, for an operator who cannot reach the replicas' own
    /// ports. That operator needs a CLI of release 0.3 or later
    #[arg(long, conflicts_with = "issuer")]
    public: bool,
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

/// Runs `palyra operator add`.
pub(super) async fn run(global: &Global, session: &Session, add: Add) -> Result {
    let request = AddOperatorRequest {
        request_id: global.request_id(),
        name: add.name.clone(),
        role: add.role.map(|role| role.to_string()).unwrap_or_default(),
        ttl_ms: add.ttl.map_or(0, millis),
        teams: add.restriction.teams.clone(),
        work_only: add.restriction.work_only,
        allow: add.terms.rights.allow.clone(),
        expires_at_ms: add.terms.expires.map_or(0, |moment| moment.0),
        service: add.service,
        pipeline: add.terms.pipeline(None)?,
        ..AddOperatorRequest::default()
    };
    teams::require(&session.client, add.restriction.is_given()).await?;
    rights::require(&session.client, add.service, "--service").await?;
    add.terms.require(&session.client).await?;
    if request.service || request.pipeline.is_some() {
        return add_service(global, &session.client, request).await;
    }
    add_person(global, session, add, request).await
}

async fn add_service(global: &Global, client: &Client, request: AddOperatorRequest) -> Result {
    let answer = client.add_operator(request).await?;
    teams::note_new(&answer.new_teams);
    let added = answer.operator.unwrap_or_default();
    let name = &added.name;
    let next = match added.pipeline {
        Some(_) => format!("in a job: palyra login --operator {name}"),
        None => format!("to give it somebody's automation: palyra operator transfer NAME --to {name}"),
    };
    let mut facts = added_facts(&added);
    facts.push(("next", next));
    global
        .out()
        .one(&super::OperatorView::from(added), answer.write.into(), &facts)
}

async fn add_person(global: &Global, session: &Session, add: Add, mut request: AddOperatorRequest) -> Result {
    let path = (add.out.clone()).unwrap_or_else(|| PathBuf::from(format!("{}.json", add.name)));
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
    request.csr = key.make_csr().map_err(|error| defect(&error))?.into();
    // Earlier releases do not return the new operator.
    let asked = OperatorInfo {
        name: request.name.clone(),
        role: request.role.clone(),
        teams: request.teams.clone(),
        work_only: request.work_only,
        ..OperatorInfo::default()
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
    place.persist();
    teams::note_new(&answer.new_teams);
    if add.ttl.is_some() && add.terms.expires.is_none() {
        let name = &add.name;
        note(&format!(
            "note: {name} can renew the certificate; `palyra operator remove {name}` ends the access"
        ));
    }
    let added = answer.operator.unwrap_or(asked);
    let view = Added {
        name: &added.name,
        role: added.role.clone(),
        credential: &path,
    };
    let path = path.display();
    let mut facts = added_facts(&added);
    facts.push(("credential", format!("{path} (secret: hand it over safely)")));
    facts.push((
        "next",
        format!("on the operator's machine: palyra context add NAME --credential {path}"),
    ));
    global.out().one(&view, answer.write.into(), &facts)
}

fn added_facts(added: &OperatorInfo) -> Vec<(&'static str, String)> {
    let mut facts = vec![("added", added.name.clone()), ("role", added.role.clone())];
    facts.extend(teams::facts(&added.teams, added.work_only));
    facts.extend(terms::facts(added));
    facts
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

    /// Keeps the file, which would otherwise be removed on drop.
    fn persist(mut self) {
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
