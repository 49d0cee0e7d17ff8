//! Parsers of values that the flags of several commands take.

use std::time::Duration;

use clap::builder::TypedValueParser;

/// A duration as in kubectl, or a number of seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let seconds = text.parse::<u64>().ok().map(|seconds| Duration::from_secs(seconds.min(u32::MAX.into())));
    seconds
        .or_else(|| copepod_api::time::parse_duration(text))
        .ok_or_else(|| format!("invalid duration {text:?}: use a value such as 90s, 2m or 1h30m"))
}

/// A duration for a field of the API that counts whole seconds. It is rounded up: 0 often has its own meaning.
pub fn seconds(text: &str) -> Result<u32, String> {
    Ok(duration(text)?.as_nanos().div_ceil(1_000_000_000).try_into().unwrap_or(u32::MAX))
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DryRun {
    None,
    Client,
    Server,
}

/// `--dry-run`, for commands that always ask the server.
pub fn is_dry_run() -> impl TypedValueParser<Value = bool> {
    clap::builder::EnumValueParser::<DryRun>::new().map(|it| it != DryRun::None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_units_or_is_seconds() {
        assert_eq!(["90", "90s", "1m30s", "1.5m"].map(duration), [(); 4].map(|()| Ok(Duration::from_secs(90))));
        assert_eq!(["0", "1ms", "2m", "18446744073709551615"].map(seconds), [0, 1, 120, u32::MAX].map(Ok));
        for wrong in ["", "-1", "-1s", "1 hour", "1d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
