//! The connection to Discord's gateway, over which interactions arrive: login, heartbeats and resuming.
//!
//! Discord resets a bot's token after 1,000 logins in a day. So the session is saved and resumed after a restart, each
//! login is saved before it is sent, and frequent logins wait longer and longer. The bridge never sends a close frame,
//! because a normal one ends the session. It requests no intents.

use std::sync::Arc;
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use palyra_client::{Class, Error, fill_random, wall_ms};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::client::TlsStream;
use tokio_websockets::{ClientBuilder, Message, WebSocketStream};

use crate::rest::{self, Cause, TIMEOUT, string};
use crate::store::Session;
use crate::{Backoff, Bridge, interactions, log};

const DISPATCH: u64 = 0;
const HEARTBEAT: u64 = 1;
const IDENTIFY: u64 = 2;
const RESUME: u64 = 6;
const RECONNECT: u64 = 7;
const INVALID_SESSION: u64 = 9;
const HEARTBEAT_ACK: u64 = 11;

const HOUR_MS: u64 = 3_600_000;
/// The bridge leaves this many of a day's logins unused, in case that another program has the same token.
const LOGINS_RESERVED: u64 = 50;
/// After this many failures in a row, the bridge logs in again, since the session's address may be gone.
const RESUMES_MAX: u32 = 5;

type Socket = WebSocketStream<TlsStream<TcpStream>>;

/// Returns how long the next login must wait: 5 s after the last one, and twice as long for each login above the
/// second within an hour.
fn login_delay(logins: &[u64], now: u64) -> Duration {
    let recent = logins
        .iter()
        .filter(|at| now.saturating_sub(**at) < HOUR_MS)
        .count();
    let gap: u64 = 5_000 << recent.saturating_sub(2).min(9);
    let waited = logins.last().map_or(gap, |last| now.saturating_sub(*last));
    Duration::from_millis(gap.saturating_sub(waited))
}

/// Returns the error for a close code after which a new connection would fail in the same way.
fn fatal(code: u16) -> Option<Error> {
    let (cause, next) = match code {
        4004 => return Some(rest::token_refused()),
        4010 | 4011 => (
            "the bot is in too many servers",
            "create a bot that only Palyra uses",
        ),
        4012..=4014 => (
            "it refused the protocol version or the intents",
            "upgrade palyra-discord",
        ),
        _ => return None,
    };
    let message = format!("Discord's gateway closed with {code}: {cause}");
    Some(Error::local(Class::Precondition, message, next))
}

/// Keeps a connection open. Returns only an error that a retry cannot fix.
pub(crate) async fn run(bridge: &Arc<Bridge>) -> Error {
    let mut backoff = Backoff::default();
    loop {
        let cause = match Box::pin(serve(bridge, &mut backoff)).await {
            Ok(code) => {
                if let Some(error) = fatal(code) {
                    return error;
                }
                if matches!(code, 4003 | 4007 | 4009) {
                    bridge.store.state().session = None;
                }
                format!("Discord closed it with {code}")
            }
            Err(cause) => cause.to_string(),
        };
        if backoff.failures >= RESUMES_MAX {
            bridge.store.state().session = None;
        }
        backoff
            .wait(&format!("no connection to the gateway: {cause}"))
            .await;
    }
}

/// Waits until a login is safe, and returns the gateway's address.
async fn prepare_login(bridge: &Bridge) -> Result<String, Cause> {
    let delay = login_delay(&bridge.store.state().logins, wall_ms());
    if !delay.is_zero() {
        log(&format!(
            "waiting {delay:.0?} before the next login, because Discord limits logins"
        ));
        sleep(delay).await;
    }
    loop {
        let found = bridge
            .rest
            .get("/gateway/bot")
            .await
            .map_err(|it| it.to_string())?;
        let limit = &found["session_start_limit"];
        let left = limit["remaining"].as_u64().unwrap_or(u64::MAX);
        if left > LOGINS_RESERVED {
            return Ok(string(&found["url"]).to_owned());
        }
        let delay = Duration::from_millis(
            limit["reset_after"]
                .as_u64()
                .unwrap_or(HOUR_MS)
                .clamp(1_000, HOUR_MS),
        );
        log(&format!(
            "the bot has only {left} logins left today; waiting {delay:.0?}"
        ));
        sleep(delay).await;
    }
}

/// Connects, and returns the socket and the heartbeat interval.
async fn open(bridge: &Bridge, url: &str) -> Result<(Socket, Duration), Cause> {
    let uri = format!("{}/?v=10&encoding=json", url.trim_end_matches('/')).parse()?;
    let stream = bridge.rest.connect(&uri).await?;
    let (mut socket, _) = ClientBuilder::from_uri(uri).connect_on(stream).await?;
    let hello = socket.next().await.ok_or("it closed at once")??;
    let hello: Value = serde_json::from_slice(hello.as_payload())?;
    let interval = hello["d"]["heartbeat_interval"]
        .as_u64()
        .ok_or("it sent no heartbeat interval")?;
    Ok((socket, Duration::from_millis(interval.clamp(1_000, HOUR_MS))))
}

async fn send(socket: &mut Socket, op: u64, data: Value) -> Result<(), Cause> {
    let message = Message::text(json!({"op": op, "d": data}).to_string());
    Ok(timeout(TIMEOUT, socket.send(message)).await??)
}

/// Resumes the saved session, or logs in.
async fn enter(bridge: &Bridge) -> Result<(Socket, Duration), Cause> {
    let (session, token) = (bridge.store.state().session.clone(), &bridge.rest.token);
    let url = match &session {
        Some(session) => session.url.clone(),
        None => prepare_login(bridge).await?,
    };
    let (mut socket, interval) = timeout(TIMEOUT, open(bridge, &url)).await??;
    if let Some(Session { id, sequence, .. }) = session {
        send(
            &mut socket,
            RESUME,
            json!({"token": token, "session_id": id, "seq": sequence}),
        )
        .await?;
    } else {
        let now = wall_ms();
        bridge
            .store
            .state()
            .logins
            .retain(|at| now.abs_diff(*at) < HOUR_MS);
        bridge.store.state().logins.push(now);
        bridge.store.save().await;
        let properties = json!({"os": "linux", "browser": "palyra-discord", "device": "palyra-discord"});
        send(
            &mut socket,
            IDENTIFY,
            json!({"token": token, "intents": 0, "properties": properties}),
        )
        .await?;
    }
    Ok((socket, interval))
}

/// Serves one connection, and returns Discord's close code.
async fn serve(bridge: &Arc<Bridge>, backoff: &mut Backoff) -> Result<u16, Cause> {
    let (mut socket, interval) = enter(bridge).await?;
    let sequence = || json!(bridge.store.state().session.as_ref().map(|it| it.sequence));
    let mut jitter = [0];
    fill_random(&mut jitter);
    let (mut due, mut is_acknowledged) = (Instant::now() + interval * u32::from(jitter[0]) / 256, true);
    loop {
        let message = tokio::select! {
            // An acknowledgement that has arrived must be read before it is missed.
            biased;
            message = socket.next() => message.ok_or("the connection broke")??,
            () = sleep_until(due) => {
                if !is_acknowledged {
                    return Err("Discord did not acknowledge a heartbeat".into());
                }
                send(&mut socket, HEARTBEAT, sequence()).await?;
                (due, is_acknowledged) = (Instant::now() + interval, false);
                continue;
            }
        };
        if let Some((code, _)) = message.as_close() {
            return Ok(code.into());
        }
        let Some(text) = message.as_text() else { continue };
        let event: Value = serde_json::from_str(text)?;
        match event["op"].as_u64() {
            Some(DISPATCH) => dispatch(bridge, &event, backoff),
            Some(HEARTBEAT) => send(&mut socket, HEARTBEAT, sequence()).await?,
            Some(HEARTBEAT_ACK) => is_acknowledged = true,
            Some(RECONNECT) => return Err("Discord asked for a new one".into()),
            Some(INVALID_SESSION) => {
                if event["d"] != true {
                    bridge.store.state().session = None;
                }
                return Err("the session is invalid".into());
            }
            _ => {}
        }
    }
}

/// Handles an event. Its sequence number is saved together with its request, so a resumed session repeats neither.
fn dispatch(bridge: &Arc<Bridge>, event: &Value, backoff: &mut Backoff) {
    let data = &event["d"];
    match string(&event["t"]) {
        "READY" => {
            bridge.store.state().session = Some(Session {
                id: string(&data["session_id"]).to_owned(),
                url: string(&data["resume_gateway_url"]).to_owned(),
                sequence: 0,
            });
            *backoff = Backoff::default();
            log("connected to Discord");
        }
        "RESUMED" => {
            *backoff = Backoff::default();
            log("resumed the session with Discord");
        }
        "INTERACTION_CREATE" => interactions::receive(bridge, data),
        _ => {}
    }
    if let (Some(session), Some(sequence)) = (&mut bridge.store.state().session, event["s"].as_u64()) {
        session.sequence = sequence;
    }
    // A slow disk must not delay the next interaction, which has only 3 s.
    let bridge = bridge.clone();
    tokio::spawn(async move { bridge.store.save().await });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_loop_stays_far_below_the_daily_login_limit() {
        let (mut logins, mut now) = (Vec::new(), HOUR_MS);
        assert!(login_delay(&logins, now).is_zero());
        while now < 25 * HOUR_MS {
            now += u64::try_from(login_delay(&logins, now).as_millis()).expect("it is short") + 1;
            logins.push(now);
            assert!(logins.len() < 300);
        }
        assert!(login_delay(&logins, now + HOUR_MS).is_zero());
        assert!(
            login_delay(&logins, 0).as_secs() < 3_600,
            "the clock was set back"
        );
    }
}
