//! Builds a client that authenticates with `PALYRA_TOKEN` (with or without a context) or the token of `palyra login`.
//!
//! There is no option for the token, because other users of a machine can read command lines. While a token is set, a
//! context's certificate is neither presented nor changed.

use std::path::Path;

use palyra_client::context::{Context, Contexts, read_text};
use palyra_client::{ApiTrust, Class, Client, ConnectOptions, Endpoints, Token};
use palyra_pki::Address;
use palyra_pki::layout::{BASE_PORT, HTTP_PORT, NODE_PORT};

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;

/// Builds a client that uses a token, and returns it with the context's name. Returns `None` if there is no token.
pub(crate) fn client(
    name: Option<&str>,
    endpoint: Option<&str>,
    cacert: Option<&Path>,
) -> Result<Option<(Client, String)>> {
    if let Some(token) = from_environment() {
        return with_token(&token, name, endpoint, cacert).map(Some);
    }
    let home = Global::home()?;
    let contexts = Contexts::load(&home)?;
    let (name, context) = contexts.select(name)?;
    let stored = context.login_token(&home)?;
    stored
        .map(|token| with_token(&token, Some(name), endpoint, cacert))
        .transpose()
}

/// The token in `PALYRA_TOKEN`, which overrides any credential of a context.
pub(crate) fn from_environment() -> Option<String> {
    let token = std::env::var_os("PALYRA_TOKEN").filter(|token| !token.is_empty())?;
    Some(token.to_string_lossy().into_owned())
}

/// Builds a client that authenticates with `token`, and returns it with the name of the context used, if any.
pub(crate) fn with_token(
    token: &str,
    name: Option<&str>,
    endpoint: Option<&str>,
    cacert: Option<&Path>,
) -> Result<(Client, String)> {
    let token = Token::parse(token)?;
    let mut endpoints = endpoint.map(parse_endpoints).transpose()?;
    let mut authorities = Vec::from_iter(cacert.map(read_authorities).transpose()?);
    let (mut system, mut used) = (cacert.is_none(), String::new());
    if let Ok(home) = Global::home()
        && (name.is_some() || endpoints.is_none() || cacert.is_none())
    {
        match Contexts::load(&home)?.select(name) {
            Ok((name, context)) => {
                let api = context.api(&home)?;
                if !context.is_for_tokens() {
                    authorities.push(context.credential(&home)?.roots.clone());
                }
                if !api.authorities.is_empty() {
                    authorities.push(api.authorities);
                    system = false;
                }
                if endpoints.is_none() {
                    endpoints = Some(listeners(context, &api.endpoints)?);
                }
                name.clone_into(&mut used);
            }
            Err(error) if name.is_some() => return Err(error.into()),
            Err(_) => {}
        }
    }
    let endpoints = endpoints.ok_or_else(|| {
        let message = "PALYRA_TOKEN is set, but there is no endpoint and no current context";
        Failure::local(
            Class::Invalid,
            message,
            "export PALYRA_ENDPOINTS=HOST:7440 PALYRA_CACERT=FILE",
        )
    })?;
    let mut trust = ApiTrust::new(system);
    for pem in authorities {
        trust.add(&pem, "the context")?;
    }
    Ok((
        Client::with_token(token, trust, &endpoints, ConnectOptions::default())?,
        used,
    ))
}

/// Parses comma-separated HTTP API addresses. The default port is 443 for an `https://` URL, and 7440 otherwise.
pub(crate) fn parse_endpoints(text: &str) -> Result<Endpoints> {
    let mut all = Vec::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let is_url = entry.to_ascii_lowercase().starts_with("https://");
        let usual = if is_url { 443 } else { BASE_PORT + HTTP_PORT };
        all.extend_from_slice(Endpoints::usual([entry], usual)?.as_slice());
    }
    Ok(Endpoints::new(all)?)
}

/// The certificates in a file, as PEM.
pub(crate) fn read_authorities(path: &Path) -> Result<String> {
    let text = read_text(path).map_err(|error| Failure::file("read", path, &error))?;
    Ok(ApiTrust::new(false).add(&text, &path.display().to_string())?)
}

/// A context's HTTP addresses: the configured ones, or else derived from its gRPC addresses by the port offset.
fn listeners(context: &Context, named: &[String]) -> Result<Endpoints> {
    if !named.is_empty() {
        return Ok(Endpoints::kept(named)?);
    }
    let own = Endpoints::kept(&context.endpoints)?;
    if context.is_for_tokens() {
        return Ok(own);
    }
    let addresses = own
        .as_slice()
        .iter()
        .filter_map(|text| text.parse::<Address>().ok());
    let beside = |address: Address| {
        address
            .at(address.port().saturating_sub(NODE_PORT - HTTP_PORT))
            .to_string()
    };
    Ok(Endpoints::new(addresses.map(beside))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_address_defaults_to_port_7440_and_https_url_to_port_443() {
        let read = parse_endpoints("r1, https://api.example/,https://r2:7450,").unwrap();
        assert_eq!(read.as_slice(), ["r1:7440", "api.example:443", "r2:7450"]);
    }
}
