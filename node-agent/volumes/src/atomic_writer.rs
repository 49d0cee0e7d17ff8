//! Replaces a set of files atomically.
//!
//! The files of one version are in a directory of their own. `..data` is a link to it, and what containers see are
//! links through `..data`. Renaming a new link over `..data` changes all files in one step, and a reader that has a
//! file of the old version open keeps it.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::Path,
};

use copepod_base::entries_if_exists;

use crate::payload::Payload;

pub(crate) const DATA: &str = "..data";
const DATA_NEXT: &str = "..data_tmp";

/// More than a token with its CA, or a certificate with its key.
const SMALL_BYTES: u64 = 64 << 10;

/// Writes `payload` to `dir`. `version` names the directory of this version, and must differ between two calls that
/// write.
pub(crate) fn write(dir: &Path, payload: &Payload, group: Option<u32>, version: &str) -> io::Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(if group.is_some() { 0o2777 } else { 0o777 }))?;
    let shown = fs::read_link(dir.join(DATA)).ok();
    if let Some(shown) = &shown
        && is_same(&dir.join(shown), payload)?
    {
        return Ok(());
    }
    let name = free_name(dir, version);
    let fresh = dir.join(&name);
    check_room(dir, payload)?;
    // What a failed attempt leaves would add up with each retry.
    write_version(&fresh, payload, group).inspect_err(|_| drop(copepod_base::removal::remove_tree(&fresh)))?;
    let next = dir.join(DATA_NEXT);
    let _ = fs::remove_file(&next);
    symlink(&name, &next)?;
    fs::rename(&next, dir.join(DATA))?;
    link_entries(dir, payload)?;
    remove_old_versions(dir, &name)
}

fn write_version(fresh: &Path, payload: &Payload, group: Option<u32>) -> io::Result<()> {
    fs::create_dir(fresh)?;
    fs::set_permissions(fresh, fs::Permissions::from_mode(0o755))?;
    for (path, file) in &payload.files {
        let path = fresh.join(path);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(&path, &file.bytes)?;
        let mut mode = file.mode;
        if file.owner.is_some() || group.is_some() {
            chown(&path, file.owner, group)?;
        }
        if group.is_some() {
            // The group must be able to read what the mode allows the owner.
            mode |= 0o040 | ((mode & 0o100) >> 3);
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// A large volume must leave as much free as it takes, so that the tokens of other pods still find room.
fn check_room(dir: &Path, payload: &Payload) -> io::Result<()> {
    let needed: u64 = payload.files.values().map(|file| (file.bytes.len() as u64).next_multiple_of(4096)).sum();
    if needed <= SMALL_BYTES {
        return Ok(());
    }
    let stat = nix::sys::statvfs::statvfs(dir)?;
    let free = stat.blocks_available().saturating_mul(stat.fragment_size());
    if stat.blocks() == 0 || needed <= free / 2 {
        return Ok(());
    }
    let message =
        format!("the volume needs {} KiB, more than half of the {} KiB that are free", needed >> 10, free >> 10);
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// Copies the files that the payload is to keep from the current version. Returns the first one that does not exist,
/// unless `may_lack` is set.
pub(crate) fn keep_shown_files(dir: &Path, payload: &mut Payload, may_lack: bool) -> Option<String> {
    for path in &payload.kept {
        let stands = fs::read(dir.join(DATA).join(path)).ok();
        match (stands, payload.files.get_mut(path)) {
            (Some(bytes), Some(file)) => file.bytes = bytes,
            _ if may_lack => drop(payload.files.remove(path)),
            _ => return Some(path.clone()),
        }
    }
    None
}

fn free_name(dir: &Path, version: &str) -> String {
    let mut name = format!("..{version}");
    while dir.join(&name).exists() {
        name.push('_');
    }
    name
}

/// Creates the links at the top for new files, and removes those of files that are gone.
fn link_entries(dir: &Path, payload: &Payload) -> io::Result<()> {
    let wanted: BTreeSet<&str> = payload.files.keys().filter_map(|path| path.split('/').next()).collect();
    for name in &wanted {
        let link = dir.join(name);
        let target = Path::new(DATA).join(name);
        if fs::read_link(&link).is_ok_and(|found| found == target) {
            continue;
        }
        let _ = fs::remove_file(&link);
        symlink(&target, &link)?;
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let ours = fs::read_link(entry.path()).is_ok_and(|target| target.starts_with(DATA));
        if ours && name.to_str().is_some_and(|name| !wanted.contains(name)) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn remove_old_versions(dir: &Path, current: &str) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        if name.starts_with("..") && name != current && entry.file_type()?.is_dir() {
            copepod_base::removal::remove_tree(&entry.path())?;
        }
    }
    Ok(())
}

/// Whether the version on disk has the same content.
fn is_same(shown: &Path, payload: &Payload) -> io::Result<bool> {
    let mut found = BTreeSet::new();
    collect(shown, "", &mut found)?;
    if found.len() != payload.files.len() {
        return Ok(false);
    }
    for (path, file) in &payload.files {
        match fs::read(shown.join(path)) {
            Ok(bytes) if bytes == file.bytes => (),
            Ok(_) => return Ok(false),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Adds the paths of all files below a directory to `found`.
pub(crate) fn collect(dir: &Path, prefix: &str, found: &mut BTreeSet<String>) -> io::Result<()> {
    for entry in entries_if_exists(dir)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            collect(&entry.path(), &format!("{name}/"), found)?;
        } else {
            found.insert(name);
        }
    }
    Ok(())
}
