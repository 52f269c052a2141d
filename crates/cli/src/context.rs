//! `palyra context`: the clusters that this machine knows.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use palyra_client::context::{Adding, ApiSettings, Context, Contexts, read_credential};
use palyra_client::{Class, Client, ConnectOptions, Endpoints, Error};
use palyra_pki::moment::date;
use palyra_pki::{Credential, PeerIdentity};
use serde::Serialize;

use crate::bearer;
use crate::failure::{Failure, Result};
use crate::operator::admins;
use crate::output::table::{Column, column, facts, text, wide};
use crate::output::time::Moment;
use crate::output::{Record, Source, confirm, interactive};
use crate::session::Global;

/// What can be done about contexts.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Lists contexts
    #[command(visible_alias = "list", after_help = "Example:\n  palyra context ls")]
    Ls,
    /// Makes a context the current one
    #[command(after_help = "Example:\n  palyra context use prod")]
    Use {
        /// The context's name
        name: String,
    },
    /// Shows a context: its replicas, and whose credential it holds
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra context describe")]
    Describe {
        /// The context's name; without it the current one
        name: Option<String>,
    },
    /// Adds a context, or changes the replicas of one
    #[command(after_help = "Example:\n  palyra context add prod --credential anna.json\n  \
                            palyra context add prod --endpoints r1.example:7441,r2.example:7441\n  \
                            palyra context add ci --api palyra.example:7440 --cacert ca.pem")]
    Add(Add),
    /// Removes a context and the credential in it. The last one that can administer its cluster has to be confirmed
    #[command(after_help = "Example:\n  palyra context rm prod")]
    Rm {
        /// The context's name
        name: String,
        /// Do not ask, also when nobody can administer the cluster any more
        #[arg(short, long)]
        yes: bool,
    },
}

/// What is added.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The context's name
    name: String,
    /// The credential's file, as `palyra operator add` writes it; a context without one is for PALYRA_TOKEN
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// The replicas; without them those that the credential names
    #[arg(long, value_name = "HOST:PORT")]
    endpoints: Option<String>,
    /// The HTTP listeners, for PALYRA_TOKEN; without it the port before each replica's. --cacert names their authority
    #[arg(long, value_name = "HOST:PORT")]
    api: Option<String>,
    /// Make it the current context
    #[arg(long = "use")]
    make_current: bool,
    /// Only this machine uses the credential: renew it by itself in the last third of its life, which ends every copy
    #[arg(long, requires = "credential")]
    renew: bool,
}

/// Does what was asked about contexts.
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
                    true => "renewed when asked: palyra operator renew",
                    false => "renewed by itself",
                };
                let ends = view.certificate_not_after.told(palyra_client::wall_ms());
                pairs.push(("certificate", format!("ends {ends}, {renewal}")));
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

/// Adds or changes a context, and then its settings for tokens. All input is read before anything is written.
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
                "{:?} is a context of cluster {known}, the credential is of {}",
                add.name, credential.cluster_id
            );
            let next = format!("choose another name, or first: palyra context rm {}", add.name);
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

/// Asks before the last credential goes with which the cluster can be administered. Where the cluster does not say
/// whether it is that one, a person is asked, and a program is not held up.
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
    // A context that no command has reached its cluster with leads nowhere yet.
    let asked = client.ok().filter(|_| context.learned_at_ms != 0);
    let is_last = asked.and_then(|client| {
        let ask = admins::is_last(client, own.id.id());
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(ask))
    });
    let what = match is_last {
        Some(false) => return Ok(()),
        Some(true) => format!(
            "{} is the last admin of its cluster who can get in, and this is",
            own.id.id()
        ),
        None if interactive() => "the cluster does not say whether this is".to_owned(),
        None => return Ok(()),
    };
    let what = format!("{what} the last credential to administer it with, unless you have a copy");
    confirm(&what, &format!("palyra context rm {name} --yes"))
}

/// A context's credential and whom it is for, unless it is over.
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
        "authorities given by --cacert"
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
    let (told, next) = match identity {
        Ok(identity) => {
            view.identity = Some(identity.id.to_string());
            view.certificate_not_after = Moment(identity.not_after_ms);
            let next = way_back(name, &identity, palyra_client::wall_ms());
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
        ("identity", told),
        (
            "certificate",
            format!(
                "ends {}",
                view.certificate_not_after.told(palyra_client::wall_ms())
            ),
        ),
        ("next", next),
    ];
    global.out().plain(&view, &facts(&pairs))
}

/// What to do about a certificate that is not good now; nothing about one that is.
fn way_back(context: &str, own: &PeerIdentity, now_ms: u64) -> String {
    let operator = own.id.id();
    let clock = format!(
        "this machine's clock shows {}; set it if that is wrong",
        date(now_ms)
    );
    if now_ms < own.not_before_ms {
        return format!(
            "the certificate begins on {}, and {clock}",
            date(own.not_before_ms)
        );
    }
    if now_ms < own.not_after_ms {
        return String::new();
    }
    format!(
        "the certificate ended on {}, and {clock}\n\
         an admin lets you in again: palyra operator remove {operator}\n\
         \u{20}                           palyra operator add {operator} --role operator --out FILE\n\
         then here:                   palyra context add {context} --credential FILE\n\
         without any admin, on a replica's machine: palyrad admin-recover --data-dir DIR --out FILE",
        date(own.not_after_ms)
    )
}

/// A context as it is printed.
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
    const COLUMNS: &'static [Column] = &[
        column("CURRENT"),
        column("NAME"),
        column("CLUSTER"),
        text("REPLICAS"),
        wide("CREDENTIAL"),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, _now_ms: u64) -> Vec<String> {
        vec![
            if self.current { "*" } else { " " }.to_owned(),
            self.name.clone(),
            self.cluster_text(),
            self.endpoints.join(","),
            self.credential.display().to_string(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::check::{self, id};
    use palyra_pki::{Role, SpiffeId, TrustDomain};

    #[test]
    fn a_certificate_that_is_not_good_now_is_told_with_the_way_back() {
        const NOW: u64 = 1_795_262_400_000;
        let domain = TrustDomain::new("palyra.internal").unwrap();
        let told = |not_before_ms, not_after_ms| {
            let own = PeerIdentity {
                id: SpiffeId::new(domain.clone(), Role::Operator, "ann").unwrap(),
                fingerprint: [0; 32],
                serial: "1".to_owned(),
                not_before_ms,
                not_after_ms,
                spki_sha256: [0; 32],
            };
            way_back("prod", &own, NOW)
        };
        assert_eq!(told(NOW - 1, NOW + 1), "");
        let early = told(NOW + 60_000, NOW + 120_000);
        assert!(
            early.contains("begins on 2026-11-21 12:01:00 UTC") && early.contains("set it"),
            "{early}"
        );
        let over = told(NOW - 120_000, NOW - 60_000);
        for part in [
            "ended on 2026-11-21 11:59:00 UTC",
            "operator add ann",
            "context add prod",
            "admin-recover",
        ] {
            assert!(over.contains(part), "{over}");
        }
    }

    #[test]
    fn the_list_is_as_every_list() {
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
