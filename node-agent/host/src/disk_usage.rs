//! Measures the disk usage of pods.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use copepod_base::task;

use crate::eviction::{DirectoryUsage, PodStorageUsage};

/// A directory, and what it belongs to.
pub enum StorageDirectory {
    Container(String, PathBuf),
    Volume(String, PathBuf),
}

/// The usage of several pods.
pub async fn count_pods(pods: Vec<Vec<StorageDirectory>>) -> Vec<PodStorageUsage> {
    let count = move || pods.iter().map(|places| count(places)).collect();
    task::blocking("disk usage", count).await.unwrap_or_default()
}

pub fn count(places: &[StorageDirectory]) -> PodStorageUsage {
    let mut storage = PodStorageUsage::default();
    for place in places {
        let (of, name, path) = match place {
            StorageDirectory::Container(name, path) => (&mut storage.containers, name, path),
            StorageDirectory::Volume(name, path) => (&mut storage.volumes, name, path),
        };
        *of.entry(name.clone()).or_default() += used(path);
    }
    storage
}

/// The usage of a directory, without other file systems that are mounted in it. Files that disappear meanwhile are
/// skipped.
pub fn used(root: &Path) -> DirectoryUsage {
    let mut used = DirectoryUsage::default();
    let Ok(device) = fs::symlink_metadata(root).map(|metadata| metadata.dev()) else { return used };
    let mut seen = BTreeSet::new();
    let mut pending = vec![root.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            let is_counted =
                metadata.dev() == device && (metadata.nlink() < 2 || metadata.is_dir() || seen.insert(metadata.ino()));
            if !is_counted {
                continue;
            }
            // Counts allocated blocks, because a sparse file may be longer than the disk.
            used += DirectoryUsage { bytes: metadata.blocks().saturating_mul(512), inodes: 1 };
            if metadata.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    used
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn files_count_once_and_for_what_they_take() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("root/deep/er")).unwrap();
        fs::write(at("root/deep/er/file"), vec![1; 64 << 10]).unwrap();
        fs::write(at("elsewhere"), vec![1; 64 << 10]).unwrap();
        let plain = used(&at("root"));
        assert!(plain.inodes == 3 && plain.bytes >= 64 << 10, "{plain:?}");
        fs::hard_link(at("root/deep/er/file"), at("root/again")).unwrap();
        symlink(at("elsewhere"), at("root/link")).unwrap();
        fs::File::create(at("root/sparse")).unwrap().set_len(1 << 40).unwrap();
        let more = used(&at("root"));
        assert!(more.inodes == 5 && more.bytes < plain.bytes + (32 << 10), "{more:?}");
        assert_eq!(used(&at("nothing")), DirectoryUsage::default());
    }

    #[test]
    fn places_of_one_container_count_together() {
        let dir = tempfile::tempdir().unwrap();
        let place = |name: &str, of: fn(String, PathBuf) -> StorageDirectory| {
            fs::create_dir_all(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("file"), "x").unwrap();
            of("a".into(), dir.path().join(name))
        };
        let places = [
            place("upper", StorageDirectory::Container),
            place("logs", StorageDirectory::Container),
            place("volume", StorageDirectory::Volume),
        ];
        let storage = count(&places);
        assert_eq!((storage.containers["a"].inodes, storage.volumes["a"].inodes), (2, 1));
    }
}
