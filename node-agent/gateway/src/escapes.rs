//! Percent-encoding of paths.

pub use copepod_primitives::percent_encoding::encode_bytes_except as escaped;
use percent_encoding::percent_decode_str;

/// RFC 3986, section 6.2.2.2: letters, digits and `-._~` mean the same with and without an escape.
pub(crate) fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

/// Without any escapes.
pub fn decoded(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

pub(crate) fn decode(path: &str, is_wanted: fn(u8) -> bool) -> String {
    String::from_utf8_lossy(&decoded_bytes(path, is_wanted)).into_owned()
}

/// Decodes only the escapes of the bytes that `is_wanted` selects.
pub fn decoded_bytes(path: &str, is_wanted: fn(u8) -> bool) -> Vec<u8> {
    let mut parts = path.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let code =
            part.get(..2).filter(|code| !code.starts_with('+')).and_then(|code| u8::from_str_radix(code, 16).ok());
        let (first, rest) = code.filter(|byte| is_wanted(*byte)).map_or((b'%', part), |byte| (byte, &part[2..]));
        bytes.push(first);
        bytes.extend_from_slice(rest.as_bytes());
    }
    bytes
}

/// A decoded path with the escapes that it needs. A semicolon keeps one, as it might begin parameters otherwise.
pub fn encoded(path: &str) -> String {
    escaped(path.as_bytes(), |byte| is_unreserved(byte) || b"/!$&'()*+,=:@".contains(&byte))
}
