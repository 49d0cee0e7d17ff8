//! Regular expressions of routes. Servers and gateways compile them alike, so a server knows which ones work and what they cost.

use regex::{
    Error,
    bytes::{Regex, RegexBuilder},
};

/// The largest compiled program of a pattern. Some short patterns would take gigabytes.
pub const PATTERN_BYTES_MAX: usize = 1 << 20;

/// What a search may cache, for each pattern and thread.
const CACHE_BYTES_MAX: usize = 64 << 10;

/// The longest pattern, and the longest that needs Unicode, whose classes take long to parse whatever they compile to.
const LENGTH_MAX: usize = 4200;
const UNICODE_LENGTH_MAX: usize = 256;

/// Whether a pattern has characters, escapes or a flag that mean nothing in ASCII.
pub fn needs_unicode(pattern: &str) -> bool {
    let sets_flag = |rest: &str| {
        let after = rest.trim_start_matches(['i', 'm', 's', 'U', 'u', 'x', 'R', '-']);
        after.starts_with([')', ':']) && rest[..rest.len() - after.len()].contains('u')
    };
    !pattern.is_ascii()
        || ["\\p", "\\P", "\\u", "\\U", "\\x{"].iter().any(|escape| pattern.contains(escape))
        || pattern.split('?').skip(1).any(sets_flag)
}

/// Compiles a pattern that has to match all of a text.
///
/// Classes such as `\w` are ASCII, as in PCRE and RE2, unless the pattern itself needs Unicode: they are far smaller.
pub fn compile_pattern(pattern: &str, bytes_max: usize) -> Result<Regex, Error> {
    let is_unicode = needs_unicode(pattern);
    let length_max = if is_unicode { UNICODE_LENGTH_MAX } else { LENGTH_MAX };
    if pattern.len() > length_max {
        return Err(Error::Syntax(format!("it has {} bytes, and the limit is {length_max}", pattern.len())));
    }
    let mut builder = RegexBuilder::new(&format!("^(?:{pattern})$"));
    builder.unicode(is_unicode).dot_matches_new_line(true).size_limit(bytes_max).dfa_size_limit(CACHE_BYTES_MAX).build()
}
