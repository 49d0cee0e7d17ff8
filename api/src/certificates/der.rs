//! DER (X.690), as far as certificates need it: values with a tag of one byte, a length, and a content, which may be
//! further values.

pub const BOOLEAN: u8 = 0x01;
pub const INTEGER: u8 = 0x02;
pub const BIT_STRING: u8 = 0x03;
pub const OCTET_STRING: u8 = 0x04;
pub const OBJECT_IDENTIFIER: u8 = 0x06;
pub const UTF8_STRING: u8 = 0x0c;
pub const PRINTABLE_STRING: u8 = 0x13;
pub const IA5_STRING: u8 = 0x16;
pub const UTC_TIME: u8 = 0x17;
pub const GENERALIZED_TIME: u8 = 0x18;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;

/// The attributes of a signing request, which follow its subject and key.
pub const ATTRIBUTES: u8 = 0xa0;

/// The optional first and last fields of a certificate.
pub const VERSION: u8 = 0xa0;
pub const EXTENSIONS: u8 = 0xa3;

/// Types of alternative names.
pub const EMAIL: u8 = 0x81;
pub const DNS: u8 = 0x82;
pub const URI: u8 = 0x86;
pub const ADDRESS: u8 = 0x87;

const NUMERIC_STRING: u8 = 0x12;
const TELETEX_STRING: u8 = 0x14;
const VISIBLE_STRING: u8 = 0x1a;
const BMP_STRING: u8 = 0x1e;

/// One encoded value.
#[derive(Clone, Copy, Debug)]
pub struct DerValue<'a> {
    pub tag: u8,
    pub content: &'a [u8],
    /// The whole encoding, with tag and length.
    pub whole: &'a [u8],
}

/// Reads consecutive values.
#[derive(Clone, Copy, Debug)]
pub struct DerReader<'a> {
    rest: &'a [u8],
}

impl<'a> DerReader<'a> {
    pub fn new(bytes: &'a [u8]) -> DerReader<'a> {
        DerReader { rest: bytes }
    }

    pub fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    /// Checks that nothing follows.
    pub fn end(&self) -> Result<(), String> {
        match self.is_at_end() {
            true => Ok(()),
            false => Err("invalid DER: trailing data".to_owned()),
        }
    }

    pub fn item(&mut self) -> Result<DerValue<'a>, String> {
        let cut = || "invalid DER: truncated data".to_owned();
        let [tag, first, rest @ ..] = self.rest else { return Err(cut()) };
        let (length, rest) = match first {
            0..=0x7f => (usize::from(*first), rest),
            // DER allows one encoding only: the short form for lengths that fit into it, and no leading zero in the
            // long form. Four bytes of length are more than any request needs.
            0x81..=0x84 => {
                let (length, rest) = rest.split_at_checked(usize::from(first - 0x80)).ok_or_else(cut)?;
                let number = length.iter().fold(0, |number, byte| number << 8 | usize::from(*byte));
                if length[0] == 0 || number < 0x80 {
                    return Err("invalid DER: non-minimal length encoding".to_owned());
                }
                (number, rest)
            }
            _ => return Err("invalid DER: unsupported length".to_owned()),
        };
        let (content, after) = rest.split_at_checked(length).ok_or_else(cut)?;
        let whole = &self.rest[..self.rest.len() - after.len()];
        self.rest = after;
        Ok(DerValue { tag: *tag, content, whole })
    }

    pub fn expect(&mut self, tag: u8) -> Result<DerValue<'a>, String> {
        let item = self.item()?;
        match item.tag == tag {
            true => Ok(item),
            false => Err(format!("invalid DER: found tag {:#04x}, expected {tag:#04x}", item.tag)),
        }
    }

    /// The values inside the next one.
    pub fn inside(&mut self, tag: u8) -> Result<DerReader<'a>, String> {
        self.expect(tag).map(|item| DerReader::new(item.content))
    }

    /// A string of any of the types in use for names.
    pub fn text(&mut self) -> Result<String, String> {
        let DerValue { tag, content, .. } = self.item()?;
        let text = match tag {
            UTF8_STRING => String::from_utf8(content.to_vec()).ok(),
            PRINTABLE_STRING | IA5_STRING | NUMERIC_STRING | VISIBLE_STRING | TELETEX_STRING => {
                content.is_ascii().then(|| String::from_utf8_lossy(content).into_owned())
            }
            BMP_STRING if content.len() % 2 == 0 => {
                let units: Vec<u16> =
                    content.chunks_exact(2).map(|unit| u16::from_be_bytes([unit[0], unit[1]])).collect();
                String::from_utf16(&units).ok()
            }
            _ => None,
        };
        text.ok_or_else(|| "the subject contains an unsupported string; encode it as UTF-8".to_owned())
    }
}

/// Encodes a value from its content, which may be given in parts.
pub fn value(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut value = vec![tag];
    match u8::try_from(length) {
        Ok(length @ 0..0x80) => value.push(length),
        _ => {
            let bytes = length.to_be_bytes();
            let bytes = &bytes[bytes.iter().take_while(|byte| **byte == 0).count()..];
            value.push(0x80 + bytes.len() as u8);
            value.extend(bytes);
        }
    }
    value.extend(parts.iter().copied().flatten());
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_can_be_read() {
        for length in [0, 1, 0x7f, 0x80, 0xff, 0x100, 0x1_0000] {
            let content = vec![7; length];
            let written = [value(OCTET_STRING, &[&content[..length / 2], &content[length / 2..]]), vec![5, 0]].concat();
            let mut reader = DerReader::new(&written);
            let item = reader.expect(OCTET_STRING).unwrap();
            assert_eq!((item.content, item.whole), (&content[..], &written[..written.len() - 2]));
            reader.end().unwrap_err();
            reader.item().unwrap();
            reader.end().unwrap();
        }
    }

    #[test]
    fn a_value_has_one_encoding() {
        for bytes in
            [&[4, 0x81, 1, 7][..], &[4, 0x82, 0, 0x80], &[4, 0x80, 0, 0], &[4, 0x85, 1, 0, 0, 0, 0], &[4, 2, 7], &[4]]
        {
            assert!(DerReader::new(bytes).item().is_err(), "{bytes:x?}");
        }
    }

    #[test]
    fn strings_of_all_times_are_read() {
        let read = |tag, content: &[u8]| DerReader::new(&value(tag, &[content])).text().ok();
        assert_eq!(read(BMP_STRING, &[0, b'z', 0, 0xfc]).as_deref(), Some("zü"));
        assert_eq!(read(TELETEX_STRING, b"ada").as_deref(), Some("ada"));
        assert_eq!(read(UTF8_STRING, "zü".as_bytes()).as_deref(), Some("zü"));
        assert_eq!(
            (read(TELETEX_STRING, &[0xfc]), read(UTF8_STRING, &[0xfc]), read(INTEGER, &[1])),
            (None, None, None)
        );
    }
}
