//! A request on its way to a pod, head and body.

use std::{
    io::IoSlice,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::header;
use http_body::{Body, Frame};
use tokio::io::AsyncWrite;

use super::Http1Connection;
use crate::pods::{PodError, PodErrorKind, PodRequest, RequestBody, message::RequestLength};

pub fn write_head(write: &mut BytesMut, request: &PodRequest, length: RequestLength) {
    write.reserve(512);
    write.put_slice(request.method.as_str().as_bytes());
    write.put_u8(b' ');
    write.put_slice(request.written_target.as_deref().unwrap_or(request.target.as_str().as_bytes()));
    write.put_slice(b" HTTP/1.1\r\n");
    for (name, value) in &request.headers {
        if name == header::CONTENT_LENGTH || name == header::TRANSFER_ENCODING {
            continue;
        }
        write.put_slice(name.as_str().as_bytes());
        write.put_slice(b": ");
        write.put_slice(value.as_bytes());
        write.put_slice(b"\r\n");
    }
    if let Some(client) = &request.client_headers {
        write.put_slice(&client.lines);
    }
    match length {
        RequestLength::None => (),
        RequestLength::Bytes(length) => {
            write.put_slice(b"content-length: ");
            write.put_slice(length.to_string().as_bytes());
            write.put_slice(b"\r\n");
        }
        RequestLength::Chunked => write.put_slice(b"transfer-encoding: chunked\r\n"),
    }
    write.put_slice(b"\r\n");
}

/// The request, as far as it is not sent.
pub struct Sending {
    body: Option<RequestBody>,
    data: Bytes,
    length: RequestLength,
    /// Of the last chunk.
    needs_line_end: bool,
}

impl Sending {
    /// The head has been written to the connection's room for it.
    pub fn new(body: RequestBody, length: RequestLength) -> Sending {
        let body = (!body.is_end_stream()).then_some(body);
        Sending { body, data: Bytes::new(), length, needs_line_end: false }
    }

    /// Leaves out what is not sent.
    pub fn give_up(&mut self, connection: &mut Http1Connection) {
        self.body = None;
        self.data.clear();
        connection.write.clear();
    }

    /// Ready when all is sent.
    pub fn poll(&mut self, connection: &mut Http1Connection, cx: &mut Context<'_>) -> Poll<Result<(), PodError>> {
        loop {
            // A piece that has come with the head leaves with it.
            let is_waiting = self.data.is_empty() && self.poll_piece(&mut connection.write, cx)?.is_pending();
            while !connection.write.is_empty() || !self.data.is_empty() {
                let stream = Pin::new(&mut connection.stream);
                let wrote = match (connection.write.is_empty(), self.data.is_empty()) {
                    (false, false) => {
                        stream.poll_write_vectored(cx, &[IoSlice::new(&connection.write), IoSlice::new(&self.data)])
                    }
                    (false, true) => stream.poll_write(cx, &connection.write),
                    _ => stream.poll_write(cx, &self.data),
                };
                let wrote = match ready!(wrote) {
                    Ok(0) => return Poll::Ready(Err(PodError::broken("the pod accepts no more data"))),
                    Ok(wrote) => wrote,
                    Err(error) => return Poll::Ready(Err(PodError::broken(error))),
                };
                let of_head = wrote.min(connection.write.len());
                connection.write.advance(of_head);
                self.data.advance(wrote - of_head);
            }
            if self.body.is_none() {
                connection.write = BytesMut::new();
                return Pin::new(&mut connection.stream).poll_flush(cx).map_err(PodError::broken);
            }
            if is_waiting {
                // What is encrypted and not sent must not wait for the next piece.
                let _ = Pin::new(&mut connection.stream).poll_flush(cx);
                return Poll::Pending;
            }
        }
    }

    /// Takes the next piece of the body, if it has more.
    fn poll_piece(&mut self, write: &mut BytesMut, cx: &mut Context<'_>) -> Poll<Result<(), PodError>> {
        let Some(body) = &mut self.body else { return Poll::Ready(Ok(())) };
        match ready!(Pin::new(body).poll_frame(cx)) {
            Some(Ok(frame)) => self.take(frame, write),
            Some(Err(failure)) => {
                self.body = None;
                return Poll::Ready(Err(PodError { kind: PodErrorKind::Body(failure), ..PodError::broken(failure) }));
            }
            None => {
                self.body = None;
                if self.length == RequestLength::Chunked {
                    self.end_chunk(write);
                    write.put_slice(b"0\r\n\r\n");
                }
            }
        }
        if self.body.as_ref().is_some_and(Body::is_end_stream) && self.length != RequestLength::Chunked {
            self.body = None;
        }
        Poll::Ready(Ok(()))
    }

    fn take(&mut self, frame: Frame<Bytes>, write: &mut BytesMut) {
        match frame.into_data() {
            Ok(data) if data.is_empty() => (),
            Ok(data) => {
                if self.length == RequestLength::Chunked {
                    self.end_chunk(write);
                    write.put_slice(format!("{:x}\r\n", data.len()).as_bytes());
                    self.needs_line_end = true;
                }
                self.data = data;
            }
            Err(frame) => {
                self.body = None;
                if self.length == RequestLength::Chunked {
                    self.end_chunk(write);
                    write.put_slice(b"0\r\n");
                    for (name, value) in frame.trailers_ref().into_iter().flatten() {
                        write.put_slice(name.as_str().as_bytes());
                        write.put_slice(b": ");
                        write.put_slice(value.as_bytes());
                        write.put_slice(b"\r\n");
                    }
                    write.put_slice(b"\r\n");
                }
            }
        }
    }

    fn end_chunk(&mut self, write: &mut BytesMut) {
        if std::mem::take(&mut self.needs_line_end) {
            write.put_slice(b"\r\n");
        }
    }

    pub fn is_done(&self, connection: &Http1Connection) -> bool {
        self.body.is_none() && self.data.is_empty() && connection.write.is_empty()
    }
}
