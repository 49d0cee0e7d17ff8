//! Reads request bodies with limits on each and on all together.
//!
//! Most bodies are small and arrive at once. They need no limit of their own, because the seats of `flow_control` bound
//! the number of requests. A body that turns out to be large needs a memory permit once `SMALL_BYTES_MAX` have arrived,
//! and one that arrives slowly needs a permit for that. Each user has a share of both, and some memory is reserved for
//! administrators. So a client that sends much, or slowly, delays only itself.
//!
//! A body may take any time while it keeps arriving, unless its client is anonymous.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use axum::{body::Body, extract::Request};
use bytes::Bytes;
use copepod_api::{
    Status, StatusResult, User,
    decode::{self, BODY_BYTES_MAX, DecodeErrorKind, DecodeLimits},
    request::FieldValidation,
    schema::Schema,
};
use copepod_identity::{MASTERS_GROUP, SERVERS_GROUP};
use http::{
    HeaderMap,
    header::{CONTENT_LENGTH, CONTENT_TYPE, EXPECT},
};
use http_body::Body as _;
use http_body_util::BodyExt;
use serde_json::Value;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout, timeout_at},
};

use crate::requests::{
    negotiation::{ResponseFormat, SupportedFormats},
    users::ANONYMOUS,
};

/// The size of a small body. With all seats taken these are 19 MiB.
const SMALL_BYTES_MAX: usize = 32 << 10;

/// The memory for all large bodies, and the memory that is reserved for administrators.
const COMMON_BYTES_MAX: usize = 48 << 20;
const ADMIN_BYTES_MAX: usize = 16 << 20;
const _: () = assert!(ADMIN_BYTES_MAX >= 4 * BODY_BYTES_MAX);

/// The memory for large bodies of one user: a few of the largest, and dozens of the usual size.
const SHARE_BYTES_MAX: usize = 12 << 20;
const _: () = assert!(SHARE_BYTES_MAX >= 2 * BODY_BYTES_MAX && COMMON_BYTES_MAX >= 4 * SHARE_BYTES_MAX);

/// Permits count blocks, because a semaphore counts in 32 bits.
const BLOCK: usize = 1024;

/// How long a client may take to send the next `PROGRESS_BYTES_MIN` of a body, and how long a body waits for memory.
const READ_MAX: Duration = Duration::from_secs(30);

/// One TLS record. Any link carries more, but single bytes must not keep a seat and memory for days.
const PROGRESS_BYTES_MIN: usize = 16 << 10;

/// A body that has not arrived after this time is slow. It holds its seat meanwhile, so one user may have only
/// `SLOW_MAX`.
const SOON_MAX: Duration = Duration::from_secs(1);
const SLOW_MAX: usize = 16;

/// How long the rest of a body that is too large is read and dropped.
const DISCARD_MAX: Duration = Duration::from_secs(2);

/// Reads bodies within the limits.
pub struct BodyReader {
    common: Arc<Semaphore>,
    kept: Arc<Semaphore>,
    /// Of users with large or slow bodies in flight.
    shares: Mutex<BTreeMap<Arc<str>, Weak<UserShare>>>,
}

/// The permits of one user.
struct UserShare {
    memory: Arc<Semaphore>,
    slow: Arc<Semaphore>,
}

impl Default for BodyReader {
    fn default() -> Self {
        BodyReader { common: blocks(COMMON_BYTES_MAX), kept: blocks(ADMIN_BYTES_MAX), shares: Mutex::default() }
    }
}

fn blocks(bytes: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(bytes / BLOCK))
}

/// A body, with the permit for its memory.
pub struct BoundedBody {
    pub bytes: Bytes,
    _memory: Option<MemoryPermit>,
}

/// From the user's share and the common memory, or from the memory for administrators.
struct MemoryPermit {
    _own: Option<SharePermit>,
    _all: OwnedSemaphorePermit,
}

/// A permit from a user's share; the share is dropped with its last permit.
struct SharePermit {
    _permit: OwnedSemaphorePermit,
    _share: Arc<UserShare>,
}

/// An object that was posted to be answered and not stored.
pub struct PostedObject {
    pub value: Value,
    /// The format in which the client wants the answer.
    pub format: ResponseFormat,
    _body: BoundedBody,
}

impl BodyReader {
    pub async fn read_posted_object(&self, user: &User, request: Request) -> StatusResult<PostedObject> {
        let formats = SupportedFormats { has_protobuf: true, has_shapes: false };
        let format = ResponseFormat::of(request.headers(), request.uri(), formats)?;
        let (parts, body) = request.into_parts();
        let body = self.read(user, &parts.headers, body).await?;
        Ok(PostedObject { value: object(&parts.headers, &body.bytes)?.value, format, _body: body })
    }

    pub async fn read(&self, user: &User, headers: &HeaderMap, mut body: Body) -> StatusResult<BoundedBody> {
        let stated = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        if stated.is_some_and(|length| length > BODY_BYTES_MAX) {
            // A client that expects to be asked for its body has not sent it.
            return Err(too_large(if headers.contains_key(EXPECT) { Body::empty() } else { body }).await);
        }
        let is_trusted = [MASTERS_GROUP, SERVERS_GROUP].iter().any(|group| user.is_in(group));
        let mut arrived = PartialBody::default();
        let (mut memory, mut place) = (None, None);
        let mut progress = BodyProgress::new(user, Instant::now());
        while !body.is_end_stream() {
            let is_soon = place.is_none() && !is_trusted;
            let deadline = if is_soon { progress.began + SOON_MAX } else { progress.deadline };
            let frame = match timeout_at(deadline, body.frame()).await {
                Ok(None) => break,
                Ok(Some(frame)) => frame,
                Err(_) if is_soon => {
                    place = Some(self.slow(user)?);
                    continue;
                }
                Err(_) => return Err(body_timeout()),
            };
            let Ok(piece) = frame.map_err(broken)?.into_data() else { continue };
            let n_bytes = arrived.len() + piece.len();
            progress.note(n_bytes, Instant::now());
            if n_bytes > BODY_BYTES_MAX {
                drop((arrived, memory));
                return Err(too_large(body).await);
            }
            if n_bytes > SMALL_BYTES_MAX && memory.is_none() {
                let whole = stated.unwrap_or(BODY_BYTES_MAX).max(n_bytes);
                let since = Instant::now();
                memory = Some(self.memory(user, is_trusted, whole).await?);
                arrived.whole = whole;
                progress.excuse(since.elapsed());
            }
            arrived.add(piece);
        }
        Ok(BoundedBody { bytes: arrived.into_bytes(), _memory: memory })
    }

    /// Memory for the whole of a large body, so that a body with a permit never waits for another one.
    async fn memory(&self, user: &User, is_trusted: bool, n_bytes: usize) -> StatusResult<MemoryPermit> {
        let n_blocks = n_bytes.div_ceil(BLOCK) as u32;
        let memory = async {
            if is_trusted {
                let all = match self.common.clone().try_acquire_many_owned(n_blocks) {
                    Ok(all) => all,
                    Err(_) => self.kept.clone().acquire_many_owned(n_blocks).await.ok()?,
                };
                return Some(MemoryPermit { _own: None, _all: all });
            }
            let share = self.share(user);
            let permit = share.memory.clone().acquire_many_owned(n_blocks).await.ok()?;
            let all = self.common.clone().acquire_many_owned(n_blocks).await.ok()?;
            Some(MemoryPermit { _own: Some(SharePermit { _permit: permit, _share: share }), _all: all })
        };
        let busy = || Status::too_many_requests("too many large request bodies in flight; try again later", 1);
        timeout(READ_MAX, memory).await.ok().flatten().ok_or_else(busy)
    }

    fn slow(&self, user: &User) -> StatusResult<SharePermit> {
        let share = self.share(user);
        let permit = share.slow.clone().try_acquire_owned().map_err(|_| {
            let why = format!("{SLOW_MAX} of your requests are still sending their bodies; finish those first");
            Status::too_many_requests(why, 1)
        })?;
        Ok(SharePermit { _permit: permit, _share: share })
    }

    fn share(&self, user: &User) -> Arc<UserShare> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = shares.get(&user.name).and_then(Weak::upgrade) {
            return share;
        }
        shares.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(UserShare { memory: blocks(SHARE_BYTES_MAX), slow: Arc::new(Semaphore::new(SLOW_MAX)) });
        shares.insert(user.name.clone(), Arc::downgrade(&share));
        share
    }
}

/// Reads a body of a stated length that is beyond the usual limit. The caller has a permit for its memory.
pub async fn read_large(user: &User, mut body: Body, length: usize) -> StatusResult<Bytes> {
    let mut arrived = PartialBody { whole: length, ..PartialBody::default() };
    let mut progress = BodyProgress::new(user, Instant::now());
    while let Some(frame) = timeout_at(progress.deadline, body.frame()).await.map_err(|_| body_timeout())? {
        let Ok(piece) = frame.map_err(broken)?.into_data() else { continue };
        if arrived.len() + piece.len() > length {
            return Err(Status::bad_request("the request body is longer than its Content-Length"));
        }
        arrived.add(piece);
        progress.note(arrived.len(), Instant::now());
    }
    Ok(arrived.into_bytes())
}

/// Decides how long to wait for more of a body.
struct BodyProgress {
    began: Instant,
    deadline: Instant,
    /// How much had arrived when the deadline was set.
    n_bytes: usize,
    is_anonymous: bool,
}

impl BodyProgress {
    fn new(user: &User, now: Instant) -> BodyProgress {
        BodyProgress { began: now, deadline: now + READ_MAX, n_bytes: 0, is_anonymous: &*user.name == ANONYMOUS }
    }

    /// Records how much has arrived in total.
    fn note(&mut self, n_bytes: usize, now: Instant) {
        if !self.is_anonymous && n_bytes >= self.n_bytes + PROGRESS_BYTES_MIN {
            self.deadline = now + READ_MAX;
            self.n_bytes = n_bytes;
        }
    }

    /// Does not count a time in which the server has not read.
    fn excuse(&mut self, pause: Duration) {
        self.began += pause;
        self.deadline += pause;
    }
}

/// The part of a body that has arrived. Most bodies come in one piece, which is not copied.
#[derive(Default)]
struct PartialBody {
    only: Bytes,
    all: Vec<u8>,
    /// The expected length, once there is a memory permit for it.
    whole: usize,
}

impl PartialBody {
    fn len(&self) -> usize {
        self.only.len() + self.all.len()
    }

    fn add(&mut self, piece: Bytes) {
        if self.len() == 0 {
            self.only = piece;
            return;
        }
        self.all.reserve_exact(self.whole.saturating_sub(self.all.len()));
        self.all.extend_from_slice(&std::mem::take(&mut self.only));
        self.all.extend_from_slice(&piece);
    }

    fn into_bytes(self) -> Bytes {
        if self.all.is_empty() { self.only } else { self.all.into() }
    }
}

/// Many clients send the whole body before they read, and would see a broken connection instead of the answer.
async fn too_large(mut rest: Body) -> Status {
    let _ = timeout(DISCARD_MAX, async { while let Some(Ok(_)) = rest.frame().await {} }).await;
    Status::too_large(format!(
        "Request entity too large: limit is {BODY_BYTES_MAX} bytes; split the request, or keep large data in a volume"
    ))
}

/// 408 and not 504, because it was the client that took too long.
fn body_timeout() -> Status {
    let why = format!("the request body did not arrive: it stalled for {} s; check the network", READ_MAX.as_secs());
    Status::new(408, "Timeout", why)
}

fn broken(error: axum::Error) -> Status {
    Status::bad_request(format!("failed to read the request body: {error}"))
}

/// The media type of a body without its parameters; JSON if there is none.
pub fn media_type(headers: &HeaderMap) -> Cow<'static, str> {
    let text = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match text.split(';').next().unwrap_or_default().trim() {
        "" | "application/json" => "application/json".into(),
        media => media.to_ascii_lowercase().into(),
    }
}

/// A body as a JSON value.
pub struct DecodedBody {
    pub value: Value,
    /// Warnings about duplicate fields, in Kubernetes' words.
    pub duplicates: Vec<String>,
}

pub fn json(bytes: &[u8]) -> StatusResult<DecodedBody> {
    let (value, duplicates) = decode::json_body(bytes, &DecodeLimits::default()).map_err(unreadable)?;
    let duplicates = duplicates.iter().map(|path| format!("duplicate field \"{path}\"")).collect();
    Ok(DecodedBody { value, duplicates })
}

pub fn yaml(bytes: &[u8]) -> StatusResult<DecodedBody> {
    let (value, duplicates) = decode::yaml(bytes, &DecodeLimits::default()).map_err(unreadable)?;
    let duplicates =
        duplicates.iter().map(|it| format!("line {}: key {:?} already set in map", it.line, it.key)).collect();
    Ok(DecodedBody { value, duplicates })
}

fn unreadable(error: decode::DecodeError) -> Status {
    match error.fault {
        DecodeErrorKind::TooLarge => Status::too_large(error.to_string()),
        _ => Status::bad_request(format!("the object provided is unrecognized (must be JSON or YAML): {error}")),
    }
}

/// Decodes an object in any supported encoding.
pub fn object(headers: &HeaderMap, bytes: &[u8]) -> StatusResult<DecodedBody> {
    match &*media_type(headers) {
        "application/json" => json(bytes),
        "application/yaml" | "application/x-yaml" | "text/yaml" => yaml(bytes),
        copepod_protobuf::MEDIA_TYPE => {
            Ok(DecodedBody { value: copepod_protobuf::decode(bytes)?, duplicates: Vec::new() })
        }
        other => Err(Status::unsupported_media_type(format!(
            "the body of the request was in an unknown format - accepted media types include: \
             application/json, application/yaml, application/vnd.kubernetes.protobuf (not {other})"
        ))),
    }
}

/// Handles duplicate fields by `how`: ignores them, returns warnings, or fails. If the body is a whole object, the
/// error also lists its unknown fields, so that the user can fix everything at once.
pub fn check_duplicate_fields(
    decoded: &DecodedBody,
    schema: Option<&Schema>,
    how: FieldValidation,
) -> StatusResult<Vec<String>> {
    match how {
        FieldValidation::Ignore => Ok(Vec::new()),
        FieldValidation::Strict if !decoded.duplicates.is_empty() => {
            let mut sentences =
                schema.map(|schema| schema.check(&decoded.value).unknown_sentences()).unwrap_or_default();
            sentences.extend(decoded.duplicates.iter().cloned());
            sentences.truncate(SENTENCES_MAX);
            Err(Status::bad_request(format!("strict decoding error: {}", sentences.join(", "))))
        }
        FieldValidation::Warn | FieldValidation::Strict => Ok(decoded.duplicates.clone()),
    }
}

/// Nobody reads more, and a hostile body could cause a million.
const SENTENCES_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};

    use super::*;

    /// A body whose 100 pieces arrive at an interval.
    fn paced(piece_bytes: usize, interval_seconds: u64) -> Body {
        Body::from_stream(stream::iter(0..100).then(move |_| async move {
            tokio::time::sleep(Duration::from_secs(interval_seconds)).await;
            Ok::<_, std::io::Error>(vec![b' '; piece_bytes])
        }))
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_may_take_any_time_while_it_keeps_arriving() {
        for (name, piece_bytes, interval_seconds, expected) in [
            ("ada", 20_000, 1, Ok(2_000_000)),
            ("ada", 20_000, 29, Ok(2_000_000)),
            ("ada", 20_000, 31, Err(408)),
            ("ada", 1, 1, Err(408)),
            (ANONYMOUS, 20_000, 1, Err(408)),
        ] {
            let user = User { name: name.into(), ..User::default() };
            let body = || paced(piece_bytes, interval_seconds);

            let usual = BodyReader::default().read(&user, &HeaderMap::new(), body()).await.map(|body| body.bytes);
            for outcome in [usual, read_large(&user, body(), 2_000_000).await] {
                let outcome = outcome.map(|bytes| bytes.len()).map_err(|status| status.code());
                assert_eq!(outcome, expected, "{name} {piece_bytes} {interval_seconds}");
            }
        }
    }
}
