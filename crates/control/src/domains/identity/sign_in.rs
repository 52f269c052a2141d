//! The cluster's part of company sign-in (OIDC) and of `palyra login`. The server talks to the identity provider.
//!
//! Nothing about a sign-in is stored, in the log or in memory, until the provider or an operator has confirmed it.

use std::net::IpAddr;
use std::time::Duration;

use palyra_pki::seal::Purpose;
use palyra_platform as platform;
use palyra_proto::access::v1 as wire;
use palyra_state::access::{
    self, CompanyIdentity, CompanySignIn, CreateToken, RestoreOperator, Role, TokenKind,
};
use palyra_state::rights::{self, Right};
use palyra_state::teams::Restriction;
use palyra_state::{Fingerprint, cluster};

use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::control::Control;
use crate::domains::identity::console::{secret_of, ticket};
use crate::domains::identity::tokens::{TokenSecret, generate, operator_of, role_or};

/// The default and maximum TTL of a login: one long working day.
const LOGIN_TTL_MS: u64 = 12 * 3_600_000;

impl Control {
    /// Encrypts the state of a sign-in in progress, so that any replica can complete it for this browser within `life`.
    #[must_use]
    pub fn seal_sign_in(&self, state: &str, browser: &str, life: Duration) -> Option<Vec<u8>> {
        let plain = ticket(self.ticket_time() + millis(life), state);
        let kek = self.kek().ok()?;
        kek.seal(
            Purpose::SignInState,
            browser.as_bytes(),
            &plain,
            &mut platform::fill_random,
        )
        .ok()
    }

    /// Decrypts the sign-in state, if it was encrypted for this browser and has not expired.
    #[must_use]
    pub fn open_sign_in(&self, sealed: &[u8], browser: &str) -> Option<String> {
        let plain = self.open_sealed(Purpose::SignInState, browser.as_bytes(), sealed);
        secret_of(&plain.ok()?, self.ticket_time())
    }

    /// Opens a session for a person whom the identity provider has authenticated, and returns its secret. A person
    /// without a role gets no session and loses earlier ones. Fails if the person is locked out.
    pub async fn company_sign_in(
        &self,
        identity: CompanyIdentity,
        (role, restriction): (Option<Role>, Option<Restriction>),
        life: Duration,
        source: IpAddr,
    ) -> Result<Option<String>, Error> {
        self.barrier().await?;
        // If the person has no role and no earlier access to revoke, refuse locally to save a log entry.
        let view = self.replica().view();
        let has_access = access::company_operator(&view, &identity)?.is_some_and(|known| {
            known.role() > Role::Viewer || !access::tokens(&view, Some(&known.name)).is_empty()
        });
        drop(view);
        if role.is_none() && !has_access {
            return Ok(None);
        }
        let (secret, key) = generate(TokenKind::Session);
        let command = CompanySignIn {
            identity,
            role: role.map(i32::from),
            session: self.fresh_id(),
            key,
            ttl_ms: millis(life),
            source: source.to_string(),
            restriction,
        };
        self.write(self.fresh_id(), self.as_replica(), command).await?;
        Ok(role.map(|_| secret))
    }

    /// Lets a removed user sign in with their company account again.
    pub async fn restore_operator(
        &self,
        caller: &Caller,
        request: wire::RestoreOperatorRequest,
    ) -> Result<wire::RestoreOperatorResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = RestoreOperator {
            name: request.name,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::RestoreOperatorResponse {
            write: Some(written.info),
        })
    }

    /// Approves a waiting `palyra login`: its secret, identified by its hash, becomes a token of the caller.
    ///
    /// Fails with [`Error::Invalid`] for a malformed key, wrong check digits or too long a TTL.
    pub async fn approve_login(
        &self,
        caller: &Caller,
        request: wire::ApproveLoginRequest,
    ) -> Result<wire::ApproveLoginResponse, Error> {
        let key = Fingerprint::parse(request.key.trim())
            .filter(|key| access::is_token_key(*key))
            .ok_or_else(|| {
                Error::invalid("key", "the link is incomplete", "copy it again from the terminal")
            })?;
        let digits: String = request.digits.chars().filter(char::is_ascii_digit).collect();
        if digits != access::login_digits(key) {
            let next = "type those in your own terminal; if you did, this link is somebody else's";
            return Err(Error::invalid("digits", "they do not belong to this link", next));
        }
        let ttl_ms = match request.ttl_ms {
            0 => LOGIN_TTL_MS,
            asked @ 1..=LOGIN_TTL_MS => asked,
            asked => {
                return Err(Error::invalid(
                    "ttl_ms",
                    palyra_state::duration(asked),
                    "ask for at most 12 hours",
                ));
            }
        };
        let [.., a, b, c, d] = key.to_bytes();
        let role = role_or(&request.role, operator_of(caller)?.1)?;
        // A login stands for the person, so it may connect if the approving session may.
        let shown = caller.actor().credential();
        let may_connect = self
            .replica()
            .look(|state| rights::check_connect_option(state, shown).is_ok());
        let command = CreateToken {
            name: format!("login-{:08x}", u32::from_be_bytes([a, b, c, d])),
            role: role as i32,
            key,
            ttl_ms,
            browser: false,
            issue_credentials: false,
            no_approve: false,
            restriction: None,
            allow: None,
            shared_ownership: false,
            connect: may_connect
                && role >= Right::Connect.role()
                && self.replica().has(palyra_state::Feature::Ports),
        };
        let request_id = self.request_id(&request.request_id)?;
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::ApproveLoginResponse {
            write: Some(written.info),
        })
    }

    /// Returns whether a login is approved according to local state, and the addresses of all replicas to poll.
    ///
    /// Fails with [`Error::Stale`], so that the client moves to a replica that receives approvals.
    pub fn poll_login(&self, secret: TokenSecret) -> Result<wire::PollLoginResponse, Error> {
        self.check_fresh()?;
        let mut members = cluster::replicas(&self.replica().view());
        members.retain(|one| one.serves_clients() && !one.addresses.http.is_empty());
        members.sort_by_key(|one| one.id != self.replica_id());
        Ok(wire::PollLoginResponse {
            approved: self.identify(secret).is_ok(),
            http_addrs: members.into_iter().map(|one| one.addresses.http).collect(),
        })
    }
}
