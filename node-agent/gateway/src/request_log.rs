//! The line that the request log has for a request.
//!
//! ```text
//! status=502 ms=31 method=GET host=shop.example.org path=/report bytes=0 client=192.0.2.7 pod=web-x2lg trace=4bf9… error="…"
//! ```
//! People find lines with patterns such as `status=5`, so `=` is escaped in values, like everything that could end a field
//! or a line. Every request pays for this, so the usual fields are written without `fmt`.

use std::{io::Write, net::IpAddr, sync::Arc, time::Duration};

use copepod_request_logs::SiteLog;
use http::{HeaderValue, Request};

use crate::pods::{Endpoint, PodBackend};

/// Longer values are cut, so that a few requests cannot push out a site's other lines.
const METHOD_BYTES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 260;
const TEXT_BYTES_MAX: usize = 1024;

/// Enough for most lines.
const USUAL_BYTES: usize = 256;

/// Which bytes a value can have without an escape.
const IS_PLAIN: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = b'!';
    while byte <= b'~' {
        table[byte as usize] = !matches!(byte, b'=' | b'"' | b'\\');
        byte += 1;
    }
    table
};

/// What is known of a request before its end.
pub struct RequestLogLine {
    log: Arc<SiteLog>,
    /// The fields from `method` to `pod`, without `bytes`.
    text: Vec<u8>,
    /// Where `bytes` and `pod` belong in `text`.
    bytes_at: usize,
    pod_at: usize,
    trace: Option<[u8; 32]>,
    error: Option<Box<str>>,
}

impl RequestLogLine {
    pub fn new<T>(log: Arc<SiteLog>, request: &Request<T>, host: &HeaderValue, client: IpAddr) -> RequestLogLine {
        let mut text = Vec::with_capacity(USUAL_BYTES);
        field(&mut text, b" method=", request.method().as_str().as_bytes(), METHOD_BYTES_MAX);
        field(&mut text, b" host=", host.as_bytes(), NAME_BYTES_MAX);
        field(&mut text, b" path=", request.uri().path().as_bytes(), TEXT_BYTES_MAX);
        let bytes_at = text.len();

        text.extend_from_slice(b" client=");
        address(&mut text, client);
        RequestLogLine { log, bytes_at, pod_at: text.len(), text, trace: None, error: None }
    }

    /// Records the pod that is being tried, in the place of an earlier one.
    pub fn set_pod(&mut self, backend: &PodBackend, endpoint: &Endpoint) {
        self.text.truncate(self.pod_at);
        let external = backend.source.external.as_ref().map(|server| &server.host);
        match external.or_else(|| backend.source.pod_names.get(&endpoint.address.ip())) {
            Some(name) => field(&mut self.text, b" pod=", name.as_bytes(), NAME_BYTES_MAX),
            None => {
                self.text.extend_from_slice(b" pod=");
                address(&mut self.text, endpoint.address.ip());
            }
        }
    }

    /// `id` has been checked to be hexadecimal.
    pub fn set_trace(&mut self, id: Option<[u8; 32]>) {
        self.trace = id;
    }

    pub fn set_error(&mut self, error: &str) {
        self.error = Some(error.into());
    }

    pub fn write(&self, status: u16, took: Duration, sent_bytes: u64) {
        self.log.append(|line| {
            line.extend_from_slice(b"status=");
            number(line, status.into());
            line.extend_from_slice(b" ms=");
            number(line, took.as_millis() as u64);
            line.extend_from_slice(&self.text[..self.bytes_at]);
            line.extend_from_slice(b" bytes=");
            number(line, sent_bytes);
            line.extend_from_slice(&self.text[self.bytes_at..]);

            if let Some(trace) = &self.trace {
                line.extend_from_slice(b" trace=");
                line.extend_from_slice(trace);
            }
            if let Some(error) = &self.error {
                line.extend_from_slice(b" error=\"");
                escape(line, error.as_bytes(), TEXT_BYTES_MAX, true);
                line.push(b'"');
            }
        });
    }
}

#[inline]
fn field(line: &mut Vec<u8>, key: &[u8], value: &[u8], bytes_max: usize) {
    line.extend_from_slice(key);
    if value.len() <= bytes_max && value.iter().all(|byte| IS_PLAIN[usize::from(*byte)]) {
        line.extend_from_slice(value);
    } else {
        escape(line, value, bytes_max, false);
    }
}

/// Appends a value with percent-encoding, and cuts it after `bytes_max` bytes of the result.
fn escape(line: &mut Vec<u8>, value: &[u8], bytes_max: usize, is_quoted: bool) {
    let end = line.len() + bytes_max;
    for &byte in value {
        if line.len() >= end {
            return line.extend_from_slice(b"...");
        }

        if IS_PLAIN[usize::from(byte)] || is_quoted && byte == b' ' {
            line.push(byte);
        } else {
            let _ = write!(line, "%{byte:02X}");
        }
    }
}

fn address(line: &mut Vec<u8>, address: IpAddr) {
    match address {
        IpAddr::V4(address) => {
            for octet in address.octets() {
                number(line, octet.into());
                line.push(b'.');
            }
            line.pop();
        }
        IpAddr::V6(address) => drop(write!(line, "{address}")),
    }
}

fn number(line: &mut Vec<u8>, value: u64) {
    if value >= 10 {
        number(line, value / 10);
    }
    line.push(b'0' + (value % 10) as u8);
}
