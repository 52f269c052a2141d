//! Decides which errors count as denied calls, and queues them. `loops::journal` writes them to the journal.

use palyra_state::Code;
use palyra_state::journal::Denial;

use crate::base::caller::Origin;
use crate::base::error::{Class, Error};
use crate::control::Control;

/// Returns the metric label for an error, or `None` if the error is not a denial.
fn reason(error: &Error) -> Option<&'static str> {
    let code = match error {
        Error::Rejected(reject) => Some(reject.kind()),
        _ => None,
    };
    Some(match (code, error.class()) {
        (Some(Code::RoleTooLow | Code::TokenCannotIssue), _) => "role",
        (Some(Code::AccessDenied), _) => "policy",
        (
            Some(Code::TokenUnknown | Code::TokenExpired | Code::BrowserSessionEnded | Code::SignInUnknown),
            _,
        )
        | (Some(Code::OperatorRemoved | Code::LockedOut | Code::DeviceRevoked), _)
        | (Some(Code::CertificateRevoked | Code::CertificateUnknown), _)
        | (Some(Code::CertificateExpired | Code::CertificateSuperseded), _)
        | (_, Class::Unauthenticated) => "credential",
        (_, Class::Denied) => "other",
        _ => return None,
    })
}

impl Control {
    /// Counts `error` and queues it for the journal, if it is a denial. `caller` is the authenticated operator's name
    /// or device id, and `source` the address, if it is known.
    pub fn note_denial(&self, caller: Option<&str>, source: &str, call: &str, error: &Error) {
        if let Some(reason) = reason(error) {
            let denial = Denial {
                caller: caller.unwrap_or("anonymous").to_owned(),
                code: error.code(),
                message: crate::base::convert::cut(&error.to_string()),
                calls: vec![call.to_owned()],
                count: 1,
                source: source.to_owned(),
            };
            self.denials().note(reason, denial);
        }
    }

    /// Passes the error of a call to [`Control::note_denial`], and returns the outcome unchanged.
    pub(crate) fn noted<T>(
        &self,
        origin: &Origin,
        path: &str,
        outcome: Result<T, Error>,
    ) -> Result<T, Error> {
        outcome.inspect_err(|error| {
            let source = self.connections().source(origin.connection).unwrap_or_default();
            let call = path.rsplit('.').next().unwrap_or(path);
            self.note_denial(Some(origin.peer.id.id()), &source, call, error);
        })
    }

    /// Returns the number of calls that this replica has denied since startup, by reason.
    #[must_use]
    pub fn denied_calls(&self) -> [(&'static str, u64); 4] {
        self.denials().totals()
    }
}
