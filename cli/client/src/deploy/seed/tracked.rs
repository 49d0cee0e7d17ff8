//! Decides which tracked files a release changes in a PVC, and whether it may replace what the volume has.
//!
//! The node writes these files (`copepod_api::compose::tracked_files`). The client only compares them first, and
//! uploads those that the release cannot carry.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::compose::{
    file_transfer::{FileReply, SentDigest, SentKind},
    tracked_files::{FileVersion, FileVersions},
};
use copepod_compose::{OBJECT_BYTES_MAX, TrackedSeed};

use super::{
    local::LocalEntry,
    record::{SentRecord, path_key},
};

pub struct TrackedChange {
    pub path: String,
    /// The new version, or `None` if the file is removed.
    pub entry: Option<LocalEntry>,
    /// The client has to send the content, because the node will not.
    pub is_uploaded: bool,
    /// The live release has this version too, but another one was sent last. After a rollback or a failed release, the
    /// volume may have either.
    pub is_repeated: bool,
    /// No earlier release has had this path.
    is_added: bool,
    /// What the volume has, once that is known.
    pub found: Option<SentDigest>,
    /// The versions that applies have brought.
    released: Vec<FileVersion>,
}

/// Why a release cannot change a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrackedConflict {
    Changed,
    /// It is a directory or a special file, it changed while it was read, or its directory is not one.
    NotReplaceable,
}

#[derive(Default)]
pub struct TrackedUpdate {
    pub changes: Vec<TrackedChange>,
    /// What the cluster has stored.
    pub known: FileVersions,
    /// The files that stay in the volume although Git no longer tracks them.
    pub untracked: BTreeSet<String>,
    applied: BTreeSet<String>,
    /// The digest of the release's files, once the changes have been compared with the volume.
    pub checked: Option<SentDigest>,
}

impl TrackedUpdate {
    /// Returns the update of a volume whose files need no comparison, because they are all sent.
    pub fn first(seed: &TrackedSeed) -> TrackedUpdate {
        TrackedUpdate { applied: seed.files.0.iter().map(|file| file.path.clone()).collect(), ..Default::default() }
    }

    /// Returns the update of a copy from a preview's parent, whose versions are `known`. All files are sent, so it only
    /// removes those that the checkout no longer has.
    pub fn overlay(seed: &TrackedSeed, entries: &[LocalEntry], known: FileVersions) -> TrackedUpdate {
        let seed = TrackedSeed { released: None, ..seed.clone() };
        let mut update = TrackedUpdate::of(&seed, entries, &SentRecord::default(), known);
        update.changes.retain(|change| change.entry.is_none());
        update
    }

    pub fn of(seed: &TrackedSeed, entries: &[LocalEntry], record: &SentRecord, known: FileVersions) -> TrackedUpdate {
        let files = entries.iter().filter(|entry| entry.kind != SentKind::Directory);
        let local: BTreeMap<&[u8], &LocalEntry> = files.map(|entry| (&entry.path[..], entry)).collect();
        let earlier: BTreeMap<&str, &[FileVersion]> = known.changed.iter().map(|it| (&*it.0, &it.1[..])).collect();

        let change = |path: &str, entry: Option<&LocalEntry>, is_uploaded: bool| {
            let sent = record.get(path_key(path.as_bytes())).map(|sent| sent.digest.into());
            let old = seed.released.as_ref().and_then(|released| released.get(path));
            let recent = old.into_iter().chain(seed.files.get(path)).map(|file| file.version);
            let released = FileVersions::merged(earlier.get(path).unwrap_or(&&[][..]), sent.into_iter().chain(recent));
            TrackedChange {
                is_added: seed.released.is_some() && old.is_none() && !earlier.contains_key(path),
                path: path.to_owned(),
                entry: entry.cloned(),
                is_uploaded,
                is_repeated: false,
                found: None,
                released,
            }
        };

        // An apply that did not become the live release may have left some of its files behind.
        let live = seed.released.as_ref().map(|released| released.digest_below(""));
        let abandoned = known.checked.as_ref().filter(|(digest, _)| Some(*digest) != live).map(|(_, paths)| paths);

        let mut update = TrackedUpdate::first(seed);
        for file in &seed.files.0 {
            let Some(&entry) = local.get(file.path.as_bytes()) else { continue };
            let is_uploaded = !seed.is_delivered || file.content.is_none();
            let was_sent = record
                .get(entry.key)
                .is_some_and(|sent| (sent.digest.into(), sent.mode & 0o100 != 0) == file.identity());

            let old = seed.released.as_ref().and_then(|released| released.get(&file.path));
            let is_repeated = old.is_some_and(|old| old.identity() == file.identity());
            let is_settled = is_repeated && abandoned.is_none_or(|paths| !paths.contains(&file.path));
            if !(was_sent && (is_settled || seed.released.is_none())) {
                update.changes.push(TrackedChange { is_repeated, ..change(&file.path, Some(entry), is_uploaded) });
            }
        }

        let previous: Vec<&String> = match &seed.released {
            Some(released) => released.0.iter().map(|file| &file.path).collect(),
            None => known.applied.iter().collect(),
        };
        for path in previous.into_iter().filter(|path| seed.files.get(path).is_none()) {
            if local.contains_key(path.as_bytes()) {
                update.untracked.insert(path.clone());
            } else {
                update.changes.push(change(path, None, false));
            }
        }

        update.known = known;
        update
    }

    /// Keeps the removed files that Git now ignores, because only the checkout that stopped tracking them has them.
    pub fn keep(&mut self, ignored: BTreeSet<String>) {
        self.changes.retain(|change| !ignored.contains(&change.path));
        self.untracked.extend(ignored);
    }

    pub fn removed(&self) -> impl Iterator<Item = &str> {
        self.changes.iter().filter(|change| change.entry.is_none()).map(|change| change.path.as_str())
    }

    /// Returns the paths whose state in the volume `compare` needs.
    pub fn inspected(&self) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for change in &self.changes {
            paths.extend(parents(&change.path).chain([&*change.path]).map(str::to_owned));
            paths.extend(change.database_log());
        }
        paths
    }

    /// Notes what the volume has for each change, and returns the paths that are in the way.
    pub fn compare(&mut self, volume: &BTreeMap<String, FileReply>) -> Vec<(String, TrackedConflict)> {
        let removed: BTreeSet<String> = self.removed().map(str::to_owned).collect();
        let emptied: BTreeSet<&str> = removed.iter().flat_map(|path| parents(path)).collect();
        let directory = SentDigest::of(SentKind::Directory, b"");
        let found = |path: &str| volume.get(path).unwrap_or(&FileReply::Absent);
        let is_directory = |path: &str| matches!(found(path), FileReply::Found { digest, .. } if *digest == directory);
        let is_free = |path: &str| *found(path) == FileReply::Absent;

        let mut conflicts = Vec::new();
        for change in &mut self.changes {
            let path = change.path.as_str();
            let conflict = match found(path) {
                FileReply::Found { digest, .. } if *digest != directory => {
                    change.found = Some(*digest);
                    let is_released = change.released.contains(&(*digest).into())
                        && change.database_log().is_none_or(|it| is_free(&it));
                    (!is_released).then_some(TrackedConflict::Changed)
                }
                _ if change.entry.is_none() || is_directory(path) && emptied.contains(path) => None,
                FileReply::Absent
                    if parents(path).all(|it| is_free(it) || is_directory(it) || removed.contains(it)) =>
                {
                    None
                }
                _ => Some(TrackedConflict::NotReplaceable),
            };

            if change.is_repeated {
                let is_outdated = change.entry.as_ref().is_some_and(|entry| change.found != Some(entry.facts.digest));
                change.is_uploaded = is_outdated && conflict.is_none();
                change.found.take_if(|_| conflict.is_some());
            } else {
                conflicts.extend(conflict.map(|conflict| (change.path.clone(), conflict)));
            }
        }
        conflicts
    }

    /// Returns what the node needs to know for this release, or `None` if one Secret cannot hold it.
    pub fn versions(&self) -> Option<FileVersions> {
        let paths: BTreeSet<&String> = self.changes.iter().map(|change| &change.path).chain(&self.untracked).collect();
        let checked = self.changes.iter().filter(|change| !change.is_repeated).map(|change| change.path.clone());
        let mut next = FileVersions {
            changed: self.known.changed.clone(),
            applied: self.applied.clone(),
            checked: self.checked.map(|digest| (digest, checked.collect())),
            kept: self.known.kept.clone(),
        };
        next.changed.retain(|(path, _)| !paths.contains(path));

        let mut n_earlier = next.changed.len();
        for change in &self.changes {
            if change.entry.is_none() {
                next.kept.remove(&change.path);
            } else if change.is_added && (change.found.is_some() || change.is_uploaded) {
                next.kept.insert(change.path.clone());
            }

            let found = change.found.map(FileVersion::from);
            next.changed.push((change.path.clone(), FileVersions::merged(&change.released, found)));
        }

        // The files that changed longest ago are forgotten first.
        while serde_json::to_vec(&next).ok()?.len() > OBJECT_BYTES_MAX {
            if !next.applied.is_empty() {
                next.applied.clear();
            } else if n_earlier > 0 {
                n_earlier -= next.changed.drain(..n_earlier.div_ceil(4)).count();
            } else {
                return None;
            }
        }
        Some(next)
    }
}

impl TrackedChange {
    /// Returns the file in which SQLite keeps the changes that are not in a database's main file yet.
    fn database_log(&self) -> Option<String> {
        self.entry.as_ref().filter(|entry| entry.is_database).map(|_| format!("{}-wal", self.path))
    }
}

/// Returns the directories above a path, from the top.
pub fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use copepod_api::compose::tracked_files::{TrackedFile, TrackedFiles};
    use k8s_openapi::ByteString;

    use super::{super::record::SentEntry, *};

    fn digest(text: &str) -> SentDigest {
        SentDigest::of(SentKind::File, text.as_bytes())
    }

    /// Parses words of the form `PATH=TEXT`.
    fn words(text: &str) -> impl Iterator<Item = (&str, &str)> {
        text.split_whitespace().map(|word| word.split_once('=').unwrap())
    }

    /// A release has no room for files whose path is `large`.
    fn files(text: &str) -> TrackedFiles {
        let file = |(path, text): (&str, &str)| TrackedFile {
            path: path.to_owned(),
            kind: SentKind::File,
            mode: 0o644,
            version: digest(text).into(),
            content: (path != "large").then(|| ByteString(text.into())),
        };
        TrackedFiles(words(text).map(file).collect())
    }

    /// Git tracks the local files other than `untracked`. The last apply sent `sent`, and `-` is no release.
    fn update(local: &str, released: &str, sent: &str) -> TrackedUpdate {
        let mut seed = TrackedSeed { files: files(local), is_delivered: true, ..TrackedSeed::default() };
        seed.files.0.retain(|file| file.path != "untracked");
        seed.released = (released != "-").then(|| files(released));

        let entry = |(path, text): (&str, &str)| {
            let mut entry = LocalEntry::directory(Path::new(path), path.as_bytes());
            entry.kind = SentKind::File;
            entry.facts.digest = digest(text);
            entry.is_database = path == "db";
            entry
        };
        let mut record = SentRecord::default();
        let mut known = FileVersions::default();
        for (path, text) in words(sent) {
            let sent = SentEntry { digest: digest(text), mode: 0o664, sender: 0, is_withheld: false };
            record.set(path_key(path.as_bytes()), sent);
            known.applied.insert(path.to_owned());
        }
        TrackedUpdate::of(&seed, &words(local).map(entry).collect::<Vec<_>>(), &record, known)
    }

    #[test]
    fn an_overlay_removes_the_files_of_the_parent_that_the_checkout_has_deleted() {
        let seed = TrackedSeed { files: files("a=v2 renamed=v1"), is_delivered: true, ..TrackedSeed::default() };
        let applied = ["a", "old"].map(str::to_owned).into();
        let of_parent = FileVersions { applied, kept: ["old".to_owned()].into(), ..FileVersions::default() };

        let mut update = TrackedUpdate::overlay(&seed, &[], of_parent);
        assert_eq!(Vec::from_iter(update.inspected()), ["old"]);
        update.compare(&[("old".to_owned(), FileReply::Found { digest: digest("edited"), mode: 0o644 })].into());

        let next = update.versions().unwrap();
        assert_eq!(next.changed, [("old".to_owned(), vec![FileVersion::from(digest("edited"))])]);
        assert!(next.kept.is_empty());

        // An interrupted apply is repeated with the stored versions.
        assert_eq!(TrackedUpdate::overlay(&seed, &[], next.clone()).versions(), Some(next));
    }

    #[test]
    fn a_release_changes_what_differs_from_the_live_one() {
        for (local, released, sent, expected) in [
            ("a=v1", "a=v1", "a=v1", ""),
            ("a=v2 b=v1", "a=v1 c=v1", "a=v1 c=v1", "write a, write b, remove c"),
            ("large=v2", "large=v1", "large=v1", "upload large"),
            ("untracked=v1", "untracked=v1", "untracked=v1", ""),
            // After a rollback from v2 to v1.
            ("a=v1 large=v1", "a=v1 large=v1", "a=v2 large=v2", "compare a, compare large"),
            ("a=v2", "a=v1", "a=v2", "write a"),
            // After `copepod delete`.
            ("a=v1 b=v2", "-", "a=v1 b=v1 c=v1", "write b, remove c"),
        ] {
            let update = update(local, released, sent);
            let changes = update.changes.iter().map(|change| match change.entry {
                None => format!("remove {}", change.path),
                Some(_) if change.is_repeated => format!("compare {}", change.path),
                Some(_) if change.is_uploaded => format!("upload {}", change.path),
                Some(_) => format!("write {}", change.path),
            });
            assert_eq!(changes.collect::<Vec<_>>().join(", "), expected, "{local} after {released}");
        }
    }

    /// The text of a directory is `/`.
    fn volume(text: &str) -> BTreeMap<String, FileReply> {
        let digest = |text| if text == "/" { SentDigest::of(SentKind::Directory, b"") } else { digest(text) };
        words(text).map(|(path, text)| (path.to_owned(), FileReply::Found { digest: digest(text), mode: 0 })).collect()
    }

    #[test]
    fn only_what_a_container_has_written_is_in_the_way() {
        for (local, released, found, expected) in [
            ("a=v2", "a=v1", "a=v1", None),
            ("a=v2", "a=v1", "a=v2", None),
            ("a=v2", "a=v1", "", None),
            ("a=v2", "a=v1", "a=own", Some(TrackedConflict::Changed)),
            ("a=v1", "", "a=own", Some(TrackedConflict::Changed)),
            ("", "a=v1", "a=own", Some(TrackedConflict::Changed)),
            ("db=v2", "db=v1", "db=v1 db-wal=own", Some(TrackedConflict::Changed)),
            ("a=v1", "", "a=/", Some(TrackedConflict::NotReplaceable)),
            ("a/b=v1", "", "a=own", Some(TrackedConflict::NotReplaceable)),
            ("a=v1", "a/b=v1", "a=/ a/b=v1", None),
            ("a/b=v1", "a=v1", "a=v1", None),
        ] {
            let conflicts = update(local, released, released).compare(&volume(found));
            assert_eq!(conflicts.first().map(|(_, conflict)| *conflict), expected, "{local} over {found}");
        }
    }

    #[test]
    fn a_file_of_a_failed_release_is_replaced_by_the_live_version() {
        for (found, is_uploaded) in [("a=v2", true), ("a=v1", false), ("a=own", false)] {
            let mut update = update("a=v1", "a=v1", "a=v2");
            assert_eq!(update.compare(&volume(found)), []);
            assert_eq!(update.changes[0].is_uploaded, is_uploaded, "{found}");
            assert!(!update.versions().unwrap().changed[0].1.contains(&digest("own").into()));
        }
    }

    #[test]
    fn a_rollback_removes_only_files_that_a_release_has_created_and_can_bring_back() {
        let mut update = update("adopted=v1 large=v1 new=v1", "", "");
        assert_eq!(update.compare(&volume("adopted=v1")), []);
        assert_eq!(Vec::from_iter(update.versions().unwrap().kept), ["adopted", "large"]);
    }

    #[test]
    fn the_oldest_versions_make_room_for_those_of_the_release() {
        let mut update = update("a=v2", "a=v1", "a=v1");
        update.known.changed = (0..2000).map(|number| (format!("{number:0500}"), Vec::new())).collect();

        let next = update.versions().unwrap().changed;
        assert!(next.len() < 2000 && next[next.len() - 2].0.ends_with("1999"));
        assert_eq!(next.last(), Some(&("a".to_owned(), vec![digest("v1").into(), digest("v2").into()])));
    }
}
