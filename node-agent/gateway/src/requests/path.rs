//! Paths: what they mean, and what routes make of them.

use copepod_routes::PathRewrite;

use crate::{
    escapes::{decode, is_unreserved},
    table::CompiledPath,
};

/// The path as it is meant, if it is written in another way: without `.`, `..` and escapes that need not be. Otherwise a route for
/// some could be gone around, as pods read paths like this. `None` if there is nothing to change.
pub fn normalized(path: &str) -> Option<String> {
    if !path.contains('%') && !path.contains("/.") {
        return None;
    }
    let plain = decode(path, is_unreserved);
    // What `..` removes depends on what counts as a slash, and nginx has set the custom.
    let meant = if plain.split('/').any(|element| element == "..") {
        with_plain_slashes(&plain)
    } else {
        without_dots(&plain, false)
    };
    (path.starts_with('/') && meant != path).then_some(meant)
}

/// Without dot segments, and with one slash for several and for `%2F`.
pub fn with_plain_slashes(path: &str) -> String {
    without_dots(&path.replace("%2f", "/").replace("%2F", "/"), true)
}

/// Resolves the elements `.` and `..`.
pub fn without_dots(path: &str, merges_slashes: bool) -> String {
    let mut elements: Vec<&str> = Vec::new();
    let mut parts = path.split('/').skip(1).peekable();
    while let Some(part) = parts.next() {
        if part == ".." {
            elements.pop();
        }
        if !(part == "." || part == ".." || part.is_empty() && merges_slashes) {
            elements.push(part);
        } else if parts.peek().is_none() {
            elements.push("");
        }
    }
    format!("/{}", elements.join("/"))
}

/// The path that a route makes of another, which `matched` has matched.
pub fn rewritten(path: &str, rewrite: &PathRewrite, matched: &CompiledPath) -> String {
    let new = match (rewrite, matched) {
        (PathRewrite::Full(new), _) => new.clone(),
        (PathRewrite::Prefix(new), CompiledPath::Prefix(prefix)) => {
            // By elements, as the request may spell them otherwise.
            let rest = path.match_indices('/').nth(prefix.matches('/').count()).map_or("", |(at, _)| &path[at..]);
            format!("{}{rest}", new.trim_end_matches('/'))
        }
        // All of the path was matched.
        (PathRewrite::Prefix(new), _) => new.clone(),
        (PathRewrite::Pattern(new), CompiledPath::Pattern(pattern)) => match pattern.captures(path.as_bytes()) {
            Some(groups) => expanded(new, &groups),
            None => path.to_owned(),
        },
        (PathRewrite::Pattern(new), _) => new.clone(),
    };
    if new.starts_with('/') { new } else { format!("/{new}") }
}

/// `$` and a digit stand for a group, whatever follows.
fn expanded(template: &str, groups: &regex::bytes::Captures<'_>) -> String {
    let mut text = String::new();
    let mut letters = template.chars().peekable();
    while let Some(letter) = letters.next() {
        let digit = if letter == '$' { letters.peek().and_then(|digit| digit.to_digit(10)) } else { None };
        match digit {
            Some(digit) => {
                letters.next();
                text.extend(groups.get(digit as usize).map(|group| String::from_utf8_lossy(group.as_bytes())));
            }
            None => text.push(letter),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_one_way_to_be_written() {
        for (path, meant) in [
            ("/a/../admin", "/admin"),
            ("/a/%2e%2E/admin", "/admin"),
            ("/%61dmin", "/admin"),
            ("/a/./b/.", "/a/b/"),
            ("/../..", "/"),
            ("/a/..", "/"),
            ("/a//..", "/"),
            ("/a/b%2Fc/..", "/a/b/"),
        ] {
            assert_eq!(normalized(path).as_deref(), Some(meant), "{path}");
        }
        for path in ["/", "/a/b/", "/.well-known/x", "/a%2Fb", "/a%20b", "/a%", "/a..b", "//a"] {
            assert_eq!(normalized(path), None, "{path}");
        }
    }

    /// The table in the documentation of `HTTPPathModifier`.
    #[test]
    fn prefixes_are_replaced_by_whole_elements() {
        for (path, prefix, new, result) in [
            ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "", "/bar"),
            ("/foo/", "/foo", "", "/"),
            ("/foo", "/foo", "", "/"),
            ("/foo/", "/foo", "/", "/"),
            ("/foo", "/foo", "/", "/"),
            ("/foo", "", "/xyz", "/xyz/foo"),
        ] {
            let matched = CompiledPath::Prefix(prefix.to_owned());
            assert_eq!(
                rewritten(path, &PathRewrite::Prefix(new.to_owned()), &matched),
                result,
                "{path} {prefix} {new}"
            );
        }
    }

    #[test]
    fn groups_of_a_pattern_can_be_kept() {
        let matched = CompiledPath::Pattern(regex::bytes::Regex::new("^(?:/api(/|$)(.*))$").unwrap().into());
        let rewrite = |path, new: &str| rewritten(path, &PathRewrite::Pattern(new.to_owned()), &matched);
        assert_eq!(rewrite("/api/a/b", "/$2"), "/a/b");
        assert_eq!(rewrite("/api", "/$2"), "/");
        assert_eq!(rewrite("/api/a", "/$2x$$9"), "/ax$");
    }
}
