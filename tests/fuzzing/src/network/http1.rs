//! The gateway's HTTP/1 parsers, compared with hyper on the same bytes. The first byte of an input sets the size of packets.

use bytes::{Bytes, BytesMut};
use copepod_gateway::parsers::{BodyLength, RequestLines, decode_body, parse_response_head, parse_short_request};
use http::{HeaderMap, Method, Request, Response, StatusCode, header};

use super::hyper_peer;
use crate::{FuzzInput, FuzzTarget};

pub const TARGET: FuzzTarget = FuzzTarget { name: "http1", run, examples: &[
    b"\x07GET /a?b HTTP/1.1\r\nHost: a\r\nConnection: keep-alive\r\n\r\nHEAD / HTTP/1.1\r\nx: 1\r\nx: 2\r\n\r\n",
    b"\xffPUT / HTTP/1.1\r\nContent-Length: 2\r\n\r\nabGET / HTTP/1.1\r\nConnection: close\r\n\r\nGET / HTTP/1.1\r\n\r\n",
    b"\x03POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n11\r\nGET /<> HTTP/1.1\n\r\n0\r\n\r\nGET /?\"a\" HTTP/1.1\r\n\r\n",
    b"\x1eGET / HTTP/1.1\n\nGET / HTTP/1.1\nx: /<a> HTTP/1.1\nExpect: 100-continue\n\n",
    b"\x05HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\nConnection: close, x\r\n\r\nabc",
    b"\x02HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n2;x=y\r\nab\r\n0\r\nx: 1\r\n\r\n",
    b"\x09HTTP/1.1 100 Continue\r\n\r\nHTTP/1.0 404 Not Found\r\nx : 1\r\n\r\nuntil the end",
]};

fn run(input: &mut FuzzInput<'_>) {
    let packet_bytes = usize::from(input.byte()) + 1;
    let bytes = input.rest();
    input.note(format_args!("in packets of {packet_bytes}: {}", bytes.escape_ascii()));

    let expected = hyper_peer::requests(bytes, usize::MAX, None);
    compare_short_requests(Bytes::copy_from_slice(bytes), &expected);
    compare_repaired_requests(bytes, packet_bytes);
    compare_response(bytes, packet_bytes);
}

/// Checks that hyper accepts every request that the short path accepts, with the same meaning and the same end.
fn compare_short_requests(mut unread: Bytes, expected: &[Request<Bytes>]) {
    let mut expected = expected.iter();
    while let Some(head) = parse_short_request(&unread).filter(|head| head.body.end <= unread.len()) {
        let reference = expected.next().expect("hyper accepts the request");
        assert_eq!((head.request.method(), head.request.uri()), (reference.method(), reference.uri()));
        assert_eq!(without_framing(head.request.headers()), without_framing(reference.headers()));
        assert_eq!(unread.slice(head.body.clone()), reference.body());

        // The reference accepts CONNECT, which ends HTTP on its connection.
        if head.says_close || reference.method() == Method::CONNECT {
            return;
        }
        unread = unread.slice(head.body.end..);
    }
}

/// Checks that the repair of request lines changes no request that is valid without it.
fn compare_repaired_requests(bytes: &[u8], packet_bytes: usize) {
    let mut repaired = hyper_peer::requests(bytes, packet_bytes, Some(RequestLines::default())).into_iter();
    for reference in hyper_peer::requests(bytes, packet_bytes, None) {
        let request = repaired.next().expect("the request is still valid");
        assert_eq!((request.method(), request.uri()), (reference.method(), reference.uri()));
        assert_eq!((request.headers(), request.body()), (reference.headers(), reference.body()));
    }
}

/// The gateway and hyper tolerate different mistakes of a pod. A response that both accept must be the same.
fn compare_response(bytes: &[u8], packet_bytes: usize) {
    let response = read_response(bytes, packet_bytes);
    let unsplit = read_response(bytes, usize::MAX);
    assert_eq!(response.as_ref().map(Response::body), unsplit.as_ref().map(Response::body));

    let Some(response) = response else { return };
    let Some(reference) = hyper_peer::response(bytes) else { return };
    assert_eq!(response.status(), reference.status());
    assert_eq!(without_framing(response.headers()), without_framing(reference.headers()));

    // The gateway ignores this obsolete coding, whereas hyper reads until the connection ends.
    let mut codings = reference.headers().get_all(header::TRANSFER_ENCODING).iter();
    if !codings.any(|coding| coding.as_bytes().eq_ignore_ascii_case(b"identity")) {
        assert_eq!(reference.body(), response.body());
    }
}

fn read_response(bytes: &[u8], packet_bytes: usize) -> Option<Response<Vec<u8>>> {
    let mut packets = bytes.chunks(packet_bytes);
    let mut read = BytesMut::new();
    let mut head = loop {
        match parse_response_head(&mut read, &Method::GET).ok()? {
            Some(head) if head.parts.status == StatusCode::SWITCHING_PROTOCOLS => break head,
            Some(head) if head.parts.status.is_informational() => (),
            Some(head) => break head,
            None => read.extend_from_slice(packets.next()?),
        }
    };

    let mut body = Vec::new();
    loop {
        match decode_body(&mut read, &mut head.length, &mut None).ok()? {
            Some(data) => body.extend_from_slice(&data),
            None if head.length == BodyLength::Bytes(0) => break,
            None if head.length == BodyLength::UntilClosed && packets.len() == 0 => break,
            None => read.extend_from_slice(packets.next()?),
        }
    }
    Some(Response::from_parts(head.parts, body))
}

/// Removes the headers that each hop writes for itself.
fn without_framing(headers: &HeaderMap) -> HeaderMap {
    let mut headers = headers.clone();
    for name in [header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING] {
        headers.remove(name);
    }
    headers
}
