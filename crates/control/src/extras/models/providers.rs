//! Handlers that set, list and remove model providers.

use palyra_proto::model::v1 as wire;
use palyra_state::allowlist::Target;
use palyra_state::models::{self, Kind, Offer, Provider};
use palyra_state::{Command, Read, limits};

use super::settings;
use super::upstream::clearance;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector::name_of;
use crate::control::Control;
use crate::control::handle::Handle;

/// The value that selects the built-in test provider when given as the URL.
const TEST: &str = "test";
/// API routes that are stripped from a pasted URL to get the base URL.
const ROUTES: [&str; 4] = ["/chat/completions", "/completions", "/embeddings", "/responses"];
/// The default timeout for a silent provider. It is long because a local model may have to be loaded first.
const TIMEOUT: u64 = 2 * limits::MINUTE;
/// The default number of tokens reserved at a time: a few seconds of a fast model's output.
pub(super) const STEP: u32 = 512;

pub(super) type Change = Result<wire::SettingChange, Error>;

/// Splits the query, with its `?`, from a URL. Only Azure's `api-version` parameter is allowed, because others could
/// contain an API key and every role can read the URL.
fn split_query(typed: &str) -> Result<(&str, String), Error> {
    let Some((url, query)) = typed.trim().split_once('?') else {
        return Ok((typed, String::new()));
    };
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    match query.strip_prefix("api-version=") {
        Some(version) if !version.is_empty() && version.bytes().all(is_plain) => {
            Ok((url, format!("?{query}")))
        }
        _ => Err(Error::invalid(
            "url",
            "its query has something other than api-version=VERSION",
            "remove the rest; a key goes into a header, by a stored secret and --secret",
        )),
    }
}

/// Normalises a base URL, stripping any API route. Errors never echo the URL, because it may contain a key.
fn base_url(typed: &str, loopback: bool) -> Result<String, Error> {
    let url = typed.trim().trim_end_matches('/');
    let url = ROUTES
        .iter()
        .find_map(|route| url.strip_suffix(route))
        .unwrap_or(url);
    if url.eq_ignore_ascii_case(TEST) {
        return Ok(String::new());
    }
    let wrong = |cause: &str| Error::invalid("url", cause, "write it as https://api.example.com/v1");
    let target = Target::from_url(url).map_err(|denial| wrong(&denial.message))?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~%:/[]@".contains(&byte);
    if !["http", "https"].contains(&target.scheme.as_str()) || !url.bytes().all(is_plain) {
        return Err(wrong(
            "it has another scheme than http or https, or characters that need escaping",
        ));
    }
    let is_loopback = target
        .host
        .address()
        .map_or(target.host.as_str() == "localhost", |address| {
            address.is_loopback()
        });
    match (is_loopback, loopback) {
        (true, false) => Err(Error::invalid(
            "url",
            "the egress policy allows no loopback",
            "add --loopback if the server runs on each replica's machine",
        )),
        (false, true) => Err(Error::invalid(
            "loopback",
            "the URL is not on loopback",
            "leave out --loopback",
        )),
        _ if url.matches('/').count() == 2 => Ok(format!("{url}/v1")),
        _ => Ok(url.to_owned()),
    }
}

pub(super) async fn change_setting(
    handle: &Handle,
    caller: &Caller,
    request_id: &str,
    command: Command,
) -> Change {
    let write = Some(handle.propose(caller, request_id, command).await?.info);
    Ok(wire::SettingChange { write })
}

pub(super) async fn remove_setting(
    handle: &Handle,
    caller: &Caller,
    kind: Kind,
    request: wire::RemoveSettingRequest,
) -> Change {
    let command = models::Remove {
        kind: kind.into(),
        name: name_of(&request.name),
    };
    change_setting(handle, caller, &request.request_id, command.into()).await
}

/// Builds the command that sets a provider. Fails with [`Error::Invalid`] for an unusable URL, secret or setting.
pub(crate) fn provider_of(
    view: &dyn Read,
    request: wire::SetProviderRequest,
) -> Result<models::SetProvider, Error> {
    let offer = |typed: &String| {
        let (name, upstream) = typed.split_once('=').unwrap_or((typed, typed));
        Offer {
            name: name.trim().to_owned(),
            upstream: upstream.trim().to_owned(),
        }
    };
    let (url, query) = split_query(&request.url)?;
    let provider = Provider {
        settings: settings::checked(&request.settings.unwrap_or_default(), query)?,
        name: name_of(&request.name),
        url: base_url(url, request.loopback)?,
        models: request.models.iter().map(offer).collect(),
        secret: request.secret.trim().to_owned(),
        priority: request.priority,
        step: if request.step == 0 { STEP } else { request.step },
        loopback: request.loopback,
        timeout_ms: match request.timeout_ms {
            0 => TIMEOUT,
            asked @ ..=limits::HOUR => asked,
            _ => {
                return Err(Error::invalid(
                    "timeout_ms",
                    "it is more than an hour",
                    "give a shorter one",
                ));
            }
        },
    };
    // Check that the secrets exist, so that an API key pasted as a secret's name never enters the Raft log.
    let is_unknown = provider
        .secrets()
        .any(|name| palyra_state::vault::secret(view, name).is_none());
    if is_unknown {
        let next = "store the key first, for the tool provider.NAME: palyra secret set --help";
        return Err(Error::invalid("secret", "the vault has none of this name", next));
    }
    Ok(models::SetProvider { provider })
}

/// Converts a provider to its wire form.
pub(crate) fn info_of(view: &dyn Read, it: Provider) -> wire::ProviderInfo {
    let typed = |Offer { name, upstream }| {
        if name == upstream {
            name
        } else {
            format!("{name}={upstream}")
        }
    };
    wire::ProviderInfo {
        problem: clearance(view, &it)
            .err()
            .filter(|_| !it.url.is_empty())
            .unwrap_or_default(),
        name: it.name,
        url: format!(
            "{}{}",
            if it.url.is_empty() { TEST } else { &it.url },
            it.settings.as_ref().map_or("", |settings| &settings.query)
        ),
        settings: Some(settings::to_wire(it.settings.unwrap_or_default())),
        models: it.models.into_iter().map(typed).collect(),
        secret: it.secret,
        priority: it.priority,
        step: it.step,
        loopback: it.loopback,
        timeout_ms: it.timeout_ms,
    }
}

impl Control {
    /// Creates or replaces a provider. Fails with [`Error::Invalid`] for an unusable URL, secret or setting.
    pub async fn set_provider(&self, caller: &Caller, request: wire::SetProviderRequest) -> Change {
        let command = provider_of(&self.read(None).await?.0, request.clone())?;
        change_setting(&self.handle(), caller, &request.request_id, command.into()).await
    }

    pub(crate) async fn remove_provider(
        &self,
        caller: &Caller,
        request: wire::RemoveSettingRequest,
    ) -> Change {
        remove_setting(&self.handle(), caller, Kind::Provider, request).await
    }

    /// Lists all providers, in the order in which they are tried.
    pub async fn list_providers(
        &self,
        _: &Caller,
        request: wire::ListSettingsRequest,
    ) -> Result<wire::ListProvidersResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let info = |it| info_of(&view, it);
        Ok(wire::ListProvidersResponse {
            providers: models::providers(&view).into_iter().map(info).collect(),
            read: Some(read),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::base_url;

    #[test]
    fn pasted_provider_url_is_reduced_to_its_base_url() {
        for typed in [
            "https://a.test",
            " https://a.test/v1/\r\n",
            "https://a.test/v1/chat/completions",
            "https://a.test/v1/embeddings",
            "https://a.test/v1/responses/",
        ] {
            assert_eq!(base_url(typed, false).unwrap(), "https://a.test/v1");
        }
        for typed in [
            "a.test",
            "ftp://a.test",
            "https://a.test/v1?key=canary",
            "https://u:canary@a.test",
            "http://[::1]",
        ] {
            assert!(!base_url(typed, false).unwrap_err().to_string().contains("canary"));
        }
        assert!(base_url("http://LOCALHOST:11434", true).is_ok());
        assert!(base_url("https://a.test", true).is_err());
    }
}
