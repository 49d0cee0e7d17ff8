//! Persistent volumes that are directories of this node. Each is kept until the control plane says that it is released.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use copepod_api::persistent_volumes;
use copepod_archive::{AWAITS_RESTORE_ANNOTATION, AWAITS_RESTORE_IF_LOST, is_vacant};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use tokio::sync::Notify;

pub struct LocalVolumes {
    dir: PathBuf,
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
        self.volumes.restoring().remove(&self.claim);
    }
}

impl LocalVolumes {
    pub fn new(data_dir: &Path) -> LocalVolumes {
        LocalVolumes {
            dir: data_dir.join("storage"),
            removed: Mutex::default(),
            came: Notify::new(),
            restoring: Mutex::default(),
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn removed(&self) -> MutexGuard<'_, Vec<String>> {
        self.removed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn restoring(&self) -> MutexGuard<'_, BTreeSet<(String, String)>> {
        self.restoring.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn lock(&self, namespace: &str, claim: &str) -> io::Result<RestoreLock<'_>> {
        let claim = (namespace.to_owned(), claim.to_owned());
        match self.restoring().insert(claim.clone()) {
            true => Ok(RestoreLock { volumes: self, claim }),
            false => Err(io::Error::other("another restore of it is under way")),
        }
    }

    /// Refuses a pod the volume of a claim that waits for its data.
    pub fn admit(&self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<(), String> {
        let [namespace, name] =
            [&claim.metadata.namespace, &claim.metadata.name].map(|it| it.clone().unwrap_or_default());
        let hold =
            claim.metadata.annotations.as_ref().and_then(|annotations| annotations.get(AWAITS_RESTORE_ANNOTATION));
        if hold.is_some_and(|hold| hold != AWAITS_RESTORE_IF_LOST || self.is_lost(volume)) {
            return Err(format!(
                "persistentvolumeclaim {name:?} waits for its data from `copepod restore --volumes`; to go on without, \
                 remove its annotation {AWAITS_RESTORE_ANNOTATION}"
            ));
        }
        match self.restoring().contains(&(namespace, name.clone())) {
            true => Err(format!("persistentvolumeclaim {name:?} is being restored")),
            false => Ok(()),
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
        path.is_some_and(|path| {
            is_vacant(Path::new(path)).unwrap_or_else(|error| error.kind() == io::ErrorKind::NotFound)
        })
    }

    /// Removes the files of a volume in the background, and then reports that. It may be called again for the same
    /// volume.
    pub fn remove(self: &Arc<LocalVolumes>, volume: PersistentVolume) {
        let storage = self.clone();
        tokio::task::spawn_blocking(move || {
            let name = volume.metadata.name.unwrap_or_default();
            let source = volume.spec.and_then(|spec| spec.csi).map(|source| source.volume_handle).unwrap_or_default();
            let Some(path) = copepod_volumes::own_volume(&storage.dir, &source) else { return };
            match copepod_archive::remove_tree(&path) {
                Err(error) => {
                    tracing::warn!(volume = name, path = %path.display(), %error, "files of a volume cannot be removed");
                }
                Ok(()) => {
                    storage.removed().push(name);
                    storage.came.notify_one();
                }
            }
        });
    }

    /// Takes the names of the removed volumes.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.removed())
    }

    /// Returns when there is a name to take.
    pub async fn come(&self) {
        loop {
            let came = self.came.notified();
            if !self.removed().is_empty() {
                return;
            }
            came.await;
        }
    }
}
