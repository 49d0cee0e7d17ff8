//! Reads the files that Git tracks in a mounted path of this machine, so that a release can carry them.

use std::{
    fs::{self, File, Metadata},
    io,
    path::Path,
};

use copepod_api::compose::{
    copies,
    file_transfer::{SentDigest, SentKind},
    tracked_files::{TRACKED_FILES_MAX, TrackedFile, TrackedFiles},
};
use copepod_compose::{is_placeholder, with_slashes};
use k8s_openapi::ByteString;

use crate::os::{self, checkout::Checkout};

/// Returns `None` outside a repository. If not all content fits into `room` bytes, the smallest files have theirs.
pub fn read(checkout: &Checkout, top: &Path, room: usize) -> Result<Option<TrackedFiles>, String> {
    let top = os::canonical(top).unwrap_or_else(|_| top.to_owned());
    let Some(paths) = checkout.tracked_below(&top)? else { return Ok(None) };
    if paths.len() > TRACKED_FILES_MAX {
        return Err(format!("{} has more than {TRACKED_FILES_MAX} of them", top.display()));
    }

    let mut found = Vec::new();
    for path in paths {
        let name = with_slashes(path.strip_prefix(&top).unwrap_or(&path));
        // A tracked directory may have been replaced by a symlink that leads elsewhere.
        let directory = path.parent().filter(|_| path != top).and_then(|parent| os::canonical(parent).ok());
        if directory.is_some_and(|directory| !directory.starts_with(&top)) {
            continue;
        }

        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_file() || metadata.is_symlink() => found.push((name, path, metadata)),
            // The directory of a placeholder often belongs to a local database.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !is_placeholder(&name) => {
                return Err(format!("{} cannot be read: {error}", path.display()));
            }
            _ => (),
        }
    }
    // Databases initialize only a directory that is completely empty.
    if found.iter().all(|(name, ..)| is_placeholder(name)) {
        found.clear();
    }

    found.sort_by_key(|(_, _, metadata)| metadata.len());
    let mut files = Vec::new();
    let mut n_bytes = 0;
    for (name, path, metadata) in found {
        n_bytes += metadata.len();
        let file = read_file(checkout, name, &path, &metadata, n_bytes <= room as u64);
        files.push(file.map_err(|error| format!("{} cannot be read: {error}", path.display()))?);
    }

    files.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(Some(TrackedFiles(files)))
}

fn read_file(
    checkout: &Checkout,
    name: String,
    path: &Path,
    metadata: &Metadata,
    fits: bool,
) -> io::Result<TrackedFile> {
    let kind = if metadata.is_symlink() { SentKind::Link } else { SentKind::File };
    let (mode, content) = if kind == SentKind::Link {
        (0o777, Some(with_slashes(&fs::read_link(path)?).into_bytes()))
    } else if fits {
        let (mode, content) = checkout.file(path, metadata, fs::read(path)?)?;
        (mode, Some(content))
    } else {
        (os::file_mode(metadata).map_or_else(|| checkout.mode(path), Ok)?, None)
    };

    let digest = match &content {
        Some(content) => SentDigest::of(kind, content),
        None => SentDigest::of_file(&mut File::open(path)?, &mut |_| Ok(()))?,
    };
    // Bits that differ with the usual umasks are left out.
    let mode = mode & if copies::is_private(mode) { 0o750 } else { 0o755 };
    Ok(TrackedFile { path: name, kind, mode, version: digest.into(), content: content.map(ByteString) })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    #[ignore = "needs git"]
    fn a_release_carries_the_small_files_that_git_tracks() {
        let top = tempfile::tempdir().unwrap();
        let listed = |name: &str| {
            let files = read(&Checkout::default(), &top.path().join(name), 100).unwrap()?;
            let words = files.0.iter().map(|file| format!("{}:{}", file.path, file.content.is_some()));
            Some(words.collect::<Vec<_>>().join(" "))
        };
        for name in ["site/a/b", "site/deleted", "site/large", "site/new", "site-two", "data/.gitkeep"] {
            let path = top.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, vec![0; if name == "site/large" { 100 } else { 1 }]).unwrap();
        }
        assert_eq!(listed("site"), None);

        let git = |arguments: &str| {
            let output = Command::new("git").args(arguments.split(' ')).current_dir(&top).output().unwrap();
            assert!(output.status.success(), "git {arguments}: {output:?}");
        };
        ["init", "add .", "rm --cached site/new"].into_iter().for_each(git);
        fs::remove_file(top.path().join("site/deleted")).unwrap();

        for (name, expected) in [("site", "a/b:true large:false"), ("site-two", ":true"), ("data", ""), ("none", "")] {
            assert_eq!(listed(name).as_deref(), Some(expected), "{name}");
        }

        // What is not checked out has not been removed.
        let submodule = format!("update-index --add --cacheinfo 160000,{},theme", "1".repeat(40));
        git("update-index --skip-worktree site/deleted");
        git(&submodule);
        for name in ["site", "theme", "theme/css"] {
            let error = read(&Checkout::default(), &top.path().join(name), 100).unwrap_err();
            assert!(error.ends_with("is not checked out"), "{name}: {error}");
        }
    }
}
