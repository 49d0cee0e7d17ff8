//! Formats and time zones. The pure crates never read a clock: the current time is an argument.

pub mod cron;
mod go_duration;
mod human_duration;

pub use go_duration::{parse_duration, parse_go_duration};
pub use human_duration::{format_age, format_duration, format_seconds};
pub use jiff::{SignedDuration, Timestamp, tz::TimeZone};

/// The default time zone.
pub const UTC: TimeZone = TimeZone::UTC;

/// How far the clocks of a healthy cluster may differ, generously.
pub const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_secs(10);

/// Whether a stored time of something that has happened lies so far after `now` that one of the two clocks was wrong.
/// Nothing may wait for such a time. Nor should it be overwritten for good, as the wrong clock may be the reader's.
pub fn is_future(stored: Timestamp, now: Timestamp) -> bool {
    stored.duration_since(now) > CLOCK_SKEW_MAX
}

/// The time of the transaction after one at `last`. Small differences between leaders do not make it go back, but the
/// correction of a wrong clock does: revisions order the log.
pub fn of_next_transaction(last: Timestamp, now: Timestamp) -> Timestamp {
    if is_future(last, now) { now } else { now.max(last) }
}

/// `2026-11-23T10:53:17Z`, the precision of every `metav1.Time`.
pub fn rfc3339(at: Timestamp) -> String {
    jiff::fmt::temporal::DateTimePrinter::new().precision(Some(0)).timestamp_to_string(&at)
}

/// `2026-11-23T11:53:17+01:00`: the same format in another time zone.
pub fn rfc3339_at(at: Timestamp, zone: &TimeZone) -> String {
    let told = jiff::fmt::strtime::format("%Y-%m-%dT%H:%M:%S%:z", &at.to_zoned(zone.clone())).unwrap_or_default();
    told.strip_suffix("+00:00").map(|told| format!("{told}Z")).unwrap_or(told)
}

/// The time zone with this name, from the compiled-in database, so that all servers use the same data.
pub fn zone(name: &str) -> Result<jiff::tz::TimeZone, jiff::Error> {
    static ZONES: std::sync::LazyLock<jiff::tz::TimeZoneDatabase> =
        std::sync::LazyLock::new(jiff::tz::TimeZoneDatabase::bundled);
    ZONES.get(name)
}

/// `2026-11-23T10:53:17.000123Z`, the precision of every `metav1.MicroTime`.
pub fn rfc3339_micro(at: Timestamp) -> String {
    let mut text = String::with_capacity(32);
    // Writing to a string cannot fail.
    let _ = jiff::fmt::temporal::DateTimePrinter::new().precision(Some(6)).print_timestamp(&at, &mut text);
    text
}

/// Parses the duration of any flag: as in kubectl, optionally after a number of days (`1d12h`), or a number of seconds.
pub fn parse_duration_flag(text: &str) -> Result<std::time::Duration, String> {
    let seconds = text.parse::<u64>().ok().map(|seconds| std::time::Duration::from_secs(seconds.min(u32::MAX.into())));
    seconds
        .or_else(|| parse_duration(&days_as_hours(text)?))
        .ok_or_else(|| format!("invalid duration {text:?}: use a value such as 90s, 1h30m or 7d"))
}

/// Rewrites `1d12h` as `24h12h`, because Go's durations have no days.
fn days_as_hours(text: &str) -> Option<String> {
    let Some((days, rest)) = text.split_once('d') else { return Some(text.to_owned()) };
    if !days.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return None;
    }

    Some(format!("{}h{rest}", days.parse::<f64>().ok()? * 24.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractions_of_a_second_are_cut_off() {
        for text in ["0001-01-01T00:00:00Z", "1969-12-31T23:59:59.5Z", "2026-11-03T04:05:06.999999999Z"] {
            let at: Timestamp = text.parse().unwrap();
            assert_eq!(rfc3339(at), at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
        }
    }

    #[test]
    fn the_time_of_transactions_goes_back_only_when_a_clock_was_wrong() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let next = |last: i64| of_next_transaction(at(last), at(100)).as_second();
        assert_eq!([50, 103, 110, 111, 3_000_000].map(next), [100, 103, 110, 100, 100]);
    }
}
