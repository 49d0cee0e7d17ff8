//! Reads the `Warning` headers of responses, which have the form `299 - "text"` (RFC 7234).

use http::HeaderValue;

/// Returns the text without its quotes and escapes. A header of another form is returned as it is.
pub(super) fn text_of(header: &HeaderValue) -> String {
    let header = String::from_utf8_lossy(header.as_bytes());
    let Some((_, quoted)) = header.split_once('"') else { return header.into_owned() };

    let mut text = String::new();
    let mut letters = quoted.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '"' => break,
            '\\' => text.extend(letters.next()),
            letter => text.push(letter),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_unquoted() {
        for (header, expected) in [
            (r#"299 - "violates \"baseline:latest\"""#, r#"violates "baseline:latest""#),
            (r#"299 - "größe a\\b""#, r"größe a\b"),
            (r#"299 proxy "old" "Sat, 25 Aug 2012 23:34:45 GMT""#, "old"),
            ("no quotes", "no quotes"),
        ] {
            assert_eq!(text_of(&HeaderValue::from_bytes(header.as_bytes()).unwrap()), expected);
        }
    }
}
