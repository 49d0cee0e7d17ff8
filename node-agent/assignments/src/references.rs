//! The assigned objects that a pod needs.

use std::{borrow::Cow, collections::BTreeSet};

use copepod_api::{
    config_copies::{ConfigPins, in_environment, in_volume},
    persistent_volumes,
    pushed_images::{self, PushedImage},
};
use copepod_pods::spec;
use k8s_openapi::api::{
    core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret},
    storage::v1::{CSIDriver, VolumeAttachment},
};

use crate::{
    left_out::LeftOutFallback,
    objects::{Assigned, AssignedObjectKey},
    view::NodeView,
};

/// The ConfigMaps and Secrets in a pod's volumes and environment, or the copies that it is pinned to.
fn configuration(pod: &Pod) -> BTreeSet<AssignedObjectKey> {
    let (namespace, pins) = (pod.metadata.namespace.as_deref().unwrap_or_default(), ConfigPins::of_pod(pod));
    let ephemeral = spec::ephemeral_containers(pod).map(Cow::Owned);
    let containers: Vec<_> = spec::all_containers(pod).map(Cow::Borrowed).chain(ephemeral).collect();
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let named = containers.iter().flat_map(|container| in_environment(container)).chain(volumes.flat_map(in_volume));
    named
        .map(|(resource, name)| {
            AssignedObjectKey::new(&resource.plural, namespace, pins.copy(&resource, name).as_deref().unwrap_or(name))
        })
        .collect()
}

/// Those of `configuration`, the Secrets for image pulls and volume drivers, and the PVCs.
pub fn all(pod: &Pod) -> BTreeSet<AssignedObjectKey> {
    let key = |plural, name: &str| {
        AssignedObjectKey::new(plural, pod.metadata.namespace.as_deref().unwrap_or_default(), name)
    };
    let mut keys = configuration(pod);
    let pulls = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    keys.extend(pulls.map(|pull| key(Secret::PLURAL, &pull.name)));
    keys.extend(copepod_volumes::references(pod).1.iter().map(|name| key(Secret::PLURAL, name)));
    keys.extend(persistent_volumes::claims(pod).map(|(_, claim, _)| key(PersistentVolumeClaim::PLURAL, &claim)));
    keys
}

/// Whether a change of one of the objects concerns the pod.
pub fn refers_to_any(pod: &Pod, places: &[AssignedObjectKey]) -> bool {
    let is_near = |place: &&AssignedObjectKey| {
        place.namespace.is_empty() || pod.metadata.namespace.as_ref() == Some(&place.namespace)
    };
    let mut named = None;
    places.iter().filter(is_near).any(|place| match place.plural.as_str() {
        PushedImage::PLURAL => is_named_by(pod, &place.name),
        CSIDriver::PLURAL => copepod_volumes::may_need_driver(pod),
        _ => named.get_or_insert_with(|| all(pod)).contains(place),
    })
}

/// Whether a pod names the PushedImage of this name.
fn is_named_by(pod: &Pod, name: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };
    pushed_images::named_by(spec).filter_map(|image| pushed_images::key_of("", image)).any(|key| key.name() == name)
}

/// Those of the changed objects that pods refer to. A volume or its attachment stands for its claim.
pub fn changed_for_pods(view: &NodeView, changed: &BTreeSet<AssignedObjectKey>) -> Vec<AssignedObjectKey> {
    let named = |place: &AssignedObjectKey| {
        let volume = match place.plural.as_str() {
            ConfigMap::PLURAL
            | Secret::PLURAL
            | PersistentVolumeClaim::PLURAL
            | CSIDriver::PLURAL
            | PushedImage::PLURAL => return Some(place.clone()),
            PersistentVolume::PLURAL => place.name.clone(),
            VolumeAttachment::PLURAL => {
                view.at::<VolumeAttachment>(place)?.spec.source.persistent_volume_name.clone()?
            }
            _ => return None,
        };
        let claim = persistent_volumes::claim_of_volume(&*view.get::<PersistentVolume>("", &volume)?)?;
        Some(AssignedObjectKey::of::<PersistentVolumeClaim>(claim.namespace(), claim.name()))
    };
    changed.iter().filter_map(named).collect()
}

/// Fails if a ConfigMap or Secret of the pod exists and this node has no version of it. A container must not start
/// without it then, even if the reference is optional.
pub fn check_configuration(view: &NodeView, node: &str, pod: &Pod) -> Result<(), String> {
    if view.left_out().is_empty() {
        return Ok(());
    }
    configuration(pod).iter().try_for_each(|place| match view.left_out().get(place) {
        Some(left) if left.fallback == LeftOutFallback::Nothing => Err(left.message(node, place)),
        _ => Ok(()),
    })
}
