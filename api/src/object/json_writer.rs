//! Writes compact JSON, byte for byte as `serde_json` does.
//!
//! `serde_json` looks up each byte of a string in a table of escapes. Most strings need no escape, and a check of the
//! complete string can use vector instructions.

use serde::Serialize;
use serde_json::Value;

pub(crate) fn write_json(out: &mut Vec<u8>, value: &Value) {
    let mut first = true;
    match value {
        Value::String(text) => write_string(out, text),
        Value::Array(items) => {
            out.push(b'[');
            for item in items {
                separate(out, &mut first);
                write_json(out, item);
            }
            out.push(b']');
        }
        Value::Object(fields) => {
            out.push(b'{');
            for (name, field) in fields {
                separate(out, &mut first);
                write_string(out, name);
                out.push(b':');
                write_json(out, field);
            }
            out.push(b'}');
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => serialize(out, value),
    }
}

pub(crate) fn write_string(out: &mut Vec<u8>, text: &str) {
    // An early exit would keep the compiler from vectorising this loop.
    let mut needs_escapes = false;
    for byte in text.bytes() {
        needs_escapes |= (byte < b' ') | (byte == b'"') | (byte == b'\\');
    }

    if needs_escapes {
        serialize(out, text);
    } else {
        out.push(b'"');
        out.extend_from_slice(text.as_bytes());
        out.push(b'"');
    }
}

/// Writes the comma before each item except the first.
pub(crate) fn separate(out: &mut Vec<u8>, first: &mut bool) {
    if !std::mem::replace(first, false) {
        out.push(b',');
    }
}

fn serialize(out: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    serde_json::to_writer(out, value).expect("JSON values and strings always encode into memory");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_output_equals_that_of_serde_json() {
        for character in ('\0'..='\u{ff}').chain(['\u{2028}', '\u{1f980}']) {
            let text = format!("a{character}b");
            let mut value = json!({"": [null, true, -1, 1.5, "", [], {}], "list": [{"text": text}]});
            value[&text] = json!(text.repeat(40));

            let mut out = Vec::new();
            write_json(&mut out, &value);
            assert_eq!(String::from_utf8(out).unwrap(), serde_json::to_string(&value).unwrap());
        }
    }
}
