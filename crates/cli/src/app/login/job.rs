//! Finds the ID token of the CI job that runs `palyra login --operator`.
//!
//! Invariants: the audience comes from the user or from their CA file, never from a server, which could name another
//! cluster's and then present the ID token there; no message contains an ID token.

use palyra_client::Class;
use palyra_pki::TrustDomain;
use palyra_pki::layout::certificates_from_pem;

use crate::shared::failure::{Failure, Result};

/// Returns the ID token in `PALYRA_ID_TOKEN`, or else a new one from GitHub's runner. `authorities` is the PEM text of
/// the CAs that the login trusts.
pub(super) async fn id_token(audience: Option<&str>, authorities: &str) -> Result<String> {
    if let Some(token) = variable("PALYRA_ID_TOKEN") {
        if audience.is_some() {
            let message = "--audience has no effect, because PALYRA_ID_TOKEN is set";
            return Err(Failure::usage(
                message,
                "set the audience where that ID token is issued",
            ));
        }
        return Ok(token);
    }
    let url = variable("ACTIONS_ID_TOKEN_REQUEST_URL");
    let Some((url, bearer)) = url.zip(variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")) else {
        return Err(no_id_token(
            "PALYRA_ID_TOKEN is not set, and GitHub's runner offers none",
            "at GitHub, give the job `permissions: id-token: write`; at GitLab, list PALYRA_ID_TOKEN in `id_tokens`",
        ));
    };
    let audience = match audience.map(trimmed).filter(|given| !given.is_empty()) {
        Some(given) => given.to_owned(),
        None => audience_of(authorities)?,
    };
    let again = "run the job again; if the runner has a private CA, set SSL_CERT_FILE";
    let response = palyra_client::request_github_id_token(&url, &bearer, &audience).await;
    let response =
        response.map_err(|cause| no_id_token(&format!("GitHub's runner gave none: {cause}"), again))?;
    let response: serde_json::Value = serde_json::from_slice(&response).unwrap_or_default();
    let token = response["value"].as_str().map(str::to_owned);
    token.ok_or_else(|| no_id_token("the response of GitHub's runner contains none", again))
}

/// Returns the audience of the one cluster whose root CA is among `authorities`.
fn audience_of(authorities: &str) -> Result<String> {
    let certificates = certificates_from_pem(authorities).unwrap_or_default();
    let domains = certificates.iter().filter_map(|der| TrustDomain::of_root(der));
    let mut audiences: Vec<String> = domains.map(|domain| domain.audience()).collect();
    audiences.dedup();
    match audiences.as_slice() {
        [only] => Ok(only.clone()),
        _ => Err(no_id_token(
            "its audience is unknown, because --cacert does not name the root CA of exactly one cluster",
            "add --audience with the value that an admin sees in: palyra operator ls",
        )),
    }
}

fn no_id_token(cause: &str, next: &str) -> Failure {
    let message = format!("this job has no ID token: {cause}");
    let exit = Class::Precondition.exit_code();
    Failure::coded("E3231".to_owned(), message, next.to_owned(), exit)
}

/// Returns an environment variable, unless it is blank.
fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?.to_string_lossy().into_owned();
    Some(trimmed(&value).to_owned()).filter(|value| !value.is_empty())
}

/// Removes the byte order mark, white space and quotes that files and shells add.
fn trimmed(text: &str) -> &str {
    text.trim_matches(|character: char| {
        character.is_whitespace() || matches!(character, '\u{feff}' | '"' | '\'')
    })
}
