//! Semantic versions (semver.org): `semver("1.2.3-rc.1")`.

use std::cmp::Ordering;

use super::CallResult;
use crate::{Budget, CelValue, EvalError, value::semver::Version};

/// If the second argument is true, `v1.2` is accepted as `1.2.0`.
fn parsed(args: &[CelValue]) -> Option<Option<Version>> {
    match args {
        [CelValue::String(text)] => Some(Version::parse(text)),
        [CelValue::String(text), CelValue::Bool(true)] => {
            let text = text.strip_prefix('v').unwrap_or(text);
            let end = text.find(['-', '+']).unwrap_or(text.len());
            let (numbers, rest) = text.split_at(end);
            let bare = |part: &str| match part.trim_start_matches('0') {
                "" if !part.is_empty() => "0".to_owned(),
                part => part.to_owned(),
            };
            let mut numbers: Vec<String> = numbers.split('.').map(bare).collect();
            numbers.resize(numbers.len().max(3), "0".to_owned());
            Some(Version::parse(&format!("{}{rest}", numbers.join("."))))
        }
        [CelValue::String(text), CelValue::Bool(false)] => Some(Version::parse(text)),
        _ => None,
    }
}

pub fn call(name: &str, args: &[CelValue], _: &mut Budget) -> CallResult {
    let outcome = match (name, args) {
        ("semver", args) => parsed(args)?
            .map(|version| CelValue::Version(version.into()))
            .ok_or_else(|| EvalError::new("semver parse error during conversion from string")),
        ("isSemver", args) => Ok(parsed(args)?.is_some().into()),
        ("major", [CelValue::Version(own)]) => Ok(CelValue::Int(own.numbers[0] as i64)),
        ("minor", [CelValue::Version(own)]) => Ok(CelValue::Int(own.numbers[1] as i64)),
        ("patch", [CelValue::Version(own)]) => Ok(CelValue::Int(own.numbers[2] as i64)),
        ("compareTo", [CelValue::Version(own), CelValue::Version(other)]) => Ok(CelValue::Int(own.order(other) as i64)),
        ("isLessThan", [CelValue::Version(own), CelValue::Version(other)]) => {
            Ok((own.order(other) == Ordering::Less).into())
        }
        ("isGreaterThan", [CelValue::Version(own), CelValue::Version(other)]) => {
            Ok((own.order(other) == Ordering::Greater).into())
        }
        _ => return None,
    };
    Some(outcome)
}
