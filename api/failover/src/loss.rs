//! What a user has agreed to lose, and how much a promotion would lose.

use std::{error::Error, fmt, time::Duration};

use crate::{lease::LEASE, messages::BootInstant};

/// Outlasts a lease and `FREEZE_LATENCY` on a slow clock, even if a fast clock measures it.
const DELAY_MIN: Duration = Duration::from_secs(30);

/// How long a shim may take to freeze its containers.
pub(crate) const FREEZE_LATENCY: Duration = Duration::from_secs(1);

/// The settings `failover` and `standby` of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverPolicy {
    delay: Duration,
    interval: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShortFailoverDelay;

impl FailoverPolicy {
    /// `delay` is how long the holder must be gone. `interval` is the requested interval of the standby.
    pub fn new(delay: Duration, interval: Duration) -> Result<FailoverPolicy, ShortFailoverDelay> {
        if delay < DELAY_MIN {
            return Err(ShortFailoverDelay);
        }
        Ok(FailoverPolicy { delay, interval })
    }

    pub fn delay(self) -> Duration {
        self.delay
    }

    /// The longest span of writes that a failover loses.
    pub fn loss_bound(self) -> Duration {
        self.interval.saturating_mul(3).saturating_add(LEASE)
    }
}

impl fmt::Display for ShortFailoverDelay {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = DELAY_MIN.as_secs();
        write!(out, "failover must be at least {seconds}s, so that the old pods have stopped; 2m outlasts a reboot")
    }
}

impl Error for ShortFailoverDelay {}

/// Returns how long the pods can have run since the standbys were captured, given the holder's latest granted request.
///
/// It is unknown unless all volumes have a standby of the same capture, from the holder's present boot.
pub(crate) fn possible_loss(captures: &[Option<BootInstant>], holder_sent: BootInstant) -> Option<Duration> {
    let captured = (*captures.first()?)?;
    if captured.boot != holder_sent.boot || captures.iter().any(|other| *other != Some(captured)) {
        return None;
    }

    // The clock may be slow by a tenth. chrony slews by up to a twelfth.
    let span = holder_sent.uptime.saturating_add(LEASE + FREEZE_LATENCY).saturating_sub(captured.uptime);
    Some(span.saturating_add(span / 9))
}
