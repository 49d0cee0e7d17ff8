//! Sends the events in the files to a URL, in order and at least once, as Kubernetes' webhook backend does: each POST
//! is an EventList. The position is kept in a file, so delivery resumes after an outage of either side.

use std::{
    fs,
    io::{self, BufRead, BufReader, Seek, SeekFrom},
    os::unix::fs::FileExt,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use copepod_api::error_chain;
use copepod_base::{Durability, replace_file, task};
use copepod_transport::pool::PooledClient;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use serde::{Deserialize, Serialize};

use crate::{AuditLog, AuditWebhook, files, log::WEBHOOK_GAP};

const CURSOR: &str = "webhook-cursor";

/// Below the request limits of common receivers and proxies, which begin at 1 MiB.
const BATCH_BYTES: usize = 512 << 10;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// The first event that was not delivered.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WebhookCursor {
    file: u64,
    offset: u64,
    /// The length and the checksum of the line before it. If that has moved, the file was thinned.
    #[serde(default)]
    previous: Option<(usize, u32)>,
}

impl WebhookCursor {
    fn start_of(file: u64) -> WebhookCursor {
        WebhookCursor { file, ..WebhookCursor::default() }
    }

    fn is_valid_in(self, file: &fs::File) -> io::Result<bool> {
        if self.offset > file.metadata()?.len() {
            return Ok(false);
        }
        let Some((length, checksum)) = self.previous else { return Ok(true) };
        let Some(start) = self.offset.checked_sub(length as u64) else { return Ok(false) };
        let mut line = vec![0; length];
        file.read_exact_at(&mut line, start)?;
        Ok(crc32c::crc32c(&line) == checksum)
    }
}

impl AuditWebhook {
    /// Runs until it is dropped.
    pub async fn deliver(self, log: Arc<AuditLog>) {
        let (client, path) = (PooledClient::external(self.trust.clone().config(), None), log.directory.join(CURSOR));
        let stored = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let mut cursor: WebhookCursor = stored.unwrap_or_default();
        let (mut batch_bytes, mut pause) = (BATCH_BYTES, POLL_INTERVAL);
        loop {
            let reader = log.clone();
            let read = task::blocking("audit log read", move || reader.read_batch(cursor, batch_bytes)).await;
            let (events, next) = match read.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(batch) => batch,
                Err(error) => {
                    log.note_delivery(Some(format!("cannot read the log: {error}")));
                    (Vec::new(), cursor)
                }
            };
            if !events.is_empty() {
                let sent = tokio::time::timeout(ANSWER_MAX, self.post(&client, &events)).await;
                match sent.unwrap_or_else(|_| Err(format!("no response within {} s", ANSWER_MAX.as_secs()))) {
                    Ok(status) if status.is_success() => log.note_delivery(None),
                    Ok(StatusCode::PAYLOAD_TOO_LARGE) if events.len() > 1 => {
                        batch_bytes /= 2;
                        continue;
                    }
                    // One large event must not hold back all later ones. The gap event itself is never skipped.
                    Ok(StatusCode::PAYLOAD_TOO_LARGE) if events[0].len() > 4096 => {
                        log.note_webhook_gap(&format!("the webhook refused an event of {} bytes", events[0].len()));
                        batch_bytes = BATCH_BYTES;
                    }
                    failed => {
                        log.note_delivery(Some(failed.map_or_else(|why| why, |status| format!("it answers {status}"))));
                        tokio::time::sleep(pause).await;
                        pause = RETRY_MAX.min(pause * 2);
                        continue;
                    }
                }
            }
            if std::mem::replace(&mut cursor, next) != next {
                // If this is lost, events are sent twice.
                let _ = replace_file(&path, &serde_json::to_vec(&next).unwrap_or_default(), Durability::Processes);
            }
            pause = POLL_INTERVAL;
            if events.iter().map(Vec::len).sum::<usize>() <= batch_bytes / 2 {
                tokio::time::sleep(pause).await;
            }
        }
    }

    async fn post(&self, client: &PooledClient, events: &[Vec<u8>]) -> Result<StatusCode, String> {
        let begin = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
        let body = [&begin[..], &events.join(&b',')[..], &b"]}"[..]].concat();
        let mut request = Request::post(self.url.clone()).header(header::CONTENT_TYPE, "application/json");
        if let Some(path) = &self.token_file {
            let token = fs::read(path).and_then(|bytes| Ok(copepod_api::decode_text(&bytes)?.into_owned()));
            let token = token.map_err(|error| format!("{}: {error}", path.display()))?;
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", token.trim()));
        }
        let request = request.body(Full::new(Bytes::from(body))).map_err(|error| error.to_string())?;
        Ok(client.request(request).await.map_err(|error| error_chain(&error))?.status())
    }
}

impl AuditLog {
    /// The next events, and the position after them.
    pub(crate) fn read_batch(&self, from: WebhookCursor, n_bytes: usize) -> io::Result<(Vec<Vec<u8>>, WebhookCursor)> {
        // Listed first: a file that has a successor does not grow.
        let numbers = files::numbers(&self.directory)?;
        self.note_webhook_file(from.file);
        if !numbers.contains(&from.file) {
            // What was left of the file has joined an earlier one, which is sent again.
            let earlier = numbers.iter().rfind(|number| **number < from.file);
            let Some(next) = earlier.or(numbers.first()) else { return Ok((Vec::new(), from)) };
            if from.file != 0 {
                self.note_webhook_gap(WEBHOOK_GAP);
            }
            return Ok((Vec::new(), WebhookCursor::start_of(*next)));
        }
        let file = fs::File::open(files::path(&self.directory, from.file))?;
        // A file that was thinned, or cut short by a power failure, is sent again.
        let start = if from.is_valid_in(&file)? { from } else { WebhookCursor::start_of(from.file) };
        let mut file = BufReader::new(file);
        file.seek(SeekFrom::Start(start.offset))?;
        let mut events = Vec::new();
        let mut next = start;
        while next.offset - start.offset <= n_bytes as u64 {
            let mut line = Vec::new();
            file.read_until(b'\n', &mut line)?;
            if !line.ends_with(b"\n") {
                let later = numbers.iter().find(|number| **number > from.file);
                return Ok((events, later.map_or(next, |file| WebhookCursor::start_of(*file))));
            }
            next.offset += line.len() as u64;
            next.previous = Some((line.len(), crc32c::crc32c(&line)));
            if serde_json::from_slice::<serde::de::IgnoredAny>(&line).is_ok() {
                events.push(line);
            }
        }
        Ok((events, next))
    }
}
