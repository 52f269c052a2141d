//! The mutants of the egress proxy. Their checks are its tests.

use super::{Level, Mutant, Named, sim};

const fn proxy(
    named: Named,
    breaks: &'static str,
    nemesis: &'static str,
    checks: &'static [&'static str],
) -> Mutant {
    Mutant {
        level: Level::Proxy,
        ..sim(named, breaks, ("egress", nemesis), checks)
    }
}

pub(super) const PROXY: &[Mutant] = &[
    proxy(
        ("E1", "verdict-on-name-alone"),
        "A listed name is allowed wherever it points",
        "private-answer",
        &["decisions.every_resolved_address_is_checked"],
    ),
    proxy(
        ("E2", "second-lookup"),
        "The name is resolved again for the connection",
        "rebinding",
        &["decisions.name_is_resolved_once_per_tunnel"],
    ),
    proxy(
        ("E3", "secret-after-revocation"),
        "A revoked secret is still injected",
        "revocation",
        &["secrets.each_request_uses_current_secret"],
    ),
];
