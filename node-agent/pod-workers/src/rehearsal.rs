//! What a node refuses while its cluster is a rehearsal. The network blocks the connections of ordinary pods, but not those
//! of pods in another network, nor those that the node itself makes to production's storage.

use copepod_api::persistent_volumes;
use copepod_pods::spec;
use copepod_volumes::VolumeError;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};

const ONLY_OWN_STORAGE: &str = "a rehearsal mounts no NFS, iSCSI or CSI volume, because production may be using it";

/// `scope` is what confines the pod: a rehearsal or a preview.
pub fn check_network(scope: &str, pod: &Pod, has_cri_runtime: bool) -> Result<(), String> {
    let which = if spec::is_host_network(pod) {
        "with hostNetwork"
    } else if has_cri_runtime {
        "on a node with a CRI runtime"
    } else {
        return Ok(());
    };
    Err(format!("a {scope} starts no pod {which}, because its connections to the outside cannot be blocked"))
}

pub fn check_inline_volumes(pod: &Pod) -> Result<(), VolumeError> {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    match volumes.find(|volume| volume.nfs.is_some() || volume.iscsi.is_some() || volume.csi.is_some()) {
        Some(volume) => Err(VolumeError::Missing { volume: volume.name.clone(), what: ONLY_OWN_STORAGE.to_owned() }),
        None => Ok(()),
    }
}

pub fn check_persistent_volume(volume: &PersistentVolume) -> Result<(), String> {
    let is_on_node = volume.spec.as_ref().is_some_and(|spec| {
        persistent_volumes::local(spec).is_some() || spec.local.is_some() || spec.host_path.is_some()
    });
    if is_on_node { Ok(()) } else { Err(ONLY_OWN_STORAGE.to_owned()) }
}
