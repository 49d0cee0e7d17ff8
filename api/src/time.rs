//! Formats and time zones. The pure crates never read a clock: the current time is an argument.

pub mod cron;
mod go_duration;

pub use go_duration::{parse_duration, parse_go_duration};
pub use jiff::{SignedDuration, Timestamp, tz::TimeZone};

/// The default time zone.
pub const UTC: TimeZone = TimeZone::UTC;

/// `2026-11-23T10:53:17Z`, the precision of every `metav1.Time`.
pub fn rfc3339(at: Timestamp) -> String {
    jiff::fmt::strtime::format("%Y-%m-%dT%H:%M:%SZ", at).unwrap_or_default()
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
