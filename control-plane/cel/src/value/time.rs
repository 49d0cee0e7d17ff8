//! Parses timestamps and durations.

use copepod_api::time::parse_go_duration;
use jiff::{SignedDuration, Timestamp};

use crate::EvalError;

pub fn timestamp(text: &str) -> Result<Timestamp, EvalError> {
    text.parse().map_err(|_| EvalError::new(format!("invalid timestamp: {text:?}")))
}

/// `1h30m`, `-1.5s`, `10ms`.
pub fn duration(text: &str) -> Result<SignedDuration, EvalError> {
    parse_go_duration(text).map_err(|_| EvalError::new(format!("invalid duration: {text:?}")))
}

/// In seconds, as in protobuf's JSON: `90s`, `1.5s`.
pub fn shown(duration: SignedDuration) -> String {
    let (sign, nanos) = (if duration.is_negative() { "-" } else { "" }, duration.as_nanos().unsigned_abs());
    let (seconds, rest) = (nanos / 1_000_000_000, nanos % 1_000_000_000);
    match rest {
        0 => format!("{sign}{seconds}s"),
        rest => format!("{sign}{seconds}.{}s", format!("{rest:09}").trim_end_matches('0')),
    }
}
