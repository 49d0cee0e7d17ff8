//! Small files, one per pod, that are written atomically. There is no fsync: after a power cut the last files may be
//! empty, but then no pod is running whose address could be given to another.

use std::{fs, io, path::Path};

use copepod_base::{Durability, remove_if_exists, replace_file};

/// The suffix of a file that is being written.
const NEW: &str = ".new";

/// Reads all files of a directory, which is created if it does not exist.
pub fn read(directory: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    fs::create_dir_all(directory)?;
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if let Some(name) = entry.file_name().into_string().ok().filter(|name| !name.ends_with(NEW)) {
            files.push((name, fs::read(entry.path())?));
        }
    }
    Ok(files)
}

/// Writes a file. A full disk is no error, because the next agent writes the file when it adopts the pod.
pub fn write(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    match replace_file(&directory.join(name), bytes, Durability::Processes) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            tracing::warn!(pod = name, %error, "failed to store the network state of a pod; it stays in memory");
            Ok(())
        }
        written => written,
    }
}

/// Removes a file. It is no error if it does not exist.
pub fn remove(directory: &Path, name: &str) -> io::Result<()> {
    remove_if_exists(&directory.join(name))
}
