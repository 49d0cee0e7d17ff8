//! A large document that is kept compressed, and sent without a second copy of it in memory.

use std::io::{Cursor, Read, Write};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use http::{
    HeaderValue,
    header::{CONTENT_ENCODING, VARY},
};

use crate::requests::response;

/// What a client without gzip is sent at a time.
const PIECE_BYTES: u64 = 64 * 1024;

#[derive(Clone)]
pub struct PackedDocument(Bytes);

impl PackedDocument {
    pub fn of(document: &[u8]) -> PackedDocument {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::new(3));
        let packed = encoder.write_all(document).and_then(|()| encoder.finish());
        PackedDocument(packed.expect("writing to memory cannot fail").into_boxed_slice().into())
    }

    pub fn response(self, media_type: &'static str, takes_gzip: bool) -> Response {
        let mut response = response::typed(200, media_type, if takes_gzip { self.0.into() } else { self.unpacked() });
        if takes_gzip {
            response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        response.headers_mut().append(VARY, HeaderValue::from_static("Accept-Encoding"));
        response
    }

    fn unpacked(self) -> Body {
        let mut decoder = GzDecoder::new(Cursor::new(self.0));
        let pieces = std::iter::from_fn(move || {
            let mut piece = Vec::new();
            let read = decoder.by_ref().take(PIECE_BYTES).read_to_end(&mut piece);
            read.map(|length| (length > 0).then_some(piece)).transpose()
        });
        Body::from_stream(futures::stream::iter(pieces))
    }
}
