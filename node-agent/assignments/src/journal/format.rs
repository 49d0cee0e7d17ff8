//! The records of the journal's file.
//!
//! ```text
//! record = length of the body, its CRC-32C, body      numbers have four bytes, the lowest first
//! body   = one or more of: length of the key, length of the value (or GONE), key, value
//! ```

use std::io;

pub const HEAD_BYTES: usize = 8;

/// In place of a value's length: the key was deleted.
const GONE: u32 = u32::MAX;

/// A key with its new value; `None` deletes it.
pub type JournalChange<'a> = (&'a str, Option<&'a [u8]>);

pub fn record(changes: &[JournalChange]) -> io::Result<Vec<u8>> {
    let length_of = |bytes: &[u8]| u32::try_from(bytes.len()).ok().filter(|length| *length < GONE);
    let too_long = || io::Error::new(io::ErrorKind::InvalidInput, "the journal record is too large");
    let mut record = vec![0; HEAD_BYTES];
    for (key, value) in changes {
        record.extend(length_of(key.as_bytes()).ok_or_else(too_long)?.to_le_bytes());
        record.extend(value.map_or(Some(GONE), length_of).ok_or_else(too_long)?.to_le_bytes());
        record.extend(key.as_bytes());
        record.extend(value.unwrap_or_default());
    }
    let (head, body) = record.split_at_mut(HEAD_BYTES);
    head[..4].copy_from_slice(&length_of(body).ok_or_else(too_long)?.to_le_bytes());
    head[4..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    Ok(record)
}

/// The body of the record with which `content` begins, if it is valid.
pub fn body(content: &[u8]) -> Option<&[u8]> {
    let (length, rest) = number(content)?;
    let (checksum, rest) = number(rest)?;
    let body = rest.get(..length as usize)?;
    // Zeros, which a power cut may leave, have no entry. This also spares the search for a record most checksums.
    entry(body)?;
    (crc32c::crc32c(body) == checksum).then_some(body)
}

/// Whether the invalid end of a file looks like a write that was interrupted, and not like damage.
pub fn is_cut_off(end: &[u8]) -> bool {
    let Some((length, rest)) = number(end) else { return true };
    let Some((checksum, body)) = number(rest) else { return true };
    let is_short = body.len() < length as usize && crc32c::crc32c(body) != checksum;
    is_short || end.iter().all(|byte| *byte == 0)
}

/// The first entry of a body, and the entries after it.
pub fn entry(body: &[u8]) -> Option<(JournalChange<'_>, &[u8])> {
    let (key_length, rest) = number(body)?;
    let (length, rest) = number(rest)?;
    let (key, rest) = rest.split_at_checked(key_length as usize)?;
    let (value, rest) = match length {
        GONE => (None, rest),
        length => rest.split_at_checked(length as usize).map(|(value, rest)| (Some(value), rest))?,
    };
    Some(((str::from_utf8(key).ok()?, value), rest))
}

fn number(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u32::from_le_bytes(*number), rest))
}
