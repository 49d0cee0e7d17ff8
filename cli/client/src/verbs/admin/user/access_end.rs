//! The value of `copepod user add --until`.

use std::fmt;

use copepod_api::{Timestamp, time::rfc3339};
use serde_json::{Value, json};

use crate::flags::moments::{self, TypedTime};

#[derive(Clone, Copy, Debug)]
pub enum AccessEnd {
    Never,
    At(Timestamp),
}

impl AccessEnd {
    pub fn parse(text: &str, now: Timestamp) -> Result<AccessEnd, String> {
        if text == "never" {
            return Ok(AccessEnd::Never);
        }

        let typed = TypedTime::parse(text).map_err(|why| format!("{why}, or never"))?;
        match moments::in_future(typed, now, &moments::local_zone()) {
            Some(end) if now < end => Ok(AccessEnd::At(end)),
            Some(_) => Err("that is in the past; to end access now, use `copepod user remove`".to_owned()),
            None => Err(moments::invalid_time(text)),
        }
    }

    /// `spec.expires` of a User.
    pub fn field(self) -> Value {
        match self {
            AccessEnd::Never => Value::Null,
            AccessEnd::At(end) => json!(rfc3339(end)),
        }
    }
}

impl fmt::Display for AccessEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AccessEnd::Never => f.write_str("the user's access has no end date"),
            AccessEnd::At(end) => write!(f, "the user's access ends at {}", rfc3339(*end)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_includes_its_day_and_nothing_ends_in_the_past() {
        let end = |text| AccessEnd::parse(text, "2027-01-01T12:00:00Z".parse().unwrap()).map(AccessEnd::field);
        assert_eq!(end("2027-01-01").unwrap(), "2027-01-02T00:00:00Z");
        assert_eq!(end("2027-03-31T18:00:00+02:00").unwrap(), "2027-03-31T16:00:00Z");
        assert_eq!(end("36h").unwrap(), "2027-01-03T00:00:00Z");
        assert_eq!(end("7d").unwrap(), "2027-01-08T12:00:00Z");
        assert_eq!(end("never").unwrap(), Value::Null);
        for wrong in ["2026-12-31", "0s", "2027-02-30", "2027", "1h ago", ""] {
            assert!(end(wrong).is_err(), "{wrong}");
        }
    }
}
