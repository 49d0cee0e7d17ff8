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
    time::{Duration, Instant},
};

use copepod_base::lock;
use http::{Request, uri::PathAndQuery};
use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

use crate::{escapes::escaped, requests::WrittenTarget};

/// hyper refuses longer targets.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// What the stream, the timer and the service of one connection share.
#[derive(Clone, Default)]
pub struct RequestLines(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_due: AtomicBool,
    /// The last target that was escaped, and how it was written.
    last: Mutex<Option<(String, WrittenTarget)>>,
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
        let written = target.split(|byte| *byte == b'#').next()?;
        let target = escaped(written, is_safe);
        let line = [method, target.as_bytes(), version].join(&b' ');
        *lock(&self.0.last) = Some((target, WrittenTarget(written.into())));
        Some(line)
    }

    /// hyper has read a head.
    pub fn finish<B>(&self, request: &mut Request<B>) {
        self.0.is_due.store(false, Ordering::Relaxed);
        if let Some((target, written)) = lock(&self.0.last).take()
            && request.uri().path_and_query().is_some_and(|own| own.as_str() == target)
        {
            request.extensions_mut().insert(written);
        }
    }
}

/// Only hyper knows where a body ends. It tells by starting its one timer, that for the next head.
impl Timer for RequestLines {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep(duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.0.is_due.store(true, Ordering::Relaxed);
        TokioTimer::new().sleep_until(deadline)
    }

    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, deadline: Instant) {
        self.0.is_due.store(true, Ordering::Relaxed);
        TokioTimer::new().reset(sleep, deadline);
    }
}
