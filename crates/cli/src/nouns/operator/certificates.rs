//! `palyra operator renew`, `describe` and `revoke-certificate`: the commands for operators' certificates.

use std::time::Duration;

use clap::Args;
use palyra_client::{Class, Client, wall_ms};
use palyra_proto::access::v1::{ListOperatorsRequest, OperatorInfo, RevokeCertificateRequest};
use serde::Serialize;

use super::terms::{self, TermsView};
use crate::shared::endings;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::session::Session;
use crate::shared::session::renewal::{client_with, exchange, unusable};

/// The options of `palyra operator renew`.
#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// The new certificate's lifetime. Default: the same as the current certificate's
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    ttl: Option<Duration>,
}

/// The options of `palyra operator revoke-certificate`.
#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// The certificate's fingerprint, or at least its first 8 digits. See `palyra operator describe NAME`
    fingerprint: String,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

#[derive(Serialize)]
struct Renewed {
    fingerprint: String,
    not_after: Moment,
}

/// Renews this context's certificate.
pub(crate) async fn renew(global: &Global, session: &Session, renew: Renew) -> Result {
    let next = exchange(session, global.request_id(), renew.ttl.map_or(0, millis)).await?;
    let next = next.ok_or_else(|| {
        let message = "another command has renewed this certificate just now";
        Failure::local(
            Class::Conflict,
            message,
            "palyra operator show NAME tells its end",
        )
    })?;
    endings::confirm_state(&client_with(session, &next)?).await?;
    let peer = next.identity().map_err(|error| unusable(&error.to_string()))?;
    let view = Renewed {
        fingerprint: hex::encode(peer.fingerprint),
        not_after: Moment(peer.not_after_ms),
    };
    let facts = [
        ("renewed", peer.id.id().to_owned()),
        ("certificate", view.fingerprint.clone()),
        ("expires", view.not_after.to_text(wall_ms())),
        (
            "the old one",
            "is no longer valid, nor is any copy of it".to_owned(),
        ),
        (
            "connections",
            "to ports stay open: palyra connection ls".to_owned(),
        ),
    ];
    global
        .out()
        .one(&view, crate::shared::output::Source::default(), &facts)
}

/// Revokes one certificate of an operator.
pub(crate) async fn revoke(global: &Global, client: &Client, revoke: Revoke) -> Result {
    let answer = client
        .revoke_certificate(RevokeCertificateRequest {
            request_id: global.request_id(),
            fingerprint: revoke.fingerprint.clone(),
            reason: revoke.reason,
        })
        .await?;
    crate::shared::stopped::print(
        global.out(),
        ("revoked", &revoke.fingerprint),
        answer.write,
        &answer.stopped,
        answer.stopped_count,
    )
}

#[derive(Serialize)]
struct OperatorDetails {
    name: String,
    role: String,
    status: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    teams: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    work_only: bool,
    #[serde(flatten)]
    terms: TermsView,
    certificates: Vec<CertificateView>,
}

#[derive(Serialize)]
struct CertificateView {
    fingerprint: String,
    status: String,
    issued_at: Moment,
    not_after: Moment,
}

/// Shows one operator and its certificates.
pub(crate) async fn show(global: &Global, client: &Client, name: String) -> Result {
    let answer = client.list_operators(ListOperatorsRequest::default()).await?;
    let found: Option<OperatorInfo> = answer
        .operators
        .into_iter()
        .find(|operator| operator.name == name);
    let found = found.ok_or_else(|| {
        let message = format!("there is no operator {name}");
        Failure::local(Class::NotFound, message, "palyra operator ls")
    })?;
    let now = wall_ms();
    let terms = TermsView::of(&found);
    let term_facts = terms::facts(&found);
    let certificates: Vec<CertificateView> = found
        .certificates
        .into_iter()
        .map(|certificate| CertificateView {
            fingerprint: certificate.fingerprint,
            status: certificate.status,
            issued_at: Moment(certificate.issued_at_ms),
            not_after: Moment(certificate.not_after_ms),
        })
        .collect();
    let lines: Vec<String> = certificates
        .iter()
        .map(|certificate| {
            let short: String = certificate.fingerprint.chars().take(16).collect();
            format!(
                "{short}  {}  expires {}",
                certificate.status,
                certificate.not_after.to_text(now)
            )
        })
        .collect();
    let view = OperatorDetails {
        name: found.name,
        role: found.role,
        status: found.status,
        teams: found.teams,
        work_only: found.work_only,
        terms,
        certificates,
    };
    let [limit, work_only] = crate::shared::teams::facts(&view.teams, view.work_only);
    let mut facts = vec![
        ("operator", view.name.clone()),
        ("role", view.role.clone()),
        limit,
        work_only,
    ];
    facts.extend(term_facts);
    facts.push(("status", view.status.clone()));
    facts.push(("certificates", lines.join("\n")));
    global.out().one(&view, answer.read.into(), &facts)
}
