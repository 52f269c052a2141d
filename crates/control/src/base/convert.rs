//! Conversions to and from wire messages that several domains share: errors, cursors, certificates and durations.

pub mod run;

use palyra_proto::common::v1::ErrorDetail;
use palyra_proto::journal::v1 as journal;
use palyra_state::Cursor;
use palyra_state::identity::{Certificate, CertificateStatus};

use crate::base::error::{Class, Error};

/// Returns a certificate's current status, which is `expired` once its validity has passed.
pub(crate) fn certificate_status(certificate: &Certificate) -> &'static str {
    let over = certificate.not_after <= palyra_platform::wall_ms();
    match certificate.status() {
        CertificateStatus::Active | CertificateStatus::Issued if over => "expired",
        status => status.as_str(),
    }
}

/// Converts DER certificates to the wire type.
pub fn chain(chain: Vec<Vec<u8>>) -> Vec<bytes::Bytes> {
    chain.into_iter().map(Into::into).collect()
}

/// Converts a journal cursor to the wire type.
pub fn cursor(cursor: Cursor) -> journal::Cursor {
    journal::Cursor {
        index: cursor.index,
        ordinal: cursor.ordinal,
    }
}

/// The maximum length of an error message in a gRPC status, whose trailer must fit the peer's header limit.
pub const MESSAGE_MAX: usize = 2048;

/// Converts an error to its machine-readable form. `served_by` is the responding replica.
pub fn detail(error: &Error, served_by: u64) -> ErrorDetail {
    let leader_id = match error {
        Error::Unavailable { leader_hint } => leader_hint.unwrap_or(0),
        _ => 0,
    };
    let pace = error.pace();
    ErrorDetail {
        code: error.code(),
        message: cut(&error.to_string()),
        next: cut(&error.next()),
        retryable: error.is_retryable(),
        unknown: error.is_unknown(),
        leader_id,
        served_by,
        class: wire_class(error.class()).to_owned(),
        retry_after_ms: pace.map_or(0, |pace| millis(pace.after)),
        spread_ms: pace.map_or(0, |pace| millis(pace.spread)),
    }
}

/// The wire has no class `unauthenticated`, so it is reported as `denied`.
fn wire_class(class: Class) -> &'static str {
    match class {
        Class::Unauthenticated => Class::Denied.as_str(),
        other => other.as_str(),
    }
}

/// Truncates a text to at most [`MESSAGE_MAX`] bytes.
pub fn cut(text: &str) -> String {
    let mut end = text.len().min(MESSAGE_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

/// A duration in whole milliseconds.
pub fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn cursor_of(cursor: journal::Cursor) -> Cursor {
    Cursor {
        index: cursor.index,
        ordinal: cursor.ordinal,
    }
}
