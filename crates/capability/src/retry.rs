//! Checks the keys of a capability that set its [`Retry`] policy.

use super::{
    DEFAULT_BACKOFF, Effect, Entry, MAX_ATTEMPTS, MAX_BACKOFF, MAX_NAME, MAX_RETRY_ON, Retry, parse_duration,
};

pub(super) fn check(entry: &Entry) -> std::result::Result<Retry, String> {
    let Some(attempts) = entry.attempts else {
        if entry.backoff.is_some() || entry.retry_on.is_some() {
            return Err("`backoff` and `retry_on` need `attempts`".to_owned());
        }
        return Ok(Retry::default());
    };
    if !(1..=MAX_ATTEMPTS).contains(&attempts) {
        return Err(format!("`attempts` must be between 1 and {MAX_ATTEMPTS}"));
    }
    if attempts > 1 && entry.effect == Some(Effect::Once) {
        return Err("a capability with the effect `once` is never retried: remove `attempts`".to_owned());
    }
    let backoff = entry
        .backoff
        .as_deref()
        .map_or(Ok(DEFAULT_BACKOFF), parse_duration)?;
    if backoff > MAX_BACKOFF {
        return Err("`backoff` must be at most 1h".to_owned());
    }
    let on = entry.retry_on.clone().unwrap_or_default();
    let plain = |code: &String| {
        !code.is_empty()
            && code.len() <= MAX_NAME
            && code
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
    };
    if on.len() > MAX_RETRY_ON || entry.retry_on.as_ref().is_some_and(Vec::is_empty) {
        return Err(format!("`retry_on` must name 1 to {MAX_RETRY_ON} error codes"));
    }
    if let Some(bad) = on.iter().find(|code| !plain(code)) {
        return Err(format!(
            "{bad:?} in `retry_on` is not an error code, session_lost or failed"
        ));
    }
    Ok(Retry {
        attempts,
        backoff,
        on,
    })
}
