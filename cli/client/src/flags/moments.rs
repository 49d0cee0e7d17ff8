//! The parser of the times in all flags. Durations are those of `flags::duration`.
//!
//! Servers take fewer forms than people type: a duration without days, an RFC 3339 time or a transaction number.

use std::time::Duration;

use clap::Args;
use copepod_api::time::{self, SignedDuration, TimeZone, Timestamp};
use jiff::civil;
use serde_json::Value;

use crate::error::{CliError, CliResult};

/// A time that was copied from a server can be this far ahead of the client's clock.
const CLOCK_DIFFERENCE_MAX: SignedDuration = SignedDuration::from_mins(5);

/// A time as it was typed. The flag decides whether it is in the past or in the future, and what a number means.
#[derive(Clone, Copy)]
pub enum TypedTime {
    Number(u64),
    Duration(Duration),
    Exact(Timestamp),
    TimeOfDay(civil::Time),
    Date(civil::Date),
    Local(civil::DateTime),
}

impl TypedTime {
    pub fn parse(text: &str) -> Result<TypedTime, String> {
        let parsed = text.parse().ok().map(TypedTime::Number);
        parsed
            .or_else(|| time::parse_duration_flag(text).ok().map(TypedTime::Duration))
            .or_else(|| text.parse().ok().map(TypedTime::Exact))
            .or_else(|| time_of_day(text).map(TypedTime::TimeOfDay))
            .or_else(|| civil::Date::strptime("%Y-%m-%d", text).ok().map(TypedTime::Date))
            .or_else(|| text.parse().ok().map(TypedTime::Local))
            .ok_or_else(|| invalid_time(text))
    }
}

/// An interval of the past.
#[derive(Args)]
pub struct IntervalArgs {
    /// Start of the time range. Accepts a relative duration (10m, 7d), a local time (02:45, "2030-01-31 02:45") or an
    /// RFC 3339 timestamp
    #[arg(long, value_name = "MOMENT", value_parser = bound)]
    pub since: Option<String>,
    /// End of the time range. Accepts the same formats as --since [default: now]
    #[arg(long, value_name = "MOMENT", value_parser = bound, requires = "since")]
    until: Option<String>,
}

impl IntervalArgs {
    /// `since` and `until` for a server; `None` without `--since`.
    pub fn resolve(&self) -> CliResult<Option<[String; 2]>> {
        let until = self.until.as_deref().unwrap_or("0s");
        let resolve = |since| interval(since, until, Timestamp::now(), &local_zone()).map_err(CliError::new);
        self.since.as_deref().map(resolve).transpose()
    }
}

/// The value parser of `--since` and `--until`. It keeps the text, because the two are resolved together.
pub fn bound(text: &str) -> Result<String, String> {
    moment(text).map(|_| text.to_owned())
}

/// Resolves `--since` and `--until` for a server, where either may be missing.
pub fn period(since: Option<&str>, until: Option<&str>) -> CliResult<[Option<String>; 2]> {
    if let Some((since, until)) = since.zip(until) {
        return Ok(interval(since, until, Timestamp::now(), &local_zone()).map_err(CliError::new)?.map(Some));
    }

    let [since, until] = [since, until].map(|text| text.map(moment).transpose().map_err(CliError::new));
    Ok([since?, until?])
}

/// Describes a result of `period` in local time, as the end of a sentence: ` since TIME until TIME`.
pub fn describe_period(since: Option<&str>, until: Option<&str>) -> String {
    let mut text = String::new();
    for (word, bound) in [("since", since), ("until", until)] {
        if let Some(at) = bound.and_then(|bound| instant_of(bound, Timestamp::now())) {
            text += &format!(" {word} {}", time::rfc3339_at(at, &local_zone()));
        }
    }
    text
}

/// The value parser of `--at`.
pub fn moment(text: &str) -> Result<String, String> {
    resolve(text, Timestamp::now(), &local_zone())
}

/// The value parser of a time that cannot be a transaction number.
pub fn timestamp(text: &str) -> Result<Timestamp, String> {
    let now = Timestamp::now();
    let time = instant_of(&resolve(text, now, &local_zone())?, now);
    time.ok_or_else(|| format!("invalid time {text:?}; a duration needs a unit, as in 2h or 3d"))
}

/// The value parser of a time that selects a backup. A time in the future is a slip, such as a wrong time zone, and would
/// select the newest backup, which may contain the very mistake that the user wants to undo.
pub fn past_timestamp(text: &str) -> Result<Timestamp, String> {
    require_past(timestamp(text)?, Timestamp::now(), &local_zone())
}

/// Reads a time as an end. A date includes its day, in UTC, and a time of day is the next such time.
pub fn in_future(typed: TypedTime, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    match typed {
        TypedTime::Number(_) => None,
        TypedTime::Duration(duration) => now.checked_add(duration).ok(),
        TypedTime::Exact(end) => Some(end),
        TypedTime::Date(date) => Some(date.tomorrow().ok()?.to_zoned(TimeZone::UTC).ok()?.timestamp()),
        TypedTime::Local(local) => zone.to_timestamp(local).ok(),
        TypedTime::TimeOfDay(time) => {
            let now = zone.to_datetime(now);
            let day = if time > now.time() { now.date() } else { now.date().tomorrow().ok()? };
            zone.to_timestamp(day.to_datetime(time)).ok()
        }
    }
}

fn require_past(at: Timestamp, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, String> {
    if at.duration_since(now) <= CLOCK_DIFFERENCE_MAX {
        return Ok(at);
    }

    let [at, now] = [at, now].map(|it| time::rfc3339_at(it, zone));
    Err(format!("{at} is in the future, because it is now {now}; check the date and the time zone"))
}

/// A time of an answer, in the zone in which times are typed.
pub fn local_time(value: &Value) -> String {
    let at = value.as_str().and_then(|text| text.parse().ok());
    at.map(|at| time::rfc3339_at(at, &local_zone())).unwrap_or_default()
}

pub fn local_zone() -> TimeZone {
    let of_file = |path: &str| TimeZone::tzif("Local", &std::fs::read(path).ok()?).ok();
    let zone = match std::env::var("TZ") {
        Ok(name) => {
            let name = name.trim_start_matches(':');
            time::zone(name).or_else(|_| TimeZone::posix(name)).ok().or_else(|| of_file(name))
        }
        Err(_) => crate::os::system_zone(),
    };
    zone.unwrap_or(time::UTC)
}

fn interval(since: &str, until: &str, now: Timestamp, zone: &TimeZone) -> Result<[String; 2], String> {
    let start = resolve(since, now, zone).map_err(|why| format!("--since: {why}"))?;
    let mut end = resolve(until, now, zone).map_err(|why| format!("--until: {why}"))?;
    let at = |text: &str| instant_of(text, now);
    let is_empty = |end: &str| at(&start).zip(at(end)).is_some_and(|(start, end): (Timestamp, Timestamp)| start >= end);
    // At 03:00, `--since 02:45 --until 03:15` does not mean yesterday's 03:15.
    if is_empty(&end) && time_of_day(until).is_some() {
        end = resolve(until, now + SignedDuration::from_hours(24), zone)?;
    }
    match is_empty(&end) {
        true => Err(format!("--since {since} must be in the past, and before --until")),
        false => Ok([start, end]),
    }
}

/// Converts a result of `resolve`. Returns `None` for a transaction number.
fn instant_of(resolved: &str, now: Timestamp) -> Option<Timestamp> {
    resolved.parse().ok().or_else(|| now.checked_sub(time::parse_duration(resolved)?).ok())
}

fn time_of_day(text: &str) -> Option<civil::Time> {
    let (hour, _) = text.split_once(':')?;
    // A date with a time would parse too.
    format!("{}{text}", if hour.len() == 1 { "0" } else { "" }).parse().ok().filter(|_| hour.len() <= 2)
}

/// A time of day is the last such time before `now`.
fn resolve(text: &str, now: Timestamp, zone: &TimeZone) -> Result<String, String> {
    let bare = text.strip_suffix("ago").unwrap_or(text).trim();
    let local = match TypedTime::parse(bare)? {
        TypedTime::Duration(_) if !bare.contains('d') => return Ok(bare.to_owned()),
        TypedTime::Duration(duration) => return Ok(format!("{}s", duration.as_secs_f64())),
        _ if bare != text => None,
        TypedTime::Number(_) | TypedTime::Exact(_) => return Ok(text.to_owned()),
        TypedTime::TimeOfDay(time) => {
            let now = zone.to_datetime(now);
            let day = if time > now.time() { now.date().yesterday().ok() } else { Some(now.date()) };
            day.map(|day| day.to_datetime(time))
        }
        TypedTime::Date(date) => Some(date.into()),
        TypedTime::Local(local) => Some(local),
    };

    local.and_then(|local| zone.to_timestamp(local).ok()).map(time::rfc3339).ok_or_else(|| invalid_time(text))
}

pub fn invalid_time(text: &str) -> String {
    format!(
        "invalid time {text:?}; use a duration (10m, 2d), a local time (02:45, \"2030-01-31 02:45\") or an RFC 3339 time"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 03:00 in Berlin.
    fn now() -> (Timestamp, TimeZone) {
        ("2030-01-31T02:00:00Z".parse().unwrap(), time::zone("Europe/Berlin").unwrap())
    }

    #[test]
    fn moments_are_read_as_people_type_them() {
        let (now, zone) = now();
        for (text, sent) in [
            ("4711", "4711"),
            ("10m ago", "10m"),
            ("2d", "172800s"),
            ("1d12h", "129600s"),
            ("02:45", "2030-01-31T01:45:00Z"),
            ("2:45", "2030-01-31T01:45:00Z"),
            ("23:00:30", "2030-01-30T22:00:30Z"),
            ("2029-07-01 03:00", "2029-07-01T01:00:00Z"),
            ("2030-01-30", "2030-01-29T23:00:00Z"),
            ("2030-01-30T03:00:00+05:00", "2030-01-30T03:00:00+05:00"),
        ] {
            assert_eq!(resolve(text, now, &zone).as_deref(), Ok(sent), "{text}");
        }
        for text in ["", "yesterday", "25:00", "-5m", "1dx", "2030-02-30 03:00"] {
            assert!(resolve(text, now, &zone).is_err(), "{text}");
        }
    }

    #[test]
    fn a_local_time_that_was_typed_as_utc_selects_no_backup() {
        let (now, zone) = now();
        let check = |text: &str| require_past(text.parse().unwrap(), now, &zone);

        assert!(check("2030-01-31T01:45:00Z").is_ok() && check("2030-01-31T02:01:00Z").is_ok());
        assert!(check("2030-01-31T02:45:00Z").unwrap_err().starts_with("2030-01-31T03:45:00+01:00 is in the future"));
    }

    #[test]
    fn an_interval_ends_after_it_begins() {
        let (now, zone) = now();
        let interval = |since, until| interval(since, until, now, &zone).map(|both| both.join(" "));
        assert_eq!(interval("02:45", "03:15").unwrap(), "2030-01-31T01:45:00Z 2030-01-31T02:15:00Z");
        assert_eq!(interval("23:50", "00:10").unwrap(), "2030-01-30T22:50:00Z 2030-01-30T23:10:00Z");
        assert!(interval("1h", "2h").is_err() && interval("2031-01-01", "0s").is_err());
    }
}
