//! Checks the claims of a CI job's ID token, whose signature is already verified, and reads what the journal records.
//!
//! Invariant: an error shows the token's own values, but never a value that the operator requires.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use palyra_control::VerifiedJob;
use palyra_control::convert::millis;
use palyra_state::access::PipelineIdentity;
use palyra_state::{Digest, limits};
use serde_json::Value;

use super::id_token::{self, LEEWAY};

/// The longest time for which the cluster remembers a used ID token.
const REMEMBERED_MAX: Duration = Duration::from_millis(limits::ID_TOKEN_VALIDITY_MAX);
/// A used ID token is remembered this much longer than this replica accepts it, for replicas with a slower clock.
const CLOCK_MARGIN: Duration = Duration::from_secs(300);
/// The most bytes of a claim that an error or the journal shows.
const SHOWN_MAX: usize = 200;
/// The claims that name the repository, at GitHub and at GitLab.
const REPOSITORY: [&str; 2] = ["repository", "project_path"];

/// The values that a job's ID token must have.
pub(crate) struct Required<'a> {
    pub(crate) operator: &'a str,
    pub(crate) identity: &'a PipelineIdentity,
    pub(crate) audience: &'a str,
    /// The current time in seconds since the Unix epoch.
    pub(crate) now: f64,
}

/// Checks the claims of the ID token whose signed part has the hash `id_token`.
pub(crate) fn check(claims: &Value, id_token: Digest, required: &Required<'_>) -> Result<VerifiedJob> {
    let issuer = claims["iss"].as_str().unwrap_or_default();
    ensure!(
        issuer.trim_end_matches('/') == required.identity.issuer.trim_end_matches('/'),
        "it is from another issuer, {issuer:.200}"
    );
    // Any other audience of the token could present it here.
    ensure!(
        matches!(id_token::members(&claims["aud"]), [only] if only == required.audience),
        "its audience is {}, and must be only {}",
        shown(&claims["aud"].to_string()),
        required.audience
    );
    let subject = claims["sub"].as_str().filter(|subject| !subject.is_empty());
    let subject = subject.context("it has no subject")?;
    id_token::check_times(claims, required.now)?;
    let seconds = |name: &str| claims[name].as_f64().unwrap_or_default();
    let accepted_for = Duration::try_from_secs_f64(seconds("exp") + LEEWAY - required.now).ok();
    let accepted_for = accepted_for
        .filter(|time| *time <= REMEMBERED_MAX)
        .context("it is valid for 24h or more, so have the issuer shorten its lifetime")?;
    for (name, wanted) in &required.identity.claims {
        check_claim(claims, name, wanted)?;
    }
    let issued_at = Duration::try_from_secs_f64(seconds("iat")).unwrap_or_default();
    let repository = REPOSITORY.iter().find_map(|name| claims[name].as_str());
    Ok(VerifiedJob {
        operator: required.operator.to_owned(),
        identity: required.identity.clone(),
        id_token,
        issued_at_ms: millis(issued_at),
        valid_for_ms: millis((accepted_for + CLOCK_MARGIN).min(REMEMBERED_MAX)),
        subject: shown(subject),
        repository: shown(repository.unwrap_or_default()),
        commit: shown(claims["sha"].as_str().unwrap_or_default()),
    })
}

fn check_claim(claims: &Value, name: &str, wanted: &str) -> Result<()> {
    let found = match id_token::claim(claims, name) {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        Value::Bool(flag) => flag.to_string(),
        Value::Null => bail!("it lacks the claim {name}"),
        Value::Array(_) | Value::Object(_) => bail!("its claim {name} is not a single value"),
    };
    ensure!(
        found == wanted,
        "its claim {name} is \"{}\", and the operator requires another value",
        shown(&found)
    );
    Ok(())
}

/// Shortens a value from an ID token, and replaces its control characters.
pub(crate) fn shown(value: &str) -> String {
    let mut text = String::new();
    for character in value.chars() {
        if text.len() + character.len_utf8() > SHOWN_MAX {
            break;
        }
        text.push(if character.is_control() { ' ' } else { character });
    }
    text
}
