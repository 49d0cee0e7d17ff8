//! The volumes of a pod, as directories on this machine.
//!
//! A volume is created under `<pod dir>/volumes/<kind>/<name>` (the layout that other programs know from
//! `/var/lib/kubelet`) and mounted into containers from there. A pod has two such directories, one on disk and one in
//! memory; volumes that may contain secrets are only in the second. Volumes of configuration are written through a
//! symbolic link, so a reader sees all files of one version or all of the next. Preparing a volume again is cheap and
//! leaves alone what is right, so the same call serves the first time, every change of configuration, and a restart of
//! the agent.
//!
//! ```text
//! volumes/kubernetes.io~configmap/web/
//!     index.html -> ..data/index.html
//!     ..data -> ..2026_11_23_11_02_41.000000123
//!     ..2026_11_23_11_02_41.000000123/index.html
//! ```

mod atomic_writer;
mod container_files;
mod declared;
mod directories;
mod disk;
mod empty_dir;
mod host_path;
mod mount_options;
mod nfs;
mod ownership;
mod payload;
mod persistent_volume;
mod plain_copy;
mod populate;
mod received_files;
mod subpath;
#[cfg(test)]
mod tests;
mod tmpfs;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use copepod_api::{
    persistent_volumes,
    pod::obstacles::{StartObstacle, VolumeFailureKind},
};
use copepod_base::removal::remove_tree;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, EmptyDirVolumeSource, HostPathVolumeSource, ObjectFieldSelector, PersistentVolume, Pod,
    ResourceFieldSelector, Secret, Volume,
};

pub use container_files::read as read_file;
pub use declared::{DeclaredVolumes, declared_volumes_dir};
pub use directories::{is_mount, make_shared, mounts_below, unmount_below};
pub use disk::{mount as mount_disk, run as run_disk_tool};
pub use ownership::{FsGroup, change_group};
pub use persistent_volume::{files as volume_files, own as own_volume};
pub use plain_copy::PlainCopy;
pub use populate::{
    PopulateOptions,
    follow::{FollowedMount, OutdatedVolume, RunningMount, follow_image},
    populate,
};
pub use received_files::{receive_files, tracked::update_tracked_files};
pub use subpath::{ContainerMountSlot, create_mount_point, mount_source, release_sub_paths};
pub use tmpfs::ContainerTmpfs;

/// Where volumes get their content: objects of the cluster, tokens and facts about the pod.
///
/// `prepare` calls these on a thread that may block, for one pod at a time. They answer from what the agent has in
/// memory and on disk, and must not wait for a server.
pub trait VolumeSources {
    /// Is called before each volume, so that the caller knows which one hangs.
    fn begin(&self, _volume: &Volume) {}
    /// From the pod's namespace.
    fn config_map(&self, name: &str) -> Option<ConfigMap>;
    fn secret(&self, name: &str) -> Option<Secret>;
    fn field(&self, selector: &ObjectFieldSelector) -> Result<String, String>;
    fn resource(&self, selector: &ResourceFieldSelector) -> Result<String, String>;
    /// A token of the pod's service account. `None` if there is none at the moment: the current file then stays as it
    /// is.
    fn service_account_token(&self, audience: &str, expiration_seconds: i64) -> Option<String>;
    /// True if no server that issues tokens has been reachable for a while. A token would be useless then, and a pod
    /// that was here before starts without one.
    fn is_token_issuer_unreachable(&self) -> bool;
    /// The volume that a claim of the pod's namespace is bound to, or why the pod cannot have it now. It may make
    /// the directory of a local volume, and wait for a copy of it.
    fn persistent_volume(&self, claim: &str) -> Result<PersistentVolume, VolumeFailure>;
    /// The directory of the image that an image volume shows.
    fn image(&self, volume: &str) -> Option<PathBuf>;
    /// A volume that a CSI driver has mounted.
    fn published(&self, volume: &str) -> Option<PreparedVolume>;
    /// Where the path of a `hostPath` volume is on this machine.
    fn host_path(&self, named: &Path) -> io::Result<PathBuf>;
    /// The directory in which this node keeps local persistent volumes.
    fn storage_dir(&self) -> PathBuf;
    /// The cluster's certificate authority, for `kube-root-ca.crt` if the config map of that name is missing.
    fn authority(&self) -> Option<String>;
}

/// Why a volume cannot be prepared. If something is missing, a retry may help. What is invalid stays so until the pod's
/// spec changes.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("volume {volume:?}: {what}")]
    Missing { volume: String, what: String },
    /// The same, with a kind that the pod's status reports.
    #[error("volume {volume:?}: {}", failure.what)]
    Unavailable { volume: String, failure: VolumeFailure },
    #[error("volume {volume:?}: {what}")]
    Invalid { volume: String, what: String },
    #[error("volume {volume:?}: {path}: {source}", path = path.display())]
    Io { volume: String, path: PathBuf, source: io::Error },
}

impl VolumeError {
    pub fn obstacle(&self) -> StartObstacle {
        let (volume, kind) = match self {
            VolumeError::Unavailable { volume, failure } => (volume, failure.kind),
            VolumeError::Missing { volume, .. }
            | VolumeError::Invalid { volume, .. }
            | VolumeError::Io { volume, .. } => (volume, VolumeFailureKind::Other),
        };
        StartObstacle::Volume { volume: volume.clone(), kind }
    }
}

/// Why a pod cannot have the source of a volume now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeFailure {
    pub kind: VolumeFailureKind,
    pub what: String,
}

impl VolumeFailure {
    pub fn not_found(what: String) -> VolumeFailure {
        VolumeFailure { kind: VolumeFailureKind::SourceNotFound, what }
    }

    pub fn of_volume(self, volume: &str) -> VolumeError {
        VolumeError::Unavailable { volume: volume.to_owned(), failure: self }
    }
}

impl From<String> for VolumeFailure {
    fn from(what: String) -> VolumeFailure {
        VolumeFailure { kind: VolumeFailureKind::Other, what }
    }
}

/// The two directories of a pod.
#[derive(Clone, Copy, Debug)]
pub struct PodDirectories<'a> {
    pub disk: &'a Path,
    /// For what must never be on a disk.
    pub memory: &'a Path,
}

/// The paths of a pod's volumes by name.
pub type PreparedVolumes = BTreeMap<String, PreparedVolume>;

/// A volume that is ready to be mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedVolume {
    pub path: PathBuf,
    /// Containers may never write to it, because it shows configuration of the cluster.
    pub read_only: bool,
}

/// Prepares all volumes of a pod, or updates them.
pub fn prepare(
    homes: PodDirectories<'_>,
    pod: &Pod,
    sources: &dyn VolumeSources,
    version: &str,
) -> Result<PreparedVolumes, VolumeError> {
    let (mut made, mut room) = (PreparedVolumes::new(), payload::POD_BYTES_MAX);
    for volume in volumes(pod) {
        sources.begin(volume);
        made.insert(volume.name.clone(), prepare_volume(homes, pod, volume, sources, version, &mut room)?);
    }
    Ok(made)
}

/// Removes all volumes of a pod: unmounts everything under its directories, then removes these.
///
/// `hostPath` volumes are never below them. If a mount cannot be undone, its files are safe: a directory is only
/// removed when nothing is mounted there any more.
pub fn tear_down(homes: PodDirectories<'_>) -> io::Result<()> {
    remove_tree(homes.memory)?;
    directories::unmount_below(homes.disk)?;
    [nfs::PLUGIN, persistent_volume::PLUGIN, persistent_volume::DISK_PLUGIN]
        .iter()
        .try_for_each(|plugin| directories::remove_places(homes.disk, plugin))?;
    remove_tree(homes.disk)
}

/// Removes volumes that former versions had on disk and that are in memory now. Only call this for a pod without
/// running containers: they see the old directory, which must still be updated.
pub fn remove_legacy_volumes(disk: &Path) -> io::Result<()> {
    payload::IN_MEMORY.iter().try_for_each(|plugin| remove_tree(&disk.join("volumes").join(plugin)))
}

/// Whether the pod has any volumes.
pub fn has_any(pod: &Pod) -> bool {
    !volumes(pod).is_empty()
}

/// Whether any of the pod's volumes shows configuration, and so must be updated when that changes.
pub fn shows_configuration(pod: &Pod) -> bool {
    volumes(pod)
        .iter()
        .any(|v| v.config_map.is_some() || v.secret.is_some() || v.projected.is_some() || v.downward_api.is_some())
}

/// Whether any of the pod's volumes may be one of a CSI driver.
pub fn may_need_driver(pod: &Pod) -> bool {
    volumes(pod)
        .iter()
        .any(|v| v.csi.is_some() || v.iscsi.is_some() || v.persistent_volume_claim.is_some() || v.ephemeral.is_some())
}

/// The names of the config maps and of the secrets that the pod's volumes refer to.
pub fn references(pod: &Pod) -> (Vec<String>, Vec<String>) {
    let mut config_maps = Vec::new();
    let mut secrets = Vec::new();
    for volume in volumes(pod) {
        config_maps.extend(volume.config_map.iter().map(|source| source.name.clone()));
        secrets.extend(volume.secret.iter().filter_map(|source| source.secret_name.clone()));
        secrets.extend(volume.csi.iter().filter_map(|source| Some(source.node_publish_secret_ref.clone()?.name)));
        secrets.extend(volume.iscsi.iter().filter_map(|source| Some(source.secret_ref.clone()?.name)));
        for source in volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten()) {
            config_maps.extend(source.config_map.iter().map(|source| source.name.clone()));
            secrets.extend(source.secret.iter().map(|source| source.name.clone()));
        }
    }
    (config_maps, secrets)
}

/// The tokens that the pod's volumes show: the audience (empty for the API server's own) and the requested lifetime in
/// seconds.
pub fn tokens(pod: &Pod) -> Vec<(String, i64)> {
    let sources = volumes(pod).iter().filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    let tokens = sources.filter_map(|source| source.service_account_token.as_ref());
    tokens.map(payload::token).collect()
}

/// The volumes of a pod that use the node's disk and are removed with the pod.
pub fn on_disk(disk: &Path, pod: &Pod) -> Vec<(String, PathBuf)> {
    let volumes = volumes(pod).iter().filter_map(|volume| {
        let in_memory =
            |source: &EmptyDirVolumeSource| source.medium.as_deref().is_some_and(|medium| !medium.is_empty());
        let plugin = match (&volume.empty_dir, &volume.config_map) {
            (Some(source), _) if !in_memory(source) => empty_dir::PLUGIN,
            (None, Some(_)) => payload::CONFIG_MAP,
            _ => return None,
        };
        Some((volume.name.clone(), directories::path(disk, plugin, &volume.name).ok()?))
    });
    volumes.collect()
}

fn volumes(pod: &Pod) -> &[Volume] {
    pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

/// The user that all containers run as, if the pod says so.
fn only_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let of_pod = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let own = |container: &Container| container.security_context.as_ref().and_then(|context| context.run_as_user);
    let mut users = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|it| own(it).or(of_pod));
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(())?;
    u32::try_from(first).ok()
}

fn prepare_volume(
    homes: PodDirectories<'_>,
    pod: &Pod,
    volume: &Volume,
    sources: &dyn VolumeSources,
    version: &str,
    room: &mut usize,
) -> Result<PreparedVolume, VolumeError> {
    let group = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()).and_then(FsGroup::of);
    let fs_group = group.map(|group| group.id);
    if let Some(published) = sources.published(&volume.name) {
        return Ok(published);
    }
    if let Some(source) = &volume.host_path {
        let named = Path::new(&source.path);
        let path = sources.host_path(named).map_err(|error| directories::io(&volume.name, named, error))?;
        let source = HostPathVolumeSource { path: path.to_string_lossy().into_owned(), type_: source.type_.clone() };
        return host_path::make(&volume.name, &source).map(|path| PreparedVolume { path, read_only: false });
    }
    if let Some(mut payload) = payload::of(volume, sources, room)? {
        let user = only_user(pod);
        // Otherwise it is not known which user has to read them.
        if user.is_some() || fs_group.is_some() {
            payload.close_tokens(user);
        }
        let is_former = || directories::path(homes.disk, payload.plugin, &volume.name).is_ok_and(|path| path.exists());
        let is_in_memory = payload::IN_MEMORY.contains(&payload.plugin) && !is_former();
        let home = if is_in_memory { homes.memory } else { homes.disk };
        let path = directories::dir(home, payload.plugin, &volume.name)?;
        if let Some(missing) =
            atomic_writer::keep_shown_files(&path, &mut payload, sources.is_token_issuer_unreachable())
        {
            let what = format!("no ServiceAccount token for {missing:?} has been issued yet");
            return Err(VolumeError::Missing { volume: volume.name.clone(), what });
        }
        atomic_writer::write(&path, &payload, fs_group, version)
            .map_err(|error| directories::io(&volume.name, &path, error))?;
        return Ok(PreparedVolume { path, read_only: true });
    }
    if let Some(source) = &volume.empty_dir {
        let path = directories::dir(homes.disk, empty_dir::PLUGIN, &volume.name)?;
        empty_dir::make(&volume.name, &path, source, pod, fs_group)?;
        return Ok(PreparedVolume { path, read_only: false });
    }
    if let Some(source) = &volume.nfs {
        return nfs::make(&volume.name, homes.disk, source, &[]);
    }
    if volume.image.is_some() {
        let what = || "its image is not mounted".to_owned();
        let path = sources.image(&volume.name);
        let path = path.ok_or_else(|| VolumeError::Missing { volume: volume.name.clone(), what: what() })?;
        return Ok(PreparedVolume { path, read_only: true });
    }
    if let Some((_, claim, read_only)) = persistent_volumes::claims(pod).find(|(name, ..)| *name == volume.name) {
        let found = sources.persistent_volume(&claim).map_err(|failure| failure.of_volume(&volume.name))?;
        let spec = found.spec.unwrap_or_default();
        return persistent_volume::make(&volume.name, &spec, (homes.disk, &sources.storage_dir()), group, read_only);
    }
    let what = "its source is not supported by this node: use configMap, secret, projected, downwardAPI, emptyDir, hostPath, nfs, \
                iscsi, image, csi or persistentVolumeClaim";
    Err(VolumeError::Invalid { volume: volume.name.clone(), what: what.into() })
}
