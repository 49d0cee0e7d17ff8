//! Lists a mounted file or directory of this machine, to copy it into the cluster.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs::{self, Metadata},
    io,
    path::{Path, PathBuf},
    rc::Rc,
};

use copepod_api::compose::copies::{self, CopyLayout};
use copepod_compose::{MOUNT_BYTES_MAX, MOUNT_FILES_MAX, OBJECT_BYTES_MAX, with_slashes};

use crate::os::{self, checkout::Checkout};

/// Canonical paths that are not uploaded.
type LeftOutPaths = Rc<BTreeSet<PathBuf>>;

thread_local! {
    /// A conversion lists each mount many times, and Git is asked once.
    static LEFT_OUT: RefCell<BTreeMap<PathBuf, Result<LeftOutPaths, String>>> = RefCell::default();
}

/// The entries at and below a path. Symlinks that stay within it are followed too, because a copy below cluster level 4
/// has their files instead.
#[derive(Default)]
pub struct MountedTree {
    pub files: Vec<MountedTreeFile>,
    pub layout: CopyLayout,
    /// Whether the listing stopped at `MOUNT_FILES_MAX`.
    pub is_truncated: bool,
    left_out: LeftOutPaths,
}

pub struct MountedTreeFile {
    /// The path relative to the top.
    pub name: String,
    pub canonical: PathBuf,
    pub metadata: Metadata,
}

impl MountedTree {
    pub fn list(top: &Path) -> Result<MountedTree, String> {
        let top = os::canonical(top).map_err(|error| format!("{}: {error}", top.display()))?;
        let mut tree = MountedTree { left_out: left_out(&top)?, ..MountedTree::default() };
        let mut pending = vec![top.clone()];
        for _ in 0..MOUNT_FILES_MAX {
            let Some(path) = pending.pop() else { break };
            pending.extend(tree.add(&top, &path).map_err(|error| format!("{}: {error}", path.display()))?);
        }

        tree.is_truncated = !pending.is_empty();
        tree.files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(tree)
    }

    /// Returns whether Secrets cannot hold it. Only a file that is mounted alone can be split.
    pub fn is_too_large(&self) -> bool {
        self.is_truncated
            || self.files.iter().map(|file| file.metadata.len()).sum::<u64>() > MOUNT_BYTES_MAX as u64
            || self.files.iter().any(|file| !file.name.is_empty() && file.metadata.len() > OBJECT_BYTES_MAX as u64)
    }

    /// Adds one entry, and returns its children.
    fn add(&mut self, top: &Path, path: &Path) -> io::Result<Vec<PathBuf>> {
        let below = path.strip_prefix(top).ok().filter(|below| below.to_str().is_some());
        let name = with_slashes(below.ok_or_else(|| io::Error::other("its name is not UTF-8"))?);

        if path.is_symlink() {
            let target = fs::read_link(path)?;
            let is_followed = os::canonical(path).is_ok_and(|real| {
                let is_sent = real.starts_with(top) && !real.ancestors().any(|above| self.left_out.contains(above));
                is_sent && !path.starts_with(real)
            });
            // An absolute link into the directory would be broken in the container.
            let is_replaced = is_followed && target.is_absolute();
            if !is_replaced && !self.is_linked(&name) {
                self.layout.links.insert(name.clone(), with_slashes(&target));
            }
            if !is_followed {
                return Ok(Vec::new());
            }
        }

        let metadata = path.metadata()?;
        if metadata.is_dir() {
            let real = os::canonical(path)?;
            let mut children = Vec::new();
            for entry in fs::read_dir(path)? {
                let name = entry?.file_name();
                if !self.left_out.contains(&real.join(&name)) {
                    children.push(path.join(name));
                }
            }
            if children.is_empty() && !name.is_empty() && !self.is_linked(&name) {
                self.layout.directories.insert(name);
            }
            return Ok(children);
        }
        if !metadata.is_file() {
            return Err(io::Error::other("a socket, pipe or device cannot be copied"));
        }

        if os::file_mode(&metadata).is_some_and(copies::is_private) && !self.is_linked(&name) {
            self.layout.owners.extend(os::file_owner(&metadata).map(|owner| (name.clone(), owner)));
        }
        self.files.push(MountedTreeFile { name, canonical: os::canonical(path)?, metadata });
        Ok(Vec::new())
    }

    fn is_linked(&self, name: &str) -> bool {
        self.layout.links.keys().any(|link| Path::new(name).starts_with(link))
    }
}

/// Returns the paths below a canonical directory that are not uploaded.
pub fn left_out(top: &Path) -> Result<LeftOutPaths, String> {
    let find = || {
        let paths = Checkout::default().left_out(top, &[]);
        paths.map(Rc::new).map_err(|error| format!("{}: {error}", top.display()))
    };
    LEFT_OUT.with_borrow_mut(|known| known.entry(top.to_owned()).or_insert_with(find).clone())
}
