//! Removes the rotated parts of container logs when the disk is nearly full.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use copepod_base::remove_if_exists;

/// The extension of an empty file that marks a run whose rotated parts were removed.
const CUT_EXTENSION: &str = "cut";

/// How many rotated parts of a run the runtimes keep. They do not record that they have removed one.
const PARTS_MAX: usize = 4;

/// Returns whether the start of a log with this many rotated parts may have been removed.
pub(super) fn may_be_cut(log: &Path, n_rotated: usize) -> bool {
    n_rotated >= PARTS_MAX || log.with_extension(CUT_EXTENSION).exists()
}

/// Removes every `POD/CONTAINER/ATTEMPT.log.TIME` below `logs_dir`. The files that containers write to stay.
pub fn remove_all(logs_dir: &Path) -> io::Result<()> {
    let containers = children(logs_dir).flat_map(|pod| children(&pod));

    for path in containers.flat_map(|container| children(&container)) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some((attempt, _)) = name.split_once(".log.") else { continue };
        remove_if_exists(&path)?;
        // This fails if the pod has just been deleted, and must not stop the cleanup.
        let _ = fs::File::create(path.with_file_name(attempt).with_extension(CUT_EXTENSION));
    }
    Ok(())
}

/// Returns the entries of a directory. Pods come and go meanwhile, so one that cannot be read counts as empty.
fn children(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rotated_parts_are_removed() {
        let logs = tempfile::tempdir().unwrap();
        let container = logs.path().join("shop_web.log.1_uid/web");
        fs::create_dir_all(&container).unwrap();
        for name in ["0.log", "1.log", "1.log.20270101-120000", "1.log.20270101-110000.gz"] {
            fs::write(container.join(name), "line").unwrap();
        }

        remove_all(logs.path()).unwrap();

        let mut left: Vec<PathBuf> = children(&container).collect();
        left.sort();
        assert_eq!(left, ["0.log", "1.cut", "1.log"].map(|name| container.join(name)));
        assert!(may_be_cut(&container.join("1.log"), 0) && !may_be_cut(&container.join("0.log"), 0));
    }
}
