//! Request lines with bytes that should be escaped and are not, as in `?query=up{job="a"}`.
//!
//! nginx passes them on, and hyper refuses them. So they are escaped before hyper reads the line, and the request remembers how
//! its target was written.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use copepod_base::lock;
use http::{HeaderMap, HeaderValue, Request, uri::PathAndQuery};
use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

use crate::{escapes::escaped, requests::WrittenTarget};

/// How long the head of a request may take, from its first byte.
pub const HEAD_MAX: Duration = Duration::from_secs(30);

/// hyper refuses longer targets.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// What the stream, the timer and the service of one connection share.
#[derive(Clone, Default)]
pub struct RequestLines(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_due: AtomicBool,
    /// Whether a byte of the next head has arrived.
    has_begun: AtomicBool,
    /// The last target that was escaped, and how it was written.
    last: Mutex<Option<(String, Vec<u8>)>>,
}

fn is_safe(byte: u8) -> bool {
    byte.is_ascii() && !matches!(byte, b'"' | b'<' | b'>' | b'`')
}

/// The length of the first line; `None` if more of it may come.
pub fn line_length(unread: &[u8]) -> Option<usize> {
    unread.iter().position(u8::is_ascii_control).or((unread.len() > LINE_BYTES_MAX).then_some(unread.len()))
}

impl RequestLines {
    /// Whether the next bytes of the connection belong to the head of a request, and none of its body has been read.
    pub fn is_due(&self) -> bool {
        self.0.is_due.load(Ordering::Relaxed)
    }

    /// Notes that the connection is no longer idle.
    pub fn begin(&self) {
        self.0.has_begun.store(true, Ordering::Relaxed);
    }

    /// Takes the line that was due. Returns what hyper is to read in its place, if that is something else.
    pub fn repair(&self, line: &[u8]) -> Option<Vec<u8>> {
        self.0.is_due.store(false, Ordering::Relaxed);
        if line.iter().copied().all(is_safe) {
            return None;
        }
        let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [method, target, version] = words[..] else { return None };
        if !target.starts_with(b"/") || !version.starts_with(b"HTTP/1.") || PathAndQuery::try_from(target).is_ok() {
            return None;
        }
        let repaired = escaped(without_fragment(target), is_safe);
        let line = [method, repaired.as_bytes(), version].join(&b' ');
        *lock(&self.0.last) = Some((repaired, target.to_vec()));
        Some(line)
    }

    /// hyper has read a head.
    pub fn finish<B>(&self, request: &mut Request<B>) {
        self.0.is_due.store(false, Ordering::Relaxed);
        let Some((target, written)) = lock(&self.0.last).take() else { return };
        if request.uri().path_and_query().is_some_and(|own| own.as_str() == target) {
            request.extensions_mut().insert(WrittenTarget(without_fragment(&written).into()));
        } else {
            revert_repair(request.headers_mut(), &target, &written);
        }
    }
}

fn without_fragment(target: &[u8]) -> &[u8] {
    target.split(|byte| *byte == b'#').next().unwrap_or(target)
}

/// Restores a header that looked like a request line. That happens if hyper already had the start of a pipelined head.
fn revert_repair(headers: &mut HeaderMap, target: &str, written: &[u8]) {
    for value in headers.values_mut() {
        let mut words: Vec<&[u8]> = value.as_bytes().split(|byte| *byte == b' ').collect();
        let Some(place) =
            words.windows(2).rposition(|pair| pair[0] == target.as_bytes() && pair[1].starts_with(b"HTTP/1."))
        else {
            continue;
        };

        words[place] = written;
        if let Ok(original) = HeaderValue::from_bytes(&words.join(&b' ')) {
            *value = original;
        }
        return;
    }
}

/// Only hyper knows where a body ends. It tells by starting its one timer, that for the next head.
impl Timer for RequestLines {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep(duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.0.is_due.store(true, Ordering::Relaxed);
        self.0.has_begun.store(false, Ordering::Relaxed);
        Box::pin(HeadTimer { sleep: Box::pin(tokio::time::sleep_until(deadline.into())), idle: Some(self.clone()) })
    }
}

/// hyper has one timeout for an idle connection and a slow head. This timer changes to `HEAD_MAX` at the head's first byte.
struct HeadTimer {
    sleep: Pin<Box<tokio::time::Sleep>>,
    /// `None` after the change.
    idle: Option<RequestLines>,
}

impl Sleep for HeadTimer {}

impl Future for HeadTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.idle.take_if(|lines| lines.0.has_begun.load(Ordering::Relaxed)).is_some() {
            self.sleep.as_mut().reset(tokio::time::Instant::now() + HEAD_MAX);
        }
        self.sleep.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_that_looks_like_a_request_line_stays_as_it_was() {
        let lines = RequestLines::default();
        let line = lines.repair(b"x: /<a>#b HTTP/1.1").unwrap();
        let mut request = Request::get("/").header("x", &line[3..]).body(()).unwrap();
        lines.finish(&mut request);
        assert_eq!(request.headers()["x"], "/<a>#b HTTP/1.1");
    }

    #[tokio::test]
    async fn a_slow_head_does_not_get_the_time_of_an_idle_connection() {
        let lines = RequestLines::default();
        let mut timer =
            HeadTimer { sleep: Box::pin(tokio::time::sleep(Duration::from_hours(1))), idle: Some(lines.clone()) };
        for is_idle in [true, false] {
            assert!(Pin::new(&mut timer).poll(&mut Context::from_waker(std::task::Waker::noop())).is_pending());
            assert_eq!(timer.sleep.deadline() > tokio::time::Instant::now() + HEAD_MAX, is_idle);
            lines.begin();
        }
    }
}
