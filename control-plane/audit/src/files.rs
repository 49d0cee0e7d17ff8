//! The files of the audit log: `audit-NUMBER.log`, with one event per line. The oldest file is removed first.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// A file has this part of the space, so that much is dropped at once.
const FILES: u64 = 16;

/// A query holds one file in memory.
const FILE_BYTES_MAX: u64 = 16 << 20;

pub fn path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("audit-{number:010}.log"))
}

/// Oldest first. The first file of a server has the number 1.
pub fn numbers(directory: &Path) -> io::Result<Vec<u64>> {
    let number = |entry: fs::DirEntry| -> Option<u64> {
        entry.file_name().to_str()?.strip_prefix("audit-")?.strip_suffix(".log")?.parse().ok()
    };
    let mut numbers: Vec<u64> = fs::read_dir(directory)?.flatten().filter_map(number).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

pub struct AuditFiles {
    directory: PathBuf,
    bytes_max: u64,
    /// The file that is appended to, and its length.
    current: Option<(File, u64)>,
}

impl AuditFiles {
    pub fn new(directory: PathBuf, bytes_max: u64) -> AuditFiles {
        AuditFiles { directory, bytes_max, current: None }
    }

    /// Appends whole lines, or nothing.
    pub fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let file_bytes = (self.bytes_max / FILES).min(FILE_BYTES_MAX);
        let (mut file, length) = match self.current.take() {
            Some((file, length)) if length < file_bytes => (file, length),
            _ => self.open(file_bytes)?,
        };
        if let Err(error) = file.write_all(lines) {
            let _ = file.set_len(length);
            return Err(error);
        }
        self.current = Some((file, length + lines.len() as u64));
        Ok(())
    }

    pub fn sync(&self) -> io::Result<()> {
        self.current.as_ref().map_or(Ok(()), |(file, _)| file.sync_data())
    }

    /// Continues the newest file unless it is full or ends in a torn line, and makes room for it.
    fn open(&self, file_bytes: u64) -> io::Result<(File, u64)> {
        let numbers = numbers(&self.directory)?;
        let open = |number| {
            File::options().read(true).append(true).create(true).mode(0o600).open(path(&self.directory, number))
        };
        let mut number = numbers.last().copied().unwrap_or(1);
        let mut file = open(number)?;
        let (mut length, mut last) = (file.metadata()?.len(), *b"\n");
        file.read_at(&mut last, length.saturating_sub(1))?;
        if length >= file_bytes || last != *b"\n" {
            number += 1;
            (file, length) = (open(number)?, 0);
        }
        let mut n_bytes = file_bytes;
        for older in numbers.iter().rev().filter(|older| **older < number).map(|older| path(&self.directory, *older)) {
            n_bytes += fs::metadata(&older)?.len();
            if n_bytes > self.bytes_max {
                fs::remove_file(older)?;
            }
        }
        Ok((file, length))
    }
}
