//! Finds values in compact JSON without decoding it.
//!
//! A list copies parts of thousands of stored objects. This process has encoded them, so they need no validation, which
//! is most of a parser's work. Other text gives a meaningless result, but never a panic.

/// Returns the text from the value of an object's field onwards. `name` must need no escapes.
pub fn seek_field<'a>(object: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut rest = object.strip_prefix(b"{")?;
    loop {
        let name_end = string_end(rest, 0)?;
        if rest[1..name_end - 1] == *name.as_bytes() {
            return rest.get(name_end + 1..);
        }
        rest = rest[value_end(rest, name_end + 1)?..].strip_prefix(b",")?;
    }
}

/// Iterates over the names and values of the object with which `text` begins. Names keep their escapes.
pub fn fields(text: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut rest = text.strip_prefix(b"{");
    std::iter::from_fn(move || {
        let field = rest?;
        let name_end = string_end(field, 0)?;
        let end = value_end(field, name_end + 1)?;
        rest = field[end..].strip_prefix(b",");
        Some((&field[1..name_end - 1], &field[name_end + 1..end]))
    })
}

/// Returns the offset of the comma or bracket after the value that begins at `start`.
pub fn value_end(text: &[u8], start: usize) -> Option<usize> {
    let mut at = start;
    let mut depth = 0_usize;
    loop {
        match text.get(at)? {
            b'"' => {
                at = string_end(text, at)?;
                continue;
            }
            b',' | b'}' | b']' if depth == 0 => return (at > start).then_some(at),
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => (),
        }
        at += 1;
    }
}

/// Returns the offset after the closing quote of the string that begins at `start`.
#[inline]
pub fn string_end(text: &[u8], start: usize) -> Option<usize> {
    if *text.get(start)? != b'"' {
        return None;
    }

    let mut at = start + 1;
    loop {
        at += find_quote_or_backslash(text.get(at..)?)?;
        if text[at] == b'"' {
            return Some(at + 1);
        }
        at += 2;
    }
}

/// Returns the offset of the first quote or backslash. Most strings are so short that a call of `memchr2` costs more
/// than the search, so the first three words are searched inline.
#[inline]
fn find_quote_or_backslash(text: &[u8]) -> Option<usize> {
    let mut at = 0;
    for word in text.as_chunks::<8>().0.iter().take(3) {
        let word = u64::from_le_bytes(*word);
        let marks = mark_first(word, b'"') | mark_first(word, b'\\');
        if marks != 0 {
            return Some(at + marks.trailing_zeros() as usize / 8);
        }
        at += 8;
    }

    Some(at + memchr::memchr2(b'"', b'\\', &text[at..])?)
}

/// Returns a word whose lowest set bit is in the lowest byte of `word` that equals `byte`, or 0 if there is none.
#[inline]
fn mark_first(word: u64, byte: u8) -> u64 {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let difference = word ^ (ONES * u64::from(byte));
    difference.wrapping_sub(ONES) & !difference & (ONES << 7)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_string_ends_at_its_own_quote_wherever_its_escapes_are() {
        for content in ["", "plain", "\"", "\\", "a\\\"]", "é\n"] {
            for padding in 0..40 {
                let string = json!("#".repeat(padding) + content).to_string();
                let text = format!(r#"[{string},"another string"]"#);
                assert_eq!(string_end(text.as_bytes(), 1), Some(1 + string.len()), "{text}");
            }
        }
    }

    #[test]
    fn only_the_fields_of_the_object_itself_are_found() {
        let object = json!({"": 0, "a": {"c": [1, {"inner": "}"}]}, "b": "\"c\":,", "c": [], "d": null});
        let text = format!(r#"{object},"outer":1}}"#).into_bytes();

        let decoded: Value = fields(&text)
            .map(|(name, value)| (str::from_utf8(name).unwrap(), serde_json::from_slice::<Value>(value).unwrap()))
            .collect();
        assert_eq!(decoded, object);
        assert!(seek_field(&text, "c").unwrap().starts_with(b"[],"));
        assert_eq!(fields(b"{}").count() + fields(b"null").count(), 0);

        for end in 0..=text.len() {
            assert_eq!(seek_field(&text[..end], "inner"), None);
            assert_eq!(seek_field(&text[..end], "outer"), None);
        }
    }
}
