//! Handlers for per-operator and per-token limits, the usage of shared pools, and the cap on the number of operators.

use std::collections::BTreeMap;

use palyra_pki::PeerIdentity;
use palyra_proto::access::v1::{ForgetOperatorRequest, ForgetOperatorResponse};
use palyra_proto::limit::v1 as wire;
use palyra_state::access::{self, ForgetOperator, Role};
use palyra_state::shares::{self, Limit, Pool, Rate, SetLimit};
use palyra_state::{Feature, Read, cluster, limits};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::components::pools::{Holder, Permit, Write};
use crate::control::Control;

/// The status warns when the number of operators reaches this percentage of the cap.
const PLACES_WARNING: usize = 90;

impl Control {
    /// Returns the configured limits, the defaults for the caller's role, and the usage of each pool.
    pub async fn list_limits(
        &self,
        caller: &Caller,
        request: wire::ListLimitsRequest,
    ) -> Result<wire::ListLimitsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let holder = self.holder_of(caller);
        let is_admin = holder.role == Role::Admin;
        let defaults = Limit {
            principal: String::new(),
            jobs: None,
            share_percent: Some(if is_admin {
                limits::ADMIN_SHARE_PERCENT
            } else {
                limits::SHARE_PERCENT
            }),
            credentials: Write::Credential.default_rate(holder.role),
            changes: Write::Change.default_rate(holder.role),
        };
        Ok(wire::ListLimitsResponse {
            limits: shares::limits_in_force(&view)
                .limits
                .into_iter()
                .map(limit_info)
                .collect(),
            defaults: Some(limit_info(defaults)),
            pools: self.pools_for(&view, Some(&holder)),
            read: Some(read),
        })
    }

    /// Replaces or removes the limits of one principal.
    pub async fn set_limit(
        &self,
        caller: &Caller,
        request: wire::SetLimitRequest,
    ) -> Result<wire::SetLimitResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let rate = |rate: wire::Rate| Rate {
            count: rate.count,
            per_ms: rate.per_ms,
        };
        let limit = Limit {
            principal: request.principal,
            jobs: request.jobs.map(rate),
            share_percent: request.share_percent,
            credentials: request.credentials.map(rate),
            changes: request.changes.map(rate),
        };
        let written = self
            .propose(request_id, caller.actor(), SetLimit { limit })
            .await?;
        Ok(wire::SetLimitResponse {
            write: Some(written.info),
        })
    }

    /// Frees a removed company account's place in the limit on the number of operators. The user stays locked out.
    pub async fn forget_operator(
        &self,
        caller: &Caller,
        request: ForgetOperatorRequest,
    ) -> Result<ForgetOperatorResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = ForgetOperator { name: request.name };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(ForgetOperatorResponse {
            write: Some(written.info),
        })
    }

    /// Acquires the permit that a call holds while it runs. Returns `None` if the method has no pool.
    pub(crate) fn enter_call(&self, caller: &Caller, method: &str) -> Result<Option<Permit>, Error> {
        let pool = self.pools().of_call(method);
        pool.map(|pool| pool.take(self.holder_of(caller))).transpose()
    }

    /// Acquires a permit for one live console page. Fails if the visitor is unauthorised or has reached its limit.
    pub fn enter_live_page(&self, visitor: &PeerIdentity) -> Result<Permit, Error> {
        let caller = self.admit_operator_local(visitor)?;
        self.pools().live_pages.take(self.holder_of(&caller))
    }

    /// Acquires a permit to receive one HTTP request body. Fails if the sender is unauthorised or has reached its
    /// limit.
    pub fn enter_upload(&self, sender: &PeerIdentity) -> Result<Permit, Error> {
        let caller = self.admit_operator_local(sender)?;
        self.pools().uploads.take(self.holder_of(&caller))
    }

    /// Returns the usage of each pool, as this replica sees it.
    #[must_use]
    pub fn pool_usage(&self) -> Vec<wire::PoolInfo> {
        self.pools_for(&self.replica().view(), None)
    }

    /// Returns how many requests this replica refused because of a limit or before proposing them, by reason.
    #[must_use]
    pub fn limit_refusals(&self) -> BTreeMap<&'static str, u64> {
        self.pools().refusals()
    }

    fn pools_for(&self, view: &dyn Read, holder: Option<&Holder>) -> Vec<wire::PoolInfo> {
        let now = self.now_ms(view);
        let info = |name: &str, scope: &str, used, bound, own: Option<(u64, u64)>| wire::PoolInfo {
            name: name.to_owned(),
            scope: scope.to_owned(),
            used,
            bound,
            held: own.map(|(held, _)| held),
            share: own.map(|(_, share)| share),
        };
        let of_cluster = Pool::ALL.map(|pool| {
            let used = pool.used(view, now);
            let own = holder
                .filter(|_| cluster::has(view, Feature::Shares))
                .map(|holder| {
                    let held = pool.held(view, &holder.name, now);
                    (
                        held,
                        pool.share(view, &holder.name, holder.role, used.saturating_sub(held)),
                    )
                });
            info(pool.name(), "cluster", used, pool.capacity(view), own)
        });
        let of_operators = places(view)
            .map(|(name, _, taken)| info(name, "cluster", taken as u64, limits::OPERATORS as u64, None));
        let of_replica = self.pools().all().map(|pool| {
            let own = holder.map(|holder| pool.held_and_share(holder));
            info(pool.name, "replica", pool.used(), pool.bound, own)
        });
        of_cluster
            .into_iter()
            .chain(of_operators)
            .chain(of_replica)
            .collect()
    }
}

/// Returns, for each kind of operator: its name, advice on freeing capacity, and how many count against the cap.
fn places(view: &dyn Read) -> [(&'static str, &'static str, usize); 2] {
    let access::Places {
        people,
        with_certificates,
    } = access::places(view);
    // Below feature level 5, company accounts and certificate operators share one limit.
    let shared = |others| {
        if cluster::has(view, Feature::SeparateOperatorLimits) {
            0
        } else {
            others
        }
    };
    [
        (
            "company_people",
            "remove people who have left, and free their places: palyra operator forget --removed",
            people + shared(with_certificates),
        ),
        (
            "certificate_operators",
            "give new operators the names of removed ones: palyra operator ls",
            with_certificates + shared(people),
        ),
    ]
}

/// Returns warnings when the operator cap is nearly reached.
pub(crate) fn place_warnings(view: &dyn Read) -> impl Iterator<Item = String> + use<> {
    let most = limits::OPERATORS;
    places(view)
        .into_iter()
        .filter(move |(.., taken)| taken * 100 >= most * PLACES_WARNING)
        .map(move |(name, next, taken)| {
            format!(
                "E0205: {taken} of {most} places for {} are taken; {next}",
                name.replace('_', " ")
            )
        })
}

fn limit_info(limit: Limit) -> wire::LimitInfo {
    let rate = |rate: Rate| wire::Rate {
        count: rate.count,
        per_ms: rate.per_ms,
    };
    wire::LimitInfo {
        principal: limit.principal,
        jobs: limit.jobs.map(rate),
        share_percent: limit.share_percent,
        credentials: limit.credentials.map(rate),
        changes: limit.changes.map(rate),
    }
}
