//! `palyra egress run`, `trust`, `ls` and `remove`: this machine as a proxy, and the cluster's trust in proxies.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use palyra_client::{Class, Client};
use palyra_node::egress::{PORT, ProxyConfig};
use palyra_pki::Address;
use palyra_proto::egress::v1 as wire;
use serde::Serialize;
use serde_json::json;

use crate::failure::{Failure, Result};
use crate::node::host;
use crate::output::table::{Column, column, wide};
use crate::output::time::Moment;
use crate::output::{Record, confirm};
use crate::session::Global;

/// The arguments of `run`.
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Where to listen for workers
    #[arg(long, value_name = "IP[:PORT]", default_value = "0.0.0.0:7446", value_parser = parse_listen)]
    listen: SocketAddr,
    /// Where workers connect; without it the address of --listen, or this machine's name
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// Authorities of your own servers, beside the system's, in PEM
    #[arg(long, value_name = "FILE")]
    upstream_ca: Option<PathBuf>,
    #[command(flatten)]
    node: host::Run,
}

/// The arguments of `trust`.
#[derive(Debug, Args)]
pub(crate) struct Trust {
    /// The device's name or id
    device: String,
    /// SHA-256 of the `palyra` that it may run; give two during an upgrade
    #[arg(long, value_name = "SHA256", required = true, value_delimiter = ',')]
    build: Vec<String>,
    /// Its name as a proxy; without it the device's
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
        .map_err(|_| format!("write an address of this machine, as 10.0.0.5:{PORT}"))
}

pub(super) async fn run(global: &Global, args: Run) -> Result {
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
            "name this machine: --advertise HOST",
        )
    })?;
    let roots = args
        .upstream_ca
        .as_deref()
        .map(crate::bearer::read_authorities)
        .transpose()?;
    let config = ProxyConfig {
        listen: args.listen,
        advertise: advertise.to_string(),
        roots: roots.unwrap_or_default(),
    };
    host::run(global, args.node, None, Some(config)).await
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
        ("next", "it attests by itself: palyra egress ls".to_owned()),
    ];
    global
        .out()
        .one(&json!({"name": answer.name}), answer.write.into(), &facts)
}

pub(super) async fn remove(global: &Global, client: &Client, name: String, yes: bool) -> Result {
    if !yes {
        confirm(
            "all connections through this proxy are cut",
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
    const COLUMNS: &'static [Column] = &[
        column("NAME"),
        column("STATUS"),
        column("ADDRESS"),
        column("UNTIL"),
        wide("DEVICE"),
        wide("BUILD"),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        let until = self.attested_until.told(now_ms);
        [
            &self.name,
            &self.status,
            &self.address,
            &until,
            &self.device_id,
            &self.build,
        ]
        .map(String::clone)
        .into()
    }
}
