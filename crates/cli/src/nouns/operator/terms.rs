//! The options of `palyra operator add` and `set` for a list of rights, an expiry and a pipeline, and their display.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use palyra_client::{Client, wall_ms};
use palyra_proto::access::v1::{OperatorInfo, PipelineIdentity};
use palyra_types::limits::ISSUER_CA_BYTES;
use serde::Serialize;

use crate::shared::failure::{Failure, Result};
use crate::shared::input::read_input;
use crate::shared::output::time::{Moment, millis, parse_limit, span};
use crate::shared::rights::{self, Allow, parse_expiry};

/// The limits of an operator beyond the role and the teams.
#[derive(Debug, Args)]
pub(super) struct Terms {
    #[command(flatten)]
    pub(super) rights: Allow,
    /// Remove the operator after this time or on this date, such as 30d or 2030-06-30, or never
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
    pub(super) expires: Option<Moment>,
    /// Let CI jobs sign in as this operator with the ID tokens of this OIDC issuer. It then has no certificate
    #[arg(long, value_name = "URL", requires = "claims")]
    issuer: Option<String>,
    /// A claim that a job's ID token must have, such as repository_id=4711. Can be repeated
    #[arg(long = "claim", value_name = "NAME=VALUE")]
    claims: Vec<String>,
    /// The CA of the issuer's HTTPS certificate. Default: the replicas' system roots
    #[arg(long, value_name = "FILE")]
    issuer_ca: Option<PathBuf>,
    /// The lifetime of a job's token, at most 12h. Default: 15m
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    token_ttl: Option<Duration>,
}

impl Terms {
    /// Refuses the options that an older replica would ignore.
    pub(super) async fn require(&self, client: &Client) -> Result {
        rights::require(client, self.rights.is_given(), "--allow").await?;
        self.rights.warn();
        rights::require(client, self.expires.is_some(), "--expires").await?;
        rights::require(client, self.has_pipeline(), "--issuer").await
    }

    /// Whether any option is about a pipeline.
    pub(super) fn has_pipeline(&self) -> bool {
        self.issuer.is_some()
            || !self.claims.is_empty()
            || self.issuer_ca.is_some()
            || self.token_ttl.is_some()
    }

    /// The pipeline after these options. An option that is left out keeps its `present` value, except that another
    /// issuer does not inherit the CA.
    pub(super) fn pipeline(&self, present: Option<PipelineIdentity>) -> Result<Option<PipelineIdentity>> {
        if !self.has_pipeline() {
            return Ok(None);
        } else if present.is_none() && self.issuer.is_none() {
            let cause = "--claim, --issuer-ca and --token-ttl are for an operator that has an issuer";
            return Err(Failure::usage(cause, "add --issuer URL"));
        }
        let mut pipeline = present.unwrap_or_default();
        if let Some(issuer) = self.issuer.as_ref().filter(|issuer| **issuer != pipeline.issuer) {
            pipeline.issuer.clone_from(issuer);
            pipeline.ca.clear();
        }
        if !self.claims.is_empty() {
            pipeline.claims = self.parse_claims()?;
        }
        if let Some(path) = &self.issuer_ca {
            pipeline.ca = read_input(path, ISSUER_CA_BYTES as u64)?.0;
        }
        pipeline.token_ttl_ms = self.token_ttl.map_or(pipeline.token_ttl_ms, millis);
        Ok(Some(pipeline))
    }

    fn parse_claims(&self) -> Result<BTreeMap<String, String>> {
        let mut claims = BTreeMap::new();
        for typed in &self.claims {
            let no_value = || {
                Failure::usage(
                    format!("the claim {typed:?} has no value"),
                    "write --claim NAME=VALUE",
                )
            };
            let (name, value) = typed.split_once('=').ok_or_else(no_value)?;
            if claims.insert(name.trim().to_owned(), value.to_owned()).is_some() {
                let cause = format!(
                    "the claim {} is given twice, but a token has one value for it",
                    name.trim()
                );
                return Err(Failure::usage(cause, "add one operator for each value"));
            }
        }
        Ok(claims)
    }
}

/// The labelled lines that describe an operator's terms. They are empty if it has none.
pub(super) fn facts(info: &OperatorInfo) -> Vec<(&'static str, String)> {
    let mut facts = vec![rights::fact(&info.allow)];
    if info.expires_at_ms != 0 {
        facts.push(("expires", Moment(info.expires_at_ms).to_text(wall_ms())));
    }
    if info.service {
        facts.push(("kind", "service, without a certificate".to_owned()));
    }
    if let Some(pipeline) = &info.pipeline {
        let claims = pipeline
            .claims
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        facts.push(("issuer", pipeline.issuer.clone()));
        facts.push(("claims", Vec::from_iter(claims).join("\n")));
        facts.push(("audience", info.audience.clone()));
        facts.push(("token lifetime", span(pipeline.token_ttl_ms)));
    }
    facts
}

/// An operator's terms, in the form that the CLI prints. An operator without terms has none of these fields.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct TermsView {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) allow: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires_at: Option<Moment>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) service: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pipeline: Option<PipelineView>,
}

#[derive(Debug, Clone, Serialize)]
struct PipelineView {
    issuer: String,
    claims: BTreeMap<String, String>,
    audience: String,
    ca: String,
    token_ttl_ms: u64,
}

impl TermsView {
    /// The audience of the operator's pipeline, if it has one.
    pub(super) fn audience(&self) -> Option<&str> {
        Some(&self.pipeline.as_ref()?.audience)
    }

    pub(super) fn of(info: &OperatorInfo) -> TermsView {
        TermsView {
            allow: info.allow.clone(),
            expires_at: (info.expires_at_ms != 0).then_some(Moment(info.expires_at_ms)),
            service: info.service,
            pipeline: info.pipeline.clone().map(|pipeline| PipelineView {
                issuer: pipeline.issuer,
                claims: pipeline.claims,
                audience: info.audience.clone(),
                ca: pipeline.ca,
                token_ttl_ms: pipeline.token_ttl_ms,
            }),
        }
    }
}
