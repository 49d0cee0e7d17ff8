//! Reads the head of a request that has at most a short body.

use std::{mem::MaybeUninit, ops::Range};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};

use crate::requests::ClientRequest;

/// A request with more goes to hyper.
const HEADERS_MAX: usize = 100;

/// For those that the gateway adds.
const SPARE_HEADERS: usize = 2;

/// Forms and calls are shorter; files are not.
pub const BODY_BYTES_MAX: usize = 32 * 1024;

pub struct RequestHead {
    /// Without its body.
    pub request: Box<ClientRequest>,
    /// Where the body is, from the start of the head. It may not have come yet.
    pub body: Range<usize>,
    /// The request is the client's last.
    pub says_close: bool,
}

/// `None` for a request of any other sort.
pub fn read(unread: &Bytes) -> Option<RequestHead> {
    let mut room = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut []);
    let httparse::Status::Complete(length) = parsed.parse_with_uninit_headers(unread, &mut room).ok()? else {
        return None;
    };
    let target = parsed.path.filter(|target| target.starts_with('/') && parsed.version == Some(1))?;
    let mut headers = HeaderMap::with_capacity(parsed.headers.len() + SPARE_HEADERS);
    let (mut says_close, mut body_length) = (false, None);
    for field in parsed.headers.iter() {
        match HeaderName::from_bytes(field.name.as_bytes()).ok()? {
            header::TRANSFER_ENCODING | header::EXPECT | header::UPGRADE | header::TE => return None,
            header::CONTENT_LENGTH if body_length.is_some() || !field.value.iter().all(u8::is_ascii_digit) => {
                return None;
            }
            header::CONTENT_LENGTH => {
                body_length = Some(str::from_utf8(field.value).ok()?.parse().ok().filter(|it| *it <= BODY_BYTES_MAX)?);
                headers.insert(
                    header::CONTENT_LENGTH,
                    HeaderValue::from_maybe_shared(unread.slice_ref(field.value)).ok()?,
                );
            }
            header::CONNECTION if field.value.eq_ignore_ascii_case(b"keep-alive") => (),
            header::CONNECTION if field.value.eq_ignore_ascii_case(b"close") => says_close = true,
            header::CONNECTION => return None,
            name => drop(headers.append(name, HeaderValue::from_maybe_shared(unread.slice_ref(field.value)).ok()?)),
        }
    }
    let mut request = Box::<ClientRequest>::default();
    *request.method_mut() = Method::from_bytes(parsed.method?.as_bytes()).ok()?;
    *request.uri_mut() = Uri::from_maybe_shared(unread.slice_ref(target.as_bytes())).ok()?;
    *request.headers_mut() = headers;
    Some(RequestHead { request, body: length..length + body_length.unwrap_or(0), says_close })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_says_where_its_body_is() {
        let text = "PUT /a?b HTTP/1.1\r\nHost: c\r\nX: 1\r\nConnection: Close\r\nContent-Length: 02\r\nx:\r\n\r\nabGET";
        let RequestHead { request, body, says_close } = read(&text.into()).unwrap();
        assert_eq!((request.uri().to_string().as_str(), says_close, &text[body]), ("/a?b", true, "ab"));
        assert_eq!(request.headers().get_all("x").iter().collect::<Vec<_>>(), ["1", ""]);
    }

    #[test]
    fn a_request_whose_end_is_not_plain_is_left() {
        let with = |line: &str| format!("GET / HTTP/1.1\r\nhost: a\r\n{line}\r\n\r\n");
        let lines = [
            "content-length: 3\r\nContent-Length: 3",
            "content-length: 3, 3",
            "content-length: +3",
            "content-length:",
            "content-length: 32769",
            "content-length: 18446744073709551619",
            "content-length: 3\r\ntransfer-encoding: chunked",
            "content-length : 3",
            "TRANSFER-ENCODING: chunked",
            " transfer-encoding: chunked",
            "x: 1\rcontent-length: 3",
            "x: 1\ntransfer-encoding: chunked",
            "expect: 100-continue",
            "upgrade: websocket",
            "te: trailers",
            "connection: close, x-own",
            &"x: 1\r\n".repeat(HEADERS_MAX),
        ];
        let others = [
            "GET / HTTP/1.1\r\nhost: a\r\n",
            "GET / HTTP/1.0\r\n\r\n",
            "GET http://a/ HTTP/1.1\r\n\r\n",
            "CONNECT a:1 HTTP/1.1\r\n\r\n",
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        ];
        for text in lines.map(with).into_iter().chain(others.map(str::to_owned)) {
            assert!(read(&text.clone().into()).is_none(), "{text}");
        }
    }
}
