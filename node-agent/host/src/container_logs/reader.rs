//! Reads container logs in the CRI format: one record a line, `time stream F text`.
//!
//! The log of a run is `<attempt>.log`. The runtime rotates it to `<attempt>.log.<time>` when it is too long, and the
//! reader joins the files again. A line that is longer than the runtime's buffer is split into records: all have the
//! tag `P`, and the last has `F`. If a stream ends without an end of line, its last record has the tag `P`, too.

use std::{
    collections::VecDeque,
    fs,
    io::{self, BufRead, BufReader, Seek, SeekFrom},
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_api::Timestamp;
use copepod_base::entries_if_exists;
use copepod_proto::nodes::LogRequest;

/// How many lines of the log `FallbackToLogsOnError` copies to the pod's status.
pub const LAST_LINES: usize = 80;

/// …and at most how many bytes are read for that. The caller truncates them after it has masked secret values.
const LAST_BYTES: usize = 64 << 10;

/// The interval for following a log. People cannot read faster than that.
pub const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);

/// A longer record is cut. The runtime's records have at most 16 KiB, so something else has written the file.
pub(super) const RECORD_MAX_BYTES: u64 = 1 << 20;

/// How much is read at once, so that a long log neither fills memory nor blocks other pods.
const BATCH_BYTES: usize = 64 << 10;

/// Reads the log of one run.
pub struct LogReader {
    path: PathBuf,
    /// The files to read: rotated ones, the oldest first, and then the log itself.
    parts: VecDeque<PathBuf>,
    current: Option<BufReader<fs::File>>,
    timestamps: bool,
    since: Option<Timestamp>,
    left_bytes: Option<u64>,
    /// The next record begins a line, so it may get a timestamp.
    at_line_start: bool,
    /// A record that was not complete yet when it was read.
    unfinished: Vec<u8>,
}

pub(super) struct CriRecord<'a> {
    pub(super) at: &'a str,
    pub(super) is_stderr: bool,
    pub(super) whole: bool,
    pub(super) text: &'a [u8],
}

impl LogReader {
    /// Opens a log at the position that the request asks for.
    pub fn open(path: &Path, request: &LogRequest, now: Timestamp) -> io::Result<LogReader> {
        let mut parts: VecDeque<PathBuf> = rotated(path)?.into();
        parts.push_back(path.to_path_buf());
        let since = match (&request.since_time, request.since_seconds) {
            (Some(text), _) => text.parse::<Timestamp>().ok(),
            (None, Some(seconds)) => now.checked_sub(copepod_api::time::SignedDuration::from_secs(seconds)).ok(),
            (None, None) => None,
        };
        let mut reader = LogReader {
            path: path.to_path_buf(),
            parts,
            current: None,
            timestamps: request.timestamps,
            since,
            left_bytes: request.limit_bytes.and_then(|bytes| u64::try_from(bytes).ok()),
            at_line_start: true,
            unfinished: Vec::new(),
        };
        if let Some(lines) = request.tail_lines {
            reader.skip_to_last(usize::try_from(lines).unwrap_or(0))?;
        }
        Ok(reader)
    }

    /// Moves to the beginning of the last `lines` lines.
    fn skip_to_last(&mut self, lines: usize) -> io::Result<()> {
        let mut begins: VecDeque<(usize, u64)> = VecDeque::new();
        let mut fresh = true;
        for (index, part) in self.parts.iter().enumerate() {
            let Ok(file) = fs::File::open(part) else { continue };
            let mut file = BufReader::new(file);
            let mut offset = 0;
            let mut line = Vec::new();
            loop {
                line.clear();
                let n_bytes = file.read_until(b'\n', &mut line)?;
                if n_bytes == 0 {
                    break;
                }
                if fresh {
                    begins.push_back((index, offset));
                    if begins.len() > lines {
                        begins.pop_front();
                    }
                }
                fresh = parse(&line).is_none_or(|record| record.whole);
                offset += n_bytes as u64;
            }
        }
        match begins.front() {
            Some((index, offset)) => {
                self.parts.drain(..*index);
                let Some(part) = self.parts.pop_front() else { return Ok(()) };
                let mut file = fs::File::open(part)?;
                file.seek(SeekFrom::Start(*offset))?;
                self.current = Some(BufReader::new(file));
            }
            None => {
                // With zero lines, only what comes from now on is read.
                let Some(last) = self.parts.pop_back() else { return Ok(()) };
                self.parts.clear();
                if let Ok(mut file) = fs::File::open(last) {
                    file.seek(SeekFrom::End(0))?;
                    self.current = Some(BufReader::new(file));
                }
            }
        }
        Ok(())
    }

    /// The next part of the output; empty at the current end of the log.
    pub fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        while out.len() < BATCH_BYTES && self.left_bytes != Some(0) {
            if self.current.is_none() {
                let Some(part) = self.parts.pop_front() else { break };
                match fs::File::open(&part) {
                    Ok(file) => self.current = Some(BufReader::new(file)),
                    // The file is created with the first output.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        if self.parts.is_empty() {
                            self.parts.push_back(part);
                        }
                        break;
                    }
                    Err(error) => return Err(error),
                }
            }
            let Some(file) = &mut self.current else { break };
            let mut line = std::mem::take(&mut self.unfinished);
            let n_bytes = io::Read::take(&mut *file, RECORD_MAX_BYTES).read_until(b'\n', &mut line)?;
            if n_bytes == 0 || (!line.ends_with(b"\n") && line.len() < RECORD_MAX_BYTES as usize) {
                self.unfinished = line;
                if !self.next_part()? {
                    break;
                }
                continue;
            }
            self.show(&line, &mut out);
        }
        Ok(out)
    }

    /// At the end of a file: continues with the next one. The log may have been rotated several times meanwhile.
    fn next_part(&mut self) -> io::Result<bool> {
        use std::os::unix::fs::MetadataExt;
        let Some(file) = &mut self.current else { return Ok(false) };
        let inode = file.get_ref().metadata()?.ino();
        let is_replaced = fs::metadata(&self.path).is_ok_and(|now| now.ino() != inode && now.len() > 0);
        if !is_replaced && self.parts.is_empty() {
            return Ok(false);
        }
        // Otherwise more was written between the last read and the rotation.
        if file.fill_buf()?.is_empty() {
            let mut parts = rotated(&self.path)?;
            let read = parts.iter().position(|part| fs::metadata(part).is_ok_and(|it| it.ino() == inode));
            // A file that is gone was the oldest.
            self.parts = parts.split_off(read.map_or(0, |place| place + 1)).into();
            self.parts.push_back(self.path.clone());
            self.current = None;
            self.unfinished.clear();
        }
        Ok(true)
    }

    /// Whether the requested limit is reached, so that nothing more will be returned.
    pub fn is_exhausted(&self) -> bool {
        self.left_bytes == Some(0)
    }

    fn show(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let Some(record) = parse(line) else { return };
        if let (Some(since), Ok(at)) = (self.since, record.at.parse::<Timestamp>())
            && at < since
        {
            return;
        }
        let from = out.len();
        if self.timestamps && self.at_line_start {
            out.extend_from_slice(record.at.as_bytes());
            out.push(b' ');
        }
        out.extend_from_slice(record.text);
        if record.whole {
            out.push(b'\n');
        }
        self.at_line_start = record.whole;
        if let Some(left) = &mut self.left_bytes {
            let added = (out.len() - from) as u64;
            if added > *left {
                out.truncate(from + *left as usize);
            }
            *left = left.saturating_sub(added);
        }
    }
}

/// `2026-11-23T11:02:41.000000123Z stdout F text`
pub(super) fn parse(line: &[u8]) -> Option<CriRecord<'_>> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let mut words = line.splitn(4, |byte| *byte == b' ');
    let at = std::str::from_utf8(words.next()?).ok()?;
    let is_stderr = words.next()? == b"stderr";
    let tags = words.next()?;
    Some(CriRecord { at, is_stderr, whole: !tags.starts_with(b"P"), text: words.next().unwrap_or_default() })
}

/// The rotated files of a log, the oldest first: their names end in times.
pub(super) fn rotated(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    for entry in entries_if_exists(dir)? {
        let other = entry?.file_name().to_string_lossy().into_owned();
        if other.strip_prefix(name).is_some_and(|rest| rest.starts_with('.') && !rest.ends_with(".gz")) {
            found.push(dir.join(other));
        }
    }
    found.sort();
    Ok(found)
}

/// The last lines of a log, as text.
pub fn tail(path: &Path, lines: usize) -> String {
    let asked = LogRequest { tail_lines: Some(lines as i64), ..LogRequest::default() };
    let Ok(mut reader) = LogReader::open(path, &asked, Timestamp::UNIX_EPOCH) else { return String::new() };
    let mut all = Vec::new();
    while let Ok(part) = reader.read() {
        if part.is_empty() {
            break;
        }
        all.extend(part);
        let excess = all.len().saturating_sub(LAST_BYTES);
        all.drain(..excess);
    }
    String::from_utf8_lossy(&all).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const LOG: &str = "2026-01-01T00:00:01Z stdout F one\n\
                       2026-01-01T00:00:02Z stderr P tw\n\
                       2026-01-01T00:00:02Z stderr F o\n\
                       2026-01-01T00:00:03Z stdout F three\n";

    fn read(asked: &LogRequest) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        fs::write(dir.path().join("0.log.20260101-000000"), "2026-01-01T00:00:00Z stdout F zero\n").unwrap();
        fs::write(&path, LOG).unwrap();
        let now = "2026-01-01T00:00:04Z".parse().unwrap();
        String::from_utf8(LogReader::open(&path, asked, now).unwrap().read().unwrap()).unwrap()
    }

    #[test]
    fn what_is_asked_for_is_shown() {
        let none = LogRequest::default();
        let cases = [
            (none.clone(), "zero\none\ntwo\nthree\n"),
            (LogRequest { tail_lines: Some(2), ..none.clone() }, "two\nthree\n"),
            (LogRequest { tail_lines: Some(9), ..none.clone() }, "zero\none\ntwo\nthree\n"),
            (LogRequest { tail_lines: Some(0), ..none.clone() }, ""),
            (LogRequest { since_seconds: Some(2), ..none.clone() }, "two\nthree\n"),
            (LogRequest { since_time: Some("2026-01-01T00:00:03Z".into()), ..none.clone() }, "three\n"),
            (LogRequest { limit_bytes: Some(7), ..none.clone() }, "zero\non"),
            (
                LogRequest { timestamps: true, tail_lines: Some(2), ..none },
                "2026-01-01T00:00:02Z two\n2026-01-01T00:00:03Z three\n",
            ),
        ];
        for (asked, expected) in cases {
            assert_eq!(read(&asked), expected, "{asked:?}");
        }
    }

    #[test]
    fn a_log_is_followed_through_half_lines_and_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let mut reader = LogReader::open(&path, &LogRequest::default(), Timestamp::UNIX_EPOCH).unwrap();
        assert!(reader.read().unwrap().is_empty(), "not written yet");
        let mut file = fs::File::create(&path).unwrap();
        file.write_all(b"2026-01-01T00:00:01Z stdout F a\n2026-01-01T00:").unwrap();
        assert_eq!(reader.read().unwrap(), b"a\n");
        file.write_all(b"00:02Z stdout F b\n").unwrap();
        assert_eq!(reader.read().unwrap(), b"b\n");
        fs::rename(&path, dir.path().join("0.log.1")).unwrap();
        fs::write(&path, "2026-01-01T00:00:03Z stdout F c\n").unwrap();
        assert_eq!(reader.read().unwrap(), b"c\n");
        for (aside, text) in [("0.log.2", "d"), ("0.log.3", "e")] {
            fs::rename(&path, dir.path().join(aside)).unwrap();
            fs::write(&path, format!("2026-01-01T00:00:04Z stdout F {text}\n")).unwrap();
        }
        assert_eq!(reader.read().unwrap(), b"d\ne\n", "rotated twice between two reads");
        assert!(reader.read().unwrap().is_empty());
    }

    #[test]
    fn the_end_of_a_log_is_short() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let text: String =
            (0..500).map(|n| format!("2026-01-01T00:00:01Z stdout F line {n} {}\n", "x".repeat(900))).collect();
        fs::write(&path, text).unwrap();
        let said = tail(&path, LAST_LINES);
        assert!(said.len() <= LAST_BYTES && said.contains("line 499"));
        assert_eq!(tail(&path, 2).lines().count(), 2);
        assert_eq!(tail(&dir.path().join("none"), 2), "");
    }
}
