//! The assigned objects that a pod needs.

use std::{borrow::Cow, collections::BTreeSet};

use copepod_api::{
    config_copies::{ConfigPins, in_environment, in_volume},
    persistent_volumes,
};
use copepod_pods::spec;
use k8s_openapi::api::core::v1::Pod;

use crate::{images::pushed, state::assignments::AssignedObjectKey};

/// The ConfigMaps and Secrets in a pod's volumes and environment, or the copies that it is pinned to.
pub fn configuration(pod: &Pod) -> BTreeSet<AssignedObjectKey> {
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
    keys.extend(pulls.map(|pull| key("secrets", &pull.name)));
    keys.extend(copepod_volumes::references(pod).1.iter().map(|name| key("secrets", name)));
    keys.extend(persistent_volumes::claims(pod).map(|(_, claim, _)| key("persistentvolumeclaims", &claim)));
    keys
}

/// Whether a change of one of the objects concerns the pod.
pub fn refers_to_any(pod: &Pod, places: &[&AssignedObjectKey]) -> bool {
    let is_near = |place: &&&AssignedObjectKey| {
        place.namespace.is_empty() || pod.metadata.namespace.as_ref() == Some(&place.namespace)
    };
    let mut named = None;
    places.iter().filter(is_near).any(|place| match place.plural.as_str() {
        "pushedimages" => pushed::is_named_by(pod, &place.name),
        "csidrivers" => copepod_volumes::may_need_driver(pod),
        _ => named.get_or_insert_with(|| all(pod)).contains(*place),
    })
}
