//! Tokens: made once, shown once, and taken for the identity of their operator.
//!
//! What never lives here: how a token travels (the server's). Invariant: from [`Control::by_token`] on a token is checked as
//! a certificate is: on each call, on each message of a stream, and when something of its operator changes.

use palyra_pki::{PeerIdentity, Role as CertificateRole, SpiffeId};
use palyra_platform as platform;
use palyra_proto::access::v1 as wire;
use palyra_state::access::{self, CreateToken, RevokeToken, Role, Token};
use palyra_state::{Code, Fingerprint, Reject};

use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::control::Control;

/// Begins each token, so that scanners for lost secrets know one when they see it.
const BEGINNING: &str = "palyra_";

impl Control {
    /// Makes a token that acts as the caller.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a role that is none; [`Refusal::ShownOnce`] when the request id made a token before; what
    /// the state machine refuses.
    pub async fn create_token(
        &self,
        caller: &Caller,
        request: wire::CreateTokenRequest,
    ) -> Result<wire::CreateTokenResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let role = parse_role(&request.role)?;
        let mut secret = [0; 32];
        platform::fill_random(&mut secret);
        let key = access::token_key(&secret);
        let command = CreateToken {
            name: request.name.clone(),
            role: role as i32,
            key,
            ttl_ms: request.ttl_ms,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        self.applied(written.receipt).await?;
        let record = self.replica().look(|state| access::token(state, key));
        let record = record.ok_or_else(|| Refusal::ShownOnce {
            what: format!("token {}", request.name),
        })?;
        Ok(wire::CreateTokenResponse {
            secret: to_text(&secret),
            token: Some(token_info(record)),
            write: Some(written.info),
        })
    }

    /// The caller's tokens by name; an admin sees everybody's.
    ///
    /// # Errors
    /// What a read can say.
    pub async fn list_tokens(
        &self,
        caller: &Caller,
        request: wire::ListTokensRequest,
    ) -> Result<wire::ListTokensResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let of = match caller {
            Caller::Operator {
                role: Role::Admin, ..
            } => None,
            Caller::Operator { name, .. } => Some(name.as_str()),
            Caller::Node { .. } | Caller::Enrol(_) | Caller::Peer(_) => {
                return Ok(wire::ListTokensResponse::default());
            }
        };
        let now = self.now_ms(&view);
        let mut tokens = access::tokens(&view, of);
        tokens.retain(|token| now < token.expires_at);
        Ok(wire::ListTokensResponse {
            tokens: tokens.into_iter().map(token_info).collect(),
            read: Some(info),
        })
    }

    /// Ends a token before its time. Without an operator it is the caller's own.
    ///
    /// # Errors
    /// What the state machine refuses.
    pub async fn revoke_token(
        &self,
        caller: &Caller,
        request: wire::RevokeTokenRequest,
    ) -> Result<wire::RevokeTokenResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let owner = match caller {
            Caller::Operator { name, .. } if request.operator.is_empty() => name,
            _ => &request.operator,
        };
        let command = RevokeToken {
            operator: owner.to_owned(),
            name: request.name,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::RevokeTokenResponse {
            write: Some(written.info),
        })
    }

    /// Whom a token acts as. Each use of the identity asks anew whether the operator is let in.
    ///
    /// # Errors
    /// [`Code::TokenUnknown`], also for a text that is no token; [`Code::TokenExpired`].
    pub fn by_token(&self, text: &str) -> Result<PeerIdentity, Error> {
        let key = key_of(text).ok_or_else(|| Reject::new(Code::TokenUnknown, []))?;
        let token = self.replica().look(|state| {
            let token = access::token(state, key).ok_or_else(|| Reject::new(Code::TokenUnknown, []))?;
            access::check_token(state, key, &token.operator, self.now_ms(state))?;
            Ok::<Token, Reject>(token)
        })?;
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
}

/// A role as people write it.
pub(crate) fn parse_role(text: &str) -> Result<Role, Error> {
    Role::parse(&text.trim().to_ascii_lowercase()).ok_or_else(|| {
        let cause = format!("{:?} is no role", text.chars().take(32).collect::<String>());
        Error::invalid("role", cause, "use admin, operator or viewer")
    })
}

fn to_text(secret: &[u8; 32]) -> String {
    let mut text = BEGINNING.to_owned();
    text.extend(secret.iter().map(|byte| format!("{byte:02x}")));
    text
}

fn key_of(text: &str) -> Option<Fingerprint> {
    let digits = text.trim().strip_prefix(BEGINNING)?;
    if digits.len() != 64 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let secret: Option<Vec<u8>> = (0..32)
        .map(|at| u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok())
        .collect();
    Some(access::token_key(&secret?))
}

fn token_info(token: Token) -> wire::TokenInfo {
    wire::TokenInfo {
        role: token.role().as_str().to_owned(),
        name: token.name,
        operator: token.operator,
        created_at_ms: token.created_at,
        expires_at_ms: token.expires_at,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reads_back_to_its_key() {
        let secret = [0xa7; 32];
        let text = to_text(&secret);
        assert_eq!(key_of(&format!(" {text}\r\n")), Some(access::token_key(&secret)));
        for wrong in [
            "",
            "palyra_",
            &text[7..],
            &text[..70],
            &format!("{text}0"),
            &text.replace('a', "ä"),
        ] {
            assert_eq!(key_of(wrong), None, "{wrong}");
        }
    }
}
