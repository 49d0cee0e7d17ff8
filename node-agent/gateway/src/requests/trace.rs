//! The trace that a request belongs to, as W3C's Trace Context has it.

use http::{HeaderMap, HeaderName, HeaderValue};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// Leaves a valid trace as it is, and begins one where there is none.
pub fn continue_trace(headers: &mut HeaderMap) {
    let mut told = headers.get_all(&TRACEPARENT).iter();
    if !(told.next().is_some_and(|value| is_valid(value.as_bytes())) && told.next().is_none()) {
        headers.remove(&TRACESTATE);
        let (trace, span) = rand::random();
        headers.insert(TRACEPARENT, new(trace, span));
    }
}

pub fn told(headers: &HeaderMap) -> &str {
    headers.get(&TRACEPARENT).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the ID of the trace, after `continue_trace`.
pub fn id(headers: &HeaderMap) -> Option<[u8; 32]> {
    headers.get(&TRACEPARENT)?.as_bytes().get(3..35)?.try_into().ok()
}

/// Sampled, as pods do that begin a trace by themselves: otherwise those that ask their callers would see none.
fn new(trace: u128, span: u64) -> HeaderValue {
    let mut text = *b"00-00000000000000000000000000000000-0000000000000000-01";
    write_hex(&trace.max(1).to_be_bytes(), &mut text[3..35]);
    write_hex(&span.max(1).to_be_bytes(), &mut text[36..52]);
    let mut value = HeaderValue::from_bytes(&text).unwrap_or(HeaderValue::from_static(""));
    // It never comes again, and would push those that do out of HTTP/2's table of headers.
    value.set_sensitive(true);
    value
}

fn write_hex(bytes: &[u8], text: &mut [u8]) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    for (byte, letters) in bytes.iter().zip(text.chunks_exact_mut(2)) {
        letters.copy_from_slice(&[DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]);
    }
}

fn is_valid(value: &[u8]) -> bool {
    let is_hex = |range: std::ops::Range<usize>| {
        value.get(range).is_some_and(|part| part.iter().all(|letter| matches!(letter, b'0'..=b'9' | b'a'..=b'f')))
    };
    let has_number = |range: std::ops::Range<usize>| value[range].iter().any(|letter| *letter != b'0');
    // Later versions may have more behind it.
    value.len() >= 55
        && (value.len() == 55 || !value.starts_with(b"00") && value[55] == b'-')
        && [2, 35, 52].iter().all(|dash| value[*dash] == b'-')
        && [0..2, 3..35, 36..52, 53..55].into_iter().all(is_hex)
        && !value.starts_with(b"ff")
        && has_number(3..35)
        && has_number(36..52)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_trace_goes_on_and_others_begin_anew() {
        let valid = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
        let after = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(TRACEPARENT, HeaderValue::from_str(value).unwrap());
            headers.insert(TRACESTATE, HeaderValue::from_static("a=b"));
            continue_trace(&mut headers);
            (headers[TRACEPARENT].to_str().unwrap().to_owned(), headers.contains_key(TRACESTATE))
        };
        assert_eq!(after(valid), (valid.to_owned(), true));
        let later = format!("01{}-more", &valid[2..]);
        assert_eq!(after(&later).0, later);
        for other in [
            "",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00-more",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-00",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-00",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-00",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00",
        ] {
            let (new, has_state) = after(other);
            assert!(is_valid(new.as_bytes()) && new != other && !has_state, "{other} {new}");
        }
    }

    #[test]
    fn numbers_are_written_in_order() {
        assert_eq!(new(0xab, 0xcd), "00-000000000000000000000000000000ab-00000000000000cd-01");
    }
}
