//! Shows a projected volume as an ordinary directory, for the bind mounts, configs and secrets of Compose services.
//!
//! Programs that look for regular files skip the links into `..data`, and others find each file three times. The layout
//! comes from a pod's annotation and is not trusted. Its symlinks are created last, so no path leads through one.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, PermissionsExt, chown, symlink},
    path::{Component, Path, PathBuf},
};

use copepod_api::compose::copies::{self, CopyLayout};

use crate::atomic_writer;

/// The limit of directories and symlinks, which take the node's memory. The client sends at most 1,000 entries.
const ENTRIES_MAX: usize = 2000;

/// A copy for a container that is about to start.
pub struct PlainCopy<'a> {
    /// The directory of the projected volume.
    pub source: &'a Path,
    pub layout: &'a CopyLayout,
    /// The UID and GID that need to read private files, if they are known.
    pub reader: Option<(u32, u32)>,
}

impl PlainCopy<'_> {
    /// Creates the copy at `target`, which must be on the file system of the source. It replaces an earlier copy.
    pub fn write(&self, target: &Path) -> io::Result<()> {
        let source = self.source.join(atomic_writer::DATA).canonicalize()?;
        let mut files = BTreeSet::new();
        atomic_writer::collect(&source, "", &mut files)?;
        // The same Secrets serve pods without a layout, so they also have the files that symlinks lead to.
        files.retain(|name| !self.layout.links.keys().any(|link| Path::new(name).starts_with(link)));
        let directories = self.directories(&files)?;

        copepod_base::removal::remove_tree(target)?;
        DirBuilder::new().recursive(true).mode(0o700).create(target)?;
        for directory in directories {
            let path = target.join(directory);
            fs::create_dir_all(&path)?;
            fs::set_permissions(&path, Permissions::from_mode(0o755))?;
        }

        for name in &files {
            self.write_file(name, &source.join(name), &target.join(name))?;
        }
        self.layout.links.iter().try_for_each(|(name, destination)| symlink(destination, target.join(name)))
    }

    /// Checks the paths, and returns all directories of the copy.
    fn directories(&self, files: &BTreeSet<String>) -> io::Result<BTreeSet<PathBuf>> {
        let mut directories = BTreeSet::from([PathBuf::new()]);
        for name in files.iter().chain(self.layout.links.keys()).chain(&self.layout.directories) {
            let path = Path::new(name);
            let is_relative = path.components().all(|part| matches!(part, Component::Normal(_)));
            if !is_relative || name.len() >= nix::libc::PATH_MAX as usize {
                return Err(io::Error::other(format!("{name:?} must be a valid relative path without `..`")));
            }

            let is_directory = self.layout.directories.contains(name);
            directories.extend(path.ancestors().skip(usize::from(!is_directory)).map(Path::to_owned));
            if directories.len() + self.layout.links.len() > ENTRIES_MAX {
                return Err(io::Error::other(format!("it has more than {ENTRIES_MAX} directories and symlinks")));
            }
        }
        Ok(directories)
    }

    fn write_file(&self, name: &str, source: &Path, target: &Path) -> io::Result<()> {
        let mode = source.metadata()?.permissions().mode() & 0o777;
        let Some(((uid, gid), mode)) = self.access(name, mode) else {
            // A hard link takes no additional memory.
            return fs::hard_link(source, target);
        };

        fs::copy(source, target)?;
        chown(target, Some(uid), Some(gid))?;
        fs::set_permissions(target, Permissions::from_mode(mode))
    }

    /// Returns the owner and the mode of a file, or `None` if it stays as it is in the projected volume.
    fn access(&self, name: &str, mode: u32) -> Option<((u32, u32), u32)> {
        if self.layout.uid.or(self.layout.gid).is_some() {
            return Some(((self.layout.uid.unwrap_or(0), self.layout.gid.unwrap_or(0)), mode));
        }
        if !copies::is_private(mode) {
            return None;
        }

        match (self.layout.owners.get(name).copied(), self.reader) {
            // The group's rights were meant for another group, and PostgreSQL refuses its own key if it has any.
            (Some(local), Some(reader)) if local.0 != reader.0 => Some((reader, mode & 0o700)),
            (local, reader) => local.or(reader).map(|owner| (owner, mode)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn write(top: &Path, layout: Value) -> io::Result<()> {
        let hook = top.join("volume/..data/hooks/start");
        fs::create_dir_all(hook.parent().unwrap())?;
        fs::write(&hook, "text")?;
        fs::set_permissions(&hook, Permissions::from_mode(0o755))?;

        let layout = serde_json::from_value(layout).unwrap();
        PlainCopy { source: &top.join("volume"), layout: &layout, reader: None }.write(&top.join("copy"))
    }

    #[test]
    fn a_copy_has_plain_files_links_and_empty_directories() {
        let top = tempfile::tempdir().unwrap();
        write(top.path(), json!({"directories": ["old"]})).unwrap();
        write(top.path(), json!({"links": {"enabled/start": "../hooks/start"}, "directories": ["empty"]})).unwrap();

        let copy = top.path().join("copy");
        assert_eq!(fs::read_dir(&copy).unwrap().count(), 3);
        assert_eq!(copy.join("hooks/start").symlink_metadata().unwrap().permissions().mode(), 0o100755);
        assert!(copy.join("empty").is_dir() && copy.join("enabled/start").is_symlink());
        assert_eq!(fs::read_to_string(copy.join("enabled/start")).unwrap(), "text");
    }

    #[test]
    fn a_layout_creates_nothing_outside_the_copy() {
        let top = tempfile::tempdir().unwrap();
        let outside = top.path().join("outside");
        for layout in [
            json!({"directories": ["../outside"]}),
            json!({"directories": [outside]}),
            json!({"links": {"up": "..", "up/outside": "x"}}),
        ] {
            assert!(write(top.path(), layout.clone()).is_err(), "{layout}");
            assert!(outside.symlink_metadata().is_err(), "{layout}");
        }
    }

    #[test]
    fn a_private_file_belongs_to_its_reader() {
        let local = json!({"owners": {"key": [501, 20]}});
        for (layout, reader, mode, expected) in [
            (&local, Some((999, 999)), 0o640, Some(((999, 999), 0o600))),
            (&local, None, 0o640, Some(((501, 20), 0o640))),
            (&json!({}), Some((999, 999)), 0o440, Some(((999, 999), 0o440))),
            (&json!({}), Some((999, 999)), 0o644, None),
            (&json!({"gid": 7}), Some((999, 999)), 0o440, Some(((0, 7), 0o440))),
        ] {
            let layout = serde_json::from_value(layout.clone()).unwrap();
            let copy = PlainCopy { source: Path::new(""), layout: &layout, reader };
            assert_eq!(copy.access("key", mode), expected, "{layout:?}");
        }
    }
}
