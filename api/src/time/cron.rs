//! Cron schedules: five fields (minute, hour, day, month, weekday), or a descriptor such as `@daily`.

use jiff::{Span, civil::Date, tz::TimeZone};

use crate::Timestamp;

/// How many years ahead a schedule is searched. A date that does not occur within them (the 30th of February) never
/// does.
const YEARS_MAX: i32 = 8;

/// The descriptors of common schedules.
const DESCRIPTORS: &[(&str, &str)] = &[
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

type FieldRange = (u32, u32, &'static [&'static str]);

/// The lowest and highest number of each field, and the names of its values.
const RANGES: [FieldRange; 5] = [
    (0, 59, &[]),
    (0, 23, &[]),
    (1, 31, &[]),
    (1, 12, &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]),
    (0, 6, &["sun", "mon", "tue", "wed", "thu", "fri", "sat"]),
];

/// A valid schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// The interval in seconds.
    Every(i64),
    CronFields(CronFields),
}

/// A bit for each number that a field allows, and whether the field is `*` or `?`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CronFields {
    numbers: [u64; 5],
    is_any: [bool; 5],
    /// Whether minutes or hours are a pattern (`*`, `*/5`, `8-18`) and not a list of fixed times.
    is_pattern: bool,
}

impl Schedule {
    /// Also reads intervals in words (`@every 1 hour`). Version 0.1.0 accepted them, and such objects keep running.
    pub fn parse_stored(text: &str) -> Result<Schedule, String> {
        let in_words = || text.strip_prefix("@every ")?.parse::<jiff::SignedDuration>().ok();
        Schedule::parse(text).or_else(|why| in_words().map(|span| Schedule::Every(span.as_secs().max(1))).ok_or(why))
    }

    pub fn parse(text: &str) -> Result<Schedule, String> {
        if let Some(every) = text.strip_prefix("@every ") {
            let span = super::parse_go_duration(every)
                .map_err(|why| format!("failed to parse duration {text}: time: {why} {every:?}"))?;
            // Rounded down to seconds, and at least one.
            return Ok(Schedule::Every(span.as_secs().max(1)));
        }
        let word = DESCRIPTORS.iter().find(|(word, _)| *word == text).map(|(_, meaning)| *meaning);
        if word.is_none() && text.starts_with('@') {
            return Err(format!("unrecognized descriptor: {text}"));
        }
        let parts: Vec<&str> = word.unwrap_or(text).split_whitespace().collect();
        let parts: [&str; 5] = parts.try_into().map_err(|parts: Vec<&str>| {
            format!("expected exactly 5 fields, found {}: [{}]", parts.len(), parts.join(" "))
        })?;
        let mut fields = CronFields { numbers: [0; 5], is_any: [false; 5], is_pattern: false };
        for (place, (part, range)) in parts.iter().zip(&RANGES).enumerate() {
            for piece in part.split(',') {
                let (numbers, is_any) = parse_range(piece, range)?;
                fields.numbers[place] |= numbers;
                fields.is_any[place] |= is_any;
                fields.is_pattern |= place < 2 && piece.contains(['*', '?', '-', '/']);
            }
        }
        Ok(Schedule::CronFields(fields))
    }

    /// The first time after `after`, in a time zone.
    pub fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        match self {
            Schedule::Every(seconds) => Timestamp::from_second(after.as_second().checked_add(*seconds)?).ok(),
            Schedule::CronFields(fields) => fields.next(after, zone),
        }
    }

    /// The last time after `since` and not after `now`.
    pub fn last(&self, since: Timestamp, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        const HOUR: i64 = 3600;
        // Schedules are dense or sparse. With growing windows, the first window that contains any times contains few.
        for window in [HOUR, 24 * HOUR, 32 * 24 * HOUR, i64::from(YEARS_MAX) * 366 * 24 * HOUR] {
            let from = Timestamp::from_second(now.as_second().saturating_sub(window)).unwrap_or(since).max(since);
            let mut last = None;
            let mut at = self.next(from, zone);
            while let Some(due) = at.filter(|due| *due <= now) {
                last = Some(due);
                at = self.next(due, zone);
            }
            if last.is_some() || from == since {
                return last;
            }
        }
        None
    }
}

fn parse_range(piece: &str, (low, high, words): &FieldRange) -> Result<(u64, bool), String> {
    let number = |text: &str| -> Result<u32, String> {
        let word = words.iter().position(|word| text.eq_ignore_ascii_case(word));
        let number = match word {
            Some(at) => u32::try_from(at).unwrap_or(0) + low,
            None => text.parse().map_err(|_| format!("failed to parse int from {text}: invalid syntax"))?,
        };
        match number {
            number if number < *low => Err(format!("beginning of range ({number}) below minimum ({low}): {piece}")),
            number if number > *high => Err(format!("end of range ({number}) above maximum ({high}): {piece}")),
            number => Ok(number),
        }
    };
    let (range, step) = piece.split_once('/').map_or((piece, None), |(range, step)| (range, Some(step)));
    let step_of = |text: &str| {
        let step = text.parse::<u32>().ok().filter(|step| *step > 0);
        step.ok_or_else(|| format!("step of range should be a positive number: {piece}"))
    };
    let is_stepped = step.is_some();
    let step = step.map_or(Ok(1), step_of)?;
    let is_star = range == "*" || range == "?";
    let (first, last) = match range.split_once('-') {
        _ if is_star => (*low, *high),
        // `5/15` runs from 5 to the highest number.
        None => (number(range)?, if is_stepped { *high } else { number(range)? }),
        Some((first, last)) => match (number(first)?, number(last)?) {
            (first, last) if first > last => {
                return Err(format!("beginning of range ({first}) beyond end of range ({last}): {piece}"));
            }
            both => both,
        },
    };
    let numbers = (first..=last).step_by(step as usize).fold(0, |bits, number| bits | 1_u64 << number);
    Ok((numbers, is_star && step == 1))
}

impl CronFields {
    fn has(&self, field: usize, number: i8) -> bool {
        u32::try_from(number).is_ok_and(|number| self.numbers[field] & (1 << number) != 0)
    }

    /// If both the day of the month and the weekday are restricted, either may match.
    fn is_day(&self, date: Date) -> bool {
        let day = self.has(2, date.day());
        let weekday = self.has(4, date.weekday().to_sunday_zero_offset());
        let fits = if self.is_any[2] || self.is_any[4] { day && weekday } else { day || weekday };
        self.has(3, date.month()) && fits
    }

    /// Advances in real time and compares the local time at each step. So a time in an hour that daylight saving skips
    /// does not occur on that day. In an hour that is repeated, patterns match again and fixed times do not.
    fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        const MINUTE: i64 = 60;
        let end = after.to_zoned(zone.clone()).date().checked_add(Span::new().years(YEARS_MAX)).ok()?;
        let mut second = (after.as_second().div_euclid(MINUTE) + 1) * MINUTE;
        loop {
            let at = Timestamp::from_second(second).ok()?;
            let clock = at.to_zoned(zone.clone()).datetime();
            let mut date = clock.date();
            if !self.is_day(date) {
                while !self.is_day(date) {
                    date = date.tomorrow().ok().filter(|date| *date <= end)?;
                }
                let begin = date.to_zoned(zone.clone()).ok()?.timestamp().as_second();
                second = begin.max(second + MINUTE);
                continue;
            }
            let left = 60 - clock.minute();
            let wait = match self.has(1, clock.hour()) {
                true => (0..left).find(|wait| self.has(0, clock.minute() + wait)).unwrap_or(left),
                false => left,
            };
            if wait == 0 && (self.is_pattern || clock.to_zoned(zone.clone()).ok()?.timestamp() == at) {
                return Some(at);
            }
            second += MINUTE * i64::from(wait.max(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_durations_of_go() {
        for (text, seconds) in
            [("@every 1h30m", 5400), ("@every 30m1h", 5400), ("@every 1.5h1.5m", 5490), ("@every 0", 1)]
        {
            assert_eq!(Schedule::parse(text), Ok(Schedule::Every(seconds)), "{text}");
        }
        for text in ["@every 1 hour", "@every PT1H"] {
            assert!(Schedule::parse(text).is_err(), "{text}");
            assert_eq!(Schedule::parse_stored(text), Ok(Schedule::Every(3600)), "{text}");
        }
        let why = "failed to parse duration @every 1d: time: unknown unit \"d\" in duration \"1d\"";
        assert_eq!(Schedule::parse_stored("@every 1d").unwrap_err(), why);
    }

    fn next(schedule: &str, after: &str) -> String {
        let schedule = Schedule::parse(schedule).unwrap();
        let next = schedule.next(after.parse().unwrap(), &TimeZone::UTC);
        next.map_or_else(|| "never".to_owned(), |at| at.to_string())
    }

    #[test]
    fn the_next_time_is_found() {
        for (schedule, after, due) in [
            ("*/15 * * * *", "2026-11-23T10:07:30Z", "2026-11-23T10:15:00Z"),
            ("0 3 * * *", "2026-11-23T03:00:00Z", "2026-11-24T03:00:00Z"),
            ("5/20 1-2 * * *", "2026-11-23T01:45:00Z", "2026-11-23T02:05:00Z"),
            ("0 0 29 feb *", "2026-11-23T00:00:00Z", "2028-02-29T00:00:00Z"),
            // The first day of a month, or a Friday.
            ("0 0 1 * fri", "2026-11-23T00:00:00Z", "2026-11-27T00:00:00Z"),
            ("0 0 30 2 *", "2026-11-23T00:00:00Z", "never"),
            ("@weekly", "2026-11-23T00:00:00Z", "2026-11-29T00:00:00Z"),
            ("@every 90s", "2026-11-23T00:00:00Z", "2026-11-23T00:01:30Z"),
        ] {
            assert_eq!(next(schedule, after), due, "{schedule}");
        }
    }

    #[test]
    fn the_last_time_is_found_however_many_were_missed() {
        let last = |schedule: &str, since: &str| {
            let (since, now) = (since.parse().unwrap(), "2026-11-23T10:00:30Z".parse().unwrap());
            let last = Schedule::parse(schedule).unwrap().last(since, now, &TimeZone::UTC);
            last.map_or_else(|| "none".to_owned(), |at| at.to_string())
        };
        assert_eq!(last("* * * * *", "2020-01-01T00:00:00Z"), "2026-11-23T10:00:00Z");
        assert_eq!(last("0 0 1 1 *", "2020-01-01T00:00:00Z"), "2026-01-01T00:00:00Z");
        assert_eq!(last("0 11 * * *", "2026-11-23T00:00:00Z"), "none");
    }

    #[test]
    fn clocks_of_a_zone_count() {
        let zone = crate::time::zone("Europe/Berlin").unwrap();
        let next = |after: &str| Schedule::parse("30 2 * * *").unwrap().next(after.parse().unwrap(), &zone).unwrap();
        assert_eq!(next("2026-11-23T12:00:00Z").to_string(), "2026-11-24T01:30:00Z");
        // During the night between, the clocks go forward from two to three.
        assert_eq!(next("2026-03-28T12:00:00Z").to_string(), "2026-03-30T00:30:00Z");
    }

    #[test]
    fn where_clocks_go_back_patterns_go_on_and_fixed_times_come_once() {
        let times = |schedule: &str, zone: &str, after: &str, n: usize| {
            let (schedule, zone) = (Schedule::parse(schedule).unwrap(), crate::time::zone(zone).unwrap());
            let first = schedule.next(after.parse().unwrap(), &zone);
            let times = std::iter::successors(first, |at| schedule.next(*at, &zone));
            times.take(n).map(|at| at.to_string()).collect::<Vec<_>>()
        };
        // In Berlin the clocks go back from three to two, at one o'clock UTC.
        let (berlin, night) = ("Europe/Berlin", "2026-10-25T00:30:00Z");
        let quarters = times("*/15 * * * *", berlin, night, 4);
        assert_eq!(
            quarters,
            ["2026-10-25T00:45:00Z", "2026-10-25T01:00:00Z", "2026-10-25T01:15:00Z", "2026-10-25T01:30:00Z"]
        );
        assert_eq!(times("*/5 2 25 10 *", berlin, "2026-10-24T12:00:00Z", 24).last().unwrap(), "2026-10-25T01:55:00Z");
        let days = times("30 2 * * *", berlin, "2026-10-24T12:00:00Z", 2);
        assert_eq!(days, ["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"]);
        // On Lord Howe Island they go back by half an hour, from two to half past one; in Havana from one to midnight.
        let halves = times("*/30 * * * *", "Australia/Lord_Howe", "2026-04-04T14:00:00Z", 3);
        assert_eq!(halves, ["2026-04-04T14:30:00Z", "2026-04-04T15:00:00Z", "2026-04-04T15:30:00Z"]);
        let days = times("@daily", "America/Havana", "2024-11-02T12:00:00Z", 2);
        assert_eq!(days, ["2024-11-03T04:00:00Z", "2024-11-04T05:00:00Z"]);
    }

    #[test]
    fn what_makes_no_sense_is_told() {
        for (schedule, why) in [
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("* * 5-1 * *", "beginning of range (5) beyond end of range (1): 5-1"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            ("x * * * *", "failed to parse int from x: invalid syntax"),
            ("@never", "unrecognized descriptor: @never"),
        ] {
            assert_eq!(Schedule::parse(schedule).unwrap_err(), why);
        }
    }
}
