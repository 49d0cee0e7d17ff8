//! Removes the rotated parts of container logs when the disk is nearly full.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Removes every `POD/CONTAINER/ATTEMPT.log.TIME` below `logs_dir`. The files that containers write to stay.
pub fn remove_all(logs_dir: &Path) -> io::Result<()> {
    let containers = children(logs_dir).flat_map(|pod| children(&pod));

    for path in containers.flat_map(|container| children(&container)) {
        let is_rotated = path.file_name().is_some_and(|name| name.to_string_lossy().contains(".log."));
        if !is_rotated {
            continue;
        }
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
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
        assert_eq!(left, [container.join("0.log"), container.join("1.log")]);
    }
}
