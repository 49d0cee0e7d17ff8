//! Reads a request that is a head and nothing else.

use std::mem::MaybeUninit;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, header};

use crate::requests::ClientRequest;

/// As in hyper, which refuses more.
const HEADERS_MAX: usize = 100;

/// For those that the gateway adds.
const SPARE_HEADERS: usize = 2;

/// Also says whether the request is the client's last. `None`, and nothing is taken, if it is of any other sort.
pub fn take(unread: &mut Bytes) -> Option<(Box<ClientRequest>, bool)> {
    let mut room = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut []);
    let httparse::Status::Complete(length) = parsed.parse_with_uninit_headers(unread, &mut room).ok()? else {
        return None;
    };
    let target = parsed.path.filter(|target| target.starts_with('/') && parsed.version == Some(1))?;
    let mut headers = HeaderMap::with_capacity(parsed.headers.len() + SPARE_HEADERS);
    let mut says_close = false;
    for field in parsed.headers.iter() {
        match HeaderName::from_bytes(field.name.as_bytes()).ok()? {
            header::CONTENT_LENGTH | header::TRANSFER_ENCODING | header::EXPECT | header::UPGRADE | header::TE => {
                return None;
            }
            header::CONNECTION if field.value.eq_ignore_ascii_case(b"keep-alive") => (),
            header::CONNECTION if field.value.eq_ignore_ascii_case(b"close") => says_close = true,
            header::CONNECTION => return None,
            name => drop(headers.append(name, HeaderValue::from_maybe_shared(unread.slice_ref(field.value)).ok()?)),
        }
    }
    let mut request = Box::new(Request::new(None));
    *request.method_mut() = Method::from_bytes(parsed.method?.as_bytes()).ok()?;
    *request.uri_mut() = Uri::from_maybe_shared(unread.slice_ref(target.as_bytes())).ok()?;
    *request.headers_mut() = headers;
    *unread = unread.slice(length..);
    Some((request, says_close))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_taken_and_what_follows_stays() {
        let mut unread = Bytes::from("GET /a?b HTTP/1.1\r\nHost: c\r\nX: 1\r\nConnection: Close\r\nx:\r\n\r\nGET");
        let (request, says_close) = take(&mut unread).unwrap();
        assert_eq!((request.uri().to_string().as_str(), says_close, &unread[..]), ("/a?b", true, &b"GET"[..]));
        assert_eq!(request.headers().get_all("x").iter().collect::<Vec<_>>(), ["1", ""]);
    }

    #[test]
    fn whatever_may_be_more_than_a_head_is_left() {
        let with = |line: &str| format!("GET / HTTP/1.1\r\nhost: a\r\n{line}\r\n\r\n");
        let lines = [
            "Content-Length: 0",
            "content-length : 3",
            "TRANSFER-ENCODING: chunked",
            " transfer-encoding: chunked",
            "x: 1\rcontent-length: 3",
            "x: 1\ncontent-length: 3",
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
            let mut unread = Bytes::from(text.clone());
            assert!(take(&mut unread).is_none() && unread == text, "{text}");
        }
    }
}
