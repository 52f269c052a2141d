//! Turns the `key` of a tool call into a request id, so that a repeated call takes effect once, at any replica.
//!
//! The id holds 48 bits of a digest of the credential's name and the key, then 32 bits of a digest of the arguments.
//! The state machine deduplicates equal ids. A stored id with the same first part and another second part shows that
//! the key was used with other arguments. Only that comparison can miss, if both calls are in flight together; then
//! both take effect, and each gets its own result.

use palyra_control::Error;
use palyra_proto::access::v1::WhoAmIRequest;
use palyra_proto::calls;
use palyra_state::{Digest, Id};

use super::Exchange;
use super::catalog::Arguments;
use super::output::Failure;

/// How many stored ids are examined. Each refused attempt with the same key and other arguments adds one.
const ATTEMPTS_MAX: usize = 64;

/// The request id for a tool's write.
pub(super) struct Write {
    pub(super) request_id: String,
    /// Whether an earlier call with the same key was accepted.
    pub(super) is_repeat: bool,
}

impl Exchange {
    /// Names the caller's credential among those of its operator: `mcp/TOKEN`, or `mcp` for a certificate.
    pub(super) async fn session(&self) -> Result<String, Error> {
        let token = self.call(calls::WHO_AM_I, WhoAmIRequest::default()).await?.token;
        Ok(token.map_or_else(|| "mcp".to_owned(), |token| format!("mcp/{}", token.name)))
    }

    /// Chooses the request id of a tool call. Refuses a key that was accepted with other arguments.
    pub(super) async fn write(&self, arguments: &Arguments) -> Result<Write, Failure> {
        let key = arguments.text("key");
        if key.is_empty() {
            return Ok(Write {
                request_id: self.request_id.clone(),
                is_repeat: false,
            });
        }
        let of_key = Id::from_key(format!("{} {key}", self.session().await?).as_bytes());
        let ending = |last: &[u8]| {
            let mut bytes = of_key.to_bytes();
            bytes[12..].copy_from_slice(last);
            Id::from_bytes(bytes)
        };
        let id = ending(&Digest::of(arguments.canonical().as_bytes()).to_bytes()[..4]);
        let (actor, range) = (self.caller()?.actor(), (ending(&[0; 4]), ending(&[0xff; 4])));
        let (view, _) = self.control.read(None).await?;
        let accepted = palyra_state::accepted_keys(&view, &actor, range, ATTEMPTS_MAX);
        if !accepted.is_empty() && !accepted.contains(&id) {
            let cause = "this key was already used for a call with other arguments; nothing was started";
            return Err(Failure::new("E2281", cause, "use a new key for each new action"));
        }
        Ok(Write {
            request_id: id.to_string(),
            is_repeat: !accepted.is_empty(),
        })
    }
}
