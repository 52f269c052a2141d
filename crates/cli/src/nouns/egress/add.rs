//! `palyra egress add`, `upgrade`, `join` and `measure`: the guided setup and upgrade of a proxy.
//!
//! Invariants: everything that can be refused is checked before the question; the egress policy gains only the entries
//! that the admin was shown; a proxy's old build stays trusted until it has attested the new one.

use clap::Args;
use palyra_agent::agent::join::{self, Role};
use palyra_client::{Class, Client, new_ulid};
use palyra_proto::egress::v1 as wire;
use palyra_proto::transcode;
use palyra_types::allowlist::Allowlist;
use prost::Message as _;

use super::{policy, proxies};
use crate::nouns::setup::{self, Description, Guide, Machine, Upgrade};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::watch::until;

/// The options of `palyra egress add`.
#[derive(Debug, Args)]
pub(crate) struct Add {
    #[command(flatten)]
    machine: setup::Add,
    /// Also allow tools to reach this URL's host. Can be repeated. For a private address, use `palyra egress allow`
    #[arg(long, value_name = "URL")]
    allow: Vec<String>,
}

/// The options of `palyra egress join`.
#[derive(Debug, Args)]
pub(crate) struct Join {
    #[command(flatten)]
    mode: join::Mode,
    #[command(flatten)]
    proxy: proxies::Run,
}

fn describe() -> Result<Description> {
    Ok(Description {
        build: hex::encode(palyra_worker::tools::own_digest()?),
        ..Description::default()
    })
}

/// Prints the description of this program as a proxy.
pub(super) fn measure(global: &Global) -> Result {
    describe()?.print(global)
}

/// Joins the cluster as a proxy, and runs.
pub(super) async fn join(global: &Global, ask: Join) -> Result {
    ask.mode.require_answer()?;
    let (node, config) = proxies::configure(ask.proxy)?;
    let role = Role {
        noun: "egress",
        description: describe()?.encode_to_vec(),
        facts: vec![
            (
                "role",
                "egress proxy: tools reach the hosts that the cluster allows from this machine".to_owned(),
            ),
            (
                "listens",
                format!("on {}; workers connect to {}", config.listen, config.advertise),
            ),
        ],
        worker: None,
        proxy: Some(config),
    };
    join::run(&global.agent(), node, role, ask.mode).await
}

/// Invites a machine, and trusts it as a proxy.
pub(super) async fn add(global: &Global, client: &Client, ask: Add) -> Result {
    let mut options = ask.machine.options();
    for url in &ask.allow {
        options += &format!(" --allow {}", crate::shared::hint::quoted(url.as_ref()));
    }
    let guide = Guide::open(
        global,
        client,
        ["egress", "add"],
        &ask.machine.name,
        &options,
        ask.machine.yes,
    )
    .await?;
    // Refuse a bad name or URL before anyone walks to the machine.
    check_name(&ask.machine.name.trim().to_ascii_lowercase())?;
    allowing(client, &ask.allow).await?;
    let machine = guide.invite(&ask.machine, "").await?;
    trust(global, &guide, &machine, &ask.allow, (false, true)).await
}

/// Moves a proxy to the program on its disk.
pub(super) async fn upgrade(global: &Global, client: &Client, ask: Upgrade) -> Result {
    let guide = Guide::open(
        global,
        client,
        ["egress", "upgrade"],
        &ask.name,
        &ask.options(),
        ask.yes,
    )
    .await?;
    let is_named = |text: &str| text.eq_ignore_ascii_case(ask.name.trim());
    let mut proxies = client.list_proxies(Default::default()).await?.proxies.into_iter();
    let Some(proxy) = proxies.find(|proxy| is_named(&proxy.name) || is_named(&proxy.device_id)) else {
        let message = format!("there is no egress proxy {:?}", ask.name);
        return Err(Failure::local(Class::NotFound, message, "palyra egress ls"));
    };
    let machine = guide
        .measured(proxy.device_id, proxy.name, ask.from.as_deref())
        .await?;
    trust(global, &guide, &machine, &[], (ask.no_wait, ask.keep)).await
}

async fn trust(
    global: &Global,
    guide: &Guide<'_>,
    machine: &Machine,
    urls: &[String],
    (no_wait, keep): (bool, bool),
) -> Result {
    let (client, build) = (guide.client, &machine.description.build);
    let known = find(client, machine).await?;
    let mut request = wire::TrustProxyRequest {
        request_id: new_ulid(),
        device: machine.device_id.clone(),
        name: known
            .as_ref()
            .map_or(machine.name.to_ascii_lowercase(), |proxy| proxy.name.clone()),
        builds: known.map(|proxy| proxy.builds).unwrap_or_default(),
    };
    let name = request.name.clone();
    check_name(&name)?;
    let is_new = !request.builds.contains(build);
    if is_new {
        request.builds.push(build.clone());
    }
    let prunes = request.builds.len() > 1 && !keep && !no_wait;
    let (mut accepted, mut is_trusted) = (Vec::new(), false);
    loop {
        let (change, added) = allowing(client, urls).await?;
        if !is_new && !prunes && added.is_empty() {
            break;
        }
        let mut facts = machine.facts()?;
        let then = if prunes {
            "wait for its restart, and stop trusting its other builds"
        } else {
            ""
        };
        facts.extend([
            (
                "role",
                "egress proxy: it carries the traffic of tools, and receives their secrets".to_owned(),
            ),
            ("tools may reach", added.join("\n")),
            ("then", then.to_owned()),
        ]);
        guide.confirm(machine, &facts, &mut accepted).await?;
        if !std::mem::replace(&mut is_trusted, true) {
            guide.approve(machine).await?;
            client.trust_proxy(request.clone()).await?;
        }
        if added.is_empty() {
            break;
        }
        match client.set_egress_policy(change).await {
            Err(error) if error.class == Class::Conflict => {}
            answer => {
                answer?;
                break;
            }
        }
    }
    if !no_wait {
        attested(guide, machine).await?;
    }
    if prunes {
        (request.request_id, request.builds) = (new_ulid(), vec![build.clone()]);
        client.trust_proxy(request).await?;
    }
    proxies::list(global, client, Some(name)).await
}

/// Waits until the proxy has attested the described build.
async fn attested(guide: &Guide<'_>, machine: &Machine) -> Result {
    let (name, build) = (&machine.name, &machine.description.build);
    let now = find(guide.client, machine).await?.unwrap_or_default();
    if now.build != *build && now.attested_until_ms != 0 {
        note(&format!(
            "Restart {name} now, unless it already runs the new program."
        ));
    }
    note(&format!("waiting until {name} has attested"));
    let is_done = |proxy: &wire::ProxyInfo| proxy.status == "attested" && proxy.build == *build;
    let done = async |client: Client| Ok(find(&client, machine).await?.filter(is_done).map(drop));
    guide.wait("its attestation", until(guide.client, done)).await
}

/// The machine's record as a proxy. Fails if another proxy has the machine's name.
async fn find(client: &Client, machine: &Machine) -> Result<Option<wire::ProxyInfo>> {
    let proxies = client.list_proxies(Default::default()).await?.proxies;
    let own = proxies.iter().find(|proxy| proxy.device_id == machine.device_id);
    match proxies
        .iter()
        .find(|proxy| proxy.name.eq_ignore_ascii_case(&machine.name))
    {
        Some(other) if own.is_none() => Err(Failure::local(
            Class::Conflict,
            format!("the proxy {} is another device, {}", other.name, other.device_id),
            format!(
                "if the new machine replaces it: palyra egress remove {}",
                other.name
            ),
        )),
        _ => Ok(own.cloned()),
    }
}

fn check_name(name: &str) -> Result {
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    let fits = name.len() <= palyra_types::limits::SHORT_NAME_MAX && name.starts_with(is_plain);
    if fits && name.chars().all(|c| is_plain(c) || "._-".contains(c)) {
        return Ok(());
    }
    let message = format!("{name:?} cannot name a proxy: use letters, digits, dots and dashes");
    Err(Failure::usage(message, "palyra egress add proxy-1"))
}

/// The request that adds `urls` to the current egress policy, and the entries that it adds.
async fn allowing(client: &Client, urls: &[String]) -> Result<(wire::SetEgressPolicyRequest, Vec<String>)> {
    let current = client.get_egress_policy(Default::default()).await?;
    let before: Allowlist = transcode(&current.allowlist.unwrap_or_default());
    let mut after = before.clone();
    for url in urls {
        policy::add_url(&mut after, url.trim(), None)?;
    }
    let after = after
        .canonical()
        .map_err(|cause| Failure::usage(cause, "palyra egress policy show"))?;
    let request = wire::SetEgressPolicyRequest {
        request_id: new_ulid(),
        allowlist: Some(transcode(&after)),
        expected_version: Some(current.version),
        reason: "the first hosts of a new proxy".to_owned(),
    };
    Ok((request, after.beyond(&before)))
}
