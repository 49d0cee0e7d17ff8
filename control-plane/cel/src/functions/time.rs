//! Timestamps and durations.

use jiff::{Zoned, tz::TimeZone};

use super::CallResult;
use crate::{Budget, CelValue, EvalError};

pub fn call(name: &str, args: &[CelValue], _: &mut Budget) -> CallResult {
    match args {
        [CelValue::Duration(duration)] => {
            let nanos = duration.as_nanos();
            let unit = match name {
                "getHours" => 3_600_000_000_000,
                "getMinutes" => 60_000_000_000,
                "getSeconds" => 1_000_000_000,
                "getMilliseconds" => 1_000_000,
                _ => return None,
            };
            Some(i64::try_from(nanos / unit).map(CelValue::Int).map_err(|_| EvalError::new("range error")))
        }
        [CelValue::Timestamp(at)] => part(name, at.to_zoned(TimeZone::UTC)).map(Ok),
        [CelValue::Timestamp(at), CelValue::String(zone)] => match self::zone(zone) {
            Ok(zone) => part(name, at.to_zoned(zone)).map(Ok),
            Err(fault) => Some(Err(fault)),
        },
        _ => None,
    }
}

fn part(name: &str, at: Zoned) -> Option<CelValue> {
    let number: i64 = match name {
        "getFullYear" => at.year().into(),
        "getMonth" => i64::from(at.month()) - 1,
        "getDate" => at.day().into(),
        "getDayOfMonth" => i64::from(at.day()) - 1,
        "getDayOfYear" => i64::from(at.day_of_year()) - 1,
        "getDayOfWeek" => at.weekday().to_sunday_zero_offset().into(),
        "getHours" => at.hour().into(),
        "getMinutes" => at.minute().into(),
        "getSeconds" => at.second().into(),
        "getMilliseconds" => at.millisecond().into(),
        _ => return None,
    };
    Some(CelValue::Int(number))
}

/// A time zone by its name in the time zone database, or by its offset: `+01:00`.
fn zone(text: &str) -> Result<TimeZone, EvalError> {
    let unknown = || EvalError::new(format!("unknown time zone {text}"));
    if let Some((hours, minutes)) = text.split_once(':') {
        let (hours, minutes): (i8, u8) = hours.parse().ok().zip(minutes.parse().ok()).ok_or_else(unknown)?;
        let minutes = if text.starts_with('-') { -i32::from(minutes) } else { i32::from(minutes) };
        let offset = jiff::tz::Offset::from_seconds(i32::from(hours) * 3600 + minutes * 60);
        return offset.map(TimeZone::fixed).map_err(|_| unknown());
    }
    TimeZone::get(text).map_err(|_| unknown())
}
