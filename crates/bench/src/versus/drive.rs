//! Drives load from many concurrent clients, each with one operation in flight.
//!
//! With a rate, operations follow a fixed schedule and latency counts from the scheduled time, so a stall affects every
//! operation that it delayed. Without a rate, each operation starts when the previous one finishes, so a stall counts
//! once per client.

use std::future::Future;
use std::time::Duration;

use anyhow::Result;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::Round;
use crate::spread::Spread;

/// One client of a system under test.
pub(crate) trait Client: Send + 'static {
    /// Performs one operation and waits for its response.
    fn once(&mut self) -> impl Future<Output = Result<()>> + Send;
}

/// Runs all clients for `warm_up`, then measures them for `time`. Returns the clients and the results.
pub(crate) async fn round<C: Client>(
    clients: Vec<C>,
    (warm_up, time): (Duration, Duration),
    rate: Option<u32>,
) -> Result<(Vec<C>, Round)> {
    let count = u32::try_from(clients.len()).unwrap_or(u32::MAX).max(1);
    let period = rate.map(|rate| Duration::from_secs_f64(f64::from(count) / f64::from(rate)));
    let begin = Instant::now();
    let span = Span {
        begin,
        counts: begin + warm_up,
        end: begin + warm_up + time,
        period,
    };
    let mut running = JoinSet::new();
    for (number, client) in (0..count).zip(clients) {
        let offset = period.map_or(Duration::ZERO, |period| period * number / count);
        running.spawn(span.clone().run(client, offset));
    }
    let mut clients = Vec::new();
    let mut sum = Round {
        ops: 0,
        failed: 0,
        why: None,
        time,
        spread: Spread::new(),
    };
    for (client, own) in running.join_all().await {
        clients.push(client);
        sum.ops += own.ops;
        sum.failed += own.failed;
        sum.why = sum.why.or(own.why);
        sum.spread.add(&own.spread);
    }
    Ok((clients, sum))
}

#[derive(Debug, Clone)]
struct Span {
    begin: Instant,
    counts: Instant,
    end: Instant,
    period: Option<Duration>,
}

impl Span {
    async fn run<C: Client>(self, mut client: C, offset: Duration) -> (C, Round) {
        let mut own = Round {
            ops: 0,
            failed: 0,
            why: None,
            time: Duration::ZERO,
            spread: Spread::new(),
        };
        let mut due = self.begin + offset;
        loop {
            match self.period {
                Some(period) => {
                    sleep_until(due.min(self.end)).await;
                    if due >= self.end {
                        break;
                    }
                    if Instant::now() >= self.end {
                        own.leave_undone(self.end - due, period);
                        break;
                    }
                    own.take(&mut client, due, &self).await;
                    due += period;
                }
                None => {
                    let now = Instant::now();
                    if now >= self.end {
                        break;
                    }
                    own.take(&mut client, now, &self).await;
                }
            }
        }
        (client, own)
    }
}

impl Round {
    /// Records a failure for each operation that was due but had not started when the round ended.
    fn leave_undone(&mut self, late: Duration, period: Duration) {
        let missed = late.as_nanos() / period.as_nanos().max(1);
        self.failed += u64::try_from(missed).unwrap_or(u64::MAX).saturating_add(1);
        self.why
            .get_or_insert("was due and had not begun when the round ended: the rate is too high".to_owned());
    }

    /// Runs and records one operation, unless it finishes during the warm-up. Without a fixed rate, an operation that
    /// finishes after the round counts towards latency but not throughput, so that stalls stay visible.
    async fn take<C: Client>(&mut self, client: &mut C, due: Instant, span: &Span) {
        let answer = client.once().await;
        let now = Instant::now();
        if now < span.counts {
            return;
        }
        let late = now >= span.end && span.period.is_none();
        match answer {
            Ok(()) => {
                self.ops += u64::from(!late);
                self.spread.record(now - due);
            }
            Err(error) => {
                self.failed += 1;
                self.why.get_or_insert(format!("{error:#}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stalls once for half a second; every other operation takes a millisecond.
    struct Stalls(u32);

    impl Client for Stalls {
        async fn once(&mut self) -> Result<()> {
            self.0 += 1;
            let pause = if self.0 == 100 { 500 } else { 1 };
            tokio::time::sleep(Duration::from_millis(pause)).await;
            anyhow::ensure!(self.0 != 7, "the seventh");
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn latency_at_a_fixed_rate_includes_time_queued_behind_a_stall() {
        let times = (Duration::ZERO, Duration::from_secs(2));
        let (_, closed) = round(vec![Stalls(0)], times, None).await.unwrap();
        let (_, scheduled) = round(vec![Stalls(0)], times, Some(100)).await.unwrap();
        assert_eq!((closed.failed, scheduled.failed), (1, 1));
        assert!(closed.spread.quantile_ms(0.99).unwrap() < 10.0);
        assert!(scheduled.spread.quantile_ms(0.9).unwrap() > 200.0);
        assert_eq!(scheduled.ops, 199);
    }

    #[tokio::test(start_paused = true)]
    async fn round_reports_missed_operations_if_the_rate_is_too_high() {
        let times = (Duration::ZERO, Duration::from_secs(1));
        let began = Instant::now();
        let (_, counted) = round(vec![Stalls(200)], times, Some(10_000)).await.unwrap();
        assert!(began.elapsed() < Duration::from_millis(1_100));
        assert!(counted.ops <= 1_001 && counted.failed >= 8_990, "{counted:?}");
        assert!(counted.why.unwrap().contains("rate is too high"));
    }

    #[tokio::test(start_paused = true)]
    async fn warm_up_operations_are_not_counted() {
        let times = (Duration::from_millis(500), Duration::from_millis(100));
        let (clients, counted) = round(vec![Stalls(200)], times, None).await.unwrap();
        assert_eq!(clients.len(), 1);
        assert!((90..=101).contains(&counted.ops), "{}", counted.ops);
    }
}
