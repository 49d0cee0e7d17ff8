//! Directories that a layer implies without an entry of their own.
//!
//! Some builders write `home/app/tool` into a layer without entries for `home` and `home/app`. Owner, mode and
//! attributes of these directories should then come from lower layers: `home/app` may belong to a user and be closed to
//! others. But overlayfs shows a directory as the uppermost layer has it, where only defaults are known. So each layer
//! has a list of its implied directories in a file beside it, and mounting an image copies their metadata from the
//! layers that define them.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            ffi::{OsStrExt, OsStringExt},
            fs::{MetadataExt, fchown},
        },
    },
    path::{Path, PathBuf},
};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use xattr::FileExt;

use crate::layer::unpack::{OPAQUE, is_kept_xattr};

/// The name of that file, beside `diff`. Most layers have none.
const FILE: &str = "implied";

/// Writes the list for the layer that was unpacked into `layer`. Each path ends with a zero byte, which no path can
/// contain.
pub(crate) fn write_implied(layer: &Path, implied: &BTreeSet<PathBuf>) -> io::Result<()> {
    if implied.is_empty() {
        return Ok(());
    }
    let names = implied.iter().flat_map(|path| [path.as_os_str().as_bytes(), b"\0"]);
    fs::write(layer.join(FILE), names.collect::<Vec<_>>().concat())
}

fn read_implied(layer: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let names = match fs::read(layer.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        names => names?,
    };
    let names = names.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(|name| PathBuf::from(std::ffi::OsString::from_vec(name.to_vec()))).collect())
}

/// Copies the metadata of implied directories from the layers that define them to the mounted root. `layers` are from
/// the uppermost; `shown` maps an id of the image to the id in this root.
pub(crate) fn restore_attributes(layers: &[PathBuf], root: &Path, shown: impl Fn(u32) -> u32) -> io::Result<()> {
    let implied = layers.iter().map(|layer| read_implied(layer)).collect::<io::Result<Vec<_>>>()?;
    // No layer below the lowest can define its directories, and a base image may imply thousands.
    let all: BTreeSet<&PathBuf> = implied.iter().rev().skip(1).flatten().collect();
    if all.is_empty() {
        return Ok(());
    }
    let root = OwnedFd::from(File::open(root)?);
    let mut dated = Vec::new();
    // The set is sorted: a directory comes before its content.
    for path in all {
        let Some(source) = defining_directory(path, layers, &implied)? else { continue };
        let (directory, metadata) = (open(&root, path)?, fs::symlink_metadata(&source)?);
        fchown(&directory, Some(shown(metadata.uid())), Some(shown(metadata.gid())))?;
        directory.set_permissions(metadata.permissions())?;
        let source = File::open(&source)?;
        for name in source.list_xattr()?.filter(|name| name.to_str().is_some_and(is_kept_xattr)) {
            directory.set_xattr(&name, &source.get_xattr(&name)?.unwrap_or_default())?;
        }
        dated.push((path, metadata.modified()?));
    }
    // Times are set last, since changing a directory may modify its parent.
    dated.into_iter().try_for_each(|(path, modified)| open(&root, path)?.set_modified(modified))
}

fn open(root: &OwnedFd, path: &Path) -> io::Result<File> {
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_SYMLINKS);
    Ok(File::from(openat2(root.as_fd(), path, how)?))
}

/// The directory of a lower layer that defines this one. `None` if the uppermost layer that has the directory also has
/// an entry for it, since the kernel then shows the right metadata, and if no layer has one.
fn defining_directory(path: &Path, layers: &[PathBuf], implied: &[BTreeSet<PathBuf>]) -> io::Result<Option<PathBuf>> {
    let mut is_implied = false;
    for (layer, implied) in layers.iter().zip(implied) {
        let diff = layer.join("diff");
        match look(&diff, path)? {
            LayerContent::Nothing => (),
            LayerContent::Other => break,
            LayerContent::Directory { .. } if !implied.contains(path) => {
                return Ok(is_implied.then(|| diff.join(path)));
            }
            LayerContent::Directory { is_last } => {
                is_implied = true;
                if is_last {
                    break;
                }
            }
        }
    }
    Ok(None)
}

enum LayerContent {
    Nothing,
    /// Something that hides what lower layers have at this path.
    Other,
    /// `is_last`: lower layers are hidden, because a parent directory is opaque.
    Directory {
        is_last: bool,
    },
}

/// What a layer has at a path. Links are not followed: overlayfs does not treat them as directories either.
fn look(diff: &Path, path: &Path) -> io::Result<LayerContent> {
    let mut current = diff.to_owned();
    let mut is_last = false;
    let mut names = path.components().peekable();
    while let Some(name) = names.next() {
        current.push(name);
        let metadata = match fs::symlink_metadata(&current) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(if is_last { LayerContent::Other } else { LayerContent::Nothing });
            }
            metadata => metadata?,
        };
        if !metadata.is_dir() {
            return Ok(LayerContent::Other);
        }
        if names.peek().is_some() {
            is_last |= xattr::get(&current, OPAQUE)?.is_some();
        }
    }
    Ok(LayerContent::Directory { is_last })
}
