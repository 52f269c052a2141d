//! `palyra login` and `palyra logout`: get and revoke a short-lived token, which the user approves in any browser.
//! With `--operator`, a CI job gets the token for its ID token instead.
//!
//! The token is generated locally, and the sign-in link contains only its hash. No port is opened on this machine, and
//! nothing is written before the approval. A context with a certificate is never replaced.

mod job;

use std::path::Path;
use std::time::Duration;

use clap::Args;
use palyra_client::context::{ApiSettings, Context, Contexts, check_name};
use palyra_client::{ApiTrust, Class, Client, ConnectOptions, Endpoints, Error, Token, fill_random};
use palyra_proto::access::v1::RevokeTokenRequest;
use palyra_proto::pipeline::v1::SignInPipelineRequest;
use palyra_state::Code;
use palyra_state::access::{login_digits, token_key};

use crate::nouns::console;
use crate::nouns::token::Role;
use crate::shared::bearer;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;

/// The default time that the user has to sign in and approve. `--timeout` overrides it.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The default time for a job's sign-in. It leaves time for another replica after one that does not respond.
const JOB_TIMEOUT: Duration = Duration::from_secs(45);
const POLL: Duration = Duration::from_millis(500);

/// The options of `palyra login`.
#[derive(Debug, Args)]
pub(crate) struct Login {
    /// The web console's URL. Default: the URL of this context's last login. Use --context to name the context
    #[arg(value_parser = console::base_url)]
    url: Option<String>,
    /// The role to request for the token. Default: your own role
    #[arg(long, value_enum, ignore_case = true)]
    role: Option<Role>,
    /// Print the sign-in link instead of opening a browser
    #[arg(long)]
    print: bool,
    /// Sign a CI job in as this operator, with the ID token in `PALYRA_ID_TOKEN` or else one from GitHub's runner
    #[arg(long, value_name = "NAME", conflicts_with_all = ["role", "print"])]
    operator: Option<String>,
    /// The audience to request from GitHub's runner. Default: that of the cluster whose root CA is in --cacert
    #[arg(long, requires = "operator")]
    audience: Option<String>,
}

/// Gets a token, saves it in a context and selects that context.
pub(crate) async fn login(global: &Global, login: Login) -> Result {
    let home = Global::home()?;
    let url = match (&login.url, &login.operator, &global.endpoint) {
        // A job has no browser, so it needs no URL besides its endpoints.
        (None, Some(_), Some(endpoints)) => {
            let endpoints = bearer::parse_endpoints(endpoints)?;
            endpoints
                .as_slice()
                .first()
                .map(|first| format!("https://{first}"))
        }
        _ => login.url.clone(),
    };
    let (name, mut settings) = destination(global, &home, url)?;
    let mut random = [0; 32];
    fill_random(&mut random);
    let secret = format!("palyra_{}", hex::encode(random));
    let mut trust = ApiTrust::new(settings.authorities.is_empty());
    if !settings.authorities.is_empty() {
        trust.add(&settings.authorities, "the context")?;
    }
    let endpoints = Endpoints::kept(&settings.endpoints)?;
    let client = Client::with_token(
        Token::parse(&secret)?,
        trust,
        &endpoints,
        ConnectOptions::default(),
    )?;
    let replicas = client.poll_login().await?.http_addrs;
    if let Some(operator) = &login.operator {
        let request = SignInPipelineRequest {
            operator: operator.clone(),
            id_token: job::id_token(login.audience.as_deref(), &settings.authorities).await?,
            secret: secret.clone(),
        };
        let patient = client.clone().with_timeout(global.timeout.unwrap_or(JOB_TIMEOUT));
        patient.sign_in_pipeline(&request).await?;
    } else {
        in_browser(global, &login, &client, &settings, &secret, &replicas).await?;
    }

    let identity = client.whoami().await?;
    settings.endpoints = client.pool().addresses();
    Contexts::update(&home, |contexts| {
        check_replaceable(contexts, &name)?;
        let context = Context::for_tokens(&name, settings.endpoints.clone())?;
        // Delete the old token first, so that after a crash it cannot be sent to the new endpoints.
        context.set_login_token(&home, None)?;
        context.set_api(&home, &settings)?;
        context.set_login_token(&home, Some(&secret))?;
        contexts.contexts.insert(name.clone(), context);
        contexts.current = Some(name.clone());
        Ok(())
    })?;
    if bearer::from_environment().is_some() {
        note("PALYRA_TOKEN is set, and overrides this login until you unset it");
    }
    crate::nouns::operator::print_identity(global.out(), &name, identity, false)
}

/// Shows the sign-in link and check digits, and waits for the approval. `replicas` are the HTTP addresses of all.
async fn in_browser(
    global: &Global,
    login: &Login,
    client: &Client,
    settings: &ApiSettings,
    secret: &str,
    replicas: &[String],
) -> Result {
    let key = token_key(secret.as_bytes());
    let role = login.role.map(|role| format!("&role={role}")).unwrap_or_default();
    let page = format!("/console/do/login?key={key}{role}");
    let (link, digits) = (format!("{}{page}", settings.login_url), login_digits(key));
    note(&format!("open this link in a browser, on any machine:\n  {link}"));
    note(&format!("check digits: {} {}", &digits[..3], &digits[3..]));
    if !login.print {
        console::open(&link);
    }
    // Find the replica that the link points to: the one with the link's host, or else the one that responded.
    let linked = replicas
        .iter()
        .find(|address| *address == host(&settings.login_url))
        .or(replicas.first());
    let waiting = approval(client, linked, &page);
    tokio::time::timeout(global.timeout.unwrap_or(TIMEOUT), waiting)
        .await
        .map_err(|_| {
            let again = format!("palyra login {}", settings.login_url);
            Failure::local(Class::Expired, "the login was not approved in time", again)
        })?
}

/// Polls until the login is approved. Prints a second link if a replica other than `linked` responds.
async fn approval(client: &Client, mut linked: Option<&String>, page: &str) -> Result {
    loop {
        match client.poll_login().await {
            Ok(answer) if answer.approved => return Ok(()),
            Ok(answer) => {
                if let Some(other) = answer.http_addrs.first()
                    && linked.take_if(|linked| *linked != other).is_some()
                {
                    note(&format!(
                        "if the link does not open, use this one:\n  https://{other}{page}"
                    ));
                }
            }
            Err(error)
                if matches!(
                    error.class,
                    Class::Unreachable | Class::Unavailable | Class::Stale
                ) => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Chooses the context name and API settings for a login. Options override the settings saved by the last login.
fn destination(global: &Global, home: &Path, url: Option<String>) -> Result<(String, ApiSettings)> {
    let contexts = Contexts::load(home)?;
    let no_url = || {
        Failure::local(
            Class::Invalid,
            "no URL was given, and there is no earlier login to take it from",
            "palyra login https://HOST:7440",
        )
    };
    let name = global
        .context
        .clone()
        .or(url.as_deref().map(context_name))
        .or(contexts.current.clone())
        .ok_or_else(no_url)?;
    check_name(&name)?;
    check_replaceable(&contexts, &name)?;
    let known = contexts.contexts.get(&name).map(|context| context.api(home));
    let mut settings = known.transpose()?.unwrap_or_default();
    if let Some(url) = url.filter(|url| *url != settings.login_url) {
        settings.endpoints = bearer::parse_endpoints(&format!("https://{}", host(&url)))?
            .as_slice()
            .to_vec();
        settings.login_url = url;
    }
    if settings.login_url.is_empty() {
        return Err(no_url());
    }
    if let Some(given) = &global.endpoint {
        settings.endpoints = bearer::parse_endpoints(given)?.as_slice().to_vec();
    }
    if let Some(path) = &global.cacert {
        settings.authorities = bearer::read_authorities(path)?;
    }
    Ok((name, settings))
}

fn check_replaceable(contexts: &Contexts, name: &str) -> std::result::Result<(), Error> {
    if contexts.contexts.get(name).is_none_or(Context::is_for_tokens) {
        return Ok(());
    }
    let message = format!("the context {name:?} holds a certificate, which a login would replace");
    Err(Error::local(
        Class::Conflict,
        message,
        "palyra login https://HOST:7440 --context NAME",
    ))
}

fn host(url: &str) -> &str {
    url.split('/').nth(2).unwrap_or_default()
}

/// The default context name: the URL's host, with its port unless that is 7440.
fn context_name(url: &str) -> String {
    let host = host(url).trim_end_matches(":7440").to_ascii_lowercase();
    let name = host.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    name.trim_matches('-').chars().take(64).collect()
}

/// Revokes the context's token and deletes it. If revocation fails, the token is kept so that the user can retry.
pub(crate) async fn logout(global: &Global) -> Result {
    let home = Global::home()?;
    let contexts = Contexts::load(&home)?;
    let (name, context) = contexts.select(global.context.as_deref())?;
    if !context.is_for_tokens() {
        let message = format!("the context {name:?} uses a certificate, not a login");
        return Err(Failure::local(Class::Precondition, message, "palyra context ls"));
    }
    if let Some(token) = context.login_token(&home)? {
        let (client, _) = bearer::with_token(
            &token,
            Some(name),
            global.endpoint.as_deref(),
            global.cacert.as_deref(),
        )?;
        let client = global.limited(client);
        let revoked = async {
            let request = RevokeTokenRequest {
                request_id: global.request_id(),
                name: client.whoami().await?.token.unwrap_or_default().name,
                operator: String::new(),
                reason: palyra_state::access::LOGGED_OUT.to_owned(),
            };
            client.revoke_token(request).await
        };
        let ended = [Code::TokenUnknown, Code::TokenExpired].map(|code| code.to_string());
        match revoked.await {
            Err(error) if !ended.contains(&error.code) => return Err(error.into()),
            _ => context.set_login_token(&home, None)?,
        }
    }
    global.out().plain(
        &serde_json::json!({ "logged_out": name }),
        &format!("logged out: {name}\n"),
    )
}
