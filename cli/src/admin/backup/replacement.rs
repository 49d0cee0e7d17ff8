//! Keeps a backup file from replacing one that has data which the new one does not.
//!
//! If the command's flags leave that data out, it is a hazard. If the cluster no longer has the data, a refusal would
//! end all backups of a nightly job, so the old file is kept under another name.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use copepod_api::{
    hazards::{Hazard, HazardKind},
    join_first,
};
use copepod_backup::{BackupReader, BackupScope, SavedImage, SavedVolume};

use crate::admin::restore::BackupChoice;

/// How many volumes and images a hazard lists.
const NAMES_MAX: usize = 5;

/// What the file at the destination has besides the state.
pub(super) enum ReplacedBackup {
    Known {
        volumes: Vec<SavedVolume>,
        images: Vec<SavedImage>,
    },
    /// It is damaged, or has another password.
    Unreadable,
}

impl ReplacedBackup {
    pub fn read(path: &Path, password: Option<&str>, scope: &BackupScope) -> ReplacedBackup {
        if path.as_os_str() == "-" || !path.is_file() {
            return ReplacedBackup::Known { volumes: Vec::new(), images: Vec::new() };
        }
        let reader = BackupChoice::read_file(path, password).ok();
        reader.and_then(|mut reader| ReplacedBackup::of(&mut *reader, scope)).unwrap_or(ReplacedBackup::Unreadable)
    }

    /// Returns the hazard if a backup with this scope would leave out something that the file has.
    pub fn hazard(&self, path: &Path, scope: &BackupScope) -> Option<Hazard> {
        let lost = match self {
            ReplacedBackup::Known { volumes, images } => {
                let volumes = volumes.iter().filter(|volume| !scope.selects(volume)).map(SavedVolume::title);
                let images =
                    images.iter().filter(|image| !scope.has_images_of(&image.namespace)).map(SavedImage::label);
                let names = Vec::from_iter(volumes.chain(images));
                (!names.is_empty()).then(|| format!("has {}", join_first(&names, NAMES_MAX)))?
            }
            ReplacedBackup::Unreadable if scope.is_everything() => return None,
            ReplacedBackup::Unreadable => "cannot be read, and may have volumes".to_owned(),
        };

        let effect = format!("replace {}, which {lost}, with a backup that has less", path.display());
        Some(Hazard::new(HazardKind::DeletesBackups, path.display(), effect).with_fix("write to another file"))
    }

    /// Returns whether the file may have the last copy of a volume that was selected, but is not among the `saved`.
    pub fn has_more_than(&self, saved: &[SavedVolume], scope: &BackupScope) -> bool {
        let ReplacedBackup::Known { volumes, .. } = self else { return scope.is_everything() };
        let uids = BTreeSet::from_iter(saved.iter().map(|volume| &volume.uid));
        volumes.iter().any(|volume| scope.selects(volume) && !uids.contains(&volume.uid))
    }

    /// Images come last in a file, so it is read to its end only if the scope may leave some out.
    fn of(reader: &mut dyn BackupReader, scope: &BackupScope) -> Option<ReplacedBackup> {
        let volumes = reader.claims();
        let has_all_images = scope.has_images && scope.volumes.as_ref().is_some_and(|it| it.covers_all_namespaces());

        let mut images = Vec::new();
        while !has_all_images && let Some(image) = reader.next_image().ok()? {
            images.push(image);
        }
        Some(ReplacedBackup::Known { volumes, images })
    }
}

/// Returns the name under which to keep the file at `path`. A file that was kept earlier may have the last copy of
/// another volume, so its name is not reused.
pub(super) fn unused_name(path: &Path) -> io::Result<PathBuf> {
    let mut name = path.with_added_extension("previous");
    let mut number = 1;
    while name.try_exists()? {
        number += 1;
        name = path.with_added_extension(format!("previous.{number}"));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use copepod_api::backups::ClaimSelector;

    use super::*;

    #[test]
    fn a_kept_file_never_replaces_an_earlier_one() {
        let directory = tempfile::tempdir().unwrap();

        for expected in ["a.backup.previous", "a.backup.previous.2", "a.backup.previous.3"] {
            let name = unused_name(&directory.path().join("a.backup")).unwrap();
            assert_eq!(name, directory.path().join(expected));
            std::fs::write(name, "").unwrap();
        }
    }

    fn scope(volumes: &str) -> BackupScope {
        let volumes = ClaimSelector::parse(volumes, None).ok();
        BackupScope { volumes, has_images: true, has_host_paths: true, hook_timeout: None }
    }

    fn volume(name: &str, uid: &str) -> SavedVolume {
        SavedVolume { namespace: "shop".to_owned(), name: name.to_owned(), uid: uid.to_owned(), ..Default::default() }
    }

    #[test]
    fn flags_that_leave_out_what_the_file_has_are_a_hazard() {
        let full = ReplacedBackup::Known { volumes: vec![volume("db", "1")], images: Vec::new() };
        let state = ReplacedBackup::Known { volumes: Vec::new(), images: Vec::new() };

        for (old, volumes, is_hazard) in [
            (&full, "all", false),
            (&full, "metadata.name=db", false),
            (&full, "metadata.namespace=blog", true),
            (&full, "", true),
            (&state, "", false),
            (&ReplacedBackup::Unreadable, "all", false),
            (&ReplacedBackup::Unreadable, "", true),
        ] {
            assert_eq!(old.hazard(Path::new("a.backup"), &scope(volumes)).is_some(), is_hazard, "{volumes:?}");
        }
    }

    #[test]
    fn a_file_is_kept_if_its_volume_was_deleted_or_recreated() {
        let old = ReplacedBackup::Known { volumes: vec![volume("db", "1")], images: Vec::new() };

        assert!(!old.has_more_than(&[volume("db", "1"), volume("new", "2")], &scope("all")));
        assert!(old.has_more_than(&[], &scope("all")) && old.has_more_than(&[volume("db", "2")], &scope("all")));
        assert!(!old.has_more_than(&[], &scope("")), "that hazard was accepted");
    }
}
