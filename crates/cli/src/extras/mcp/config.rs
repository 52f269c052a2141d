//! `palyra mcp config`: creates a restricted token, and prints an MCP client's configuration that uses it.
//!
//! The configuration names no context, so the assistant never needs its owner's certificate. Everything that can be
//! refused is checked before the token is created.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use palyra_client::context::write_setting;
use palyra_client::{ApiTrust, Class, Client, ConnectOptions, Endpoints, Token, wall_ms};
use palyra_proto::access::v1::{CreateTokenRequest, TokenInfo};
use palyra_proto::node::v1::GetNodeRequest;
use palyra_types::Feature;
use serde_json::{Value, json};

use crate::nouns::approval::require_binding;
use crate::shared::bearer::{parse_endpoints, read_authorities};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{note, pretty};
use crate::shared::session::Session;
use crate::shared::{features, rights};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Spelling {
    /// `mcpServers` in JSON, as Claude Code, Claude Desktop and Cursor read it
    #[value(aliases = ["claude", "claude-code", "claude-desktop", "cursor"])]
    Json,
    /// `mcp.json` of Visual Studio Code
    Vscode,
    /// `config.toml` of Codex
    Codex,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Transport {
    /// The client starts `palyra mcp`, which trusts the cluster's CA and fails over between replicas
    Stdio,
    /// The client connects to one address, and must trust its certificate
    Http,
}

/// The options of `palyra mcp config`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The token's name, which the journal and the access policy use
    #[arg(long, default_value = "assistant")]
    name: String,
    /// The token's role. A viewer's assistant can only read
    #[arg(long, value_parser = ["operator", "viewer"], ignore_case = true, default_value = "operator")]
    role: String,
    #[command(flatten)]
    rights: rights::Allow,
    /// The token's lifetime, at most one year
    #[arg(long, value_parser = parse_limit, value_name = "DURATION", default_value = "30d")]
    ttl: Duration,
    /// The format of the configuration
    #[arg(long, value_enum, ignore_case = true, default_value = "json")]
    client: Spelling,
    /// How the client reaches Palyra
    #[arg(long, value_enum, ignore_case = true, default_value = "stdio")]
    transport: Transport,
    /// The addresses of the HTTP API, such as a load balancer's. Default: the context's, or else all replicas'
    #[arg(long, value_name = "HOST:PORT")]
    api: Option<String>,
}

async fn check_capability(client: &Client, text: &str) -> Result {
    let (node, name) = text.rsplit_once(':').unwrap_or_default();
    let request = GetNodeRequest {
        read: None,
        device_id: node.to_owned(),
    };
    let found = client.get_node(request).await?.node.unwrap_or_default();
    if found.capabilities.iter().any(|it| it.name == name) {
        return Ok(());
    }
    let cause = format!("node {node} does not offer the capability {name}");
    Err(Failure::local(
        Class::NotFound,
        cause,
        format!("palyra node describe {node}"),
    ))
}

/// Finds the addresses of the HTTP API, and writes the CAs that their certificates may come from to a file.
async fn find_api(global: &Global, session: &Session, given: Option<&str>) -> Result<(Endpoints, PathBuf)> {
    let (home, status) = (Global::home()?, session.client.status().await?);
    let contexts = palyra_client::Contexts::load(&home)?;
    let settings = contexts
        .contexts
        .get(&session.name)
        .map(|context| context.api(&home));
    let settings = settings.transpose()?.unwrap_or_default();
    let mut replicas = status.replicas;
    replicas.retain(|one| one.status != "removed" && !one.http_addr.is_empty());
    let endpoints = match given {
        Some(given) => parse_endpoints(given)?,
        None if !settings.endpoints.is_empty() => Endpoints::kept(&settings.endpoints)?,
        None if replicas.is_empty() => {
            let next = "set listen.http in palyrad.toml, or give its address with --api";
            return Err(Failure::local(
                Class::Precondition,
                "no replica serves the HTTP API",
                next,
            ));
        }
        None => Endpoints::new(replicas.into_iter().map(|one| one.http_addr))?,
    };
    let roots = session.client.ca_status(0).await?.roots.into_iter();
    let roots: Vec<_> = roots
        .filter(|root| root.status != "retired")
        .map(|root| root.certificate)
        .collect();
    let mut pem = palyra_pki::layout::certificates_to_pem(&roots) + &settings.authorities;
    pem += &global
        .cacert
        .as_deref()
        .map(read_authorities)
        .transpose()?
        .unwrap_or_default();
    let name = format!("mcp-{}.pem", status.cluster_id);
    write_setting(&home, &name, pem.as_bytes())?;
    Ok((endpoints, std::path::absolute(home.join(name))?))
}

/// Signs in as the configuration will. Returns the CA file, or `None` if the system's CAs fit and the file's do not.
async fn try_token<'a>(secret: &str, endpoints: &Endpoints, file: &'a Path) -> Result<Option<&'a Path>> {
    let client =
        |trust| Client::with_token(Token::parse(secret)?, trust, endpoints, ConnectOptions::default());
    let mut own = ApiTrust::new(false);
    own.add(&read_authorities(file)?, "the cluster")?;
    if let Err(error) = client(own)?.whoami().await {
        if let Ok(system) = client(ApiTrust::new(true))
            && system.whoami().await.is_ok()
        {
            return Ok(None);
        }
        note(&format!(
            "warning: the API cannot be reached from here; check --api and --cacert: {}",
            error.message
        ));
    }
    Ok(Some(file))
}

fn stdio_server(
    secret: &str,
    endpoints: &Endpoints,
    ca: Option<&Path>,
    capabilities: &[String],
) -> Result<Value> {
    let mut arguments = vec!["mcp"];
    arguments.extend(capabilities.iter().flat_map(|one| ["--capability", one]));
    let mut env = json!({"PALYRA_TOKEN": secret, "PALYRA_ENDPOINTS": endpoints.as_slice().join(",")});
    if let Some(ca) = ca {
        env["PALYRA_CACERT"] = ca.to_string_lossy().into();
    }
    // A desktop application does not have the `PATH` of a shell.
    let program = std::env::current_exe()?;
    Ok(json!({"type": "stdio", "command": program.to_string_lossy(), "args": arguments, "env": env}))
}

fn http_server(secret: &str, endpoints: &Endpoints, capabilities: &[String]) -> Value {
    let mut url = format!(
        "https://{}/mcp",
        endpoints.as_slice().first().map_or("", String::as_str)
    );
    for (number, capability) in capabilities.iter().enumerate() {
        url += if number == 0 {
            "?capability="
        } else {
            "&capability="
        };
        url.extend(capability.bytes().map(|byte| {
            match byte.is_ascii_alphanumeric() || b":._-".contains(&byte) {
                true => char::from(byte).to_string(),
                false => format!("%{byte:02X}"),
            }
        }));
    }
    json!({"type": "http", "url": url, "headers": {"Authorization": format!("Bearer {secret}")}})
}

fn spell(spelling: Spelling, server: &Value) -> Result<String> {
    match spelling {
        Spelling::Json => pretty(&json!({"mcpServers": {"palyra": server}})),
        Spelling::Vscode => pretty(&json!({"servers": {"palyra": server}})),
        Spelling::Codex => {
            let fields = server
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(name, _)| *name != "type");
            let fields: BTreeMap<_, _> = fields
                .map(|(name, it)| (name.replace("headers", "http_headers"), it))
                .collect();
            let text = toml::to_string(&json!({"mcp_servers": {"palyra": fields}}));
            Ok(text.map_err(std::io::Error::other)?)
        }
    }
}

/// Says what the token in the configuration may do.
fn describe(token: &TokenInfo) {
    let rights = match token.allow.as_slice() {
        [] => token.role.clone(),
        listed => format!("may only {}", listed.join(",")),
    };
    note(&format!(
        "this contains the token {name} ({rights}, cannot approve, expires {}); keep it out of version control. To \
         end it: palyra token revoke {name}",
        Moment(token.expires_at_ms).to_text(wall_ms()),
        name = token.name,
    ));
    if token.allow.is_empty() && token.role == "operator" {
        note(
            "the token can also deploy and revoke machines. To give it less, add --allow read,results,jobs,runs,memory",
        );
    }
}

pub(super) async fn print(global: &Global, options: Options, capabilities: &[String]) -> Result {
    let role = options.role.to_lowercase();
    if role == "viewer" && !capabilities.is_empty() {
        return Err(Failure::usage(
            "a viewer cannot invoke capabilities",
            "leave out --role or --capability",
        ));
    }
    let session = global.open()?;
    require_binding(&session.client, "palyra mcp config").await?;
    rights::require(&session.client, options.rights.is_given(), "--allow").await?;
    for capability in capabilities {
        check_capability(&session.client, capability).await?;
    }
    let (endpoints, file) = find_api(global, &session, options.api.as_deref()).await?;
    let request = CreateTokenRequest {
        request_id: global.request_id(),
        name: options.name.clone(),
        role,
        ttl_ms: millis(options.ttl),
        issue_credentials: false,
        no_approve: true,
        connect: false,
        shared_ownership: false,
        teams: Vec::new(),
        work_only: false,
        allow: options.rights.allow.clone(),
    };
    let created = session
        .client
        .create_token(request)
        .await
        .map_err(|error| match error.class {
            Class::Conflict => error.with_next(format!(
                "choose another --name, or revoke that token first: palyra token revoke {}",
                options.name
            )),
            _ => error,
        })?;
    let token = created.token.unwrap_or_default();
    if !token.no_approve {
        return Err(features::too_old(Feature::BoundApprovals, "palyra mcp config"));
    }
    if options.rights.is_given() && token.allow.is_empty() {
        return Err(features::too_old(Feature::NamedRights, "--allow"));
    }
    let ca = try_token(&created.secret, &endpoints, &file).await?;
    let server = match options.transport {
        Transport::Stdio => stdio_server(&created.secret, &endpoints, ca, capabilities)?,
        Transport::Http => http_server(&created.secret, &endpoints, capabilities),
    };
    global
        .out()
        .write(&format!("{}\n", spell(options.client, &server)?.trim_end()))?;
    describe(&token);
    if let (Transport::Http, Some(ca)) = (options.transport, ca) {
        let ca = ca.display();
        note(&format!(
            "the client must trust {ca}: start it with NODE_EXTRA_CA_CERTS or SSL_CERT_FILE set to that file"
        ));
    }
    session.close().await;
    Ok(())
}
