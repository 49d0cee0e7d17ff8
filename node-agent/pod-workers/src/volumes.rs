//! Prepares and removes all volumes of a pod, and decides which claims it may use.

use std::{
    io,
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::{Timestamp, persistent_volumes, pod::volumes::without_unused, volume_state::VolumeMarks};
use copepod_assignments::NodeViewReader;
use copepod_base::{lock, task};
use copepod_cluster_client::ServiceAccountTokens;
use copepod_host::{
    NodeInfo,
    container_logs::{directories, retained},
    pod_ref,
};
use copepod_image_manager::{ImageManager, ImageVolumePaths};
use copepod_pods::{env, spec};
use copepod_volume_manager::{LocalVolumes, NodeCsi, PodPauses};
use copepod_volumes::{PodDirectories, PreparedVolume, PreparedVolumes, VolumeError, VolumeFailure};
use k8s_openapi::api::core::v1::{
    ConfigMap, ObjectFieldSelector, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod,
    ResourceFieldSelector, Secret, Volume,
};
use tokio_util::sync::CancellationToken;

use crate::{
    awaited_paths, checkpoints::PodCheckpoints, configuration::PodConfiguration, rehearsal, writers::VolumeWriters,
};

/// After this time, and again at this interval, a volume that is still being prepared is reported.
const STALL_INTERVAL: Duration = Duration::from_secs(30);

/// The volumes of all kinds that pods have.
pub struct PodVolumes {
    node: Arc<NodeInfo>,
    view: NodeViewReader,
    checkpoints: PodCheckpoints,
    tokens: Arc<ServiceAccountTokens>,
    storage: Arc<LocalVolumes>,
    csi: Arc<NodeCsi>,
    images: Arc<ImageManager>,
    pub(crate) writers: VolumeWriters,
}

impl PodVolumes {
    pub fn new(
        node: Arc<NodeInfo>,
        view: NodeViewReader,
        checkpoints: PodCheckpoints,
        tokens: Arc<ServiceAccountTokens>,
        storage: Arc<LocalVolumes>,
        csi: Arc<NodeCsi>,
        images: Arc<ImageManager>,
    ) -> PodVolumes {
        PodVolumes { node, view, checkpoints, tokens, storage, csi, images, writers: VolumeWriters::default() }
    }

    pub fn pauses(&self) -> &PodPauses {
        &self.storage.pauses
    }

    /// Whether `prepare` has anything to do for the pod.
    pub fn has_work(&self, pod: &Pod) -> bool {
        copepod_volumes::has_any(pod) || self.csi.shows_pods()
    }

    /// Whether a driver may still have a volume mounted for the pod.
    pub fn has_driver_mounts(&self, uid: &str) -> bool {
        !self.csi.mounts_of(uid).is_empty()
    }

    /// Fails while another pod has volumes that this one must not use with it. `wake` is called when that one has exited.
    pub fn admit(&self, pod: &Arc<Pod>, wake: impl FnOnce() + Send + 'static) -> Result<(), VolumeError> {
        self.writers.admit(&self.view.current(), &self.checkpoints, &without_unused(pod), wake)
    }

    /// Prepares the volumes that the pod's containers use. `abandoned` ends the pulls of image volumes.
    ///
    /// A call to a file system that hangs cannot be interrupted, so this keeps waiting and tells `on_stall`.
    pub async fn prepare(
        self: Arc<Self>,
        pod: Arc<Pod>,
        ips: Vec<String>,
        abandoned: &CancellationToken,
        on_stall: impl Fn(VolumeError),
    ) -> Result<PreparedVolumes, VolumeError> {
        let pod = without_unused(&pod);
        if self.view.current().network().is_rehearsal() {
            rehearsal::check_inline_volumes(&pod)?;
        }
        self.tokens.obtain(&pod).await;
        let images = self.images.mount_volumes(&pod, abandoned).await?;
        let published = self.csi.mount(&pod, |claim| self.claimed(&pod, claim)).await?;
        let progress = Arc::new(Mutex::new(None));
        let current = progress.clone();
        let work = move || {
            let config = PodConfiguration { view: &self.view.current(), pod: &pod, volumes: &published };
            if !self.node.is_simulated {
                awaited_paths::check(&config.view.network().awaited_host_paths(), &pod)?;
            }
            let sources = PodSources { volumes: &self, config, pod_ips: &ips, images: &images, current: &current };
            let version = Timestamp::now().as_nanosecond().to_string();
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            self.node.place_pod(&pod_ref(&pod)).map_err(|error| VolumeError::Missing {
                volume: "(all)".into(),
                what: format!("failed to create the pod's directories: {error}"),
            })?;
            let homes = PodDirectories { disk: &self.node.pod_dir(uid), memory: &self.node.pod_memory(uid) };
            let prepared = copepod_volumes::prepare(homes, &pod, &sources, &version)?;
            *lock(&current) = None;
            self.record_use(&pod)?;
            self.csi.show_pod(&pod, &prepared);
            Ok(prepared)
        };
        let outcome = reporting_stalls(task::blocking("pod volumes", work), &progress, on_stall).await;
        outcome.unwrap_or_else(|error| {
            Err(VolumeError::Invalid { volume: "(all)".into(), what: format!("failed to prepare volumes: {error}") })
        })
    }

    /// The pod's containers must have ended.
    pub async fn unmount(&self, object: &Pod) -> Result<(), String> {
        let pod = pod_ref(object);
        self.images.release_volumes(object).await.map_err(|error| format!("image volumes: {error}"))?;
        copepod_volumes::release_sub_paths(&self.node.pod_dir(&pod.uid))
            .map_err(|error| format!("subPath: {error}"))?;
        self.csi.unmount(&pod).await
    }

    /// Removes the pod's directories. If the pod is gone, its logs move to those of deleted pods, where size limits apply.
    pub async fn remove_files(&self, object: Arc<Pod>, is_gone: bool) -> Result<(), String> {
        let (node, pod) = (self.node.clone(), pod_ref(&object));
        self.tokens.forget(&pod.uid);
        if is_gone {
            directories::unlink_all(&node, &pod);
        }
        let csi = self.csi.clone();
        let work = move || -> io::Result<()> {
            csi.hide_pod(&pod.uid)?;
            copepod_volumes::tear_down(PodDirectories {
                disk: &node.pod_dir(&pod.uid),
                memory: &node.pod_memory(&pod.uid),
            })?;
            if is_gone {
                retained::retain_logs(&node.data_dir, &object, &node.log_dir(&pod), Timestamp::now())
            } else {
                Ok(())
            }
        };
        let done = task::blocking("pod volumes", work).await.map_err(|error| error.to_string())?;
        done.map_err(|error| format!("directories: {error}"))
    }

    /// Has the generations of the pod's local volumes on the disk before the pod writes to them.
    fn record_use(&self, pod: &Pod) -> Result<(), VolumeError> {
        let (view, namespace) = (self.view.current(), pod.metadata.namespace.as_deref().unwrap_or_default());
        for (name, claim, _) in persistent_volumes::claims(pod) {
            let both = view.get::<PersistentVolumeClaim>(namespace, &claim).zip(view.bound_volume(namespace, &claim));
            let recorded = both.map_or(Ok(()), |(claim, volume)| self.storage.record_use(&claim, &volume));
            recorded.map_err(|error| VolumeError::Missing { volume: name.to_owned(), what: error.to_string() })?;
        }
        Ok(())
    }

    /// The volume of a claim, if the pod may use it now.
    fn claimed(&self, pod: &Pod, claim: &str) -> Result<PersistentVolume, VolumeFailure> {
        let (view, own) = (self.view.current(), pod_ref(pod));
        let found = view.get::<PersistentVolumeClaim>(&own.namespace, claim);
        let found =
            found.ok_or_else(|| VolumeFailure::not_found(format!("persistentvolumeclaim {claim:?} not found")))?;

        if persistent_volumes::ephemeral_claim_names(pod).any(|name| name == claim)
            && !persistent_volumes::is_owned_by_pod(&found, &own.uid)
        {
            return Err(format!("persistentvolumeclaim {claim:?} was not created for this pod").into());
        }
        spec::check_volume_mode(pod, &found)?;
        let volume = view.bound_volume(&own.namespace, claim);
        let volume = volume.ok_or_else(|| format!("persistentvolumeclaim {claim:?} is not bound yet"))?;
        if view.network().is_rehearsal() {
            rehearsal::check_persistent_volume(&volume)?;
        }
        let is_plain = |spec: &PersistentVolumeSpec| {
            persistent_volumes::local(spec).is_some() && spec.mount_options.as_ref().is_none_or(Vec::is_empty)
        };
        if self.node.is_simulated && !volume.spec.as_ref().is_some_and(is_plain) {
            let why = "a simulated node has only volumes of the StorageClass \"local\", without mount options";
            return Err(format!("persistentvolumeclaim {claim:?} cannot be mounted: {why}").into());
        }
        if let Some(hold) = VolumeMarks::of(&*volume).pod_hold(claim) {
            return Err(hold.into());
        }
        // After a move, the old copy is here for a moment more.
        if let Some((node, _)) = volume.spec.as_ref().and_then(persistent_volumes::local)
            && node != self.node.name
        {
            return Err(format!("the volume of persistentvolumeclaim {claim:?} is on node {node}").into());
        }
        self.storage
            .admit(&found, &volume, self.checkpoints.is_running(&own))
            .map(|()| PersistentVolume::clone(&volume))
    }
}

/// Awaits `work`, and reports the volume in `progress` for as long as that takes.
async fn reporting_stalls<T>(
    work: impl Future<Output = T>,
    progress: &Mutex<Option<Volume>>,
    on_stall: impl Fn(VolumeError),
) -> T {
    let mut work = pin!(work);
    loop {
        if let Ok(outcome) = tokio::time::timeout(STALL_INTERVAL, &mut work).await {
            return outcome;
        }
        if let Some(volume) = lock(progress).as_ref() {
            on_stall(stalled(volume));
        }
    }
}

fn stalled(volume: &Volume) -> VolumeError {
    let source = match volume {
        Volume { host_path: Some(source), .. } => format!("the path {}", source.path),
        Volume { nfs: Some(source), .. } => format!("the NFS export {}:{}", source.server, source.path),
        Volume { persistent_volume_claim: Some(source), .. } => format!("the PVC {}", source.claim_name),
        _ => "it".to_owned(),
    };
    let what = format!(
        "the node has been waiting for {source} for more than {} s; check whether its mount, disk or file server hangs",
        STALL_INTERVAL.as_secs()
    );
    VolumeError::Missing { volume: volume.name.clone(), what }
}

/// What the volumes of one pod are made of.
struct PodSources<'a> {
    volumes: &'a PodVolumes,
    config: PodConfiguration<'a>,
    pod_ips: &'a [String],
    images: &'a ImageVolumePaths,
    /// The volume that is being prepared.
    current: &'a Mutex<Option<Volume>>,
}

impl copepod_volumes::VolumeSources for PodSources<'_> {
    fn begin(&self, volume: &Volume) {
        *lock(self.current) = Some(volume.clone());
    }

    fn config_map(&self, name: &str) -> Option<ConfigMap> {
        env::EnvSources::config_map(&self.config, name)
    }

    fn secret(&self, name: &str) -> Option<Secret> {
        env::EnvSources::secret(&self.config, name)
    }

    fn field(&self, selector: &ObjectFieldSelector) -> Result<String, String> {
        copepod_pods::downward_api::field(self.config.pod, &selector.field_path, &self.volumes.node.facts(self.pod_ips))
    }

    fn resource(&self, selector: &ResourceFieldSelector) -> Result<String, String> {
        copepod_pods::downward_api::resource(self.config.pod, "", selector, &self.volumes.node.facts(self.pod_ips))
    }

    fn service_account_token(&self, audience: &str, expiration_seconds: i64) -> Option<String> {
        let uid = self.config.pod.metadata.uid.as_deref().unwrap_or_default();
        self.volumes.tokens.get(uid, audience, expiration_seconds)
    }

    fn is_token_issuer_unreachable(&self) -> bool {
        self.volumes.tokens.is_issuer_unreachable()
    }

    fn persistent_volume(&self, claim: &str) -> Result<PersistentVolume, VolumeFailure> {
        self.volumes.claimed(self.config.pod, claim)
    }

    fn image(&self, volume: &str) -> Option<PathBuf> {
        self.images.get(volume).cloned()
    }

    fn published(&self, volume: &str) -> Option<PreparedVolume> {
        self.config.volumes.get(volume).cloned()
    }

    fn host_path(&self, named: &Path) -> io::Result<PathBuf> {
        self.volumes.csi.host_path(named)
    }

    fn storage_dir(&self) -> PathBuf {
        self.volumes.storage.dir().to_owned()
    }

    fn authority(&self) -> Option<String> {
        (!self.volumes.node.authority.is_empty()).then(|| self.volumes.node.authority.clone())
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::HostPathVolumeSource;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_volume_that_hangs_is_reported_until_it_is_ready() {
        let source = HostPathVolumeSource { path: "/mnt/nas".to_owned(), type_: None };
        let volume = Volume { name: "media".to_owned(), host_path: Some(source), ..Volume::default() };
        let progress = Mutex::new(Some(volume));

        for (seconds, n_reports) in [(29, 0), (70, 2)] {
            let reports = Mutex::new(Vec::new());
            let work = tokio::time::sleep(Duration::from_secs(seconds));
            reporting_stalls(work, &progress, |error| lock(&reports).push(error.to_string())).await;

            let expected = "volume \"media\": the node has been waiting for the path /mnt/nas";
            assert_eq!(lock(&reports).iter().filter(|report| report.starts_with(expected)).count(), n_reports);
        }
    }
}
