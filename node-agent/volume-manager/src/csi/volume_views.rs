//! Which volumes of a pod backup tools find in the kubelet's directory, besides those of drivers.

use std::{io, sync::Arc};

use copepod_api::persistent_volumes;
use copepod_csi::{VolumeView, VolumeViewKind};
use copepod_volumes::PreparedVolumes;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};

use super::NodeCsi;

impl NodeCsi {
    pub fn shows_pods(&self) -> bool {
        self.takes_drivers
    }

    /// Blocks. The pod runs whether or not this works.
    pub fn show_pod(&self, pod: &Pod, prepared: &PreparedVolumes) {
        let Some(uid) = pod.metadata.uid.as_deref().filter(|_| self.shows_pods()) else { return };
        let view = |volume: &Volume| {
            let (kind, name) = self.kind_and_name(pod, volume)?;
            Some(VolumeView { kind, name, files: prepared.get(&volume.name)?.path.clone() })
        };
        let views: Vec<VolumeView> =
            pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(view).collect();
        if let Err(error) = self.directory.show_pod(uid, &views) {
            tracing::warn!(%error, pod = pod.metadata.name, "failed to show a pod's volumes in /var/lib/kubelet; backup tools will miss them");
        }
    }

    /// Blocks.
    pub fn hide_pod(&self, uid: &str) -> io::Result<()> {
        self.directory.hide_pod(uid)
    }

    fn kind_and_name(&self, pod: &Pod, volume: &Volume) -> Option<(VolumeViewKind, String)> {
        if volume.empty_dir.is_some() {
            return Some((VolumeViewKind::EmptyDir, volume.name.clone()));
        }
        if volume.nfs.is_some() {
            return Some((VolumeViewKind::Nfs, volume.name.clone()));
        }
        let (_, claim, _) = persistent_volumes::claims(pod).find(|(name, ..)| *name == volume.name)?;
        let bound: Arc<PersistentVolume> =
            self.view.current().bound_volume(pod.metadata.namespace.as_deref()?, &claim)?;
        let kind = match bound.spec.as_ref()? {
            spec if persistent_volumes::local(spec).is_some() => VolumeViewKind::LocalWithCsiSource,
            spec if spec.local.is_some() => VolumeViewKind::Local,
            spec if spec.nfs.is_some() => VolumeViewKind::Nfs,
            _ => return None,
        };
        Some((kind, bound.metadata.name.clone()?))
    }
}
