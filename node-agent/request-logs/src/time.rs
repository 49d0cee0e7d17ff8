//! The time at the start of a line. It has a fixed width, so times are compared as bytes.

use std::time::Duration;

use copepod_api::Timestamp;

pub const TIME_BYTES: usize = 30;

/// Such as `2030-01-31T02:45:00.000000000Z`.
pub type LineTime = [u8; TIME_BYTES];

/// Where the fraction of a second is.
const FRACTION: std::ops::Range<usize> = 20..29;

/// A clock that goes back by more than this was set, and is followed.
const STEP_BACK_MAX: Duration = Duration::from_secs(1);

/// Gives each line of a log a later time than the line before, so that a time identifies a position.
#[derive(Debug, Default)]
pub struct LineClock {
    /// Since 1970.
    last: Duration,
    text: LineTime,
}

impl LineClock {
    pub fn next(&mut self, now: Duration) -> &LineTime {
        let is_behind = now <= self.last && self.last - now < STEP_BACK_MAX;
        let now = if is_behind { self.last + Duration::from_nanos(1) } else { now };
        if now.as_secs() != self.last.as_secs() {
            self.text = format(Timestamp::from_second(now.as_secs() as i64).unwrap_or_default());
        }
        self.last = now;

        let mut rest = now.subsec_nanos();
        for digit in self.text[FRACTION].iter_mut().rev() {
            *digit = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        &self.text
    }
}

pub fn format(at: Timestamp) -> LineTime {
    format!("{:.9}", at.max(Timestamp::UNIX_EPOCH)).as_bytes().try_into().unwrap_or_default()
}

pub fn parse(time: &LineTime) -> Option<Timestamp> {
    str::from_utf8(time).ok()?.parse().ok()
}

/// Splits a line into its time and its text. Returns `None` for the zeros that a power cut can leave in a file.
pub fn split(line: &[u8]) -> Option<(&LineTime, &[u8])> {
    let (time, rest) = line.split_first_chunk::<TIME_BYTES>()?;
    let text = rest.strip_prefix(b" ")?;
    (time[0].is_ascii_digit() && time[TIME_BYTES - 1] == b'Z').then_some((time, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_increase_unless_the_clock_is_set_back() {
        let mut clock = LineClock::default();
        for (seconds, nanos, expected) in [
            (61, 999_999_999, "1970-01-01T00:01:01.999999999Z"),
            (61, 999_999_999, "1970-01-01T00:01:02.000000000Z"),
            (61, 5, "1970-01-01T00:01:02.000000001Z"),
            (30, 70, "1970-01-01T00:00:30.000000070Z"),
        ] {
            assert_eq!(str::from_utf8(clock.next(Duration::new(seconds, nanos))), Ok(expected));
        }
    }
}
