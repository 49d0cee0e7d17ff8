//! Bytes as hexadecimal text.

/// Two lowercase digits for each byte.
pub fn hex(bytes: &[u8]) -> String {
    ::hex::encode(bytes)
}
