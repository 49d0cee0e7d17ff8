//! Semantic versions (semver.org) as values.

use std::{cmp::Ordering, fmt};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub(crate) numbers: [u64; 3],
    /// The pre-release identifiers. A release has none, and is later than all of its pre-releases.
    pub(crate) prerelease: Vec<String>,
    pub(crate) build: String,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.numbers;
        write!(f, "{major}.{minor}.{patch}")?;
        if !self.prerelease.is_empty() {
            write!(f, "-{}", self.prerelease.join("."))?;
        }
        if self.build.is_empty() { Ok(()) } else { write!(f, "+{}", self.build) }
    }
}

impl Version {
    pub(crate) fn parse(text: &str) -> Option<Version> {
        let (text, build) = text.split_once('+').map_or((text, None), |(text, build)| (text, Some(build)));
        let (text, prerelease) =
            text.split_once('-').map_or((text, None), |(text, prerelease)| (text, Some(prerelease)));
        let is_word =
            |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        let words = |text: Option<&str>| -> Option<Vec<String>> {
            let Some(text) = text else { return Some(Vec::new()) };
            text.split('.').map(|word| is_word(word).then(|| word.to_owned())).collect()
        };
        let numbers: Vec<u64> = text.split('.').map(number).collect::<Option<_>>()?;
        let prerelease = words(prerelease)?;
        let is_plain = |word: &String| !is_number(word) || number(word).is_some();
        let version = Version { numbers: numbers.try_into().ok()?, prerelease, build: words(build)?.join(".") };
        version.prerelease.iter().all(is_plain).then_some(version)
    }

    /// The build metadata does not affect the order.
    pub(crate) fn order(&self, other: &Version) -> Ordering {
        let prerelease = || match (self.prerelease.is_empty(), other.prerelease.is_empty()) {
            (true, true) => Ordering::Equal,
            (true, false) => Ordering::Greater,
            (false, true) => Ordering::Less,
            (false, false) => {
                let words = self.prerelease.iter().zip(&other.prerelease).map(|(one, other)| word_order(one, other));
                let first = words.into_iter().find(|order| *order != Ordering::Equal);
                first.unwrap_or_else(|| self.prerelease.len().cmp(&other.prerelease.len()))
            }
        };
        self.numbers.cmp(&other.numbers).then_with(prerelease)
    }
}

fn is_number(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_digit())
}

/// A number without leading zeros.
fn number(text: &str) -> Option<u64> {
    let is_plain = !text.is_empty() && is_number(text) && (text == "0" || !text.starts_with('0'));
    text.parse().ok().filter(|_| is_plain)
}

fn word_order(one: &str, other: &str) -> Ordering {
    match (number(one), number(other)) {
        (Some(one), Some(other)) => one.cmp(&other),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => one.cmp(other),
    }
}
