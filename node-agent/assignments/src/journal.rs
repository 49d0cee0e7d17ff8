//! The journal: a key-value store in one file that survives a restart of the agent.
//!
//! The agent stores a few small values for each pod that starts. With a file for each, this would be a large part of
//! the work for a pod; here it is one write at the end of a file. Replaced values stay in the file until they take more
//! room than the current ones, and then the file is rewritten.
//!
//! A record is valid as a whole or not at all. One that is cut off at the end is dropped, and the rest is the state of
//! some earlier moment. A damaged record is skipped, and those after it still count: they describe running pods. The
//! journal then says that it `is_damaged`, because its revision may be newer than its objects.
//!
//! A write does not wait for the disk. `sync` does, and so does the compaction, on a thread of its own; neither holds the
//! lock that reads and writes need meanwhile.

mod format;
mod index;

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Instant,
};

use copepod_base::{AtomicFile, Durability, lock, sync_parent, task};
use copepod_host::slow_disk::DiskTimer;
use nix::{
    errno::Errno,
    fcntl::{FallocateFlags, fallocate},
};

use self::{
    format::{HEAD_BYTES, JournalChange, record},
    index::{DAMAGED, JournalIndex},
};

/// The size that the file may have beyond twice the current values. Dozens of pods can come and go before it is
/// rewritten.
const SLACK_BYTES: u64 = 256 << 10;

/// The space that is allocated behind the end of the file, for the pods that start and end while the disk is full.
const RESERVE_BYTES: u64 = 1 << 20;

/// The reserve is refilled each time that the file has grown by this much.
const REFILL_STEP_BYTES: u64 = 64 << 10;

pub struct Journal {
    file: Arc<JournalFile>,
    compaction: Mutex<Option<JoinHandle<()>>>,
}

/// The file is only open during an access: benchmarks run thousands of agents in one process, which has too few
/// descriptors for all.
struct JournalFile {
    path: PathBuf,
    /// Up to which offset the file survives a power cut; `None` until its name does too. Locked before `index`, for the
    /// whole of a sync or a compaction.
    durable: Mutex<Option<u64>>,
    index: Mutex<JournalIndex>,
    timer: DiskTimer,
    keeps_reserve: AtomicBool,
}

impl Journal {
    pub fn open(path: &Path) -> io::Result<Journal> {
        let mut file = options().create(true).open(path)?;
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        let index = JournalIndex::of(&content);
        let n_cut = content.len() as u64 - index.end;
        if index.is_damaged {
            tracing::error!(
                path = %path.display(),
                unreadable_bytes = index.n_unreadable,
                "the journal is damaged; its other records are kept, containers keep running, and the agent gets its \
                 assignments from a server again. Check this machine's disk"
            );
        } else if n_cut > 0 {
            tracing::warn!(path = %path.display(), lost = n_cut, "discarding an incomplete record at the end of the journal");
        }
        if n_cut > 0 {
            // Otherwise the next write could make a part of it valid again.
            file.set_len(index.end)?;
        }
        let file = JournalFile {
            path: path.to_owned(),
            durable: Mutex::default(),
            index: Mutex::new(index),
            timer: DiskTimer::default(),
            keeps_reserve: AtomicBool::new(false),
        };
        Ok(Journal { file: Arc::new(file), compaction: Mutex::default() })
    }

    /// Keeps space allocated behind the end of the file from now on. Simulated nodes do without it.
    pub fn keep_reserve(&self) {
        self.file.keeps_reserve.store(true, Ordering::Relaxed);
        let _ = self.file.refill_reserve(self.path(), lock(&self.file.index).end);
    }

    pub fn path(&self) -> &Path {
        &self.file.path
    }

    /// Whether records were lost, so that any value may be missing or outdated.
    pub fn is_damaged(&self) -> bool {
        lock(&self.file.index).is_damaged
    }

    /// Whether the disk has lately been slow. This never waits for it.
    pub fn is_slow(&self) -> bool {
        self.file.timer.is_slow(Instant::now())
    }

    /// Whether the file can be opened for writing. This writes nothing, and fails once the kernel has given up the disk.
    pub fn is_writable(&self) -> bool {
        options().open(self.path()).is_ok()
    }

    pub fn get(&self, key: &str) -> io::Result<Option<Vec<u8>>> {
        let index = lock(&self.file.index);
        let Some(value) = index.values.get(key) else { return Ok(None) };
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", self.path().display()));
        value.read(&options().open(self.path())?)?.ok_or_else(damaged).map(Some)
    }

    /// The keys with a prefix, without that prefix.
    pub fn keys(&self, beginning: &str) -> Vec<String> {
        let index = lock(&self.file.index);
        let from = index.values.range(beginning.to_owned()..);
        from.map_while(|(key, _)| key.strip_prefix(beginning)).map(str::to_owned).collect()
    }

    /// Writes all changes or none.
    pub fn write(&self, changes: &[JournalChange]) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let record = record(changes)?;
        let mut index = lock(&self.file.index);
        // After a write that failed half-way, the next one starts at the same offset.
        self.file.timer.time("write", self.path(), || options().open(self.path())?.write_all_at(&record, index.end))?;
        index.take(&record[HEAD_BYTES..]);
        if index.end % REFILL_STEP_BYTES < record.len() as u64 {
            // On a full disk, the next records use up the reserve.
            let _ = self.file.refill_reserve(self.path(), index.end);
        }
        let is_due = index.end > 2 * index.needed + SLACK_BYTES;
        drop(index);
        if is_due {
            self.compact_in_background();
        }
        Ok(())
    }

    /// Blocks until everything that was written survives a power cut. Callers that come together share one sync.
    pub fn sync(&self) -> io::Result<()> {
        let mut durable = lock(&self.file.durable);
        let end = lock(&self.file.index).end;
        if *durable != Some(end) {
            self.file.timer.time("sync", self.path(), || {
                options().open(self.path())?.sync_data()?;
                if durable.is_none() { sync_parent(self.path()) } else { Ok(()) }
            })?;
            *durable = Some(end);
        }
        Ok(())
    }

    /// Rewrites the file without its damaged parts. Call it once nothing relies on the journal being complete.
    pub fn forget_damage(&self) -> io::Result<()> {
        let was_damaged = std::mem::take(&mut lock(&self.file.index).is_damaged);
        if was_damaged { self.file.compact() } else { Ok(()) }
    }

    /// Erases replaced values: rewrites the file, and overwrites the old one, as far as the disk writes to the same
    /// place.
    pub fn forget_former(&self) -> io::Result<()> {
        self.finish_compaction();
        let former = options().open(self.path())?;
        self.file.compact()?;
        self.sync()?;
        former.write_all_at(&vec![0; former.metadata()?.len() as usize], 0)?;
        former.sync_data()
    }

    fn compact_in_background(&self) {
        let mut compaction = lock(&self.compaction);
        if compaction.as_ref().is_some_and(|running| !running.is_finished()) {
            return;
        }
        let failed = |path: &Path, error: io::Error| {
            tracing::warn!(path = %path.display(), %error, "failed to compact the journal; it keeps growing");
        };
        let file = self.file.clone();
        let compact = move || file.compact().unwrap_or_else(|error| failed(&file.path, error));
        *compaction =
            task::isolated_thread("journal compaction", compact).map_err(|error| failed(self.path(), error)).ok();
    }

    fn finish_compaction(&self) {
        let running = lock(&self.compaction).take();
        if let Some(running) = running {
            let _ = running.join();
        }
    }
}

/// Whoever opens the file next must find it at rest.
impl Drop for Journal {
    fn drop(&mut self) {
        self.finish_compaction();
    }
}

impl JournalFile {
    /// Writes the current values to a new file, adds the records that came meanwhile, and puts it in the old one's place.
    fn compact(&self) -> io::Result<()> {
        let mut durable = lock(&self.durable);
        let old = options().open(&self.path)?;
        let before = lock(&self.index).clone();
        let mut content = self.current_records(&old, &before)?;
        let mut new = AtomicFile::create(&self.path, 0o600)?;
        self.refill_reserve(&self.path.with_added_extension("new"), content.len() as u64)?;
        // The file contains everything, so a power cut must leave either the old or the new one.
        self.timer.time("sync", &self.path, || new.write_all(&content).and_then(|()| new.sync()))?;

        let mut index = lock(&self.index);
        let mut later = vec![0; (index.end - before.end) as usize];
        old.read_exact_at(&mut later, before.end)?;
        new.write_all(&later)?;
        new.commit(Durability::Processes)?;
        *durable = None;
        content.extend(later);
        *index = JournalIndex::of(&content);
        Ok(())
    }

    /// Allocates the reserve behind `end`, without changing the length of the file. Only a full disk is an error.
    fn refill_reserve(&self, path: &Path, end: u64) -> io::Result<()> {
        if !self.keeps_reserve.load(Ordering::Relaxed) {
            return Ok(());
        }

        let file = options().open(path)?;
        match fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, end.cast_signed(), RESERVE_BYTES.cast_signed()) {
            Err(Errno::ENOSPC) => Err(Errno::ENOSPC.into()),
            _ => Ok(()),
        }
    }

    /// A value that was damaged since it was written is left out. A mark tells the next agent so.
    fn current_records(&self, file: &File, index: &JournalIndex) -> io::Result<Vec<u8>> {
        let mut content = Vec::with_capacity(index.needed as usize);
        let mut is_damaged = index.is_damaged;
        for (key, value) in &index.values {
            match value.read(file)? {
                Some(value) => content.extend(record(&[(key, Some(&value))])?),
                None => {
                    tracing::error!(path = %self.path.display(), key, "the journal is damaged, and has lost this value. Check this machine's disk");
                    is_damaged = true;
                }
            }
        }
        if is_damaged {
            content.extend(record(&[(DAMAGED, None)])?);
        }
        Ok(content)
    }
}

fn options() -> fs::OpenOptions {
    let mut options = fs::OpenOptions::new();
    // Specs of pods may contain secrets.
    options.read(true).write(true).mode(0o600);
    options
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
            assert!(!journal.is_damaged(), "cut at {cut}");
            journal.write(&[("c", Some(b"3"))]).unwrap();
            assert_eq!(told(&Journal::open(&path).unwrap()), "a=1 b=1 c=3", "cut at {cut}");
        }
    }

    #[test]
    fn a_flipped_bit_costs_one_record_and_is_known_as_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = Journal::open(&path).unwrap();
        for key in ["a", "b", "c"] {
            journal.write(&[(key, Some(b"1"))]).unwrap();
        }
        let whole = fs::read(&path).unwrap();
        for bit in 0..whole.len() * 8 {
            let mut damaged = whole.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, damaged).unwrap();
            let journal = Journal::open(&path).unwrap();
            let left = ["b=1 c=1", "a=1 c=1", "a=1 b=1"][bit / 8 / (whole.len() / 3)];
            assert_eq!((told(&journal).as_str(), journal.is_damaged()), (left, true), "bit {bit}");
            journal.write(&[("d", Some(b"2"))]).unwrap();
            assert_eq!(told(&Journal::open(&path).unwrap()), format!("{left} d=2"), "bit {bit}");
        }
    }

    #[test]
    fn a_compaction_does_not_make_damage_look_valid() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = Journal::open(&path).unwrap();
        journal.write(&[("a", Some(b"1")), ("b", Some(b"1"))]).unwrap();
        options().open(&path).unwrap().write_all_at(b"7", fs::metadata(&path).unwrap().len() - 1).unwrap();
        assert!(journal.get("b").unwrap_err().to_string().contains("journal is damaged"));
        journal.file.compact().unwrap();
        let again = Journal::open(&path).unwrap();
        assert_eq!((told(&again).as_str(), again.is_damaged()), ("a=1", true));
        again.forget_damage().unwrap();
        assert!(!Journal::open(&path).unwrap().is_damaged());
    }

    #[test]
    fn writes_and_reads_do_not_wait_for_a_sync_or_a_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = Journal::open(&path).unwrap();
        let large = vec![b'x'; SLACK_BYTES as usize / 8];
        let write_all = |prefix: &str| {
            for number in 0..100 {
                journal.write(&[("changes", Some(&large)), (&format!("{prefix}{number}"), Some(b"1"))]).unwrap();
                assert_eq!(journal.get("changes").unwrap().as_ref(), Some(&large));
            }
        };
        let slow_sync = lock(&journal.file.durable);
        write_all("during a sync/");
        drop(slow_sync);
        write_all("during compactions/");
        drop(journal);
        let again = Journal::open(&path).unwrap();
        assert_eq!((again.keys("during").len(), again.is_damaged()), (200, false));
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
            journal.finish_compaction();
            assert!(fs::metadata(&path).unwrap().len() <= 2 * large.len() as u64 + 2 * SLACK_BYTES);
        }
        journal.write(&[("changes", None)]).unwrap();
        journal.finish_compaction();
        assert_eq!(told(&journal), "stays=1");
        assert_eq!(told(&Journal::open(&path).unwrap()), "stays=1");
    }
}
