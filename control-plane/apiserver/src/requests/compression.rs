//! Compresses long responses for clients that accept gzip.
//!
//! Lists are repetitive and shrink to a tenth. Short responses are sent sooner than compressed, and in a watch
//! compression would delay events, so neither is compressed.

use std::{
    io::Write,
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::Stream;
use http::{
    HeaderMap, HeaderValue,
    header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, VARY},
};
use http_body::{Body as _, Frame};

/// Shorter responses are sent uncompressed.
const COMPRESSED_BYTES_MIN: u64 = 128 * 1024;

/// The fastest level: higher ones cost several times the processor time and save a few hundredths.
const LEVEL: Compression = Compression::new(1);

/// Compressed output is collected up to this size, because each frame costs a system call and a TLS record.
const FRAME_BYTES: usize = 64 * 1024;

/// An extension of responses whose length is not known beforehand: it marks them as long, and as finite.
#[derive(Clone, Copy)]
pub struct LongResponse;

/// Whether the client accepts gzip.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    let codings = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    codings.flat_map(|value| value.split(',')).any(|coding| {
        let (name, parameter) = coding.split_once(';').unwrap_or((coding, ""));
        let is_refused = parameter.trim().strip_prefix("q=").is_some_and(|q| q.parse::<f32>().unwrap_or(0.0) <= 0.0);
        name.trim().eq_ignore_ascii_case("gzip") && !is_refused
    })
}

/// Compresses a response if it is long and not compressed yet.
pub fn compress_if_long(mut response: Response) -> Response {
    let is_long = response.extensions().get::<LongResponse>().is_some()
        || response.body().size_hint().exact().is_some_and(|length| length > COMPRESSED_BYTES_MIN);
    if !is_long || response.headers().contains_key(CONTENT_ENCODING) {
        return response;
    }
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response.headers_mut().append(VARY, HeaderValue::from_static("Accept-Encoding"));
    response.headers_mut().remove(CONTENT_LENGTH);
    response.map(|body| Body::new(GzipStream::new(body.into_data_stream())))
}

/// A gzip stream, compressed while it is read.
struct GzipStream<S> {
    plain: S,
    /// Taken when the stream ends.
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl<S> GzipStream<S> {
    fn new(plain: S) -> Self {
        GzipStream { plain, encoder: Some(GzEncoder::new(Vec::new(), LEVEL)) }
    }
}

impl<S: Stream<Item = Result<Bytes, axum::Error>> + Unpin> http_body::Body for GzipStream<S> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let Some(encoder) = &mut this.encoder else { return Poll::Ready(None) };

        let mut is_last = false;
        while !is_last && encoder.get_ref().len() < FRAME_BYTES {
            match ready!(Pin::new(&mut this.plain).poll_next(context)) {
                Some(piece) => encoder.write_all(&piece?).map_err(axum::Error::new)?,
                None => {
                    encoder.try_finish().map_err(axum::Error::new)?;
                    is_last = true;
                }
            }
        }

        let compressed = std::mem::take(encoder.get_mut());
        if is_last {
            this.encoder = None;
        }
        Poll::Ready(Some(Ok(Frame::data(compressed.into()))))
    }

    /// Lets HTTP/2 end the stream with the last data instead of an empty frame.
    fn is_end_stream(&self) -> bool {
        self.encoder.is_none()
    }
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn only_the_last_frame_is_short_and_it_ends_the_stream() {
        for count in [0, 1_000, 100_000] {
            let pieces: Vec<_> = (0..count).map(|number| format!("{number},")).collect();
            let plain = futures::stream::iter(pieces.iter().map(|piece| Ok(Bytes::from(piece.clone()))));
            let mut body = GzipStream::new(plain);

            let mut context = Context::from_waker(std::task::Waker::noop());
            let mut compressed = Vec::new();
            while let Poll::Ready(Some(frame)) = Pin::new(&mut body).poll_frame(&mut context) {
                let data = frame.unwrap().into_data().unwrap();
                assert!(data.len() >= FRAME_BYTES || body.is_end_stream());
                compressed.extend_from_slice(&data);
            }

            assert_eq!(std::io::read_to_string(GzDecoder::new(&*compressed)).unwrap(), pieces.concat());
        }
    }
}
