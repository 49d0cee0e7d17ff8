//! Directories that exist only during a check.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// The directory itself, or else the one in which it would be created: both are on the same file system.
pub fn nearest_existing(directory: &Path) -> PathBuf {
    let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    directory.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/")).to_owned()
}

/// A hidden name on the file system of `directory`.
pub fn path_near(directory: &Path, name: &str) -> PathBuf {
    nearest_existing(directory).join(format!(".{name}"))
}

pub fn create(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(path)
}

pub fn remove(path: &Path) {
    if path.exists()
        && let Err(error) = copepod_base::removal::remove_tree(path)
    {
        tracing::warn!(directory = %path.display(), %error, "failed to remove the files of a machine check");
    }
}
