//! The files of a repository in a directory, readable by their owner only.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    ops::Range,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use copepod_archive::about;

use super::{BackupStore, FILE_BYTES_MAX};

pub struct DirectoryStore(pub PathBuf);

impl BackupStore for DirectoryStore {
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        let path = self.0.join(name);
        let (folder, beside) = (path.parent().unwrap_or(&self.0), path.with_added_extension("new"));
        let write = || {
            make_folder(folder)?;
            let _ = fs::remove_file(&beside);
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&beside)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(&beside, &path)?;
            File::open(folder)?.sync_all()
        };
        write().inspect_err(|_| drop(fs::remove_file(&beside))).map_err(about(path.display()))
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        let (path, range) = (self.0.join(name), range.unwrap_or(0..FILE_BYTES_MAX));
        let read = || {
            let (mut file, mut bytes) = (File::open(&path)?, Vec::new());
            file.seek(SeekFrom::Start(range.start))?;
            file.take(FILE_BYTES_MAX.min(range.end - range.start)).read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        read().map_err(about(path.display()))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let path = self.0.join(folder);
        let entries = match fs::read_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(about(path.display()))?,
        };
        let mut found = Vec::new();
        for entry in entries {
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
        match fs::remove_file(&path).and_then(|()| File::open(path.parent().unwrap_or(&self.0))?.sync_all()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(about(path.display())),
        }
    }
}

fn make_folder(folder: &Path) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    File::open(folder.join(".."))?.sync_all()
}
