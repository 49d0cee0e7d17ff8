//! Compresses responses with gzip.

use std::{
    io::{self, Write},
    task::{Context, Poll},
};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body::{Body, Frame};

use crate::pods::has_word;

/// As in ingress-nginx. Shorter bodies would grow.
const BYTES_MIN: u64 = 256;

const PIECE_BYTES: usize = 16 << 10;

type PolledFrame = Poll<Option<io::Result<Frame<Bytes>>>>;

pub fn is_accepted<T>(request: &Request<T>) -> bool {
    let lines = request.headers().get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    let is_gzip = |item: &str| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, ""));
        let is_refused =
            weight.trim().strip_prefix("q=").is_some_and(|weight| weight.trim_matches(['0', '.']).is_empty());
        coding.trim().eq_ignore_ascii_case("gzip") && !is_refused
    };
    request.method() != Method::HEAD && lines.flat_map(|line| line.split(',')).any(is_gzip)
}

pub fn is_worthwhile(response: &Response<impl Body>) -> bool {
    let headers = response.headers();
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_text = kind.starts_with("text/") && kind != "text/event-stream"
        || !kind.starts_with("application/grpc")
            && ["json", "xml", "javascript", "wasm"].iter().any(|end| kind.ends_with(end));
    is_text
        && matches!(response.status(), StatusCode::OK | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND)
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !has_word(headers, &header::CACHE_CONTROL, "no-transform")
        && response.body().size_hint().exact().is_none_or(|length| length >= BYTES_MIN)
}

/// Makes headers describe the compressed body.
pub fn describe(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    let strong = headers.get(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"));
    let weak = strong.and_then(|tag| HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat()).ok());
    if let Some(tag) = weak {
        headers.insert(header::ETAG, tag);
    }
}

pub struct GzipStream {
    /// `None` after the end.
    encoder: Option<GzEncoder<Vec<u8>>>,
    has_unflushed: bool,
}

impl GzipStream {
    pub fn new() -> GzipStream {
        GzipStream { encoder: Some(GzEncoder::new(Vec::new(), Compression::fast())), has_unflushed: false }
    }

    pub fn is_ended(&self) -> bool {
        self.encoder.is_none()
    }

    /// What the pod has sent goes out whenever the pod pauses.
    pub fn poll(&mut self, cx: &mut Context<'_>, mut next: impl FnMut(&mut Context<'_>) -> PolledFrame) -> PolledFrame {
        let Some(encoder) = &mut self.encoder else { return Poll::Ready(None) };
        while encoder.get_ref().len() < PIECE_BYTES {
            match next(cx)?.map(|frame| frame.and_then(|frame| frame.into_data().ok())) {
                Poll::Ready(Some(data)) => {
                    encoder.write_all(&data)?;
                    self.has_unflushed = true;
                }
                Poll::Ready(None) => {
                    return Poll::Ready(self.encoder.take().map(|encoder| Ok(Frame::data(encoder.finish()?.into()))));
                }
                Poll::Pending if std::mem::take(&mut self.has_unflushed) => {
                    encoder.flush()?;
                    break;
                }
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(encoder.get_mut()).into()))))
    }
}
