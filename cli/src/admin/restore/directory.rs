//! `copepod restore --to-directory`: writes the volumes and objects of a backup to this machine.
//!
//! A volume goes to `NAMESPACE/CLAIM`, and the objects of its namespace to `.objects/NAMESPACE.yaml`. No namespace begins
//! with a dot, so the two cannot collide, and a script that loops over `*/*` still finds only volumes.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use copepod_api::{
    backups::ClaimSelector,
    decode::to_yaml,
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
};
use copepod_archive::RestoreOptions;
use copepod_backup::{BackupReader, SavedVolume};
use copepod_base::Durability;
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    output::counted,
};
use copepod_control_plane::SavedState;
use tokio::runtime::Handle;

use super::{
    choice::{BackupChoice, RestoreScope},
    outcomes::{VolumeOutcome, each_volume, first_error},
};
use crate::admin::local_room;

const OBJECTS_DIRECTORY: &str = ".objects";

const EARLIER_BACKUP_HINT: &str = "if it was deleted, select an earlier backup with --id; see `copepod backup list`";

pub(super) struct DirectoryRestore {
    pub choice: BackupChoice,
    pub directory: PathBuf,
    /// Selects the namespaces, and the PVCs if `has_volumes` is set.
    pub selector: ClaimSelector,
    pub has_volumes: bool,
    pub overwrite: bool,
}

impl DirectoryRestore {
    pub fn run(&self, runtime: Handle) -> CliResult {
        let scope = if self.has_volumes { RestoreScope::Claims(&self.selector, None) } else { RestoreScope::OneBackup };
        let mut backup = self.choice.open(scope, runtime)?;

        // A file is read only once, and its state comes first.
        let state = backup.take_state();
        let saved = backup.reader.claims();
        if !self.has_volumes {
            return self.write_namespaces(&*state?, &saved, &BTreeSet::new());
        }

        backup.print_elsewhere();
        if let Ok(state) = &state
            && !backup.has_claims(&self.selector)
            && self.needs_no_volume(state)
        {
            return self.write_namespaces(state, &saved, &BTreeSet::new());
        }
        backup.check_has_claims(&self.selector)?;

        let is_chosen = |volume: &SavedVolume| volume.is_selected_by(&self.selector);
        let namespaces = saved.iter().filter(|it| is_chosen(it)).map(|claim| claim.namespace.clone()).collect();
        let volumes = each_volume(&mut backup, &is_chosen, &mut |reader, volume| self.extract(reader, volume));

        let objects = state.and_then(|state| self.write_namespaces(&state, &saved, &namespaces));
        first_error([volumes, objects])
    }

    /// Returns whether the selector names namespaces that had no PVCs.
    fn needs_no_volume(&self, state: &SavedState) -> bool {
        let mut claims = state.objects.0.objects(&PERSISTENT_VOLUME_CLAIMS, None);
        self.selector.names_namespaces()
            && self.selector.takes_whole_namespaces()
            && !claims.any(|claim| self.selector.covers(claim.key.namespace()))
    }

    fn extract(&self, backup: &mut dyn BackupReader, volume: &SavedVolume) -> io::Result<VolumeOutcome> {
        if !is_file_name(&volume.namespace) || !is_file_name(&volume.name) {
            return Err(copepod_archive::malformed("invalid PVC name"));
        }

        let root = self.directory.join(&volume.namespace).join(&volume.name);
        let options = RestoreOptions { overwrite: self.overwrite, ..RestoreOptions::default() };
        copepod_archive::check_overwrite(&root, &options)?;
        local_room::check(&root, volume.totals.estimated_space())?;

        // Closed to other users: the files keep their owners and modes, set-user-id included.
        create_private_directory(&root)?;
        let totals = copepod_backup::extract_volume(backup, &root)?;
        let origin = volume.host_data().map(|data| format!("{data}, ")).unwrap_or_default();
        Ok(VolumeOutcome::Read(totals, format!("{origin}written to {}", root.display())))
    }

    /// Writes the objects of the namespaces that are selected, either as a whole or through the PVCs `of_claims`.
    fn write_namespaces(&self, state: &SavedState, saved: &[SavedVolume], of_claims: &BTreeSet<String>) -> CliResult {
        let view = &state.objects.0;
        let mut namespaces = of_claims.clone();
        if self.selector.takes_whole_namespaces() {
            let names = view.objects(&NAMESPACES, None).map(|namespace| namespace.key.name());
            namespaces.extend(names.filter(|name| self.selector.covers(name)).map(str::to_owned));
        }
        if namespaces.is_empty() {
            return Err(CliError::new(format!("the backup has no namespace that matches {}", self.selector.as_str()))
                .hint(EARLIER_BACKUP_HINT));
        }

        let mut failures = Vec::new();
        for namespace in namespaces {
            // A repository keeps the last copy of a PVC even after its namespace was deleted.
            if !self.selector.names_namespaces()
                && !view.objects(&NAMESPACES, None).any(|it| it.key.name() == namespace)
            {
                eprintln!("namespace {namespace}: it was deleted before this backup, so it has no objects");
                continue;
            }

            match self.write_namespace(state, saved, &namespace) {
                Ok(outcome) => eprintln!("namespace {namespace}: {outcome}"),
                Err(error) => {
                    failures.push(format!("the objects of namespace {namespace} were not written: {}", error.message));
                }
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(CliError::new(failures.join("\n"))) }
    }

    fn write_namespace(&self, state: &SavedState, saved: &[SavedVolume], namespace: &str) -> CliResult<String> {
        let manifests = copepod_releases::namespace_manifests(&state.objects.0, namespace);
        let mut manifests = manifests
            .filter(|_| is_file_name(namespace))
            .ok_or_else(|| CliError::new(format!("this backup does not have it; {EARLIER_BACKUP_HINT}")))?;

        let has_files =
            |it: &&SavedVolume| it.namespace == namespace && it.failure.is_none() && it.host_data().is_none();
        let claims: Vec<&str> = saved.iter().filter(has_files).map(|volume| volume.name.as_str()).collect();
        if let Some(own) = manifests.first_mut() {
            copepod_releases::list_saved_claims(own, &claims);
        }

        let path = self.directory.join(OBJECTS_DIRECTORY).join(format!("{namespace}.yaml"));
        let documents: Vec<String> = manifests.iter().map(to_yaml).collect();
        write_private_file(&path, &documents.join("---\n"), self.overwrite).context(path.display())?;

        let n_secrets = manifests.iter().filter(|manifest| manifest["kind"] == "Secret").count();
        let secrets = match n_secrets {
            0 => String::new(),
            n => format!(", including {}", counted::<usize>(n, "unencrypted Secret")),
        };
        Ok(format!("{}{secrets}, written to {}", counted::<usize>(manifests.len(), "object"), path.display()))
    }
}

/// A backup may have been tampered with, so its names must not lead out of the directory.
fn is_file_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && !name.contains('/')
}

fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Writes a file that only this user can read. Replacing different content requires `overwrite`.
fn write_private_file(path: &Path, content: &str, overwrite: bool) -> io::Result<()> {
    match fs::read(path) {
        Ok(existing) if existing != content.as_bytes() && !overwrite => {
            let why = "it already exists with different content; pass --overwrite, or use another directory";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => (),
    }

    path.parent().map_or(Ok(()), create_private_directory)?;
    copepod_base::replace_file(path, content.as_bytes(), Durability::PowerCuts)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_of_objects_is_private_and_is_replaced_only_on_request() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(".objects/shop.yaml");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;

        write_private_file(&path, "first", false).unwrap();
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));

        write_private_file(&path, "first", false).unwrap();
        assert_eq!(write_private_file(&path, "second", false).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&path).unwrap(), "first");

        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        write_private_file(&path, "second", true).unwrap();
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), mode(&path)), ("second", 0o600));
    }
}
