//! Semantic versions (semver.org): `semver("1.2.3-rc.1")`.

use std::cmp::Ordering;

use semver::Version;

use super::CallResult;
use crate::{Budget, CelValue, EvalError};

/// As in Kubernetes, a number in the pre-release must fit into 64 bits.
fn parse(text: &str) -> Option<Version> {
    let version = Version::parse(text).ok()?;
    let overflows = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit()) && word.parse::<u64>().is_err();
    let is_valid = version.pre.is_empty() || !version.pre.split('.').any(overflows);
    is_valid.then_some(version)
}

/// If the second argument is true, `v1.2` is accepted as `1.2.0`.
fn parsed(args: &[CelValue]) -> Option<Option<Version>> {
    match args {
        [CelValue::String(text)] => Some(parse(text)),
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
            Some(parse(&format!("{}{rest}", numbers.join("."))))
        }
        [CelValue::String(text), CelValue::Bool(false)] => Some(parse(text)),
        _ => None,
    }
}

pub fn call(name: &str, args: &[CelValue], _: &mut Budget) -> CallResult {
    let outcome = match (name, args) {
        ("semver", args) => parsed(args)?
            .map(|version| CelValue::Version(version.into()))
            .ok_or_else(|| EvalError::new("semver parse error during conversion from string")),
        ("isSemver", args) => Ok(parsed(args)?.is_some().into()),
        ("major", [CelValue::Version(own)]) => Ok(CelValue::Int(own.major as i64)),
        ("minor", [CelValue::Version(own)]) => Ok(CelValue::Int(own.minor as i64)),
        ("patch", [CelValue::Version(own)]) => Ok(CelValue::Int(own.patch as i64)),
        ("compareTo", [CelValue::Version(own), CelValue::Version(other)]) => {
            Ok(CelValue::Int(own.cmp_precedence(other) as i64))
        }
        ("isLessThan", [CelValue::Version(own), CelValue::Version(other)]) => {
            Ok((own.cmp_precedence(other) == Ordering::Less).into())
        }
        ("isGreaterThan", [CelValue::Version(own), CelValue::Version(other)]) => {
            Ok((own.cmp_precedence(other) == Ordering::Greater).into())
        }
        _ => return None,
    };
    Some(outcome)
}
