//! Files that readers see complete or not at all.
//!
//! The content is written under a temporary name and then renamed. To survive a power cut, the file has to be synced
//! before the rename, its directory after it, and so does the parent of every directory that was created for it.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use crate::os;

/// What a file must survive. `PowerCuts` needs two calls of fsync, which take milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    Processes,
    PowerCuts,
}

/// A file that is being written. It gets its name with `commit`, and is removed if it is dropped before that.
pub struct AtomicFile {
    file: File,
    path: PathBuf,
    /// Absent once the file was renamed.
    temporary: Option<PathBuf>,
}

impl AtomicFile {
    /// Starts writing `PATH.new`, which replaces the leftover of a crashed writer. Only for paths with one writer.
    pub fn create(path: &Path, mode: u32) -> io::Result<AtomicFile> {
        let temporary = path.with_added_extension("new");
        match AtomicFile::create_via(path, &temporary, mode) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(&temporary)?;
                AtomicFile::create_via(path, &temporary, mode)
            }
            created => created,
        }
    }

    /// Starts writing `temporary`, which must be new and on the same file system as `path`.
    pub fn create_via(path: &Path, temporary: &Path, mode: u32) -> io::Result<AtomicFile> {
        let file = os::create_new(temporary, mode)?;
        Ok(AtomicFile { file, path: path.to_owned(), temporary: Some(temporary.to_owned()) })
    }

    /// Waits until what was written so far is on the disk, so that a `commit` under a lock need not.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Gives the file its name, replacing any file of that name.
    pub fn commit(self, durability: Durability) -> io::Result<()> {
        self.finish(durability, |from, to| fs::rename(from, to))
    }

    /// Like `commit`, under another name in the same directory.
    pub fn commit_as(mut self, path: &Path, durability: Durability) -> io::Result<()> {
        path.clone_into(&mut self.path);
        self.commit(durability)
    }

    /// Gives the file its name, or fails with `AlreadyExists`. Of several concurrent writers exactly one succeeds.
    pub fn commit_new(self, durability: Durability) -> io::Result<()> {
        self.finish(durability, os::rename_without_replacing)
    }

    fn finish(mut self, durability: Durability, rename: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
        if durability == Durability::PowerCuts {
            self.file.sync_all()?;
        }
        self.temporary.as_deref().map_or(Ok(()), |temporary| rename(temporary, &self.path))?;
        self.temporary = None;
        if durability == Durability::PowerCuts { sync_parent(&self.path) } else { Ok(()) }
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            let _ = fs::remove_file(temporary);
        }
    }
}

/// Creates or replaces a file that only its owner can read.
pub fn replace_file(path: &Path, content: &[u8], durability: Durability) -> io::Result<()> {
    let mut file = AtomicFile::create(path, 0o600)?;
    file.write_all(content)?;
    file.commit(durability)
}

/// Creates a directory and its missing parents so that they survive a power cut. `mode` applies to all new ones.
pub fn create_directories(path: &Path, mode: u32) -> io::Result<()> {
    let is_missing = |directory: &&Path| !directory.as_os_str().is_empty() && !directory.is_dir();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    os::create_dir_all(path, mode)?;
    missing.into_iter().try_for_each(sync_parent)
}

/// Makes the creation, renaming or removal of `path` survive a power cut.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    os::sync_directory(parent)
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn an_unfinished_file_leaves_the_old_content_and_no_trace() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.key");
        replace_file(&path, b"old", Durability::PowerCuts).unwrap();
        AtomicFile::create(&path, 0o600).unwrap().write_all(b"half").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(names(directory.path()), ["node.key"]);
    }

    #[test]
    fn a_leftover_passes_on_neither_its_content_nor_its_mode() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.key");
        fs::write(directory.path().join("node.key.new"), "a longer leftover").unwrap();
        replace_file(&path, b"key", Durability::Processes).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"key");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn only_the_first_of_two_creators_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("repository.json");
        let [first, second] = ["first", "second"].map(|name| {
            let mut file = AtomicFile::create_via(&path, &directory.path().join(name), 0o600).unwrap();
            file.write_all(name.as_bytes()).unwrap();
            file
        });
        first.commit_new(Durability::PowerCuts).unwrap();
        assert_eq!(second.commit_new(Durability::PowerCuts).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(names(directory.path()), ["repository.json"]);
    }

    #[test]
    fn directories_are_created_with_their_parents_and_a_bare_name_has_a_parent() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a/b");
        create_directories(&path, 0o700).unwrap();
        create_directories(&path, 0o755).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        sync_parent(Path::new("cluster.backup")).unwrap();
    }
}
