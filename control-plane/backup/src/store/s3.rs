//! The files of a repository as objects of an S3-compatible store.

mod address;
mod errors;
mod exchange;
mod retries;
mod versions;

use std::{
    io,
    ops::Range,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Instant,
};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use copepod_api::{Timestamp, backups::S3Settings, percent_encoding::encode, time::SignedDuration};
use copepod_archive::{about, malformed};
use copepod_base::lock;
use copepod_transport::{pool::PooledClient, tls::ServerTrust};
use http::{Request, Response, StatusCode};
use ring::digest::{SHA256, digest};
use tokio::runtime::Handle;

use self::{
    address::{BucketAddress, S3Url},
    errors::{S3Rejection, S3Remedy, element},
    exchange::{OUTAGE_MIN, exchange},
    retries::S3RetryPolicy,
};
use super::{BackupStore, RetryObserver, is_protected, signature};
use crate::hex;

/// Redirects, and changes of clock, region or checksum, for one request.
const CORRECTIONS_MAX: u32 = 8;

pub struct S3Store {
    settings: S3Settings,
    address: BucketAddress,
    client: PooledClient,
    runtime: Handle,
    corrections: Mutex<S3Corrections>,
    is_versioned: AtomicBool,
    /// Whether a request has succeeded. It is reset when one gives up, so that cleaning up does not wait all over again.
    has_responded: AtomicBool,
    n_outages: AtomicUsize,
    observer: OnceLock<RetryObserver>,
}

/// What the store's responses have changed about all further requests.
#[derive(Clone)]
struct S3Corrections {
    /// The store's clock minus this machine's.
    skew: SignedDuration,
    region: String,
    sends_checksum: bool,
}

struct S3Call<'a> {
    method: &'a str,
    /// A file of the repository; the bucket itself if there is none.
    name: Option<&'a str>,
    query: &'a str,
    range: Option<Range<u64>>,
    if_absent: bool,
    body: Bytes,
}

impl<'a> S3Call<'a> {
    fn about(method: &'a str, name: &'a str) -> S3Call<'a> {
        S3Call { method, name: Some(name), query: "", range: None, if_absent: false, body: Bytes::new() }
    }
}

impl S3Store {
    /// `location` is `BUCKET` or `BUCKET/PREFIX`. `runtime` carries the requests.
    pub fn new(location: &str, settings: S3Settings, runtime: Handle) -> io::Result<S3Store> {
        let address = BucketAddress::new(&settings.endpoint, location, settings.addressing_style)?;
        let trust = ServerTrust::bundle_or_system(settings.authority_pem.as_deref()).map_err(io::Error::other)?;
        let corrections =
            S3Corrections { skew: SignedDuration::ZERO, region: settings.region.clone(), sends_checksum: true };
        let (client, corrections) = (PooledClient::external(trust.config(), None), Mutex::new(corrections));
        Ok(S3Store {
            settings,
            address,
            client,
            runtime,
            corrections,
            is_versioned: AtomicBool::new(false),
            has_responded: AtomicBool::new(false),
            n_outages: AtomicUsize::new(0),
            observer: OnceLock::new(),
        })
    }

    fn call(&self, call: &S3Call<'_>) -> io::Result<Response<Bytes>> {
        let BucketAddress { bucket, prefix, .. } = &self.address;
        let (name, endpoint) = (call.name.unwrap_or_default(), &self.settings.endpoint);
        let response = self.call_until_done(call).map_err(|error| {
            // A request for the bucket names no object, so the store has taken the bucket's name for a key.
            if call.name.is_none() && error.kind() == io::ErrorKind::NotFound {
                let advice = "if --s3-endpoint contains the bucket's name, remove the name from it";
                return io::Error::new(error.kind(), format!("{error}; {advice}"));
            }
            error
        });

        response.map_err(about(format!("{} s3://{bucket}/{prefix}{name} at {endpoint}", call.method)))
    }

    fn call_until_done(&self, call: &S3Call<'_>) -> io::Result<Response<Bytes>> {
        let (hash, mut url) = (digest(&SHA256, &call.body), self.address.url(call.name, call.query));
        let has_responded = self.has_responded.load(Ordering::Relaxed);
        let policy = S3RetryPolicy { has_responded, max_attempts: self.settings.max_attempts };
        let mut first_failure = None;
        let mut n_failures = 0;
        let mut n_corrections = 0;
        loop {
            let used = lock(&self.corrections).clone();
            let request = self.request(call, &url, hash.as_ref(), &used)?;
            let response = self.runtime.block_on(exchange(&self.client, request, policy.idle_max(), &self.n_outages));
            let (remedy, error) = match response {
                Err(error) => (S3Remedy::Retry, error),
                Ok(response) => match S3Rejection::of(&response, call.method == "GET" && call.name.is_some()) {
                    Some(rejection) => (rejection.remedy(&used.region, call.if_absent), rejection.error()),
                    None => {
                        self.has_responded.store(true, Ordering::Relaxed);
                        return Ok(response);
                    }
                },
            };
            n_corrections += u32::from(remedy != S3Remedy::Retry);
            match remedy {
                _ if n_corrections > CORRECTIONS_MAX => return Err(error),
                S3Remedy::Retry => {
                    n_failures += 1;
                    self.back_off(policy, n_failures, *first_failure.get_or_insert_with(Instant::now), error)?;
                }
                S3Remedy::UseTime(time) => lock(&self.corrections).skew = time.duration_since(Timestamp::now()),
                S3Remedy::UseRegion(region) => lock(&self.corrections).region = region,
                S3Remedy::Follow(location) => url = url.redirected(&location).ok_or(error)?,
                S3Remedy::OmitChecksum if used.sends_checksum && call.method == "PUT" => {
                    lock(&self.corrections).sends_checksum = false;
                }
                S3Remedy::OmitChecksum | S3Remedy::GiveUp => return Err(error),
            }
        }
    }

    /// Sleeps until the next attempt, or returns the error if there is none.
    fn back_off(
        &self,
        policy: S3RetryPolicy,
        n_failures: u32,
        first_failure: Instant,
        error: io::Error,
    ) -> io::Result<()> {
        let elapsed = first_failure.elapsed();
        let mut delay = policy.delay(n_failures, elapsed, rand::random());
        if delay.is_some() && elapsed >= OUTAGE_MIN {
            self.n_outages.fetch_add(1, Ordering::Relaxed);
            if self.observer.get().is_some_and(|observer| !observer(&error)) {
                delay = None;
            }
        }

        let Some(delay) = delay else {
            self.has_responded.store(false, Ordering::Relaxed);
            return Err(io::Error::new(error.kind(), format!("{error} (retried for {} s)", elapsed.as_secs())));
        };
        std::thread::sleep(delay);
        Ok(())
    }

    fn request(&self, call: &S3Call<'_>, url: &S3Url, hash: &[u8], used: &S3Corrections) -> io::Result<Request<Bytes>> {
        let now = Timestamp::now().checked_add(used.skew).map_err(io::Error::other)?;
        let mut headers = vec![
            ("host", url.host.clone()),
            ("x-amz-content-sha256", hex(hash)),
            ("x-amz-date", now.strftime("%Y%m%dT%H%M%SZ").to_string()),
        ];
        headers.extend(call.range.as_ref().map(|range| ("range", format!("bytes={}-{}", range.start, range.end - 1))));
        headers.extend(call.if_absent.then(|| ("if-none-match", "*".to_owned())));
        headers.extend(self.settings.session_token.clone().map(|token| ("x-amz-security-token", token)));
        // A bucket with Object Lock accepts no upload without a checksum.
        if call.method == "PUT" && used.sends_checksum {
            headers.push(("x-amz-checksum-sha256", BASE64.encode(hash)));
            headers.push(("x-amz-sdk-checksum-algorithm", "SHA256".to_owned()));
        }
        headers.sort_unstable();
        let target = (call.method, url.path.as_str(), url.query.as_str());
        headers.push(("authorization", signature::authorization(&self.settings, &used.region, target, &headers)));
        let request = Request::builder().method(call.method).uri(url.text());
        let request = headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        request.body(call.body.clone()).map_err(|error| malformed(format!("invalid S3 credentials or region: {error}")))
    }
}

impl BackupStore for S3Store {
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        let call = S3Call { body: bytes.into(), ..S3Call::about("PUT", name) };
        match self.call(&call) {
            // If only the response to an earlier attempt was lost, a locked bucket refuses the repetition.
            Err(error) if is_protected(&error) && self.get(name, None).is_ok_and(|found| found == call.body) => Ok(()),
            stored => stored.map(drop),
        }
    }

    fn put_if_absent(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        // Some stores ignore the condition, and some reject it. For those, looking first is all that can be done.
        match self.get(name, None) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => (),
            found => return found.map(drop),
        }
        match self.call(&S3Call { body: bytes.clone().into(), if_absent: true, ..S3Call::about("PUT", name) }) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            // A locked bucket checks its lock before the condition.
            Err(error) if is_protected(&error) && self.get(name, None).is_ok() => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => self.put(name, bytes),
            created => created.map(drop),
        }
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        if range.as_ref().is_some_and(Range::is_empty) {
            return Ok(Vec::new());
        }
        let (head, body) = match self.call(&S3Call { range: range.clone(), ..S3Call::about("GET", name) }) {
            // The range begins beyond the end of a truncated object.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(Vec::new()),
            response => response?.into_parts(),
        };
        // Some stores answer a range with 200, and some then send the whole object.
        Ok(match range.filter(|range| head.status == StatusCode::OK && body.len() as u64 >= range.end) {
            Some(range) => body[range.start as usize..range.end as usize].to_vec(),
            None => body.into(),
        })
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let (prefix, mut found, mut token) = (format!("{}{folder}/", self.address.prefix), Vec::new(), String::new());
        loop {
            let from = if token.is_empty() { String::new() } else { format!("continuation-token={}&", encode(&token)) };
            let query = format!("{from}list-type=2&prefix={}", encode(&prefix));
            let page = self.call(&S3Call { name: None, query: &query, ..S3Call::about("GET", "") })?.into_body();
            // Packs that no listed backup needs are removed, so a list that may be incomplete must not pass.
            let (page, unreadable) = (String::from_utf8_lossy(&page), || malformed("invalid object listing from S3"));
            for object in page.split("<Contents>").skip(1) {
                let name = element(object, "Key").and_then(|key| Some(key.strip_prefix(&prefix)?.to_owned()));
                found
                    .push(name.zip(element(object, "Size").and_then(|size| size.parse().ok())).ok_or_else(unreadable)?);
            }
            match (element(&page, "IsTruncated").as_deref(), element(&page, "NextContinuationToken")) {
                (Some("false"), _) => return Ok(found),
                (Some("true"), Some(next)) if next != token => token = next,
                _ => return Err(unreadable()),
            }
        }
    }

    /// Without a version id, which Object Lock permits: the store adds a delete marker and keeps the locked version.
    fn delete(&self, name: &str) -> io::Result<()> {
        match self.call(&S3Call::about("DELETE", name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            deleted => {
                let is_marker = deleted?.headers().get("x-amz-delete-marker").is_some_and(|value| value == "true");
                self.is_versioned.fetch_or(is_marker, Ordering::Relaxed);
                Ok(())
            }
        }
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn is_versioned(&self) -> bool {
        self.is_versioned.load(Ordering::Relaxed)
    }

    fn undelete(&self, start: &str) -> io::Result<usize> {
        self.remove_delete_markers(start)
    }

    fn watch_retries(&self, observer: RetryObserver) {
        let _ = self.observer.set(observer);
    }

    fn n_outages(&self) -> usize {
        self.n_outages.load(Ordering::Relaxed)
    }
}
