//! The head of a pod's answer.

use std::{
    mem::MaybeUninit,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header, response};

use super::{Http1Connection, READ_BYTES};
use crate::pods::PodError;

/// What usual servers allow is 8 to 16 KiB.
const HEAD_BYTES_MAX: usize = 256 * 1024;

/// Room for the usual number of headers is on the stack.
const USUAL_HEADERS_MAX: usize = 128;
const HEADERS_MAX: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyLength {
    Bytes(u64),
    Chunk(ChunkPart),
    UntilClosed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkPart {
    Size,
    Data(u64),
    DataEnd,
    Trailers,
}

pub struct AnswerHead {
    pub parts: response::Parts,
    pub length: BodyLength,
    /// Whether the connection can be used after the body.
    pub is_kept: bool,
}

pub fn poll_head(
    connection: &mut Http1Connection,
    method: &Method,
    cx: &mut Context<'_>,
) -> Poll<Result<AnswerHead, PodError>> {
    loop {
        if !connection.read.is_empty() {
            match parse_head(&mut connection.read, method)? {
                // Others of this kind are about what comes later, and each hop answers them by itself.
                Some(head)
                    if head.parts.status.is_informational() && head.parts.status != StatusCode::SWITCHING_PROTOCOLS =>
                {
                    continue;
                }
                Some(head) => return Poll::Ready(Ok(head)),
                None if connection.read.len() > HEAD_BYTES_MAX => {
                    return Poll::Ready(Err(PodError::broken("the response headers are too large")));
                }
                None => (),
            }
        }
        match ready!(connection.poll_more(READ_BYTES, cx)) {
            Ok(0) => return Poll::Ready(Err(PodError::broken("the pod has closed the connection"))),
            Ok(_) => (),
            Err(error) => return Poll::Ready(Err(PodError::broken(error))),
        }
    }
}

/// `None` if it is not all there.
pub fn parse_head(read: &mut BytesMut, method: &Method) -> Result<Option<AnswerHead>, PodError> {
    let mut usual = [const { MaybeUninit::<httparse::Header<'_>>::uninit() }; USUAL_HEADERS_MAX];
    let mut parsed = httparse::Response::new(&mut []);
    let mut config = httparse::ParserConfig::default();
    config.allow_multiple_spaces_in_response_status_delimiters(true).allow_spaces_after_header_name_in_responses(true);
    let mut outcome = config.parse_response_with_uninit_headers(&mut parsed, read, &mut usual);
    let mut many: Box<[MaybeUninit<httparse::Header<'_>>]>;
    if outcome == Err(httparse::Error::TooManyHeaders) {
        many = Box::new_uninit_slice(HEADERS_MAX);
        outcome = config.parse_response_with_uninit_headers(&mut parsed, read, &mut many);
    }
    let length = match outcome {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(error) => return Err(PodError::broken(format!("the pod sent an invalid HTTP response: {error}"))),
    };
    let status = parsed.code.and_then(|code| StatusCode::from_u16(code).ok());
    let status = status.ok_or_else(|| PodError::broken("the response has no status"))?;
    let is_http11 = parsed.version == Some(1);
    // Values are parts of one copy of the head.
    let head = Bytes::copy_from_slice(&read[..length]);
    let mut fields = HeaderMap::with_capacity(parsed.headers.len());
    let mut framing = Framing::default();
    for header in parsed.headers.iter() {
        let from = header.value.as_ptr() as usize - read.as_ptr() as usize;
        let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(PodError::broken)?;
        if framing.read(&name, header.value) {
            let value = HeaderValue::from_maybe_shared(head.slice(from..from + header.value.len()));
            fields.append(name, value.map_err(PodError::broken)?);
        }
    }
    read.advance(length);
    let (mut parts, ()) = http::Response::new(()).into_parts();
    (parts.status, parts.version, parts.headers) = (status, Version::HTTP_11, fields);
    let length = framing.body_length(&mut parts, method, is_http11)?;
    let is_wanted = if is_http11 { !framing.says_close } else { framing.says_keep_alive };
    Ok(Some(AnswerHead { parts, length, is_kept: is_wanted && length != BodyLength::UntilClosed }))
}

/// What headers say of the body's end and of the connection. Noted as they are read: to look each up later costs more.
#[derive(Default)]
struct Framing {
    /// `Some(None)` if it is no number, or if there are different ones.
    length: Option<Option<u64>>,
    /// Whether all transfer codings are `chunked`, if there is one.
    is_chunked: Option<bool>,
    says_close: bool,
    says_keep_alive: bool,
}

impl Framing {
    /// Returns whether anybody else has a use for the header.
    fn read(&mut self, name: &HeaderName, value: &[u8]) -> bool {
        match *name {
            header::CONTENT_LENGTH => {
                let digits = str::from_utf8(value).ok().filter(|_| value.iter().all(u8::is_ascii_digit));
                let length = digits.and_then(|digits| digits.parse().ok());
                self.length = Some(length.filter(|_| self.length.is_none_or(|earlier| earlier == length)));
            }
            // RFC 2616 had this for no coding at all.
            header::TRANSFER_ENCODING if value.eq_ignore_ascii_case(b"identity") => return false,
            header::TRANSFER_ENCODING => {
                self.is_chunked = Some(self.is_chunked != Some(false) && value.eq_ignore_ascii_case(b"chunked"));
                return false;
            }
            header::CONNECTION => {
                let mut names_header = false;
                for word in value.split(|letter| *letter == b',').map(<[u8]>::trim_ascii) {
                    match word {
                        _ if word.eq_ignore_ascii_case(b"keep-alive") => self.says_keep_alive = true,
                        _ if word.eq_ignore_ascii_case(b"close") => self.says_close = true,
                        _ => names_header = true,
                    }
                }
                return names_header;
            }
            _ => (),
        }
        true
    }

    /// RFC 9112, section 6.3.
    fn body_length(
        &self,
        parts: &mut response::Parts,
        method: &Method,
        is_http11: bool,
    ) -> Result<BodyLength, PodError> {
        let is_empty = *method == Method::HEAD
            || parts.status.is_informational()
            || matches!(parts.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        match (self.is_chunked, self.length) {
            _ if is_empty => Ok(BodyLength::Bytes(0)),
            (Some(true), _) if is_http11 => {
                // A length beside it would be another one.
                parts.headers.remove(header::CONTENT_LENGTH);
                Ok(BodyLength::Chunk(ChunkPart::Size))
            }
            (Some(_), _) => Err(PodError::broken("the response has an unsupported transfer coding")),
            (None, Some(Some(length))) => Ok(BodyLength::Bytes(length)),
            (None, Some(None)) => Err(PodError::broken("the response has an invalid Content-Length")),
            (None, None) => Ok(BodyLength::UntilClosed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(method: &Method, head: &str) -> String {
        let mut read = BytesMut::from(format!("HTTP/1.{head}\r\n\r\nrest").as_bytes());
        match parse_head(&mut read, method) {
            Ok(Some(head)) => {
                assert_eq!(&read[..], b"rest");
                format!("{:?}{}", head.length, if head.is_kept { "" } else { " close" })
            }
            Ok(None) => "more".to_owned(),
            Err(error) => error.reason,
        }
    }

    /// RFC 9112, section 6.3.
    #[test]
    fn an_answer_has_one_length() {
        for (head, length) in [
            ("1 200 OK\r\nContent-Length: 3", "Bytes(3)"),
            ("1 200 OK\r\nContent-Length: 3\r\nConnection: Close", "Bytes(3) close"),
            ("0 200 OK\r\nContent-Length: 3", "Bytes(3) close"),
            ("0 200 OK\r\nContent-Length: 3\r\nConnection: keep-alive", "Bytes(3)"),
            ("1 200 OK\r\nContent-Length: 3\r\nContent-Length: 3", "Bytes(3)"),
            ("1 200 OK\r\nContent-Length: 3\r\nContent-Length: 4", "the response has an invalid Content-Length"),
            ("1 200 OK\r\nContent-Length: x\r\nContent-Length: 3", "the response has an invalid Content-Length"),
            ("1 200 OK\r\nContent-Length: 3\r\nConnection: x-own, close", "Bytes(3) close"),
            ("1 200 OK\r\nContent-Length: +3", "the response has an invalid Content-Length"),
            ("1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked", "Chunk(Size)"),
            ("1 200 OK\r\nTransfer-Encoding: gzip", "the response has an unsupported transfer coding"),
            ("1 200 OK\r\nTransfer-Encoding: identity\r\nContent-Length: 3", "Bytes(3)"),
            ("1  200  OK\r\nContent-Length : 3", "Bytes(3)"),
            (format!("1 200 OK{}\r\nContent-Length: 3", "\r\nSet-Cookie: a=1".repeat(500)).as_str(), "Bytes(3)"),
            ("1 200 OK", "UntilClosed close"),
            ("1 204 No Content\r\nContent-Length: 3", "Bytes(0)"),
            ("1 304 Not Modified\r\nContent-Length: 3", "Bytes(0)"),
        ] {
            assert_eq!(parsed(&Method::GET, head), length, "{head}");
        }
        assert_eq!(parsed(&Method::HEAD, "1 200 OK\r\nContent-Length: 3"), "Bytes(0)");
    }
}
