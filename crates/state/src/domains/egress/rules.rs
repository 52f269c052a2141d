//! Applies the egress commands.

use super::{
    ATTESTATION_LABEL, ATTESTATION_LIFE, Action, AttestProxy, Policy, Proxy, QUARANTINE_CAUSE, REFUSALS,
    Refuse, SetPolicy, TrustProxy, UseSecret, policy, proxies, proxy, statement, trusted,
};
use crate::dispatch::Failure;
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::reply::{PolicySet, Reply};
use crate::tables::{EGRESS_POLICY, EGRESS_PROXIES};
use crate::txn::Txn;
use crate::{check, limits, ownership, runs, vault, workers};

/// The maximum number of proxies. Kept small because each worker attestation reads them all.
const PROXIES: usize = 32;
/// The maximum number of trusted binaries per proxy. During an upgrade, both the old and the new one are trusted.
const BUILDS: usize = 8;
/// The maximum length of a DNS name plus a port.
const HOST_MAX: usize = 260;
/// The maximum number of secret uses stored in a lease, kept small because every renewal rewrites the lease. A use that
/// was evicted from the list is written to the journal again.
const USES: usize = 64;

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::SetPolicy(command) => return set_policy(txn, command),
        Action::TrustProxy(command) => trust(txn, command),
        Action::RemoveProxy(command) => remove(txn, &command.name),
        Action::AttestProxy(command) => attest(txn, command),
        Action::Refuse(command) => refuse(txn, command),
        Action::UseSecret(command) => use_secret(txn, command),
    }
    .map(|()| Reply::done())
}

fn set_policy(txn: &mut Txn<'_>, command: &SetPolicy) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let before = policy(txn);
    if let Some(expected) = command
        .expected_version
        .filter(|expected| *expected != before.version)
    {
        return Err(Reject::new(
            Code::EgressPolicyChanged,
            [&before.version, &expected],
        ));
    }
    let allowlist = command
        .allowlist
        .canonical()
        .map_err(|cause| check::invalid("the egress policy", &cause))?;
    let mut version = before.version;
    if allowlist != before.allowlist {
        version += 1;
        let detail = [
            ("added", allowlist.beyond(&before.allowlist).join(" ")),
            ("removed", before.allowlist.beyond(&allowlist).join(" ")),
            ("reason", command.reason.clone()),
        ];
        let (set_at, set_by) = (txn.now, txn.actor.to_string());
        txn.put(
            &EGRESS_POLICY,
            (),
            &Policy {
                version,
                allowlist,
                set_at,
                set_by,
            },
        );
        if policy(txn).is_blank() {
            ownership::release(txn, ownership::Kind::Egress, "");
        }
        txn.emit("egress.policy_set", version, detail);
    }
    Ok(Reply::PolicySet(PolicySet { version }))
}

fn trust(txn: &mut Txn<'_>, command: &TrustProxy) -> Result<(), Reject> {
    let TrustProxy {
        device_id,
        name,
        builds,
        nonce,
    } = command.clone();
    if !(1..=BUILDS).contains(&builds.len()) {
        return Err(check::invalid(
            "the list of builds",
            &format_args!("it takes 1 to {BUILDS}"),
        ));
    }
    let before = proxy(txn, device_id);
    let mut others = proxies(txn);
    others.retain(|other| other.device_id != device_id);
    check::count("the list of proxies", others.len() + 1, PROXIES)?;
    let bad_name = |cause: &str| {
        Err(check::invalid(
            "the proxy's name",
            &format_args!("{} {cause}", check::quoted(&name)),
        ))
    };
    if !check::is_short_name(&name) {
        return bad_name("is not of lower-case letters, digits, dots and dashes");
    }
    let has_key = workers::policy(txn).is_some_and(|policy| policy.proxy(&name).is_some());
    if has_key || others.iter().any(|other| other.name == name) {
        return bad_name("is that of another proxy");
    }
    if before.as_ref().is_some_and(|before| before.name != name) {
        return bad_name("is not the name that this proxy has");
    }
    let new = Proxy {
        device_id,
        name,
        nonce,
        ..Proxy::default()
    };
    let after = Proxy {
        builds,
        ..before.clone().unwrap_or(new)
    };
    if after.is_revoked(txn) {
        return Err(Reject::new(Code::DeviceRevoked, [&device_id]));
    }
    check_no_worker(txn, device_id)?;
    if before.as_ref() != Some(&after) {
        txn.put(&EGRESS_PROXIES, device_id, &after);
        let builds: Vec<String> = after.builds.iter().map(ToString::to_string).collect();
        txn.emit(
            "egress.proxy_trusted",
            device_id,
            [("name", after.name), ("builds", builds.join(" "))],
        );
    }
    Ok(())
}

fn check_no_worker(txn: &Txn<'_>, device_id: Id) -> Result<(), Reject> {
    match workers::worker(txn, device_id) {
        Some(_) => Err(check::invalid(
            "the proxy",
            &"it is a worker, and no secret may reach a worker",
        )),
        None => Ok(()),
    }
}

fn remove(txn: &mut Txn<'_>, name: &str) -> Result<(), Reject> {
    let found = proxies(txn).into_iter().find(|proxy| proxy.name == name);
    let found = found.ok_or_else(|| Reject::new(Code::NoSuchProxy, [&check::quoted(name)]))?;
    txn.delete(&EGRESS_PROXIES, found.device_id);
    txn.emit("egress.proxy_removed", found.device_id, [("name", found.name)]);
    Ok(())
}

fn attest(txn: &mut Txn<'_>, command: &AttestProxy) -> Result<(), Reject> {
    let before = trusted(txn, command.proxy_id, command.build)?;
    check_no_worker(txn, command.proxy_id)?;
    check::filled("the proxy's address", &command.address, HOST_MAX)?;
    let signed = statement(
        &before.nonce.to_bytes(),
        &command.build.to_bytes(),
        &command.address,
    );
    if !workers::verifies(
        &command.public_key,
        ATTESTATION_LABEL,
        &signed,
        &command.signature,
    ) {
        return Err(check::invalid(
            "the attestation",
            &"its signature is not over the open challenge",
        ));
    }
    let after = Proxy {
        nonce: command.next_nonce,
        build: command.build,
        public_key: command.public_key.clone(),
        address: command.address.clone(),
        attested_until: txn.now + ATTESTATION_LIFE,
        ..before
    };
    txn.put(&EGRESS_PROXIES, after.device_id, &after);
    let detail = [
        ("name", after.name),
        ("build", after.build.to_string()),
        ("address", after.address),
    ];
    txn.emit("egress.proxy_attested", after.device_id, detail);
    Ok(())
}

/// Escapes and truncates text from a tool, so that the tool cannot avoid quarantine by making the report invalid.
fn printable(text: &str) -> String {
    text.chars()
        .flat_map(char::escape_default)
        .take(HOST_MAX)
        .collect()
}

fn refuse(txn: &mut Txn<'_>, command: &Refuse) -> Result<(), Reject> {
    let (before, run) = command.claim.check_report(txn, txn.now)?;
    let is_free = workers::worker(txn, before.worker_id).is_some_and(|worker| worker.quarantine.is_none());
    // If a quarantine ended this lease, a late report must not quarantine the worker again after its release.
    let is_late = is_free && before.end_reason() != runs::EndReason::Quarantined;
    // The proxy may be older than the policy's setting, so its `counts` is not final.
    let counts = command.counts && !workers::tolerates_refusals(txn, &run.tool);
    let quarantines = counts && (before.is_live() || is_late);
    if !quarantines && before.refusals >= REFUSALS {
        return Ok(());
    }
    let mut lease = before.clone();
    lease.refusals += 1;
    runs::put_lease(txn, Some(&before), &lease);
    let [scheme, host, code, rule] =
        [&command.scheme, &command.host, &command.code, &command.rule].map(|text| printable(text));
    let cause = printable(&command.cause);
    let message = format!("{code}: {cause}");
    txn.emit(
        "egress.refused",
        lease.worker_id,
        [
            ("lease", lease.id.to_string()),
            ("run", run.id.to_string()),
            ("tool", run.tool.clone()),
            ("scheme", scheme),
            ("host", host),
            ("port", command.port.to_string()),
            ("code", code),
            ("rule", rule),
            ("cause", cause),
            ("quarantined", counts.to_string()),
        ],
    );
    if quarantines && lease.is_live() {
        let failure = Failure {
            code: "egress_refused".to_owned(),
            message: format!("{message}; see `palyra egress log`"),
        };
        // Fail the run without a retry, because another attempt would get the next worker quarantined too.
        runs::fail(txn, &lease, &run, failure);
    }
    if quarantines {
        workers::hold_back(txn, lease.worker_id, QUARANTINE_CAUSE, &message, Some(lease.id));
    }
    Ok(())
}

fn use_secret(txn: &mut Txn<'_>, command: &UseSecret) -> Result<(), Reject> {
    check::text("the secret's name", &command.name, HOST_MAX)?;
    let (before, run) = command.claim.check(txn, txn.now)?;
    if before.secrets_used.contains(&command.entry()) {
        return Ok(());
    }
    let mut lease = before.clone();
    lease.secrets_used.insert(0, command.entry());
    lease.secrets_used.truncate(USES);
    runs::put_lease(txn, Some(&before), &lease);
    vault::note_use(txn, &command.name);
    txn.emit(
        "secret.used",
        &command.name,
        [
            ("version", command.version.to_string()),
            ("host", printable(&command.host)),
            ("lease", lease.id.to_string()),
            ("run", run.id.to_string()),
            ("tool", run.tool),
        ],
    );
    Ok(())
}
