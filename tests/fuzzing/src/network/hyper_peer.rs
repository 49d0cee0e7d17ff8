//! What hyper reads in the bytes of a connection: the reference for the gateway's HTTP/1 parsers.

use std::{
    cell::RefCell,
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use copepod_gateway::parsers::{RequestLines, RewoundStream};
use http::{Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::{body::Incoming, client, server, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};

use super::block_on;

/// Returns the complete requests. With `lines`, the stream passes through the gateway's repair of request lines.
pub fn requests(bytes: &[u8], packet_bytes: usize, lines: Option<RequestLines>) -> Vec<Request<Bytes>> {
    let packets = Packets { bytes, packet_bytes };
    let mut stream = RewoundStream::new(Bytes::new(), tokio::io::join(packets, tokio::io::sink()));
    stream.lines = lines.clone();
    let lines = lines.unwrap_or_default();

    let requests = &RefCell::new(Vec::new());
    let service = service_fn(|mut request: Request<Incoming>| {
        lines.finish(&mut request);
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            requests.borrow_mut().push(Request::from_parts(head, body));
            Ok::<_, hyper::Error>(Response::new(Empty::<Bytes>::new()))
        }
    });

    let mut builder = server::conn::http1::Builder::new();
    builder.half_close(true).timer(lines.clone());
    // An error only ends the list.
    let _ = block_on(builder.serve_connection(TokioIo::new(stream), service));
    requests.take()
}

/// Returns the response to a GET request, if it is valid and complete.
pub fn response(bytes: &[u8]) -> Option<Response<Bytes>> {
    block_on(async {
        let (near, mut far) = tokio::io::duplex(bytes.len() + 1024);
        let mut builder = client::conn::http1::Builder::new();
        builder.allow_spaces_after_header_name_in_responses(true);
        let (mut sender, connection) = builder.handshake(TokioIo::new(near)).await.ok()?;

        let pod = async {
            far.read_u8().await?;
            far.write_all(bytes).await?;
            far.shutdown().await
        };
        let response = async move {
            let (head, body) = sender.send_request(Request::new(Empty::<Bytes>::new())).await.ok()?.into_parts();
            Some(Response::from_parts(head, body.collect().await.ok()?.to_bytes()))
        };
        tokio::join!(response, connection, pod).0
    })
}

/// A stream that returns a limited number of bytes with each read.
struct Packets<'a> {
    bytes: &'a [u8],
    packet_bytes: usize,
}

impl AsyncRead for Packets<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (packet, rest) = self.bytes.split_at(self.packet_bytes.min(self.bytes.len()).min(buffer.remaining()));
        buffer.put_slice(packet);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}
