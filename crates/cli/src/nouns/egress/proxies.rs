//! `palyra egress run`, `trust`, `ls` and `remove`: run an egress proxy, and manage which proxies are trusted.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use palyra_agent::agent;
use palyra_client::{Class, Client};
use palyra_node::egress::{PORT, ProxyConfig};
use palyra_pki::Address;
use palyra_proto::egress::v1 as wire;
use serde::Serialize;
use serde_json::json;

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, confirm};

/// The options of `palyra egress run`.
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// The address on which the proxy listens for workers
    #[arg(long, value_name = "IP[:PORT]", default_value = "0.0.0.0:7446", value_parser = parse_listen)]
    listen: SocketAddr,
    /// The address that workers connect to. Default: the --listen address, or this machine's host name
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// Extra CA certificates (PEM) to trust for upstream servers, in addition to the system's
    #[arg(long, value_name = "FILE")]
    upstream_ca: Option<PathBuf>,
    #[command(flatten)]
    node: agent::Run,
}

/// The options of `palyra egress trust`.
#[derive(Debug, Args)]
pub(crate) struct Trust {
    /// The device's name or id
    device: String,
    /// The SHA-256 hash of the `palyra` executable that the proxy must run. Give two hashes during an upgrade
    #[arg(long, value_name = "SHA256", required = true, value_delimiter = ',')]
    build: Vec<String>,
    /// The proxy's name. Default: the device's name
    #[arg(long)]
    name: Option<String>,
}

fn parse_listen(text: &str) -> std::result::Result<SocketAddr, String> {
    let text = text.trim();
    let bare = text
        .trim_matches(['[', ']'])
        .parse::<IpAddr>()
        .map(|address| (address, PORT).into());
    let port = text
        .trim_start_matches(':')
        .parse()
        .map(|port| ([0; 4], port).into());
    text.parse()
        .or(bare)
        .or(port)
        .map_err(|_| format!("give an address of this machine, such as 10.0.0.5:{PORT}"))
}

pub(super) async fn run(global: &Global, args: Run) -> Result {
    let (node, config) = configure(args)?;
    agent::run(&global.agent(), node, None, Some(config)).await
}

/// Splits the options into the agent's and the proxy's.
pub(super) fn configure(args: Run) -> Result<(agent::Run, ProxyConfig)> {
    let advertise = match args.advertise {
        Some(named) => named,
        None if args.listen.ip().is_unspecified() => {
            std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default()
        }
        None => args.listen.to_string(),
    };
    let advertise = Address::read(advertise.trim(), args.listen.port()).map_err(|error| {
        Failure::local(
            Class::Invalid,
            error.to_string(),
            "give this machine's address: --advertise HOST",
        )
    })?;
    let roots = args
        .upstream_ca
        .as_deref()
        .map(crate::shared::bearer::read_authorities)
        .transpose()?;
    let config = ProxyConfig {
        listen: args.listen,
        advertise: advertise.to_string(),
        roots: roots.unwrap_or_default(),
    };
    Ok((args.node, config))
}

pub(super) async fn trust(global: &Global, client: &Client, args: Trust) -> Result {
    let request = wire::TrustProxyRequest {
        request_id: global.request_id(),
        device: args.device,
        builds: args.build,
        name: args.name.unwrap_or_default(),
    };
    let answer = client.trust_proxy(request).await?;
    let facts = [
        ("trusted", answer.name.clone()),
        (
            "next",
            "the proxy attests automatically: palyra egress ls".to_owned(),
        ),
    ];
    global
        .out()
        .one(&json!({"name": answer.name}), answer.write.into(), &facts)
}

pub(super) async fn remove(global: &Global, client: &Client, name: String, yes: bool) -> Result {
    if !yes {
        confirm(
            "all connections through this proxy will be closed",
            "palyra egress remove NAME --yes",
        )?;
    }
    let request = wire::RemoveProxyRequest {
        request_id: global.request_id(),
        name: name.clone(),
    };
    let answer = client.remove_proxy(request).await?;
    global
        .out()
        .one(&json!({"name": name}), answer.write.into(), &[("removed", name)])
}

pub(super) async fn list(global: &Global, client: &Client, name: Option<String>) -> Result {
    let answer = client.list_proxies(Default::default()).await?;
    let proxies: Vec<ProxyView> = answer.proxies.into_iter().map(Into::into).collect();
    let Some(name) = name else {
        return global.out().list(&proxies, answer.read.into());
    };
    let found = proxies
        .iter()
        .find(|proxy| proxy.name.eq_ignore_ascii_case(name.trim()));
    let found = found.ok_or_else(|| {
        Failure::local(
            Class::NotFound,
            format!("there is no egress proxy {name:?}"),
            "palyra egress ls",
        )
    })?;
    let names = ["name", "status", "address", "attested until", "device", "build"];
    let mut facts: Vec<_> = names
        .into_iter()
        .zip(found.cells(palyra_client::wall_ms()))
        .collect();
    facts.push(("may run", found.builds.join(" ")));
    global.out().one(found, answer.read.into(), &facts)
}

#[derive(Serialize)]
struct ProxyView {
    name: String,
    status: String,
    address: String,
    attested_until: Moment,
    device_id: String,
    build: String,
    builds: Vec<String>,
}

impl From<wire::ProxyInfo> for ProxyView {
    fn from(info: wire::ProxyInfo) -> ProxyView {
        let wire::ProxyInfo {
            name,
            status,
            address,
            device_id,
            build,
            builds,
            ..
        } = info;
        ProxyView {
            name,
            status,
            address,
            attested_until: Moment(info.attested_until_ms),
            device_id,
            build,
            builds,
        }
    }
}

impl Record for ProxyView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("ADDRESS").cell(|row, _| row.address.clone()),
        column("UNTIL").cell(|row, now| row.attested_until.to_text(now)),
        wide("DEVICE").cell(|row, _| row.device_id.clone()),
        wide("BUILD").cell(|row, _| row.build.clone()),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}
