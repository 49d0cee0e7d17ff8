//! The answer on its way to the client, and what is written down when its last byte has gone.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_routes::PodTimeouts;
use http_body::{Body, Frame, SizeHint};
use tokio::time::Sleep;

use super::{compression::GzipStream, response_buffer::BufferedResponse};
use crate::{
    access_log::LogEntry,
    metrics::RouteMetrics,
    pods::{ClientBody, Http1Body, Http2Body, RequestGuard},
    rate_limits::RateSeat,
    request_log::RequestLogLine,
};

pub struct AnswerBody {
    source: AnswerSource,
    /// When all of it has to be there.
    deadline: Option<Pin<Box<Sleep>>>,
    /// How long the pod may pause, in seconds; zero for ever. `deadline` is then the end of the present pause.
    pause_max: u32,
    is_paused: bool,
    record: Option<RequestRecord>,
}

pub enum AnswerSource {
    Text(Bytes),
    Http1(Box<Http1Body>),
    Http2(Http2Body),
    Gzip(Box<(GzipStream, AnswerSource)>),
    Buffered(BufferedResponse),
}

impl AnswerSource {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match self {
            AnswerSource::Text(text) if text.is_empty() => Poll::Ready(None),
            AnswerSource::Text(text) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(text))))),
            AnswerSource::Http1(body) => {
                Pin::new(&mut **body).poll_frame(cx).map(|frame| frame.map(|frame| frame.map_err(io::Error::from)))
            }
            AnswerSource::Buffered(body) => body.poll(cx),
            AnswerSource::Gzip(both) => {
                let (gzip, source) = &mut **both;
                gzip.poll(cx, |cx| source.poll(cx))
            }
            AnswerSource::Http2(body) => {
                Pin::new(body).poll_frame(cx).map(|frame| frame.map(|frame| frame.map_err(io::Error::from)))
            }
        }
    }
}

impl AnswerBody {
    pub fn new(source: AnswerSource, deadline: Option<Instant>) -> AnswerBody {
        let deadline = deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline.into())));
        AnswerBody { source, deadline, pause_max: 0, is_paused: false, record: None }
    }

    /// A response without a length may be a stream of events, which is silent for as long as it likes unless the route says no.
    pub fn limit_pauses(&mut self, timeouts: PodTimeouts) {
        if self.deadline.is_none() && (timeouts.limits_streams || self.size_hint().exact().is_some()) {
            self.pause_max = timeouts.read;
        }
    }

    pub fn compress(&mut self) {
        let plain = std::mem::replace(&mut self.source, AnswerSource::Text(Bytes::new()));
        self.source = AnswerSource::Gzip(Box::new((GzipStream::new(), plain)));
    }

    pub fn text(text: Bytes) -> AnswerBody {
        AnswerBody::new(AnswerSource::Text(text), None)
    }

    pub fn empty() -> AnswerBody {
        AnswerBody::text(Bytes::new())
    }

    pub fn record(&mut self, record: RequestRecord) {
        self.record = Some(record);
    }

    /// The status has been sent, so only the log can tell that the response has failed.
    fn log_failure(&mut self, error: &io::Error) {
        if let Some(line) = self.record.as_mut().and_then(|record| record.line.as_mut()) {
            line.set_error(&format!("the response is incomplete: {error}"));
        }
    }
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = self.get_mut();
        let polled = this.source.poll(cx);
        let was_paused = std::mem::replace(&mut this.is_paused, polled.is_pending());
        if this.pause_max > 0 && this.is_paused && !was_paused {
            let end = tokio::time::Instant::now() + Duration::from_secs(this.pause_max.into());
            this.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(end))).as_mut().reset(end);
        }
        match &polled {
            Poll::Pending => {
                if let Some(deadline) = &mut this.deadline
                    && deadline.as_mut().poll(cx).is_ready()
                {
                    let error = io::ErrorKind::TimedOut.into();
                    this.log_failure(&error);
                    return Poll::Ready(Some(Err(error)));
                }
            }
            Poll::Ready(Some(Ok(frame))) => {
                if let (Some(record), Some(data)) = (&mut this.record, frame.data_ref()) {
                    record.n_sent += data.len() as u64;
                }
            }
            Poll::Ready(Some(Err(error))) => this.log_failure(error),
            Poll::Ready(None) => (),
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            AnswerSource::Text(text) => text.is_empty(),
            AnswerSource::Http1(body) => body.is_end_stream(),
            AnswerSource::Http2(body) => body.is_end_stream(),
            AnswerSource::Gzip(both) => both.0.is_ended(),
            AnswerSource::Buffered(body) => body.is_ended,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            AnswerSource::Text(text) => SizeHint::with_exact(text.len() as u64),
            AnswerSource::Http1(body) => body.size_hint(),
            AnswerSource::Http2(body) => body.size_hint(),
            AnswerSource::Gzip(_) => SizeHint::default(),
            AnswerSource::Buffered(body) => body.size_hint(),
        }
    }
}

/// Counts a request until it is dropped with the last byte of the answer.
pub struct RequestRecord {
    started: Instant,
    metrics: Arc<RouteMetrics>,
    pub status: u16,
    n_sent: u64,
    pub body: Option<ClientBody>,
    pub guard: Option<RequestGuard>,
    pub log: Option<Box<LogEntry>>,
    pub line: Option<RequestLogLine>,
    pub seat: Option<Box<RateSeat>>,
}

impl RequestRecord {
    pub fn new(started: Instant, metrics: &Arc<RouteMetrics>) -> RequestRecord {
        metrics.begin();
        let status = crate::metrics::CLIENT_HAS_LEFT;
        RequestRecord {
            started,
            metrics: metrics.clone(),
            status,
            n_sent: 0,
            body: None,
            guard: None,
            log: None,
            line: None,
            seat: None,
        }
    }

    pub fn log_refusal(&mut self, reason: &str) {
        if let Some(log) = &mut self.log {
            log.error = Some(reason.to_owned());
        }
        if let Some(line) = &mut self.line {
            line.set_error(reason);
        }
    }

    /// A backend has been chosen.
    pub fn count_for(&mut self, metrics: &Arc<RouteMetrics>) {
        metrics.begin();
        self.metrics.leave();
        self.metrics.clone_from(metrics);
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let took: Duration = self.started.elapsed();
        let n_received = self.body.as_ref().map_or(0, ClientBody::n_bytes);
        self.metrics.end(self.status, took, n_received, self.n_sent);
        if let Some(line) = &self.line {
            line.write(self.status, took, self.n_sent);
        }
        if let Some(log) = self.log.take() {
            log.write(self.status, took, n_received, self.n_sent);
        }
    }
}
