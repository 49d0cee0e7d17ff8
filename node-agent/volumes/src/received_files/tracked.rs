//! Gives a volume the tracked files of a release (`copepod_api::compose::tracked_files`).
//!
//! Only a version that `apply` has brought or seen is replaced or removed, so nothing that a container wrote is lost.
//! Several pods may do this at once, and an interrupted update continues at the next start.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::Path,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use copepod_api::compose::{
    file_transfer::{FileReply, FileWrite, SentDigest, SentKind, TRANSFER_DEPTH_MAX},
    tracked_files::{FileVersion, FileVersions, TrackedFile, TrackedFiles},
};
use xattr::FileExt;

use super::{INCOMING, Receiver, about};
use crate::populate::path_of;

/// The attribute of the volume with the digest of the files that it got last. With it, a restart does not bring back a
/// file that a container has deleted.
pub(super) const UPDATED_TO: &str = "trusted.copepod.tracked-files";

/// How long an update may take. A container can make the files that are compared arbitrarily large.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(300);

/// Updates the files that have changed in any release. `pod` is the UID of the pod that is about to start.
pub fn update_tracked_files(volume: &Path, files: &TrackedFiles, known: &FileVersions, pod: &str) -> io::Result<()> {
    let began = Instant::now();
    let is_cancelled = &|| began.elapsed() > UPDATE_TIMEOUT;
    let incoming = format!("{INCOMING}-{pod}");
    let receiver = Receiver { root: File::open(volume)?, incoming, kept: BTreeSet::new(), is_cancelled };

    // Without the attribute, as on some network file systems, nothing shows whether this release has been here before.
    let wanted = files.digest_below("");
    let checked = match receiver.root.get_xattr(UPDATED_TO) {
        Ok(Some(current)) if current == wanted.0 => return Ok(()),
        Ok(Some(_)) => known.checked.as_ref().filter(|(digest, _)| *digest == wanted).map(|(_, paths)| paths),
        Ok(None) | Err(_) => None,
    };
    let _ = fs::remove_file(path_of(&receiver.root).join(&receiver.incoming));

    // Removals come first, because a file may take the place of a directory.
    let (removed, written): (Vec<_>, Vec<_>) = known.changed.iter().partition(|(path, _)| files.get(path).is_none());
    for (path, versions) in removed.into_iter().chain(written) {
        let is_checked = checked.is_some_and(|paths| paths.contains(path));
        let updated = match files.get(path) {
            Some(file) => receiver.write_released(file, versions, is_checked),
            None if known.kept.contains(path) => Ok(()),
            None => receiver.remove_released(path, versions),
        };
        updated.and(receiver.check_cancelled()).map_err(|error| about(path.as_bytes(), &error))?;
    }

    let _ = receiver.root.set_xattr(UPDATED_TO, &wanted.0);
    Ok(())
}

impl Receiver<'_> {
    /// Removes a file and, as Git does, the directories that become empty.
    fn remove_released(&self, path: &str, versions: &[FileVersion]) -> io::Result<()> {
        let FileReply::Found { digest, .. } = self.inspect(path.as_bytes())? else { return Ok(()) };
        let Some(place) = self.locate(path.as_bytes())?.filter(|_| is_released(digest, versions)) else {
            return Ok(());
        };
        match fs::remove_file(place.path()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => place.directory.sync_all()?,
        }

        for (end, _) in path.rmatch_indices('/') {
            if self.locate(&path.as_bytes()[..end])?.is_none_or(|parent| fs::remove_dir(parent.path()).is_err()) {
                break;
            }
        }
        Ok(())
    }

    /// `is_checked` says that `apply` has just reported to the user that this file changes.
    fn write_released(&self, file: &TrackedFile, versions: &[FileVersion], is_checked: bool) -> io::Result<()> {
        let Some(content) = &file.content else { return Ok(()) };
        let (replaces, mode) = match self.inspect(file.path.as_bytes())? {
            FileReply::Absent => (None, file.mode),
            FileReply::Found { digest, mode } if is_released(digest, versions) => {
                // An entrypoint may have restricted the mode, and Git records only whether a file is executable.
                let has_new_mode = file.kind == SentKind::File && (mode ^ file.mode) & 0o100 != 0;
                if !has_new_mode && file.version == digest.into() {
                    return Ok(());
                }
                (Some(digest), if has_new_mode || mode == 0o777 { file.mode } else { mode })
            }
            // The previous container has written here since, for example when it was stopped.
            _ if is_checked => {
                let Some(place) = self.locate(file.path.as_bytes())? else { return Ok(()) };
                let mut aside = place.path().into_os_string();
                aside.push(format!(".replaced-{}", now().as_micros()));
                fs::rename(place.path(), aside)?;
                (None, file.mode)
            }
            _ => return Ok(()),
        };

        if replaces.is_none() {
            for (end, _) in file.path.match_indices('/').take(TRANSFER_DEPTH_MAX) {
                self.write(&live_write(&file.path[..end], SentKind::Directory, b"", 0o755), &mut io::empty())?;
            }
        }
        let write = FileWrite { replaces, ..live_write(&file.path, file.kind, &content.0, mode) };
        self.write(&write, &mut &content.0[..]).map(drop)
    }
}

/// Returns whether this is a released version of a file. A directory never is, because its digest omits its content.
fn is_released(digest: SentDigest, versions: &[FileVersion]) -> bool {
    digest != SentDigest::of(SentKind::Directory, b"") && versions.contains(&digest.into())
}

/// Returns the request for a new entry, which gets the owner of its directory.
fn live_write(path: &str, kind: SentKind, content: &[u8], mode: u32) -> FileWrite {
    FileWrite {
        path: path.into(),
        kind,
        size: content.len() as u64,
        digest: SentDigest::of(kind, content),
        replaces: None,
        mode,
        owner: (0, 0),
        modified: now(),
        in_place: false,
        is_live: true,
    }
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::ByteString;

    use super::*;

    /// Parses words of the form `PATH=TEXT`.
    fn entries(text: &str) -> impl Iterator<Item = (&str, &str)> {
        text.split_whitespace().map(|word| word.split_once('=').unwrap())
    }

    /// The text of a directory is `/`.
    fn version(text: &str) -> FileVersion {
        let (kind, content) = if text == "/" { (SentKind::Directory, "") } else { (SentKind::File, text) };
        SentDigest::of(kind, content.as_bytes()).into()
    }

    fn update(volume: &Path, release: &str, known: &str) {
        let files = entries(release).map(|(path, text)| TrackedFile {
            path: path.to_owned(),
            kind: SentKind::File,
            mode: 0o644,
            version: version(text),
            content: Some(ByteString(text.into())),
        });
        let changed = entries(known).map(|(path, texts)| (path.to_owned(), texts.split(',').map(version).collect()));
        let known = FileVersions { changed: changed.collect(), ..FileVersions::default() };
        update_tracked_files(volume, &TrackedFiles(files.collect()), &known, "pod").unwrap();
    }

    fn read(top: &Path, directory: &Path, found: &mut BTreeMap<String, String>) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(top).unwrap().display().to_string();
            if path.is_symlink() {
                found.insert(name, "link".to_owned());
            } else if path.is_file() {
                found.insert(name, fs::read_to_string(&path).unwrap());
            } else if fs::read_dir(&path).unwrap().next().is_none() {
                found.insert(name, "empty".to_owned());
            } else {
                read(top, &path, found);
            }
        }
    }

    fn listing(volume: &Path) -> String {
        let mut found = BTreeMap::new();
        read(volume, volume, &mut found);
        found.iter().map(|(path, text)| format!("{path}={text}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_released_versions_are_replaced_and_removed() {
        for (before, release, known, expected) in [
            ("a=v1 own=x", "a=v2", "a=v1,v2", "a=v2 own=x"),
            ("a=v2", "a=v1", "a=v1,v2", "a=v1"),
            ("a=mine", "a=v2", "a=v1,v2", "a=mine"),
            ("", "a=v1", "", ""),
            ("", "d/e/a=v1", "d/e/a=v1", "d/e/a=v1"),
            ("d/e/a=v1 d/own=x", "", "d/e/a=v1", "d/own=x"),
            ("a=mine", "", "a=v1", "a=mine"),
            ("a/b=v1", "a=v1", "a=v1 a/b=v1", "a=v1"),
            ("a=v1", "a/b=v1", "a/b=v1 a=v1", "a/b=v1"),
            ("a/b=v1", "a/b=v1", "a/b=v1 a=/,v1", "a/b=v1"),
        ] {
            let volume = tempfile::tempdir().unwrap();
            for (path, text) in entries(before) {
                let path = volume.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }

            update(volume.path(), release, known);
            assert_eq!(listing(volume.path()), expected, "{before} to {release}");
        }
    }

    #[test]
    fn no_link_leads_out_of_the_volume() {
        let top = tempfile::tempdir().unwrap();
        let volume = top.path().join("volume");
        fs::create_dir(&volume).unwrap();
        fs::write(top.path().join("outside"), "v1").unwrap();
        std::os::unix::fs::symlink("..", volume.join("up")).unwrap();

        update(&volume, "up/new=v1 up/outside=v2", "up/new=v1 up/outside=v1,v2");
        update(&volume, "", "up/outside=v1");
        assert_eq!(listing(top.path()), "outside=v1 volume/up=link");
    }
}
