//! The rules for a receiver's address: [`check_address`] when it is set, and [`route`] for each request.
//!
//! Only the egress policy's rules for addresses apply. Its lists of hosts do not, because listing a chat service there
//! would also open it to tools. No error quotes more of a URL than its host.

use std::net::IpAddr;

use palyra_state::allowlist::{Allowlist, Target};
use palyra_state::notify::Spec;
use palyra_state::{Read, cluster, egress};

use super::transport::ReceiverRoute;
use crate::base::error::Error;

/// Returns the address rules for a receiver: the private ranges of the egress policy, and its own.
fn rules(view: &dyn Read, allow_private: &[String]) -> Allowlist {
    let mut ranges = egress::policy(view).allowlist.allow_private;
    ranges.extend_from_slice(allow_private);
    Allowlist {
        allow_private: ranges,
        ..Allowlist::default()
    }
}

/// Returns the private ranges in their canonical form, or says which one is not a private range.
pub(crate) fn check_ranges(allow_private: &[String]) -> Result<Vec<String>, Error> {
    let ranges = Allowlist {
        allow_private: allow_private.to_vec(),
        ..Allowlist::default()
    };
    let next = "write a private range, such as 10.1.0.0/16";
    let ranges = ranges
        .canonical()
        .map_err(|cause| Error::invalid("allow_private", &cause, next))?;
    Ok(ranges.allow_private)
}

/// Checks all that can be known about a trimmed URL without a DNS lookup. Returns its scheme, host and port.
pub(crate) fn check_address(
    view: &dyn Read,
    url: &str,
    loopback: bool,
    allow_private: &[String],
) -> Result<Target, Error> {
    let wrong = |cause: &str| Error::invalid("url", cause, "write it as https://hooks.example.com/PATH");
    let target = Target::from_url(url).map_err(|denial| wrong(&denial.message))?;
    if !["http", "https"].contains(&target.scheme.as_str()) {
        return Err(wrong("its scheme is neither http nor https"));
    }
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte);
    if !url.bytes().all(is_plain) {
        return Err(wrong(
            "it has a space or another character that needs percent-encoding",
        ));
    }
    let (host, address) = (&target.host, target.host.address());
    let is_loopback = address.map_or(host.as_str() == "localhost", |it| it.to_canonical().is_loopback());
    if is_loopback != loopback {
        return Err(if is_loopback {
            let next = "add --loopback if the receiver runs on each replica's machine";
            Error::invalid("url", "it is on loopback", next)
        } else {
            Error::invalid("loopback", "the URL is not on loopback", "leave out --loopback")
        });
    }
    let literal: Vec<IpAddr> = address.filter(|_| !loopback).into_iter().collect();
    if !literal.is_empty()
        && let Err(denial) = rules(view, allow_private).judge_answers(host, &literal)
    {
        let next = match denial.rule {
            "allow_private" => format!("add --allow-private {}", host.as_str()),
            _ => "use another address".to_owned(),
        };
        return Err(Error::invalid("url", &denial.message, &next));
    }
    Ok(target)
}

/// Returns the route for a request to `url`, under the rules that are in force now.
pub(crate) fn route(view: &dyn Read, url: &str, spec: &Spec) -> Result<ReceiverRoute, String> {
    let members = cluster::replicas(view)
        .into_iter()
        .filter(cluster::Replica::is_member)
        .map(|member| member.addresses);
    Ok(ReceiverRoute {
        target: Target::from_url(url).map_err(|denial| denial.message)?,
        allowlist: (!spec.loopback).then(|| rules(view, &spec.allow_private)),
        listeners: members
            .flat_map(|at| [at.http, at.node, at.enrol, at.peer, at.metrics])
            .collect(),
        ca: spec.ca.clone(),
        proxy_resolves: spec.proxy_resolves,
    })
}
