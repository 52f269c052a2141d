//! An operator's list of rights, expiry and pipeline in requests and responses, and the removal of expired operators.

use palyra_proto::access::v1 as wire;
use palyra_state::access::{self, ExpireOperator, Operator, PipelineIdentity, Terms};
use palyra_state::rights::{self, AllowList};
use palyra_state::{Read, limits};

use crate::base::error::Error;
use crate::control::Control;

/// The number of records that a warning about an expiry names.
const NAMED: usize = 5;

/// Parses the field `allow` of a request.
pub(super) fn parse_list(typed: &[String]) -> Result<Option<AllowList>, Error> {
    let next = "write it as in read,push=shop,deploy=shop; `palyra can-i --list` explains the rights";
    AllowList::parse(typed).map_err(|cause| Error::invalid("allow", cause, next))
}

pub(super) fn list_entries(list: Option<&AllowList>) -> Vec<String> {
    list.map(|list| list.entries().to_vec()).unwrap_or_default()
}

/// Builds the terms of a request. Returns `None` if it has none.
pub(super) fn terms_of(
    allow: &[String],
    all_rights: bool,
    expires_at: Option<u64>,
    pipeline: Option<wire::PipelineIdentity>,
) -> Result<Option<Terms>, Error> {
    if all_rights && !allow.is_empty() {
        let next = "name the rights, or end the limit with --all-rights";
        return Err(Error::invalid("allow", "the rights are given in two ways", next));
    }
    let terms = Terms {
        allow: parse_list(allow)?,
        all_rights,
        expires_at,
        pipeline: pipeline.map(pipeline_of).transpose()?,
    };
    Ok(terms.if_any())
}

fn pipeline_of(asked: wire::PipelineIdentity) -> Result<PipelineIdentity, Error> {
    let ca = asked.ca.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    if !ca.trim().is_empty() && (!ca.contains("-----BEGIN CERTIFICATE-----") || ca.contains("PRIVATE KEY")) {
        let next = "give a PEM file that has only the certificates of the issuer's CA";
        return Err(Error::invalid(
            "ca",
            "it has no certificate, or has a private key",
            next,
        ));
    }
    let claims = asked.claims.iter();
    Ok(PipelineIdentity {
        issuer: asked.issuer.trim().to_owned(),
        claims: claims
            .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
            .collect(),
        ca: ca.trim().to_owned(),
        token_ttl_ms: match asked.token_ttl_ms {
            0 => limits::PIPELINE_TOKEN_TTL,
            ttl_ms => ttl_ms,
        },
    })
}

pub(super) fn pipeline_info(identity: PipelineIdentity) -> wire::PipelineIdentity {
    wire::PipelineIdentity {
        issuer: identity.issuer,
        claims: identity.claims,
        ca: identity.ca,
        token_ttl_ms: identity.token_ttl_ms,
    }
}

/// An operator who expires within `limits::OPERATOR_EXPIRY_NOTICE`.
pub(crate) struct Expiring {
    pub(crate) operator: Operator,
    /// A clause that names the operator's automation, as in `, which stops the schedule nightly`; empty if none.
    pub(crate) consequence: String,
    /// The commands that prevent it.
    pub(crate) next: String,
}

/// The operators who expire soon.
pub(crate) fn expiring_soon(view: &dyn Read, now: u64) -> Vec<Expiring> {
    let mut operators = access::expiring(view);
    operators.retain(|operator| operator.expires_at <= now + limits::OPERATOR_EXPIRY_NOTICE);
    operators
        .into_iter()
        .map(|operator| describe(view, operator))
        .collect()
}

fn describe(view: &dyn Read, operator: Operator) -> Expiring {
    let name = &operator.name;
    let mut next = format!("to extend it: palyra operator set {name} --expires 30d");
    let mut consequence = String::new();
    let mut automation = rights::automation_of(view, name);
    if !automation.is_empty() {
        let more = automation.len().saturating_sub(NAMED);
        automation.truncate(NAMED);
        if more > 0 {
            automation.push(format!("{more} more"));
        }
        consequence = format!(", which stops: {}", automation.join(", "));
        next += &format!("; to keep those: palyra operator transfer {name} --to NAME");
    }
    Expiring {
        operator,
        consequence,
        next,
    }
}

/// The warnings for the cluster status.
pub(crate) fn expiry_warnings(view: &dyn Read, now: u64) -> impl Iterator<Item = String> + use<> {
    expiring_soon(view, now).into_iter().map(|expiring| {
        let date = palyra_pki::moment::date(expiring.operator.expires_at);
        let Expiring {
            operator,
            consequence,
            next,
        } = expiring;
        format!(
            "E3201: the access of operator {} expires on {date}{consequence}; {next}",
            operator.name
        )
    })
}

impl Control {
    /// Removes the operators whose access has expired or stops their work, and returns how many it proposed.
    pub(crate) async fn expire_operators(&self) -> Result<usize, Error> {
        let due = {
            let view = self.replica().view();
            let mut operators = access::expiring(&view);
            operators.retain(|operator| operator.due_expiry_step(&view, self.now_ms(&view)).is_some());
            operators
        };
        for operator in &due {
            let name = operator.name.clone();
            self.as_system(ExpireOperator { name }).await?;
        }
        Ok(due.len())
    }
}
