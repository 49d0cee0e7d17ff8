//! A line of JSON for each request of routes that want one, for log collectors. `request_log.rs` is what `copepod logs` shows.
//!
//! The files are opened before the gateway gives up its rights, and it cannot make others. So a file that is full is copied into the
//! one for former lines, and emptied.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    net::IpAddr,
    os::unix::fs::OpenOptionsExt,
    path::Path,
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::Duration,
};

use copepod_base::task;
use serde::Serialize;

use crate::metrics::GatewayMetrics;

/// There may be two files of this size.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// So many lines may wait for the disk; more are counted and left out, as no request waits for one.
const LINES_MAX: usize = 16 * 1024;

/// Lines are written together.
const WRITE_BYTES: usize = 64 * 1024;

#[derive(Clone, Debug)]
pub struct AccessLog {
    lines: SyncSender<Vec<u8>>,
    metrics: Arc<GatewayMetrics>,
}

/// What is known of a request before its answer.
#[derive(Debug, Serialize)]
pub struct LogEntry {
    pub time: String,
    pub client: IpAddr,
    pub method: String,
    pub host: String,
    pub path: String,
    pub protocol: String,
    pub user_agent: String,
    pub referer: String,
    pub trace: String,
    pub route: String,
    pub backend: String,
    pub pod: String,
    /// Why the gateway refused or failed the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(skip)]
    pub to: AccessLog,
}

#[derive(Serialize)]
struct LogLine<'a> {
    #[serde(flatten)]
    entry: &'a LogEntry,
    status: u16,
    milliseconds: f64,
    received_bytes: u64,
    sent_bytes: u64,
}

impl LogEntry {
    pub fn write(&self, status: u16, took: Duration, received_bytes: u64, sent_bytes: u64) {
        let milliseconds = (took.as_secs_f64() * 1e6).round() / 1e3;
        let line = LogLine { entry: self, status, milliseconds, received_bytes, sent_bytes };
        let Ok(mut line) = serde_json::to_vec(&line) else { return };
        line.push(b'\n');
        if self.to.lines.try_send(line).is_err() {
            self.to.metrics.n_lost_log_lines.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The files of a log, which are open for as long as the gateway runs.
#[derive(Debug)]
pub struct LogFiles {
    current: File,
    former: File,
}

impl LogFiles {
    /// Opens `path`, and beside it the file for former lines with `.1` at its end.
    pub fn open(path: &Path) -> io::Result<LogFiles> {
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        let mut options = OpenOptions::new();
        // Addresses of clients are not for everybody on the machine.
        options.read(true).create(true).mode(0o640);
        let current = options.clone().append(true).open(path)?;
        let mut name = path.as_os_str().to_owned();
        name.push(".1");
        Ok(LogFiles { current, former: options.write(true).truncate(false).open(name)? })
    }

    /// Writes in a thread of its own, as disks may take long.
    pub fn start(self, metrics: Arc<GatewayMetrics>) -> io::Result<AccessLog> {
        let (lines, receiver) = sync_channel(LINES_MAX);
        task::essential_thread("access-log", move || self.write_all(&receiver))?;
        Ok(AccessLog { lines, metrics })
    }

    fn write_all(mut self, lines: &Receiver<Vec<u8>>) {
        while let Ok(mut text) = lines.recv() {
            while text.len() < WRITE_BYTES
                && let Ok(line) = lines.try_recv()
            {
                text.extend(line);
            }
            if let Err(error) = self.write(&text, FILE_BYTES_MAX) {
                tracing::warn!(%error, "failed to write the access log");
            }
        }
    }

    fn write(&mut self, text: &[u8], n_bytes_max: u64) -> io::Result<()> {
        if self.current.metadata()?.len() + text.len() as u64 > n_bytes_max {
            self.former.set_len(0)?;
            self.former.seek(SeekFrom::Start(0))?;
            self.current.seek(SeekFrom::Start(0))?;
            io::copy(&mut Read::by_ref(&mut self.current).take(n_bytes_max), &mut self.former)?;
            self.current.set_len(0)?;
        }
        self.current.write_all(text)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_full_file_becomes_the_former_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("logs/gateway.log");
        let mut files = LogFiles::open(&path).unwrap();
        for line in ["one\n", "two\n", "three\n", "four\n", "five\n"] {
            files.write(line.as_bytes(), 10).unwrap();
        }
        let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
        assert_eq!(
            (read("logs/gateway.log").as_str(), read("logs/gateway.log.1").as_str()),
            ("four\nfive\n", "three\n")
        );
        // Another gateway goes on with both.
        LogFiles::open(&path).unwrap().write(b"six\n", 100).unwrap();
        assert_eq!(read("logs/gateway.log"), "four\nfive\nsix\n");
    }
}
