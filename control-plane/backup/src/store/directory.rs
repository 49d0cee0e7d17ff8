//! The files of a repository in a directory, readable by their owner only.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write},
    ops::Range,
    path::{Path, PathBuf},
};

use copepod_archive::{DiskSpace, about, machine_disk};
use copepod_base::{AtomicFile, Durability, create_directories, entries_if_exists, sync_parent};

use super::{BackupStore, FILE_BYTES_MAX};

/// Smaller files are written even to a nearly full disk. Deleting old backups begins with such a file.
const UNCHECKED_BYTES_MAX: usize = 64 << 10;

pub struct DirectoryStore(pub PathBuf);

impl DirectoryStore {
    fn write(path: &Path, bytes: &[u8], begin: impl FnOnce() -> io::Result<AtomicFile>) -> io::Result<AtomicFile> {
        check_room(path, bytes.len())?;
        create_directories(path.parent().unwrap_or(path), 0o700)?;
        let mut file = begin()?;
        file.write_all(bytes).map(|()| file)
    }
}

/// Fails if a file would take space that applications on this machine need.
fn check_room(path: &Path, n_bytes: usize) -> io::Result<()> {
    if n_bytes <= UNCHECKED_BYTES_MAX {
        return Ok(());
    }

    let size = DiskSpace { n_bytes: n_bytes as u64, n_files: 1 };
    machine_disk(path).check(size, DiskSpace::default()).map_err(|error| {
        let advice = "remove old backups with `copepod backup delete`, or back up to S3 or another disk";
        io::Error::new(error.kind(), format!("not enough disk space: {error}; {advice}"))
    })
}

impl BackupStore for DirectoryStore {
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        let path = self.0.join(name);
        let file = DirectoryStore::write(&path, &bytes, || AtomicFile::create(&path, 0o600));
        file.and_then(|file| file.commit(Durability::PowerCuts)).map_err(about(path.display()))
    }

    fn put_if_absent(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        let path = self.0.join(name);
        let temporary = path.with_added_extension(format!("{:016x}.new", rand::random::<u64>()));
        let file = DirectoryStore::write(&path, &bytes, || AtomicFile::create_via(&path, &temporary, 0o600));
        match file.map_err(about(path.display()))?.commit_new(Durability::PowerCuts) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            // Some FUSE file systems have neither hard links nor an exclusive rename. Looking first is all they allow.
            Err(error) if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied) => {
                if fs::exists(&path)? {
                    Ok(())
                } else {
                    self.put(name, bytes)
                }
            }
            created => created.map_err(about(path.display())),
        }
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        let (path, range) = (self.0.join(name), range.unwrap_or(0..FILE_BYTES_MAX));
        let read = || {
            let mut file = File::open(&path)?;
            let length = FILE_BYTES_MAX.min(range.end - range.start);
            let mut bytes = Vec::with_capacity(length.min(file.metadata()?.len()) as usize);
            file.seek(SeekFrom::Start(range.start))?;
            file.take(length).read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        read().map_err(about(path.display()))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let path = self.0.join(folder);
        let mut found = Vec::new();
        for entry in entries_if_exists(&path).map_err(about(path.display()))? {
            let entry = entry?;
            match entry.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => (),
                file => found.push((entry.file_name().to_string_lossy().into_owned(), file?.len())),
            }
        }
        Ok(found)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.0.join(name);
        // Durably, or after a crash a backup could be back without its packs.
        match fs::remove_file(&path).and_then(|()| sync_parent(&path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(about(path.display())),
        }
    }
}
