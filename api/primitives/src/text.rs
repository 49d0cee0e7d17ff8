//! Decodes text that people have saved: files, pipes and the values of Secrets.
//!
//! Windows programs begin UTF-8 with a byte order mark, and PowerShell also writes UTF-16. The mark selects the encoding
//! and is not part of the text. Text without a mark is UTF-8. Content that is stored as data is never decoded.

use std::{borrow::Cow, fmt, io};

/// Bytes that are not valid in their encoding. Its message quotes nothing, because the text may be a secret.
pub struct InvalidText {
    encoding: &'static str,
    /// The text, with U+FFFD in place of each invalid sequence.
    replaced: String,
}

pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, InvalidText> {
    let (text, encoding, is_invalid) = encoding_rs::UTF_8.decode(bytes);
    if is_invalid {
        return Err(InvalidText { encoding: encoding.name(), replaced: text.into_owned() });
    }
    Ok(text)
}

/// Replaces invalid sequences, for formats in which one bad line does not affect the others.
pub fn decode_text_lossy(bytes: &[u8]) -> Cow<'_, str> {
    decode_text(bytes).unwrap_or_else(|invalid| invalid.replaced.into())
}

impl InvalidText {
    pub fn encoding(&self) -> &'static str {
        self.encoding
    }

    /// Returns the number, from 1, and the content of the first invalid line.
    pub fn line(&self) -> (usize, &str) {
        let mut lines = (1..).zip(self.replaced.lines());
        lines.find(|(_, line)| line.contains(char::REPLACEMENT_CHARACTER)).unwrap_or((1, ""))
    }
}

impl fmt::Display for InvalidText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} is not valid {}", self.line().0, self.encoding)
    }
}

impl fmt::Debug for InvalidText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for InvalidText {}

impl From<InvalidText> for io::Error {
    fn from(invalid: InvalidText) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_removed() {
        for bytes in [&b"a\xc3\xbc"[..], b"\xef\xbb\xbfa\xc3\xbc", b"\xff\xfea\0\xfc\0", b"\xfe\xff\0a\0\xfc"] {
            assert_eq!(decode_text(bytes).unwrap(), "aü", "{bytes:?}");
        }
    }

    #[test]
    fn invalid_text_is_an_error_that_does_not_quote_it() {
        let message = |bytes: &[u8]| decode_text(bytes).unwrap_err().to_string();
        assert_eq!(message(b"a\nM\xfcller"), "line 2 is not valid UTF-8");
        assert_eq!(message(b"\xff\xfea\0b"), "line 1 is not valid UTF-16LE");
        assert_eq!(decode_text_lossy(b"\xef\xbb\xbfM\xfcller"), "M\u{fffd}ller");
    }
}
