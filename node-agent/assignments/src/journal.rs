//! The journal: a key-value store in one file that survives a restart of the agent.
//!
//! The agent stores a few small values for each pod that starts. With a file for each, this would be a large part of
//! the work for a pod; here it is one write at the end of a file. Replaced values stay in the file until they take more
//! room than the current ones, and then the file is rewritten.
//!
//! ```text
//! record = length of the body, its CRC-32C, body      numbers have four bytes, the lowest first
//! body   = one or more of: length of the key, length of the value (or GONE), key, value
//! ```
//! A record is valid as a whole or not at all, and everything after a damaged one is ignored. So the file always has
//! the state of some moment, and its revision is never newer than its objects.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Mutex,
};

use copepod_base::{Durability, lock, replace_file};

const HEAD_BYTES: usize = 8;

/// In place of a value's length: the key was deleted.
const GONE: u32 = u32::MAX;

/// The size that the file may have beyond twice the current values. Dozens of pods can come and go before it is
/// rewritten, for which the agent has to wait for the disk.
const SLACK_BYTES: u64 = 256 << 10;

pub struct Journal(Mutex<Inner>);

/// The file is only open during an access: benchmarks run thousands of agents in one process, which has too few
/// descriptors for all.
struct Inner {
    path: PathBuf,
    /// The offset of the next record.
    end: u64,
    /// The positions of the current values.
    values: BTreeMap<String, Value>,
    /// The size that the file would have after a rewrite.
    needed: u64,
}

#[derive(Clone, Copy)]
struct Value {
    at: u64,
    length: u32,
}

/// A key with its new value; `None` deletes it.
pub type JournalChange<'a> = (&'a str, Option<&'a [u8]>);

impl Journal {
    pub fn open(path: &Path) -> io::Result<Journal> {
        let mut inner = Inner { path: path.to_owned(), end: 0, values: BTreeMap::new(), needed: 0 };
        let mut file = options().create(true).open(path)?;
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        while let Some(body) = body_at(&content, inner.end as usize) {
            inner.take(body);
        }
        if inner.end < content.len() as u64 {
            let lost = content.len() as u64 - inner.end;
            tracing::warn!(path = %path.display(), lost, "discarding an incomplete record at the end of the journal");
            // Cuts off what follows the last valid record. Otherwise the next write could make a part of it valid
            // again.
            file.set_len(inner.end)?;
        }
        Ok(Journal(Mutex::new(inner)))
    }

    pub fn get(&self, key: &str) -> io::Result<Option<Vec<u8>>> {
        let inner = lock(&self.0);
        let Some(value) = inner.values.get(key) else { return Ok(None) };
        read(&options().open(&inner.path)?, *value).map(Some)
    }

    /// The keys with a prefix, without that prefix.
    pub fn keys(&self, beginning: &str) -> Vec<String> {
        let inner = lock(&self.0);
        let from = inner.values.range(beginning.to_owned()..);
        from.map_while(|(key, _)| key.strip_prefix(beginning)).map(str::to_owned).collect()
    }

    /// Writes all changes or none.
    pub fn write(&self, changes: &[JournalChange]) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let (record, mut inner) = (record(changes)?, lock(&self.0));
        // After a write that failed half-way, the next one starts at the same offset.
        options().open(&inner.path)?.write_all_at(&record, inner.end)?;
        inner.take(&record[HEAD_BYTES..]);
        if inner.end > 2 * inner.needed + SLACK_BYTES
            && let Err(error) = inner.write_anew()
        {
            tracing::warn!(path = %inner.path.display(), %error, "failed to compact the journal; it keeps growing");
        }
        Ok(())
    }

    /// Erases replaced values: rewrites the file, and overwrites the old one, as far as the disk writes to the same
    /// place.
    pub fn forget_former(&self) -> io::Result<()> {
        let mut inner = lock(&self.0);
        let former = options().open(&inner.path)?;
        inner.write_anew()?;
        former.write_all_at(&vec![0; former.metadata()?.len() as usize], 0)?;
        former.sync_data()
    }
}

impl Inner {
    /// Adds a record at the end of the file to the index.
    fn take(&mut self, body: &[u8]) {
        let begin = self.end + HEAD_BYTES as u64;
        let mut rest = body;
        while let Some((key, length, after)) = entry(rest) {
            let at = begin + (body.len() - after.len()) as u64;
            let former = match length {
                GONE => self.values.remove(key),
                _ => self.values.insert(key.to_owned(), Value { at, length }),
            };
            self.needed -= former.map_or(0, |former| needed(key, former.length));
            self.needed += if length == GONE { 0 } else { needed(key, length) };
            rest = &after[if length == GONE { 0 } else { length as usize }..];
        }
        self.end = begin + body.len() as u64;
    }

    fn write_anew(&mut self) -> io::Result<()> {
        let file = options().open(&self.path)?;
        let mut content = Vec::with_capacity(self.needed as usize);
        for (key, value) in &self.values {
            content.extend(record(&[(key, Some(&read(&file, *value)?))])?);
        }
        // The file contains everything, so a power failure must leave either the old or the new one.
        replace_file(&self.path, &content, Durability::PowerCuts)?;
        (self.end, self.needed) = (0, 0);
        self.values.clear();
        while let Some(body) = body_at(&content, self.end as usize) {
            self.take(body);
        }
        Ok(())
    }
}

fn options() -> fs::OpenOptions {
    let mut options = fs::OpenOptions::new();
    // Specs of pods may contain secrets.
    options.read(true).write(true).mode(0o600);
    options
}

fn read(file: &File, value: Value) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; value.length as usize];
    file.read_exact_at(&mut bytes, value.at)?;
    Ok(bytes)
}

fn needed(key: &str, length: u32) -> u64 {
    (2 * HEAD_BYTES + key.len()) as u64 + u64::from(length)
}

fn record(changes: &[JournalChange]) -> io::Result<Vec<u8>> {
    let length_of = |bytes: &[u8]| u32::try_from(bytes.len()).ok().filter(|length| *length < GONE);
    let too_long = || io::Error::new(io::ErrorKind::InvalidInput, "the journal record is too large");
    let mut record = vec![0; HEAD_BYTES];
    for (key, value) in changes {
        record.extend(length_of(key.as_bytes()).ok_or_else(too_long)?.to_le_bytes());
        record.extend(value.map_or(Some(GONE), length_of).ok_or_else(too_long)?.to_le_bytes());
        record.extend(key.as_bytes());
        record.extend(value.unwrap_or_default());
    }
    let (head, body) = record.split_at_mut(HEAD_BYTES);
    head[..4].copy_from_slice(&length_of(body).ok_or_else(too_long)?.to_le_bytes());
    head[4..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    Ok(record)
}

/// The body of the record at an offset, if it is valid.
fn body_at(content: &[u8], at: usize) -> Option<&[u8]> {
    let (length, rest) = number(content.get(at..)?)?;
    let (checksum, rest) = number(rest)?;
    // Zeros, which a power failure may leave, are not a record.
    let body = rest.get(..length as usize).filter(|body| !body.is_empty())?;
    (crc32c::crc32c(body) == checksum).then_some(body)
}

/// The first entry: its key, the length of its value, and what follows the key.
fn entry(body: &[u8]) -> Option<(&str, u32, &[u8])> {
    let (key, rest) = number(body)?;
    let (length, rest) = number(rest)?;
    let (key, rest) = rest.split_at_checked(key as usize)?;
    (length == GONE || rest.len() >= length as usize).then_some((str::from_utf8(key).ok()?, length, rest))
}

fn number(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u32::from_le_bytes(*number), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(journal: &Journal) -> String {
        let value = |key: &String| String::from_utf8(journal.get(key).unwrap().unwrap()).unwrap();
        journal.keys("").iter().map(|key| format!("{key}={}", value(key))).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn what_was_written_last_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = Journal::open(&path).unwrap();
        journal.write(&[("a/1", Some(b"x")), ("b/1", Some(b"y")), ("b/2", Some(b""))]).unwrap();
        journal.write(&[("a/1", None), ("b/1", Some(b"z")), ("nobody", None)]).unwrap();
        assert_eq!(told(&journal), "b/1=z b/2=");
        assert_eq!((journal.keys("b/"), journal.keys("a/")), (vec!["1".to_owned(), "2".to_owned()], vec![]));
        assert_eq!(told(&Journal::open(&path).unwrap()), told(&journal));
    }

    #[test]
    fn a_record_counts_whole_or_not_at_all_wherever_it_was_cut() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = Journal::open(&path).unwrap();
        journal.write(&[("a", Some(b"1")), ("b", Some(b"1"))]).unwrap();
        let before = fs::read(&path).unwrap().len();
        journal.write(&[("a", Some(b"2")), ("b", None)]).unwrap();
        let whole = fs::read(&path).unwrap();
        for cut in before..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let journal = Journal::open(&path).unwrap();
            assert_eq!(told(&journal), "a=1 b=1", "cut at {cut}");
            journal.write(&[("c", Some(b"3"))]).unwrap();
            assert_eq!(told(&Journal::open(&path).unwrap()), "a=1 b=1 c=3", "cut at {cut}");
        }
        let mut damaged = whole.clone();
        damaged[before - 1] ^= 1;
        fs::write(&path, damaged).unwrap();
        assert_eq!(told(&Journal::open(&path).unwrap()), "", "what comes after a damaged record is of another time");
    }

    #[test]
    fn a_file_grows_no_larger_than_what_it_holds() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = Journal::open(&path).unwrap();
        let large = vec![b'x'; SLACK_BYTES as usize / 8];
        journal.write(&[("stays", Some(b"1"))]).unwrap();
        for _ in 0..100 {
            journal.write(&[("changes", Some(&large))]).unwrap();
            assert!(fs::metadata(&path).unwrap().len() <= 2 * large.len() as u64 + 2 * SLACK_BYTES);
        }
        journal.write(&[("changes", None)]).unwrap();
        assert_eq!(told(&journal), "stays=1");
        assert_eq!(told(&Journal::open(&path).unwrap()), "stays=1");
    }
}
