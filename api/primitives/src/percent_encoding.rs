//! Percent-encoding of texts in URLs (RFC 3986).

use percent_encoding::{percent_decode_str, percent_encode_byte};

/// Encodes a text as one segment of a path, or as a name or value in a query.
pub fn encode(text: &str) -> String {
    encode_except(text, |byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
}

/// Encodes all bytes but those that `stays` names, which must be ASCII.
pub fn encode_except(text: &str, stays: impl Fn(u8) -> bool) -> String {
    encode_bytes_except(text.as_bytes(), stays)
}

/// Like `encode_except`, for bytes that need not be UTF-8.
pub fn encode_bytes_except(bytes: &[u8], stays: impl Fn(u8) -> bool) -> String {
    let mut encoded = String::with_capacity(bytes.len());
    for &byte in bytes {
        if stays(byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(percent_encode_byte(byte));
        }
    }
    encoded
}

/// `None` if a percent sign has no two digits behind it, or if the result is not UTF-8.
pub fn decode(text: &str) -> Option<String> {
    let has_digits = |rest: &str| rest.get(..2).is_some_and(|code| code.bytes().all(|byte| byte.is_ascii_hexdigit()));
    if !text.split('%').skip(1).all(has_digits) {
        return None;
    }
    Some(percent_decode_str(text).decode_utf8().ok()?.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_is_decoded_to_the_same() {
        for (text, encoded) in [("a=b,c in (d)", "a%3Db%2Cc%20in%20%28d%29"), ("é~", "%C3%A9~"), ("", "")] {
            assert_eq!(encode(text), encoded);
            assert_eq!(decode(encoded).as_deref(), Some(text));
        }
        assert_eq!(encode_except("/a b/é", |byte| byte.is_ascii_graphic()), "/a%20b/%C3%A9");
        for wrong in ["%", "%4", "%zz", "a%ff"] {
            assert_eq!(decode(wrong), None, "{wrong}");
        }
    }
}
