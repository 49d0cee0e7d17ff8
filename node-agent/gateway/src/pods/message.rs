//! A request on its way to a pod, and its body, which may have to be sent again.

use std::{
    net::IpAddr,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use copepod_base::lock;
use http::{HeaderMap, HeaderName, Method, uri::PathAndQuery};
use http_body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

use super::{BodyFailure, IncomingBody};
use crate::{
    client_headers::ClientHeaders,
    header_changes::CompiledChanges,
    header_names::{is_reserved, is_same_name, remove_all},
};

/// So much of a body is kept to be sent again. Forms and calls are smaller; files are not.
const KEPT_BYTES_MAX: usize = 64 * 1024;

/// So many pieces of a body may wait for a slow copy, which is given up then.
const COPY_PIECES_MAX: usize = 64;

/// Whether a header with a list has a word in it.
pub fn has_word(headers: &HeaderMap, name: &HeaderName, word: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|value| value.trim().eq_ignore_ascii_case(word))
}

/// The head of a request, as pods get it.
#[derive(Clone, Debug)]
pub struct PodRequest {
    pub client: IpAddr,
    pub method: Method,
    pub target: PathAndQuery,
    /// The client's own spelling of `target`, if that is another and the pod is to get it.
    pub written_target: Option<Box<[u8]>>,
    /// `host` is one of them.
    pub headers: HeaderMap,
    /// Further ones, which are kept apart until a filter may change them: most requests need not hash them.
    pub client_headers: Option<Arc<ClientHeaders>>,
    /// How long a new connection may take; zero for the usual time.
    pub connect_seconds: u32,
}

impl PodRequest {
    /// A header that is set or removed goes in its other spellings too.
    pub fn change_headers(&mut self, changes: &CompiledChanges) {
        if !changes.is_empty() {
            self.headers.extend(self.client_headers.take().iter().flat_map(|client| client.fields.iter().cloned()));
            let replaced = || changes.set.iter().map(|(name, _)| name).chain(&changes.remove).map(HeaderName::as_str);
            remove_all(&mut self.headers, |name| replaced().any(|own| own != name && is_same_name(own, name)));
            changes.apply(&mut self.headers);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestLength {
    None,
    Bytes(u64),
    Chunked,
}

impl RequestLength {
    pub fn of(request: &PodRequest, body: &RequestBody) -> RequestLength {
        match body.size_hint().exact() {
            // Servers wait for the body of others if nobody says that there is none.
            Some(0) if ![Method::POST, Method::PUT, Method::PATCH].contains(&request.method) => RequestLength::None,
            Some(length) => RequestLength::Bytes(length),
            None => RequestLength::Chunked,
        }
    }
}

/// What a client sends, for as many tries as there are.
#[derive(Clone, Debug)]
pub struct ClientBody(Option<Arc<Mutex<BodySource>>>);

#[derive(Debug)]
pub struct BodySource {
    incoming: IncomingBody,
    is_ended: bool,
    failure: Option<BodyFailure>,
    kept: Vec<Bytes>,
    n_kept_bytes: usize,
    /// Everything that was read is kept.
    is_kept: bool,
    n_bytes: u64,
    n_bytes_max: u64,
    copies: Vec<mpsc::Sender<Result<Frame<Bytes>, BodyFailure>>>,
    /// The try that may read. Former ones may still hold a reader.
    generation: u32,
    last_read: Instant,
    awaits_client: bool,
}

/// Whom a request's body waits for.
pub enum BodyProgress {
    AwaitsClient,
    /// Since then it has taken nothing more.
    AwaitsPod(Instant),
    /// With the time of its last piece.
    Sent(Option<Instant>),
}

/// The body of one try.
#[derive(Debug)]
pub enum RequestBody {
    Empty,
    Client {
        source: Arc<Mutex<BodySource>>,
        size: SizeHint,
        place: usize,
        generation: u32,
    },
    /// For another pod, which only gets a copy.
    Copy {
        pieces: mpsc::Receiver<Result<Frame<Bytes>, BodyFailure>>,
        size: SizeHint,
        is_ended: bool,
    },
}

impl ClientBody {
    /// `n_bytes_max` is zero for no limit.
    pub fn new(incoming: IncomingBody, n_bytes_max: u64, may_repeat: bool) -> ClientBody {
        if incoming.is_end_stream() {
            return ClientBody(None);
        }
        ClientBody(Some(Arc::new(Mutex::new(BodySource {
            incoming,
            is_ended: false,
            failure: None,
            kept: Vec::new(),
            n_kept_bytes: 0,
            is_kept: may_repeat,
            n_bytes: 0,
            n_bytes_max,
            copies: Vec::new(),
            generation: 0,
            last_read: Instant::now(),
            awaits_client: false,
        }))))
    }

    /// A reader from the first byte. Former readers get nothing any more.
    pub fn reader(&self) -> RequestBody {
        let Some(source) = &self.0 else { return RequestBody::Empty };
        let mut held = lock(source);
        held.generation += 1;
        let size = if held.n_bytes == 0 { held.incoming.size_hint() } else { held.size_from_start() };
        RequestBody::Client { source: source.clone(), size, place: 0, generation: held.generation }
    }

    /// Has to be called before anything is read.
    pub fn copy(&self) -> RequestBody {
        let Some(source) = &self.0 else { return RequestBody::Empty };
        let (sender, pieces) = mpsc::channel(COPY_PIECES_MAX);
        let mut held = lock(source);
        held.copies.push(sender);
        RequestBody::Copy { pieces, size: held.incoming.size_hint(), is_ended: false }
    }

    /// Whether a reader can still begin at the first byte.
    pub fn can_repeat(&self) -> bool {
        self.0.as_ref().is_none_or(|source| {
            let held = lock(source);
            held.failure.is_none() && (held.is_kept || held.n_bytes == 0 && !held.is_ended)
        })
    }

    pub fn progress(&self) -> BodyProgress {
        match self.0.as_deref().map(lock) {
            None => BodyProgress::Sent(None),
            Some(held) if held.is_ended => BodyProgress::Sent(Some(held.last_read)),
            Some(held) if held.awaits_client => BodyProgress::AwaitsClient,
            Some(held) => BodyProgress::AwaitsPod(held.last_read),
        }
    }

    pub fn allow_pauses(&self) {
        self.0.iter().for_each(|source| lock(source).incoming.allow_pauses());
    }

    /// Why not all of it could be read.
    pub fn failure(&self) -> Option<BodyFailure> {
        self.0.as_ref().and_then(|source| lock(source).failure)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub fn n_bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |source| lock(source).n_bytes)
    }
}

impl BodySource {
    fn size_from_start(&self) -> SizeHint {
        match self.incoming.size_hint().exact() {
            Some(left) => SizeHint::with_exact(self.n_bytes + left),
            None => SizeHint::default(),
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyFailure>>> {
        if let Some(failure) = self.failure {
            return Poll::Ready(Some(Err(failure)));
        }
        if self.is_ended {
            return Poll::Ready(None);
        }
        let polled = Pin::new(&mut self.incoming).poll_frame(cx);
        (self.awaits_client, self.last_read) = (polled.is_pending(), Instant::now());
        let mut frame = match std::task::ready!(polled) {
            None => {
                self.end();
                return Poll::Ready(None);
            }
            Some(Err(failure)) => return self.fail(failure),
            Some(Ok(frame)) => frame,
        };
        if let Some(trailers) = frame.trailers_mut() {
            // Some servers merge them into the headers.
            remove_all(trailers, is_reserved);
        }
        let Some(data) = frame.data_ref() else {
            // Trailers are rare, and never sent twice.
            self.is_kept = false;
            self.end();
            return Poll::Ready(Some(Ok(frame)));
        };
        self.n_bytes += data.len() as u64;
        if self.n_bytes_max > 0 && self.n_bytes > self.n_bytes_max {
            return self.fail(BodyFailure::TooLarge);
        }
        self.copies.retain(|copy| copy.try_send(Ok(Frame::data(data.clone()))).is_ok());
        self.n_kept_bytes += data.len();
        if self.is_kept && self.n_kept_bytes <= KEPT_BYTES_MAX {
            self.kept.push(data.clone());
        } else {
            self.is_kept = false;
            self.kept = Vec::new();
        }
        if self.incoming.is_end_stream() {
            self.end();
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn end(&mut self) {
        self.is_ended = true;
        for copy in self.copies.drain(..) {
            // Without this sign the copy is incomplete, and its pod must not take it for a whole one.
            let _ = copy.try_send(Ok(Frame::trailers(HeaderMap::new())));
        }
    }

    fn fail(&mut self, failure: BodyFailure) -> Poll<Option<Result<Frame<Bytes>, BodyFailure>>> {
        self.failure = Some(failure);
        for copy in self.copies.drain(..) {
            let _ = copy.try_send(Err(failure));
        }
        Poll::Ready(Some(Err(failure)))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyFailure;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyFailure>>> {
        match self.get_mut() {
            RequestBody::Empty => Poll::Ready(None),
            RequestBody::Copy { pieces, is_ended, .. } if !*is_ended => match std::task::ready!(pieces.poll_recv(cx)) {
                Some(Ok(frame)) if frame.is_trailers() => {
                    *is_ended = true;
                    Poll::Ready(None)
                }
                Some(piece) => Poll::Ready(Some(piece)),
                None => Poll::Ready(Some(Err(BodyFailure::Broken))),
            },
            RequestBody::Copy { .. } => Poll::Ready(None),
            RequestBody::Client { source, place, generation, .. } => {
                let mut held = lock(source);
                if held.generation != *generation {
                    return Poll::Ready(Some(Err(BodyFailure::Broken)));
                }
                *place += 1;
                match held.kept.get(*place - 1) {
                    Some(kept) => Poll::Ready(Some(Ok(Frame::data(kept.clone())))),
                    None => {
                        let polled = held.poll(cx);
                        if polled.is_pending() {
                            *place -= 1;
                        }
                        polled
                    }
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            RequestBody::Empty => true,
            RequestBody::Copy { is_ended, .. } => *is_ended,
            RequestBody::Client { source, place, .. } => {
                let held = lock(source);
                *place >= held.kept.len() && (held.is_ended || held.incoming.is_end_stream())
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            RequestBody::Empty => SizeHint::with_exact(0),
            RequestBody::Copy { size, .. } | RequestBody::Client { size, .. } => *size,
        }
    }
}
