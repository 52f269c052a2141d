//! The options and messages about lists of rights and expiry that `token` and `operator` share.

use clap::Args;
use palyra_client::{Client, wall_ms};
use palyra_types::Feature;
use palyra_types::rights::{AllowList, Object, Right};

use crate::shared::failure::Result;
use crate::shared::features;
use crate::shared::output::clock::parse_moment;
use crate::shared::output::note;
use crate::shared::output::time::{Moment, millis, parse_limit};

/// The option that limits an operator or token to some rights.
#[derive(Debug, Args)]
pub(crate) struct Allow {
    /// Have only these rights, such as read,push=shop,deploy=shop. `palyra can-i --list` explains them. Can be repeated
    #[arg(long, value_name = "RIGHTS", value_parser = parse_list)]
    pub(crate) allow: Vec<String>,
}

impl Allow {
    pub(crate) fn is_given(&self) -> bool {
        !self.allow.is_empty()
    }

    /// Warns if the list can start work but not follow it, or starts work under the role admin.
    pub(crate) fn warn(&self) {
        let Ok(Some(list)) = AllowList::parse(&self.allow) else {
            return;
        };
        let has = |right| list.allows(right, Object::Any);
        if !has(Right::Read) && [Right::Jobs, Right::Deploy, Right::Push].into_iter().any(has) {
            note("warning: without the right read, palyra cannot wait for work or show its result");
        }
        if has(Right::Configure)
            && [Right::Jobs, Right::Runs, Right::Deploy, Right::Connect]
                .into_iter()
                .any(has)
        {
            note(
                "warning: configure needs the role admin, so an access policy judges the other rights as an admin's",
            );
        }
    }
}

fn parse_list(typed: &str) -> std::result::Result<String, String> {
    Ok(AllowList::parse(&[typed])?.unwrap_or_default().to_string())
}

/// Parses an expiry: a duration from now, a date or a time, or `never`, which gives the moment 0.
pub(crate) fn parse_expiry(typed: &str) -> std::result::Result<Moment, String> {
    if ["never", "off", "none"].contains(&typed.trim().to_lowercase().as_str()) {
        return Ok(Moment(0));
    }
    if let Ok(duration) = parse_limit(typed) {
        return Ok(Moment(wall_ms().saturating_add(millis(duration))));
    }
    match parse_moment(typed) {
        Ok(moment) if moment.0 > wall_ms() => Ok(moment),
        Ok(_) => Err("that time has passed".to_owned()),
        Err(_) => Err("write a duration such as 30d, a date such as 2030-06-30, or never".to_owned()),
    }
}

/// Fails if a request uses `option`, and a replica would ignore it and give more than was asked.
pub(crate) async fn require(client: &Client, is_used: bool, option: &str) -> Result {
    if !is_used {
        return Ok(());
    }
    features::require(client, Feature::NamedRights, option).await
}

/// The labelled line for a list of rights. It is empty if there is no list.
pub(crate) fn fact(allow: &[String]) -> (&'static str, String) {
    ("may only", allow.join(", "))
}

/// Joins the limits of an operator or token, for a table's cell.
pub(crate) fn cell(teams: &[String], work_only: bool, allow: &[String]) -> String {
    let mut parts = vec![crate::shared::teams::cell(teams, work_only), allow.join(",")];
    parts.retain(|part| !part.is_empty());
    parts.join("; ")
}

/// A credential as `OPERATOR`, or as `OPERATOR/TOKEN`.
pub(crate) fn credential(operator: &str, token: &str) -> String {
    match token {
        "" => operator.to_owned(),
        token => format!("{operator}/{token}"),
    }
}
