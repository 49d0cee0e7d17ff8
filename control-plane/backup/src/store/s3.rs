//! The files of a repository as objects of an S3-compatible store, addressed by path (`ENDPOINT/BUCKET/KEY`).

use std::{io, ops::Range, time::Duration};

use bytes::Bytes;
use copepod_api::{Timestamp, percent_encoding::encode};
use copepod_archive::{about, malformed};
use copepod_transport::pool::{self, PooledClient};
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::HttpsConnectorBuilder;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::{BackupStore, FILE_BYTES_MAX, signature};

/// The pauses before a request is made again that the store could not serve. Together they bridge a restart of it.
const RETRY_PAUSES_MS: [u64; 6] = [50, 250, 1000, 2000, 4000, 8000];

const CONNECT_MAX: Duration = Duration::from_secs(10);

/// A pack takes this long at half a megabit a second.
const REQUEST_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct S3Settings {
    /// `https://HOST[:PORT]`.
    pub endpoint: String,
    pub region: String,
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: Option<String>,
    /// Who certifies the endpoint, as PEM. Without it, those that the machine trusts.
    pub authority_pem: Option<String>,
}

pub struct S3Store {
    settings: S3Settings,
    host: String,
    bucket: String,
    /// Empty, or ends with a slash.
    prefix: String,
    client: PooledClient,
    runtime: Handle,
}

struct S3Call<'a> {
    method: &'a str,
    /// A file of the repository; the bucket itself if there is none.
    name: Option<&'a str>,
    query: &'a str,
    range: Option<Range<u64>>,
    body: Bytes,
}

impl<'a> S3Call<'a> {
    fn about(method: &'a str, name: &'a str) -> S3Call<'a> {
        S3Call { method, name: Some(name), query: "", range: None, body: Bytes::new() }
    }
}

impl S3Store {
    /// `location` is `BUCKET` or `BUCKET/PREFIX`. `runtime` carries the requests.
    pub fn new(
        location: &str,
        mut settings: S3Settings,
        tls: rustls::ClientConfig,
        runtime: Handle,
    ) -> io::Result<S3Store> {
        settings.endpoint.truncate(settings.endpoint.trim_end_matches('/').len());
        let uri = settings.endpoint.parse::<Uri>().ok();
        let uri = uri.filter(|uri| {
            matches!(uri.scheme_str(), Some("http" | "https")) && uri.path_and_query().is_none_or(|it| it == "/")
        });
        let host = uri.and_then(|uri| Some(uri.authority()?.to_string())).filter(|host| !host.contains('@'));
        let host = host
            .ok_or_else(|| malformed(format!("the endpoint {:?} is not like https://HOST:PORT", settings.endpoint)))?;
        let mut parts = location.split('/').filter(|part| !part.is_empty());
        let bucket = parts.next().ok_or_else(|| malformed("no bucket is named: write s3://BUCKET/PREFIX"))?.to_owned();
        let prefix = parts.map(|part| format!("{part}/")).collect();
        let tcp = pool::direct(Some(CONNECT_MAX));
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(tcp);
        let client = PooledClient::new(connector);
        Ok(S3Store { settings, host, bucket, prefix, client, runtime })
    }

    fn call(&self, call: S3Call<'_>) -> io::Result<Bytes> {
        let (hash, mut pauses) = (signature::sha256(&call.body), RETRY_PAUSES_MS.iter());
        let answer = loop {
            let answer = self.runtime.block_on(self.exchange(self.request(&call, &hash)?));
            let is_passing = |status: StatusCode| status.is_server_error() || [408, 429].contains(&status.as_u16());
            match pauses.next() {
                Some(pause) if answer.as_ref().map_or(true, |(status, _)| is_passing(*status)) => {
                    std::thread::sleep(Duration::from_millis(*pause));
                }
                _ => break answer,
            }
        };
        let place = format!("s3://{}/{}{}", self.bucket, self.prefix, call.name.unwrap_or_default());
        let body = answer.and_then(|(status, body)| match status {
            // Some stores answer a range with 200, and some then send the whole object.
            StatusCode::OK if let Some(range) = call.range.clone().filter(|range| body.len() as u64 >= range.end) => {
                Ok(body.slice(range.start as usize..range.end as usize))
            }
            _ if status.is_success() => Ok(body),
            _ => Err(refusal(status, &String::from_utf8_lossy(&body))),
        });
        body.map_err(about(format!("{place} at {}", self.settings.endpoint)))
    }

    fn request(&self, call: &S3Call<'_>, hash: &str) -> io::Result<Request<Full<Bytes>>> {
        let key = call.name.map(|name| format!("/{}{name}", self.prefix)).unwrap_or_default();
        let path = format!("/{}{key}", self.bucket).split('/').map(encode).collect::<Vec<_>>().join("/");
        let mut headers = vec![("host", self.host.clone())];
        headers.extend(call.range.as_ref().map(|range| ("range", format!("bytes={}-{}", range.start, range.end - 1))));
        headers.push(("x-amz-content-sha256", hash.to_owned()));
        headers.push(("x-amz-date", Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string()));
        headers.extend(self.settings.session_token.clone().map(|token| ("x-amz-security-token", token)));
        headers.push((
            "authorization",
            signature::authorization(&self.settings, (call.method, &path, call.query), &headers),
        ));
        let mark = if call.query.is_empty() { "" } else { "?" };
        let request =
            Request::builder().method(call.method).uri(format!("{}{path}{mark}{}", self.settings.endpoint, call.query));
        let request = headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        request
            .body(Full::new(call.body.clone()))
            .map_err(|error| malformed(format!("no request to S3 can be made: {error}")))
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> io::Result<(StatusCode, Bytes)> {
        let exchange = async {
            let answer = self.client.request(request).await.map_err(|error| {
                let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |&error| error.source());
                io::Error::other(causes.last().map(ToString::to_string).unwrap_or_default())
            })?;
            let status = answer.status();
            let body = Limited::new(answer.into_body(), FILE_BYTES_MAX as usize).collect().await;
            Ok((status, body.map_err(io::Error::other)?.to_bytes()))
        };
        tokio::time::timeout(REQUEST_MAX, exchange).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl BackupStore for S3Store {
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.call(S3Call { body: bytes.into(), ..S3Call::about("PUT", name) }).map(drop)
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        if range.as_ref().is_some_and(Range::is_empty) {
            return Ok(Vec::new());
        }
        self.call(S3Call { range, ..S3Call::about("GET", name) }).map(Vec::from)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let (prefix, mut found, mut token) = (format!("{}{folder}/", self.prefix), Vec::new(), String::new());
        loop {
            let from = if token.is_empty() { String::new() } else { format!("continuation-token={}&", encode(&token)) };
            let query = format!("{from}list-type=2&prefix={}", encode(&prefix));
            let page = self.call(S3Call { name: None, query: &query, ..S3Call::about("GET", "") })?;
            // Packs that no listed backup needs are removed, so a list that may be incomplete must not pass.
            let (page, unreadable) = (String::from_utf8_lossy(&page), || malformed("the store's list cannot be read"));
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

    fn delete(&self, name: &str) -> io::Result<()> {
        match self.call(S3Call::about("DELETE", name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            deleted => deleted.map(drop),
        }
    }
}

fn refusal(status: StatusCode, body: &str) -> io::Error {
    let [code, message] = ["Code", "Message"].map(|name| element(body, name).unwrap_or_default());
    let is_missing = status == StatusCode::NOT_FOUND && code != "NoSuchBucket";
    let said: String = format!("{code} {message}").chars().filter(|letter| !letter.is_control()).take(300).collect();
    let kind = if is_missing { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
    io::Error::new(kind, format!("the store answers {status}: {}", said.trim()))
}

/// The text of the first element of that name. S3's answers nest no element in one of its own name.
fn element(xml: &str, name: &str) -> Option<String> {
    let text = xml.split_once(&format!("<{name}>"))?.1.split_once(&format!("</{name}>"))?.0;
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&amp;", "&"),
    ];
    Some(entities.iter().fold(text.to_owned(), |text, (entity, letter)| text.replace(entity, letter)))
}
