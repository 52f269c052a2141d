//! API tokens and browser sessions. Each secret is shown once, and authenticates as its operator.
//!
//! After [`Control::identify`], a token is checked like a certificate: on each call, on each message of a stream, and
//! when its operator changes.

use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use palyra_pki::{PeerIdentity, Role as CertificateRole, SpiffeId};
use palyra_platform as platform;
use palyra_proto::access::v1 as wire;
use palyra_proto::common::v1::{ReadInfo, ReadOptions, WriteInfo};
use palyra_state::access::{self, CreateToken, OpenSession, RevokeToken, Role, Token, TokenKind};
use palyra_state::rights::permissions::CONFIGURE;
use palyra_state::rights::{self, Object, Right, areas};
use palyra_state::{Code, Fingerprint, Read, Reject, cluster};

use super::terms::{list_entries, parse_list};
use super::usage::add_usage;
use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::base::selector::parse_id;
use crate::base::teams;
use crate::components::peer_messages::{Answer, AskLastUses, Call, Enforce};
use crate::control::{Control, Written};

/// The default TTL of an API token: an hour, enough for one CI job.
const TOKEN_TTL_MS: u64 = 3_600_000;
/// The default TTL of a browser session: one long working day.
const SESSION_TTL_MS: u64 = 12 * 3_600_000;
/// The timeout for asking other replicas when listing or revoking tokens.
const PEER_WAIT_MS: u64 = 1_000;

/// The hashed secret that a request presents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenSecret {
    kind: TokenKind,
    /// `None` if the text is not a well-formed secret of this kind.
    key: Option<Fingerprint>,
}

impl TokenSecret {
    /// Hashes a presented secret. Never fails: a malformed secret is refused later, in the same way as an unknown one.
    #[must_use]
    pub fn parse(kind: TokenKind, text: &str) -> TokenSecret {
        let text = text.trim();
        let digits = text
            .strip_prefix(prefix(kind))
            .filter(|digits| digits.len() == 64);
        TokenSecret {
            kind,
            key: digits.map(|_| access::token_key(text.as_bytes())),
        }
    }

    fn look_up(self, state: &dyn Read, now: u64) -> Result<(Fingerprint, Token), Reject> {
        let found = self.key.and_then(|key| Some((key, access::token(state, key)?)));
        match (found.filter(|(_, token)| token.kind() == self.kind), self.kind) {
            (Some((key, token)), _) if now < token.ends_at() => Ok((key, token)),
            (Some((_, token)), TokenKind::Api) => {
                Err(Reject::new(Code::TokenExpired, [&token.name, &token.expires_at]))
            }
            (None, TokenKind::Api) => Err(Reject::new(Code::TokenUnknown, [])),
            (_, TokenKind::SignIn) => Err(Reject::new(Code::SignInUnknown, [])),
            (_, TokenKind::Session) => Err(Reject::new(Code::BrowserSessionEnded, [])),
        }
    }
}

/// Returns the prefix for secrets of this kind, by which secret scanners can recognise a leaked token.
fn prefix(kind: TokenKind) -> &'static str {
    match kind {
        TokenKind::Api => "palyra_",
        TokenKind::SignIn => "palyra_signin_",
        TokenKind::Session => "palyra_session_",
    }
}

/// Generates a secret of 256 random bits. Returns the secret and its hash, which is the token's key.
pub(crate) fn generate(kind: TokenKind) -> (String, Fingerprint) {
    let mut random = [0; 32];
    platform::fill_random(&mut random);
    let mut text = prefix(kind).to_owned();
    text.extend(random.iter().map(|byte| format!("{byte:02x}")));
    let key = access::token_key(text.as_bytes());
    (text, key)
}

impl Control {
    /// Creates an API token that acts as the caller.
    ///
    /// Fails with [`Error::Invalid`] for an unknown role, [`Refusal::ShownOnce`] if the request id was used before.
    pub async fn create_token(
        &self,
        caller: &Caller,
        request: wire::CreateTokenRequest,
    ) -> Result<wire::CreateTokenResponse, Error> {
        let (secret, key) = generate(TokenKind::Api);
        let allow = parse_list(&request.allow)?;
        let restriction = teams::restriction(&request.teams, request.work_only)?;
        let default_role = allow.as_ref().map_or(Role::Viewer, rights::AllowList::role);
        let lists_connect = allow
            .as_ref()
            .is_some_and(|list| list.allows(Right::Connect, Object::Any));
        let command = CreateToken {
            name: request.name,
            role: role_or(&request.role, default_role)? as i32,
            key,
            ttl_ms: if request.ttl_ms == 0 {
                TOKEN_TTL_MS
            } else {
                request.ttl_ms
            },
            browser: false,
            issue_credentials: request.issue_credentials,
            no_approve: request.no_approve,
            connect: request.connect || lists_connect,
            shared_ownership: request.shared_ownership,
            restriction,
            allow,
        };
        let (record, write) = self.store_token(caller, &request.request_id, command).await?;
        Ok(wire::CreateTokenResponse {
            secret,
            token: Some(token_info((record, 0))),
            write: Some(write),
        })
    }

    /// Creates a one-time secret that [`Control::sign_in`] exchanges for a browser session of the caller.
    pub async fn create_sign_in(
        &self,
        caller: &Caller,
        request: wire::CreateSignInRequest,
    ) -> Result<wire::CreateSignInResponse, Error> {
        let (secret, key) = generate(TokenKind::SignIn);
        let command = CreateToken {
            name: self.fresh_id().to_string(),
            role: role_or(&request.role, operator_of(caller)?.1)? as i32,
            key,
            ttl_ms: if request.ttl_ms == 0 {
                SESSION_TTL_MS
            } else {
                request.ttl_ms
            },
            browser: true,
            issue_credentials: request.issue_credentials,
            no_approve: request.no_approve,
            connect: false,
            shared_ownership: false,
            restriction: None,
            allow: None,
        };
        let (record, write) = self.store_token(caller, &request.request_id, command).await?;
        Ok(wire::CreateSignInResponse {
            secret,
            session: Some(session_info((record, 0))),
            write: Some(write),
        })
    }

    async fn store_token(
        &self,
        caller: &Caller,
        request_id: &str,
        command: CreateToken,
    ) -> Result<(Token, WriteInfo), Error> {
        let key = command.key;
        let what = match command.browser {
            true => "the sign-in secret".to_owned(),
            false => format!("token {}", command.name),
        };
        let written = self
            .write(self.request_id(request_id)?, caller.actor(), command)
            .await?;
        let record = self.replica().look(|state| access::token(state, key));
        Ok((record.ok_or(Refusal::ShownOnce { what })?, written.info))
    }

    /// Consumes a sign-in secret, and returns the new session's secret and TTL. Fails with [`Code::SignInUnknown`].
    pub async fn sign_in(&self, secret: TokenSecret, source: IpAddr) -> Result<(String, Duration), Error> {
        let now = self.replica().look(|state| self.now_ms(state));
        let (sign_in, record) = self.replica().look(|state| secret.look_up(state, now))?;
        let (text, key) = generate(TokenKind::Session);
        let command = OpenSession {
            sign_in,
            key,
            source: source.to_string(),
        };
        self.propose(self.fresh_id(), self.as_replica(), command).await?;
        Ok((text, Duration::from_millis(record.expires_at.saturating_sub(now))))
    }

    /// Revokes the browser session with this secret. Fails with [`Code::BrowserSessionEnded`] if there is none.
    pub async fn sign_out(&self, secret: TokenSecret) -> Result<(), Error> {
        let (_, record) = self
            .replica()
            .look(|state| secret.look_up(state, self.now_ms(state)))?;
        let caller = self.admit_operator_local(&self.identify(secret)?)?;
        let command = RevokeToken {
            operator: record.operator,
            name: record.name,
            reason: access::SIGNED_OUT.to_owned(),
            browser: true,
        };
        self.end_token(&caller, "", command).await.map(drop)
    }

    /// Lists the caller's API tokens by name. An admin sees those of all operators.
    pub async fn list_tokens(
        &self,
        caller: &Caller,
        request: wire::ListTokensRequest,
    ) -> Result<wire::ListTokensResponse, Error> {
        let (found, read) = self.live_tokens(caller, request.read, false).await?;
        let view = self.replica().view();
        let describe = |(key, found)| {
            let mut info = token_info(found);
            add_usage(&view, key, &mut info);
            info
        };
        Ok(wire::ListTokensResponse {
            tokens: found.into_iter().map(describe).collect(),
            read: Some(read),
        })
    }

    /// Lists the caller's browser sessions, oldest first. An admin sees those of all operators.
    pub async fn list_browser_sessions(
        &self,
        caller: &Caller,
        request: wire::ListSessionsRequest,
    ) -> Result<wire::ListSessionsResponse, Error> {
        let (found, read) = self.live_tokens(caller, request.read, true).await?;
        Ok(wire::ListSessionsResponse {
            sessions: found.into_iter().map(|(_, found)| session_info(found)).collect(),
            read: Some(read),
        })
    }

    /// Returns the live tokens or sessions visible to the caller, by key, each with its last use on any replica.
    async fn live_tokens(
        &self,
        caller: &Caller,
        read: Option<ReadOptions>,
        browser: bool,
    ) -> Result<(Vec<(Fingerprint, (Token, u64))>, ReadInfo), Error> {
        let (view, info) = self.read(read).await?;
        let now = self.now_ms(&view);
        let live = visible(&view, caller)?
            .into_iter()
            .filter(|(_, token)| token.is_browser() == browser && now < token.ends_at());
        let (keys, tokens): (Vec<_>, Vec<_>) = live.unzip();
        drop(view);
        let mut last = self.token_uses().of(&keys);
        for answer in self
            .ask_members(Call::LastUses(AskLastUses { keys: keys.clone() }))
            .await
        {
            if let Answer::LastUses(theirs) = answer {
                for (last, theirs) in last.iter_mut().zip(theirs.at_ms) {
                    *last = theirs.max(*last);
                }
            }
        }
        Ok((keys.into_iter().zip(tokens.into_iter().zip(last)).collect(), info))
    }

    /// Revokes an API token. If the request names no operator, the token is the caller's own.
    pub async fn revoke_token(
        &self,
        caller: &Caller,
        request: wire::RevokeTokenRequest,
    ) -> Result<wire::RevokeTokenResponse, Error> {
        let operator = if request.operator.is_empty() {
            operator_of(caller)?.0.to_owned()
        } else {
            request.operator
        };
        let command = RevokeToken {
            operator,
            name: request.name,
            reason: request.reason,
            browser: false,
        };
        let written = self.end_token(caller, &request.request_id, command).await?;
        let (stopped, stopped_count) = self.stopped(&written);
        Ok(wire::RevokeTokenResponse {
            write: Some(written.info),
            stopped,
            stopped_count,
        })
    }

    /// Revokes a browser session or an unused sign-in secret. Fails with [`Error::Invalid`] for a malformed id.
    pub async fn revoke_browser_session(
        &self,
        caller: &Caller,
        request: wire::RevokeSessionRequest,
    ) -> Result<wire::RevokeSessionResponse, Error> {
        let name = parse_id("id", &request.id)?.to_string();
        self.barrier().await?;
        let seen = visible(&self.replica().view(), caller)?;
        // Propose even if the session is not found, so that a retried request gets its original response.
        let operator = match seen
            .into_iter()
            .find(|(_, token)| token.is_browser() && token.name == name)
        {
            Some((_, session)) => session.operator,
            None => operator_of(caller)?.0.to_owned(),
        };
        let command = RevokeToken {
            operator,
            name,
            reason: request.reason,
            browser: true,
        };
        let written = self.end_token(caller, &request.request_id, command).await?;
        let (stopped, stopped_count) = self.stopped(&written);
        Ok(wire::RevokeSessionResponse {
            write: Some(written.info),
            stopped,
            stopped_count,
        })
    }

    /// Commits a token's revocation, and waits until the reachable replicas have applied it.
    async fn end_token(
        &self,
        caller: &Caller,
        request_id: &str,
        command: RevokeToken,
    ) -> Result<Written, Error> {
        let written = self
            .write(self.request_id(request_id)?, caller.actor(), command)
            .await?;
        // The subject is empty, because the operator's other connections stay open.
        let enforce = Enforce {
            index: written.index,
            subject: String::new(),
            wait_ms: PEER_WAIT_MS,
        };
        self.ask_members(Call::Enforce(enforce)).await;
        self.await_closing(written.index).await;
        Ok(written)
    }

    /// Sends a call to all other members, and returns the responses that arrive in time.
    async fn ask_members(&self, call: Call) -> Vec<Answer> {
        let mut others = cluster::replicas(&self.replica().view());
        others.retain(|replica| replica.serves_clients() && replica.id != self.replica_id());
        let wait = Duration::from_millis(PEER_WAIT_MS);
        let asked = others
            .into_iter()
            .map(|replica| self.call_peer(replica.id, call.clone(), wait));
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Returns the identity that a secret authenticates, from local state, and records the use.
    ///
    /// Fails with [`Code::TokenUnknown`], [`Code::TokenExpired`], [`Code::SignInUnknown`] or
    /// [`Code::BrowserSessionEnded`].
    pub fn identify(&self, secret: TokenSecret) -> Result<PeerIdentity, Error> {
        let (key, token) = self
            .replica()
            .look(|state| secret.look_up(state, self.now_ms(state)))?;
        let exists = |key| self.replica().look(|state| access::token(state, key).is_some());
        self.token_uses().note(key, self.replica().log_ms(), exists);
        let id = SpiffeId::new(
            self.trust_domain().clone(),
            CertificateRole::Operator,
            &token.operator,
        )
        .map_err(|error| Error::Internal(format!("token of {:?}: {error}", token.operator)))?;
        Ok(PeerIdentity {
            id,
            fingerprint: key.to_bytes(),
            serial: String::new(),
            not_before_ms: token.created_at,
            not_after_ms: token.expires_at,
            spki_sha256: [0; 32],
        })
    }

    /// Like [`Control::identify`], after a read barrier, because another replica may have just created the secret.
    ///
    /// Also fails with [`Error::Unavailable`] if the barrier fails.
    pub async fn identify_confirmed(&self, secret: TokenSecret) -> Result<PeerIdentity, Error> {
        if secret.key.is_some() {
            self.barrier().await?;
        }
        self.identify(secret)
    }
}

pub(crate) fn operator_of(caller: &Caller) -> Result<(&str, Role), Error> {
    match caller {
        Caller::Operator { name, role, .. } => Ok((name, *role)),
        _ => Err(Reject::new(Code::NotAllowed, [&caller.actor(), &"tokens"]).into()),
    }
}

/// Returns the caller's own tokens of all kinds. For an admin, returns the tokens of all operators. A token that has
/// teams of its own gets only the tokens within them.
fn visible(state: &dyn Read, caller: &Caller) -> Result<Vec<(Fingerprint, Token)>, Error> {
    let (name, _) = operator_of(caller)?;
    let sees_all = rights::may(state, &caller.actor(), CONFIGURE.on(areas::ACCESS));
    let teams = |it: &Token| it.restriction.clone()?.teams;
    let own = access::token(state, caller.actor().credential()).and_then(|it| teams(&it));
    let mut all = access::tokens(state, (!sees_all).then_some(name));
    all.retain(|(_, it)| own.as_ref().is_none_or(|own| own.covers(teams(it).as_ref())));
    Ok(all)
}

/// Parses a role name, ignoring case and surrounding spaces.
pub(crate) fn parse_role(text: &str) -> Result<Role, Error> {
    Role::parse(&text.trim().to_ascii_lowercase()).ok_or_else(|| {
        let cause = format!("{:?} is not a role", text.chars().take(32).collect::<String>());
        Error::invalid("role", cause, "use admin, operator or viewer")
    })
}

pub(crate) fn role_or(text: &str, default: Role) -> Result<Role, Error> {
    if text.is_empty() {
        Ok(default)
    } else {
        parse_role(text)
    }
}

pub(crate) fn token_info((token, last_used_at_ms): (Token, u64)) -> wire::TokenInfo {
    let (teams, work_only) = teams::parts(token.restriction.as_ref());
    wire::TokenInfo {
        teams,
        work_only,
        role: token.role().as_str().to_owned(),
        name: token.name,
        operator: token.operator,
        created_at_ms: token.created_at,
        expires_at_ms: token.expires_at,
        last_used_at_ms,
        issue_credentials: token.issue_credentials,
        no_approve: token.no_approve,
        connect: token.connect,
        shared_ownership: token.shared_ownership,
        allow: list_entries(token.allow.as_ref()),
        ..wire::TokenInfo::default()
    }
}

pub(crate) fn session_info((token, last_used_at_ms): (Token, u64)) -> wire::SessionInfo {
    let pending = token.kind() == TokenKind::SignIn;
    wire::SessionInfo {
        role: token.role().as_str().to_owned(),
        status: if pending { "pending" } else { "active" }.to_owned(),
        created_at_ms: token.created_at,
        expires_at_ms: token.ends_at(),
        last_used_at_ms,
        id: token.name,
        operator: token.operator,
        source: token.source,
        issue_credentials: token.issue_credentials,
        no_approve: token.no_approve,
    }
}
