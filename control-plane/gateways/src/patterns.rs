//! What a server needs to know of regular expressions: whether they compile, what they cost, and how they begin.

use std::collections::BTreeMap;

use copepod_api::CollectMap;
use copepod_routes::{PATTERN_BYTES_MAX, PathMatch, RouteMatch, TextMatch, compile_pattern, needs_unicode};

use crate::limits::{Excess, OBJECT_LIMIT, PATTERNS_MAX};

/// What a compiled pattern takes beside its two programs, one for each direction.
const PATTERN_BASE_BYTES: usize = 8 << 10;

/// The patterns of one object. Gateways compile each once, however many hosts have it.
#[derive(Debug, Default)]
pub struct ObjectPatterns {
    /// The memory that each takes, or why it does not compile.
    known: BTreeMap<String, Result<usize, String>>,
    pub bytes: usize,
}

impl ObjectPatterns {
    /// Stops at the first pattern beyond the limits.
    pub fn compile<'a>(field: &str, patterns: impl Iterator<Item = &'a str>) -> Result<ObjectPatterns, Excess> {
        let mut known: BTreeMap<String, Result<usize, String>> =
            patterns.map(|it| (it.to_owned(), Ok(0))).collect_map();
        Excess::count(field, "regular expressions", known.len(), PATTERNS_MAX)?;
        let mut bytes = 0;
        for (pattern, cost) in &mut known {
            let charge;
            (charge, *cost) = measure(pattern);
            bytes += charge;
            Excess::size(field, "its compiled regular expressions need at least", bytes, OBJECT_LIMIT.pattern_bytes)?;
        }
        Ok(ObjectPatterns { known, bytes })
    }

    pub fn bytes_of(&self, pattern: &str) -> usize {
        self.known.get(pattern).and_then(|cost| cost.as_ref().ok().copied()).unwrap_or_default()
    }

    /// Why a match cannot be used.
    pub fn fault(&self, wanted: &RouteMatch) -> Option<String> {
        of_match(wanted).find_map(|pattern| self.fault_of(pattern))
    }

    pub fn fault_of(&self, pattern: &str) -> Option<String> {
        Some(describe(pattern, self.known.get(pattern)?.as_ref().err()?))
    }

    pub fn first_fault(&self) -> Option<String> {
        self.known.iter().find_map(|(pattern, cost)| Some(describe(pattern, cost.as_ref().err()?)))
    }
}

fn describe(pattern: &str, why: &str) -> String {
    format!("the regular expression {pattern:.120} is not supported: {why}")
}

/// What a pattern counts for, and whether it compiles. One that is slow to compile counts as the largest, also if it fails.
fn measure(pattern: &str) -> (usize, Result<usize, String>) {
    let sizes = [4 << 10, 16 << 10, 64 << 10, 256 << 10, PATTERN_BYTES_MAX];
    for size in sizes.into_iter().skip(if needs_unicode(pattern) { sizes.len() - 1 } else { 0 }) {
        let bytes = PATTERN_BASE_BYTES + 2 * size;
        match compile_pattern(pattern, size) {
            Ok(_) => return (bytes, Ok(bytes)),
            Err(regex::Error::CompiledTooBig(_)) => (),
            Err(error) => {
                let error = error.to_string();
                return (bytes, Err(error.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned()));
            }
        }
    }
    (2 * PATTERN_BYTES_MAX, Err("it compiles to more than 1 MiB".to_owned()))
}

pub fn of_match(wanted: &RouteMatch) -> impl Iterator<Item = &str> {
    let path = if let PathMatch::Pattern(pattern) = &wanted.path { Some(pattern.as_str()) } else { None };
    path.into_iter().chain(wanted.headers.values().chain(wanted.query.values()).filter_map(of_text))
}

pub fn of_text(text: &TextMatch) -> Option<&str> {
    if let TextMatch::Pattern(pattern) = text { Some(pattern) } else { None }
}

/// Whether it has a `|` outside all groups.
pub fn has_alternatives(pattern: &str) -> bool {
    let mut depth = 0;
    pattern.chars().any(|letter| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        letter == '|' && depth <= 0
    })
}

/// The text that all paths of a match begin with.
pub fn literal_start(path: &PathMatch) -> &str {
    let pattern = match path {
        PathMatch::Exact(path) | PathMatch::Prefix(path) => return path,
        PathMatch::Pattern(pattern) => pattern.trim_start_matches("(?i)").trim_start_matches('^'),
    };
    if has_alternatives(pattern) {
        return "";
    }
    let end = pattern.find(['\\', '.', '+', '*', '?', '(', ')', '[', '{', '$', '|']).unwrap_or(pattern.len());
    let mut start = pattern[..end].chars();
    if pattern[end..].starts_with(['*', '?', '{']) {
        start.next_back();
    }
    start.as_str()
}

/// The longest prefix that contains all these paths.
pub fn common_prefix<'a>(paths: impl Iterator<Item = &'a PathMatch>) -> PathMatch {
    let elements = paths.map(|path| {
        let mut elements: Vec<&str> = literal_start(path).split('/').collect();
        if matches!(path, PathMatch::Pattern(_)) {
            // The pattern goes on in the last element.
            elements.pop();
        }
        elements
    });
    let common =
        elements.reduce(|one, other| one.into_iter().zip(other).take_while(|(a, b)| a == b).map(|(a, _)| a).collect());
    PathMatch::Prefix(common.unwrap_or_default().join("/").trim_end_matches('/').to_owned())
}
