//! `palyra context`: manages the clusters and credentials saved on this machine.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use palyra_client::context::{Adding, ApiSettings, Context, Contexts, read_credential};
use palyra_client::{Class, Client, ConnectOptions, Endpoints, Error};
use palyra_pki::moment::date;
use palyra_pki::{Credential, PeerIdentity};
use serde::Serialize;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, facts, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, Source, confirm, interactive};
use crate::shared::{admins, bearer};

/// The subcommands of `palyra context`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the saved contexts
    #[command(visible_alias = "list", after_help = "Example:\n  palyra context ls")]
    Ls,
    /// Switch the current context
    #[command(after_help = "Example:\n  palyra context use prod")]
    Use {
        /// The context's name
        name: String,
    },
    /// Show a context's replicas and the identity of its credential
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra context describe")]
    Describe {
        /// The context's name. Default: the current context
        name: Option<String>,
    },
    /// Add a context, or change the replica addresses of an existing one
    #[command(after_help = "Example:\n  palyra context add prod --credential anna.json\n  \
                            palyra context add prod --endpoints r1.example:7441,r2.example:7441\n  \
                            palyra context add ci --api palyra.example:7440 --cacert ca.pem")]
    Add(Add),
    /// Remove a context and its credential. Asks for confirmation if that is the cluster's last admin credential
    #[command(after_help = "Example:\n  palyra context rm prod")]
    Rm {
        /// The context's name
        name: String,
        /// Do not ask for confirmation, even for the cluster's last admin credential
        #[arg(short, long)]
        yes: bool,
    },
}

/// The options of `palyra context add`.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The context's name
    name: String,
    /// The credential file written by `palyra operator add`. Omit it for a context that uses PALYRA_TOKEN
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// The replicas' addresses, separated by commas. Default: the addresses in the credential
    #[arg(long, value_name = "HOST:PORT")]
    endpoints: Option<String>,
    /// The HTTP API addresses to use with PALYRA_TOKEN (see also --cacert). Default: each replica's port minus one
    #[arg(long, value_name = "HOST:PORT")]
    api: Option<String>,
    /// Make the new context the current one
    #[arg(long = "use")]
    make_current: bool,
    /// Renew the certificate automatically in the last third of its lifetime. Renewal invalidates all copies of it
    #[arg(long, requires = "credential")]
    renew: bool,
}

/// Runs a subcommand of `palyra context`.
pub(crate) fn run(global: &Global, verb: Verb) -> Result {
    let home = Global::home()?;
    let out = global.out();
    match verb {
        Verb::Ls => {
            let contexts = Contexts::load(&home)?;
            let items: Vec<ContextView> = contexts
                .contexts
                .iter()
                .map(|(name, context)| view(name, context, contexts.current.as_deref() == Some(name)))
                .collect();
            out.list(&items, Source::default())
        }
        Verb::Use { name } => {
            let used = Contexts::update(&home, |contexts| {
                let (name, context) = contexts.select(Some(&name))?;
                let used = view(name, context, true);
                contexts.current = Some(used.name.clone());
                Ok(used)
            })?;
            let text = format!("current context: {}\n", used.name);
            out.plain(&used, &text)
        }
        Verb::Describe { name } => show(global, name.as_deref()),
        Verb::Add(add) => {
            let (name, context) = add_with_api(&home, add, global.cacert.as_deref())?;
            let current = Contexts::load(&home)?.current.as_deref() == Some(name.as_str());
            let mut view = view(&name, &context, current);
            let mut pairs = vec![("context", name.clone()), ("replicas", view.endpoints.join(" "))];
            if let Ok(identity) = context.credential(&home).map(|credential| credential.identity()) {
                view.certificate_not_after = Moment(identity.map_or(0, |identity| identity.not_after_ms));
                let renewal = match context.may_have_copies(&home) {
                    true => "renew it manually: palyra operator renew",
                    false => "renewed automatically",
                };
                let ends = view.certificate_not_after.to_text(palyra_client::wall_ms());
                pairs.push(("certificate", format!("expires {ends}, {renewal}")));
            }
            out.plain(&view, &facts(&pairs))
        }
        Verb::Rm { name, yes } => {
            if !yes {
                confirm_last(&home, &name)?;
            }
            let removed = Contexts::remove(&home, &name)?;
            out.plain(&view(&name, &removed, false), &format!("removed: {name}\n"))
        }
    }
}

/// Adds or changes a context and its HTTP API settings. Reads all input before it writes anything.
fn add_with_api(home: &Path, add: Add, cacert: Option<&Path>) -> Result<(String, Context)> {
    let authorities = cacert.map(bearer::read_authorities).transpose()?;
    let known = Contexts::load(home)?.contexts.remove(&add.name);
    let for_tokens = add.credential.is_none()
        && known
            .as_ref()
            .map_or(add.api.is_some() || cacert.is_some(), Context::is_for_tokens);
    let listeners = add
        .api
        .as_deref()
        .or(add.endpoints.as_deref().filter(|_| for_tokens));
    let listeners = listeners
        .map(bearer::parse_endpoints)
        .transpose()?
        .map(|read| read.as_slice().to_vec());
    let before = known
        .map(|known| known.api(home))
        .transpose()?
        .unwrap_or_default();
    let (name, context) = match listeners.clone().filter(|_| for_tokens) {
        Some(listeners) => Contexts::update(home, |contexts| {
            let context = Context::for_tokens(&add.name, listeners)?;
            contexts.contexts.insert(add.name.clone(), context.clone());
            if add.make_current || contexts.current.is_none() {
                contexts.current = Some(add.name.clone());
            }
            Ok((add.name, context))
        })?,
        None => add_context(home, add)?,
    };
    if listeners.is_some() || authorities.is_some() {
        let settings = ApiSettings {
            endpoints: listeners.unwrap_or(before.endpoints),
            authorities: authorities.unwrap_or(before.authorities),
            login_url: before.login_url,
        };
        context.set_api(home, &settings)?;
    }
    Ok((name, context))
}

fn add_context(home: &Path, add: Add) -> Result<(String, Context)> {
    let endpoints = add.endpoints.as_deref().map(Endpoints::parse).transpose()?;
    let endpoints = endpoints.map(|endpoints| endpoints.as_slice().to_vec());
    if let Some(path) = &add.credential {
        let credential = read_credential(path)?;
        let options = Adding {
            endpoints,
            replace: true,
            make_current: add.make_current,
        };
        let known = Contexts::load(home)?
            .contexts
            .get(&add.name)
            .map(|context| context.cluster_id.clone());
        if let Some(known) = known.filter(|known| !known.is_empty() && *known != credential.cluster_id) {
            let message = format!(
                "context {:?} belongs to cluster {known}, but the credential is for cluster {}",
                add.name, credential.cluster_id
            );
            let next = format!(
                "choose another name, or remove the context first: palyra context rm {}",
                add.name
            );
            return Err(Failure::local(Class::Conflict, message, next));
        }
        let context = Contexts::add(home, &add.name, &credential, options)?;
        context.note_copies(home, !add.renew)?;
        return Ok((add.name, context));
    }
    let context = Contexts::update(home, |contexts| {
        let Some(context) = contexts.contexts.get_mut(&add.name) else {
            let next = format!("palyra context add {} --credential FILE", add.name);
            return Err(Error::local(
                Class::NotFound,
                format!("there is no context {:?} yet", add.name),
                next,
            ));
        };
        if let Some(endpoints) = endpoints {
            context.endpoints = endpoints;
        }
        let context = context.clone();
        if add.make_current {
            contexts.current = Some(add.name.clone());
        }
        Ok(context)
    })?;
    Ok((add.name, context))
}

/// Asks for confirmation before removing the cluster's last admin credential. If the cluster cannot be reached to check
/// this, an interactive user must confirm, while a script continues.
fn confirm_last(home: &Path, name: &str) -> Result {
    let contexts = Contexts::load(home)?;
    let Some(context) = contexts.contexts.get(name) else {
        return Ok(());
    };
    let Some((credential, own)) = usable(home, context) else {
        return Ok(());
    };
    let copied = contexts.contexts.iter().any(|(other, context)| {
        other != name && usable(home, context).is_some_and(|(_, theirs)| theirs.id == own.id)
    });
    if copied {
        return Ok(());
    }
    let client = Endpoints::kept(&context.endpoints)
        .and_then(|endpoints| Client::new(&credential, Some(endpoints), ConnectOptions::default()));
    // Skip the query if no command has ever reached a cluster through this context.
    let asked = client.ok().filter(|_| context.learned_at_ms != 0);
    let is_last = asked.and_then(|client| {
        let ask = admins::is_last(client, own.id.id());
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(ask))
    });
    let what = match is_last {
        Some(false) => return Ok(()),
        Some(true) => format!(
            "{} is the cluster's last admin with a working certificate, and this is",
            own.id.id()
        ),
        None if interactive() => "the cluster cannot confirm whether this is".to_owned(),
        None => return Ok(()),
    };
    let what = format!("{what} the last admin credential, unless you have a copy");
    confirm(&what, &format!("palyra context rm {name} --yes"))
}

/// A context's credential and identity, or `None` if the certificate is unreadable or has expired.
fn usable(home: &Path, context: &Context) -> Option<(Credential, PeerIdentity)> {
    let credential = context.credential(home).ok()?;
    let peer = credential.identity().ok()?;
    (peer.not_after_ms > palyra_client::wall_ms()).then_some((credential, peer))
}

fn show(global: &Global, name: Option<&str>) -> Result {
    let home = Global::home()?;
    let contexts = Contexts::load(&home)?;
    let (name, context) = contexts.select(name.or(global.context.as_deref()))?;
    let mut view = view(name, context, contexts.current.as_deref() == Some(name));
    let api = context.api(&home)?;
    let trusted = if api.authorities.is_empty() {
        ""
    } else {
        "the CA certificates given with --cacert"
    };
    let api = [
        ("api", api.endpoints.join("\n")),
        ("api trusts", trusted.to_owned()),
    ];
    if context.is_for_tokens() {
        let identity = match context.login_token(&home)? {
            Some(_) => "the token of `palyra login`",
            None => "the token in PALYRA_TOKEN",
        };
        let pairs = [("context", name.to_owned()), ("identity", identity.to_owned())];
        return global.out().plain(&view, &facts(&[pairs, api].concat()));
    }
    let identity = context.credential(&home).and_then(|credential| {
        let again = format!("palyra context add {name} --credential FILE");
        let read = credential.identity();
        read.map_err(|error| Error::local(Class::Denied, error.to_string(), again))
    });
    let (rendered, next) = match identity {
        Ok(identity) => {
            view.identity = Some(identity.id.to_string());
            view.certificate_not_after = Moment(identity.not_after_ms);
            let next = recovery_hint(name, &identity, palyra_client::wall_ms());
            (identity.id.to_string(), next)
        }
        Err(problem) => (format!("unusable: {}", problem.message), problem.next),
    };
    let pairs = [
        (
            "context",
            if view.current {
                format!("{name} (current)")
            } else {
                name.to_owned()
            },
        ),
        ("cluster", view.cluster_text()),
        ("replicas", view.endpoints.join("\n")),
        api[0].clone(),
        api[1].clone(),
        ("credential", context.credential_path(&home).display().to_string()),
        ("identity", rendered),
        (
            "certificate",
            format!(
                "expires {}",
                view.certificate_not_after.to_text(palyra_client::wall_ms())
            ),
        ),
        ("next", next),
    ];
    global.out().plain(&view, &facts(&pairs))
}

/// Advice for a certificate that has expired or is not valid yet. Empty for a valid certificate.
fn recovery_hint(context: &str, own: &PeerIdentity, now_ms: u64) -> String {
    let operator = own.id.id();
    let clock = format!(
        "this machine's clock shows {}; correct it if that is wrong",
        date(now_ms)
    );
    if now_ms < own.not_before_ms {
        return format!(
            "the certificate is not valid before {}, and {clock}",
            date(own.not_before_ms)
        );
    }
    if now_ms < own.not_after_ms {
        return String::new();
    }
    format!(
        "the certificate expired on {}, and {clock}\nask an admin to run:  palyra operator remove {operator}\n\
         \u{20}                     palyra operator add {operator} --role operator --out FILE\n\
         then run here:        palyra context add {context} --credential FILE\n\
         if no admin is left, run on a replica's machine: palyrad admin-recover --data-dir DIR --out FILE",
        date(own.not_after_ms)
    )
}

/// A context, in the form that the CLI prints.
#[derive(Debug, Clone, Serialize)]
struct ContextView {
    name: String,
    current: bool,
    cluster_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    restored_as: Option<String>,
    endpoints: Vec<String>,
    credential: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    identity: Option<String>,
    certificate_not_after: Moment,
}

fn view(name: &str, context: &Context, current: bool) -> ContextView {
    ContextView {
        name: name.to_owned(),
        current,
        cluster_id: context.cluster_id.clone(),
        restored_as: Global::home().ok().and_then(|home| context.restored_as(&home)),
        endpoints: context.endpoints.clone(),
        credential: context.credential.clone(),
        identity: None,
        certificate_not_after: Moment(0),
    }
}

impl ContextView {
    fn cluster_text(&self) -> String {
        match &self.restored_as {
            Some(id) => format!("{id} (restored)"),
            None => self.cluster_id.clone(),
        }
    }
}

impl Record for ContextView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("CURRENT").cell(|row, _| if row.current { "*" } else { " " }.to_owned()),
        column("NAME").cell(|row, _| row.name.clone()),
        column("CLUSTER").cell(|row, _| row.cluster_text()),
        text("REPLICAS").cell(|row, _| row.endpoints.join(",")),
        wide("CREDENTIAL").cell(|row, _| row.credential.display().to_string()),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check::{self, id};
    use palyra_pki::{Role, SpiffeId, TrustDomain};

    #[test]
    fn expired_or_not_yet_valid_certificate_produces_advice_on_how_to_recover() {
        const NOW: u64 = 1_795_262_400_000;
        let domain = TrustDomain::new("palyra.internal").unwrap();
        let rendered = |not_before_ms, not_after_ms| {
            let own = PeerIdentity {
                id: SpiffeId::new(domain.clone(), Role::Operator, "ann").unwrap(),
                fingerprint: [0; 32],
                serial: "1".to_owned(),
                not_before_ms,
                not_after_ms,
                spki_sha256: [0; 32],
            };
            recovery_hint("prod", &own, NOW)
        };
        assert_eq!(rendered(NOW - 1, NOW + 1), "");
        let early = rendered(NOW + 60_000, NOW + 120_000);
        assert!(
            early.contains("not valid before 2026-11-21 12:01:00 UTC") && early.contains("correct it"),
            "{early}"
        );
        let over = rendered(NOW - 120_000, NOW - 60_000);
        for part in [
            "expired on 2026-11-21 11:59:00 UTC",
            "operator add ann",
            "context add prod",
            "admin-recover",
        ] {
            assert!(over.contains(part), "{over}");
        }
    }

    #[test]
    fn context_list_fits_an_80_column_terminal() {
        let context = Context {
            cluster_id: id('N'),
            endpoints: [
                "r1.example.com:7441",
                "r2.example.com:7441",
                "r3.example.com:7441",
            ]
            .map(str::to_owned)
            .to_vec(),
            credential: PathBuf::from("credentials/prod.json"),
            learned_at_ms: 1,
        };
        check::list(
            &[view("production", &context, true), view("local", &context, false)],
            0,
        );
    }
}
