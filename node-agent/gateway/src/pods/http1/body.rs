//! The body of a pod's answer.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::{Body, Frame, SizeHint};

use super::{
    Http1Connection, READ_BYTES,
    head::{AnswerHead, BodyLength, ChunkPart},
    sending::Sending,
};
use crate::pods::{Endpoint, PodError, PodErrorKind};

/// Of a chunk's first line, or of all trailers.
const LINE_BYTES_MAX: usize = 16 * 1024;

/// For what is longer than one read.
const READ_BYTES_OF_LARGE: usize = 64 * 1024;

/// The body of an answer. Its connection is kept when it has been read.
pub struct Http1Body {
    connection: Option<Http1Connection>,
    sending: Sending,
    left: BodyLength,
    is_kept: bool,
    endpoint: Arc<Endpoint>,
    trailers: Option<HeaderMap>,
}

impl Http1Body {
    pub fn new(
        connection: Http1Connection,
        sending: Sending,
        head: &AnswerHead,
        endpoint: &Arc<Endpoint>,
    ) -> Http1Body {
        let mut body = Http1Body {
            connection: Some(connection),
            sending,
            left: head.length,
            is_kept: head.is_kept,
            endpoint: endpoint.clone(),
            trailers: None,
        };
        body.finish_if_read();
        body
    }

    fn finish_if_read(&mut self) {
        if self.left == BodyLength::Bytes(0) {
            self.finish();
        }
    }

    fn finish(&mut self) {
        self.left = BodyLength::Bytes(0);
        let Some(connection) = self.connection.take() else { return };
        if self.is_kept && connection.read.is_empty() && self.sending.is_done(&connection) {
            self.endpoint.keep(connection);
        }
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, PodError>> {
        loop {
            let Some(connection) = &mut self.connection else { return Poll::Ready(Ok(None)) };
            if let Some(data) = decode_body(&mut connection.read, &mut self.left, &mut self.trailers)? {
                self.finish_if_read();
                return Poll::Ready(Ok(Some(data)));
            }

            let is_large = match self.left {
                BodyLength::Bytes(0) => {
                    self.finish();
                    return Poll::Ready(Ok(None));
                }
                BodyLength::Bytes(left) | BodyLength::Chunk(ChunkPart::Data(left)) => left > READ_BYTES as u64,
                BodyLength::Chunk(_) => false,
                BodyLength::UntilClosed => true,
            };
            let n_bytes = if is_large { READ_BYTES_OF_LARGE } else { READ_BYTES };
            match ready!(connection.poll_more(n_bytes, cx)) {
                Ok(0) if self.left == BodyLength::UntilClosed => {
                    self.finish();
                    return Poll::Ready(Ok(None));
                }
                Ok(0) => {
                    return Poll::Ready(Err(PodError::broken("the pod closed the connection during the response")));
                }
                Ok(_) => (),
                Err(error) => return Poll::Ready(Err(PodError::broken(error))),
            }
        }
    }
}

/// Takes the next data of a body from `read`, if there is any. The body is complete when zero bytes are `left`.
#[inline]
pub fn decode_body(
    read: &mut BytesMut,
    left: &mut BodyLength,
    trailers: &mut Option<HeaderMap>,
) -> Result<Option<Bytes>, PodError> {
    let n_wanted = loop {
        match *left {
            BodyLength::Chunk(ChunkPart::Data(n_bytes)) | BodyLength::Bytes(n_bytes) => break n_bytes,
            BodyLength::UntilClosed => break u64::MAX,
            BodyLength::Chunk(part) => {
                let Some(next) = read_chunk_line(read, part, trailers)? else { return Ok(None) };
                *left = next.map_or(BodyLength::Bytes(0), BodyLength::Chunk);
            }
        }
    };

    let n_bytes = n_wanted.min(read.len() as u64);
    if n_bytes == 0 {
        return Ok(None);
    }

    match left {
        BodyLength::Bytes(left) => *left -= n_bytes,
        BodyLength::Chunk(part) if n_bytes == n_wanted => *part = ChunkPart::DataEnd,
        BodyLength::Chunk(part) => *part = ChunkPart::Data(n_wanted - n_bytes),
        BodyLength::UntilClosed => (),
    }
    Ok(Some(read.split_to(n_bytes as usize).freeze()))
}

/// Reads what stands between the data of chunks. `None` if it is not all there; otherwise what comes next, if anything does.
fn read_chunk_line(
    read: &mut BytesMut,
    part: ChunkPart,
    trailers: &mut Option<HeaderMap>,
) -> Result<Option<Option<ChunkPart>>, PodError> {
    let unclear = || PodError::broken("the response has invalid chunked encoding");
    match part {
        // httparse reads a line without digits as the last chunk.
        ChunkPart::Size if read.first().is_some_and(|first| !first.is_ascii_hexdigit()) => Err(unclear()),
        ChunkPart::Size => match httparse::parse_chunk_size(read) {
            Ok(httparse::Status::Complete((length, size))) => {
                read.advance(length);
                Ok(Some(Some(if size == 0 { ChunkPart::Trailers } else { ChunkPart::Data(size) })))
            }
            Ok(httparse::Status::Partial) if read.len() < LINE_BYTES_MAX => Ok(None),
            _ => Err(unclear()),
        },
        ChunkPart::DataEnd => match read.get(..2) {
            None => Ok(None),
            Some(b"\r\n") => {
                read.advance(2);
                Ok(Some(Some(ChunkPart::Size)))
            }
            Some(_) => Err(unclear()),
        },
        ChunkPart::Trailers | ChunkPart::Data(_) => {
            let mut headers = [httparse::EMPTY_HEADER; 32];
            let length = match httparse::parse_headers(read, &mut headers) {
                Ok(httparse::Status::Complete((length, fields))) => {
                    let named = |field: &httparse::Header<'_>| {
                        let name = HeaderName::from_bytes(field.name.as_bytes()).ok()?;
                        Some((name, HeaderValue::from_bytes(field.value).ok()?))
                    };
                    let fields: HeaderMap = fields.iter().filter_map(named).collect();
                    *trailers = (!fields.is_empty()).then_some(fields);
                    length
                }
                Ok(httparse::Status::Partial) if read.len() < LINE_BYTES_MAX => return Ok(None),
                _ => return Err(unclear()),
            };
            read.advance(length);
            Ok(Some(None))
        }
    }
}

impl Body for Http1Body {
    type Data = Bytes;
    type Error = PodError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, PodError>>> {
        let this = self.get_mut();
        if let Some(connection) = &mut this.connection
            && !this.sending.is_done(connection)
            && let Poll::Ready(Err(error)) = this.sending.poll(connection, cx)
        {
            if matches!(error.kind, PodErrorKind::Body(_)) {
                // The pod would wait for the rest for ever.
                this.connection = None;
                return Poll::Ready(Some(Err(error)));
            }
            // The pod does not want the rest, and its answer says why.
            this.is_kept = false;
            this.sending.give_up(connection);
        }
        match ready!(this.poll_data(cx)) {
            Ok(Some(data)) => Poll::Ready(Some(Ok(Frame::data(data)))),
            Ok(None) => Poll::Ready(this.trailers.take().map(|trailers| Ok(Frame::trailers(trailers)))),
            Err(error) => {
                this.connection = None;
                Poll::Ready(Some(Err(error)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.connection.is_none() && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.left {
            BodyLength::Bytes(left) => SizeHint::with_exact(left),
            _ => SizeHint::default(),
        }
    }
}
