//! A file that is appended to, and that keeps in memory what the disk has not taken yet.
//!
//! The past is read backwards from the present, so one missing change would make all earlier ones useless. While the
//! disk is full, the newest changes therefore stay in memory, and readers get them as if they were in the file.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
};

pub struct AppendedFile {
    file: File,
    tail: Mutex<Tail>,
}

struct Tail {
    /// The length of the part that is in the file.
    offset: u64,
    bytes: Vec<u8>,
}

impl AppendedFile {
    /// Opens a file, and creates it if it does not exist.
    pub fn open(path: &Path) -> io::Result<AppendedFile> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let tail = Tail { offset: file.metadata()?.len(), bytes: Vec::new() };
        Ok(AppendedFile { file, tail: Mutex::new(tail) })
    }

    pub fn length(&self) -> u64 {
        let tail = self.tail();
        tail.offset + tail.bytes.len() as u64
    }

    /// Returns how many bytes are only in memory.
    pub fn n_unwritten(&self) -> usize {
        self.tail().bytes.len()
    }

    /// Appends in memory. `write` takes the bytes to the file.
    pub fn append(&self, bytes: &[u8]) {
        self.tail().bytes.extend_from_slice(bytes);
    }

    /// Writes what is only in memory. After an error all of it stays there, and the next call starts at the same offset.
    pub fn write(&self) -> io::Result<()> {
        let mut tail = self.tail();
        self.file.write_all_at(&tail.bytes, tail.offset)?;
        tail.offset += std::mem::take(&mut tail.bytes).len() as u64;
        Ok(())
    }

    pub fn sync(&self) -> io::Result<()> {
        self.write()?;
        self.file.sync_data()
    }

    pub fn truncate(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)?;
        *self.tail() = Tail { offset: length, bytes: Vec::new() };
        Ok(())
    }

    pub fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let tail = self.tail();
        let end = offset + length as u64;
        let in_memory = offset.saturating_sub(tail.offset) as usize..end.saturating_sub(tail.offset) as usize;
        let from_memory = tail.bytes.get(in_memory).ok_or(io::ErrorKind::UnexpectedEof)?.to_vec();
        drop(tail);

        let mut content = vec![0; length - from_memory.len()];
        self.file.read_exact_at(&mut content, offset)?;
        content.extend(from_memory);
        Ok(content)
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_spans_the_file_and_the_memory() {
        let directory = tempfile::tempdir().unwrap();
        let file = AppendedFile::open(&directory.path().join("file")).unwrap();
        file.append(b"abc");
        file.write().unwrap();
        file.append(b"def");

        for (offset, expected) in [(0, "ab"), (1, "bcde"), (3, "def"), (4, "e")] {
            assert_eq!(file.read(offset, expected.len()).unwrap(), expected.as_bytes());
        }
        assert!(file.read(4, 3).is_err());
    }
}
