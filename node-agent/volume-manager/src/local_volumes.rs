//! Persistent volumes that are directories of this node. Each is kept until the control plane says that it is released.

pub mod capture;
mod copies;
pub mod freezer;
mod generations;
mod markers;
mod moves;
mod old_copies;
pub mod quota;
mod reclaim;
mod restores;
pub mod rounds;
mod sent_passes;
mod staged;
mod standbys;

use std::{
    collections::BTreeSet,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use copepod_api::{
    persistent_volumes::{self, DISPOSABLE_ANNOTATION, LIMITED_ANNOTATION},
    pod::obstacles::VolumeFailureKind,
    volume_copies::{CopyClaim, CopyRole, VolumeRecord},
    volume_state::{Annotated, ClaimMarks, RestoreHold, VolumeMarks},
};
use copepod_archive::{CopyDisk, is_vacant};
use copepod_base::{disk::DiskPolicy, lock, task};
use copepod_volumes::VolumeFailure;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use tokio::sync::Notify;

use self::markers::{CopyPlace, CopyRecord};

/// Directories by their names.
#[derive(Default)]
struct DirectoryStates {
    /// They are being made, copied or removed.
    busy: BTreeSet<String>,
    /// Copies that failed after they had begun.
    refusals: std::collections::BTreeMap<String, copies::CopyRefusal>,
}

struct Occupation<'a>(&'a LocalVolumes, Vec<String>);

impl Drop for Occupation<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).busy.retain(|name| !self.1.contains(name));
        self.0.freed.notify_all();
    }
}

pub struct LocalVolumes {
    state: Mutex<DirectoryStates>,
    freed: Condvar,
    /// Held while a directory and its marker change together, and never while files are copied or removed.
    renames: Mutex<()>,
    is_used: AtomicBool,
    pub pauses: freezer::PodPauses,
    dir: PathBuf,
    disk: CopyDisk,
    /// Volumes whose files were removed, which is not reported yet.
    removed: Mutex<Vec<String>>,
    came: Notify,
    /// The claims that are being restored, by namespace and name.
    restoring: Mutex<BTreeSet<(String, String)>>,
}

/// Keeps new pods and other restores from a claim until it is dropped.
pub struct RestoreLock<'a> {
    volumes: &'a LocalVolumes,
    claim: (String, String),
}

impl Drop for RestoreLock<'_> {
    fn drop(&mut self) {
        lock(&self.volumes.restoring).remove(&self.claim);
    }
}

impl LocalVolumes {
    pub fn new(data_dir: &Path, policy: DiskPolicy) -> LocalVolumes {
        freezer::FrozenPods::thaw_all(&data_dir.join("storage"));
        LocalVolumes {
            state: Mutex::default(),
            freed: Condvar::new(),
            renames: Mutex::default(),
            is_used: AtomicBool::new(data_dir.join("storage").exists()),
            pauses: freezer::PodPauses::default(),
            dir: data_dir.join("storage"),
            disk: CopyDisk::new(&data_dir.join("storage"), policy),
            removed: Mutex::default(),
            came: Notify::new(),
            restoring: Mutex::default(),
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the disk of the volumes, which every copy asks for room.
    pub fn disk(&self) -> &CopyDisk {
        &self.disk
    }

    /// Whether this node may have a copy of a volume. It uses no disk.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Waits until nobody else works on these directories.
    ///
    /// Waiters wake in any order. A method that executes an order therefore calls its `admit` after the wait, which
    /// fails if a later order has begun.
    fn occupy(&self, names: &[&str]) -> Occupation<'_> {
        self.is_used.store(true, Ordering::Relaxed);
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let free = self.freed.wait_while(lock(&self.state), |state| names.iter().any(|name| state.busy.contains(name)));
        free.unwrap_or_else(PoisonError::into_inner).busy.extend(names.clone());
        Occupation(self, names)
    }

    fn path(&self, name: &str) -> io::Result<PathBuf> {
        copepod_volumes::own_volume(&self.dir, name)
            .ok_or_else(|| io::Error::other(format!("{name:?} is not a valid directory name")))
    }

    fn staging(&self, name: &str) -> PathBuf {
        self.dir.join(format!(".new-{name}"))
    }

    /// Makes a directory, which gets its name when `fill` is done with it.
    fn create_with(&self, name: &str, is_volume: bool, fill: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        self.create_all_with(&[name], is_volume, |directories| fill(&directories[0]))
    }

    /// Makes several directories. None gets its name before `fill` is done with all of them.
    fn create_all_with(
        &self,
        names: &[&str],
        is_volume: bool,
        fill: impl FnOnce(&[PathBuf]) -> io::Result<()>,
    ) -> io::Result<()> {
        names.iter().try_for_each(|name| self.remove_files(name))?;
        let directories = Vec::from_iter(names.iter().map(|name| self.staging(name)));
        let create = || {
            for (name, staging) in names.iter().zip(&directories) {
                fs::create_dir_all(staging)?;
                if is_volume && quota::is_enforced(&self.dir) {
                    quota::assign(&self.dir, name, staging, rand::random)?;
                }
            }
            fill(&directories)?;
            names.iter().zip(&directories).try_for_each(|(name, staging)| fs::rename(staging, self.path(name)?))
        };
        create().inspect_err(|_| names.iter().for_each(|name| drop(self.remove_files(name))))?;
        File::open(&self.dir)?.sync_all()
    }

    /// Makes the directory of a volume if it is missing, and sets its limit; 0 for none.
    fn provide(&self, name: &str, limit: u64) -> io::Result<()> {
        let path = self.path(name)?;
        if !path.exists() {
            let _busy = self.occupy(&[name]);
            if !path.exists() {
                self.create_with(name, true, |new| fs::set_permissions(new, Permissions::from_mode(0o777)))?;
            }
        }
        quota::set_limit(&self.dir, name, limit)
    }

    /// The directory of a volume or snapshot whose files are to be read.
    pub fn existing(&self, name: &str) -> io::Result<PathBuf> {
        let path = self.path(name)?;
        if path.try_exists()? {
            return Ok(path);
        }
        let why =
            format!("directory {} is missing: its data is lost, or no pod has used the volume yet", path.display());
        Err(io::Error::new(io::ErrorKind::NotFound, why))
    }

    /// Removes a directory, once no copy needs it.
    pub fn delete(&self, name: &str) -> io::Result<()> {
        let _busy = self.occupy(&[name]);
        lock(&self.state).refusals.remove(name);
        self.remove_files(name)
    }

    fn remove_files(&self, name: &str) -> io::Result<()> {
        [self.path(name)?, self.staging(name)].iter().try_for_each(|path| copepod_archive::remove_tree(path))?;
        CopyPlace::Live(name.to_owned()).forget(&self.dir)?;
        self.forget_sent(name)?;
        quota::release(&self.dir, name)
    }

    pub fn is_restoring(&self, namespace: &str, claim: &str) -> bool {
        lock(&self.restoring).contains(&(namespace.to_owned(), claim.to_owned()))
    }

    pub fn lock(&self, namespace: &str, claim: &str) -> io::Result<RestoreLock<'_>> {
        let claim = (namespace.to_owned(), claim.to_owned());
        match lock(&self.restoring).insert(claim.clone()) {
            true => Ok(RestoreLock { volumes: self, claim }),
            false => Err(io::Error::other("another restore of this PVC is in progress")),
        }
    }

    /// Refuses a pod a volume that is lost or waits for its data. Otherwise brings its limit up to date. `has_run` says
    /// that the pod has had its volumes before.
    pub fn admit(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        has_run: bool,
    ) -> Result<(), VolumeFailure> {
        let [namespace, name] =
            [&claim.metadata.namespace, &claim.metadata.name].map(|it| it.clone().unwrap_or_default());
        let marks = ClaimMarks::of(claim);
        if marks.is_restoring() || marks.restore.is_some() && self.is_lost(volume) {
            let way_out = if marks.is_restoring() && self.is_lost(volume) {
                "the volume has no files, and a restore has begun but not finished".to_owned()
            } else {
                format!(
                    "run the restore unless one is in progress, or remove the annotation {} to continue without it",
                    RestoreHold::annotation_name()
                )
            };
            let what = format!("persistentvolumeclaim {name:?} waits for its data from a backup; {way_out}");
            return Err(VolumeFailure { kind: VolumeFailureKind::AwaitsRestore, what });
        }
        if let Some(hold) = marks.adoption_hold(&name) {
            return Err(hold.into());
        }
        if self.is_restoring(&namespace, &name) {
            return Err(format!("persistentvolumeclaim {name:?} is being restored").into());
        }
        let Some((spec, (node, handle))) =
            volume.spec.as_ref().and_then(|spec| Some((spec, persistent_volumes::local(spec)?)))
        else {
            return Ok(());
        };
        // A new volume has no record yet, and neither does one in a journal that an earlier release wrote.
        if VolumeMarks::of(volume).created.unwrap_or(has_run) && self.is_lost(volume) {
            let what = format!(
                "the volume of PVC {name:?} is lost: directory {} is missing on node {node}; bring the directory back, \
                 restore the PVC from a backup, or delete the PVC and this pod to start empty",
                self.dir.join(handle).display()
            );
            return Err(VolumeFailure { kind: VolumeFailureKind::Lost, what });
        }
        let generation = VolumeRecord::of(volume).map_or(0, |record| record.generation);
        let marker = self.marker(handle).map_err(|error| format!("the volume of PVC {name:?}: {error}"))?;
        if marker.is_some_and(|marker| marker.is_outdated(generation)) {
            return Err(format!(
                "node {node} has only an older copy of the volume of PVC {name:?}; `copepod volume list` shows all copies, \
                 and how to go on"
            ).into());
        }
        let limited = match volume.annotation(LIMITED_ANNOTATION) {
            Some("true") => self.provide(handle, persistent_volumes::size(spec).value().unsigned_abs()),
            // It may get a limit later, and only an empty directory can become a quota project.
            Some(_) => self.provide(handle, 0),
            None => self.path(handle).and_then(|_| quota::set_limit(&self.dir, handle, 0)),
        };
        limited.map_err(|error| format!("failed to set the size limit of PVC {name:?}: {error}").into())
    }

    /// Records claim and generation of a volume that a pod is about to get.
    pub fn record_use(&self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> io::Result<()> {
        let Some(record) = VolumeRecord::of(volume) else { return Ok(()) };
        self.is_used.store(true, Ordering::Relaxed);
        if let Err(error) = self.note_if_emptied(record.handle) {
            tracing::warn!(volume = record.handle, %error, "failed to check whether a volume with a standby was emptied");
        }
        match self.stamp(record.handle, record.generation, Some(CopyClaim::of(claim))) {
            // No container mounts it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            stamped => stamped.map(drop),
        }
    }

    /// A directory of the machine that is empty counts as lost: people make it anew with the machine.
    fn is_lost(&self, volume: &PersistentVolume) -> bool {
        let Some(spec) = volume.spec.as_ref().filter(|spec| spec.volume_mode.as_deref() != Some("Block")) else {
            return false;
        };
        if let Some((_, handle)) = persistent_volumes::local(spec) {
            return copepod_volumes::own_volume(&self.dir, handle).is_some_and(|path| !path.exists());
        }
        let path = spec.host_path.as_ref().map(|it| &it.path).or(spec.local.as_ref().map(|it| &it.path));
        path.is_some_and(|path| LocalVolumes::has_no_files(Path::new(path)))
    }

    /// Returns whether a path of the machine is missing, or is an empty directory.
    pub fn has_no_files(path: &Path) -> bool {
        is_vacant(path).unwrap_or_else(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Sets the directory of a deleted volume aside, unless it is empty or was meant to end with its pod.
    fn release(&self, name: &str, claim: Option<CopyClaim>) -> io::Result<()> {
        let _busy = self.occupy(&[name]);
        lock(&self.state).refusals.remove(name);
        let is_ephemeral = self.marker(name)?.and_then(|marker| marker.claim).is_some_and(|claim| claim.is_ephemeral);
        if !is_ephemeral && !is_vacant(&self.path(name)?).unwrap_or(false) {
            self.set_aside(name, |CopyRecord { marker, .. }| {
                marker.role = CopyRole::Deleted;
                marker.claim = marker.claim.take().or(claim);
            })
            .or_else(old_copies::unless_full)?;
        }
        self.remove_files(name)
    }

    /// Releases the files of a deleted volume in the background, and then reports that. It may be called again for the
    /// same volume.
    pub fn remove(self: &Arc<LocalVolumes>, volume: PersistentVolume) {
        let storage = self.clone();
        task::blocking("local volume", move || {
            let claim = CopyClaim::of_volume(&volume);
            let is_disposable = volume.annotation(DISPOSABLE_ANNOTATION).is_some();
            let name = volume.metadata.name.unwrap_or_default();
            let source = volume.spec.and_then(|spec| spec.csi).map(|source| source.volume_handle).unwrap_or_default();
            let Some(path) = copepod_volumes::own_volume(&storage.dir, &source) else { return };
            let released = if is_disposable { storage.delete(&source) } else { storage.release(&source, claim) };
            match released {
                Err(error) => {
                    tracing::warn!(volume = name, path = %path.display(), %error, "failed to delete the files of a volume; the PV stays Terminating");
                }
                Ok(()) => {
                    lock(&storage.removed).push(name);
                    storage.came.notify_one();
                }
            }
        });
    }

    /// Takes the names of the removed volumes.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *lock(&self.removed))
    }

    /// Returns when there is a name to take.
    pub async fn come(&self) {
        loop {
            let came = self.came.notified();
            if !lock(&self.removed).is_empty() {
                return;
            }
            came.await;
        }
    }
}

#[cfg(test)]
mod copy_tests;
#[cfg(test)]
mod lost_tests;
#[cfg(test)]
mod standby_tests;
