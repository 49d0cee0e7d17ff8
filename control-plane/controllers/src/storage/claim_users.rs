//! Which pods use which claims and volumes. Of thousands of pods, only those are decoded whose text could name a claim.

use std::sync::Arc;

use copepod_api::{
    Object, TypedObject,
    k8s_openapi::api::core::v1::{PersistentVolume, Pod},
    persistent_volumes,
    pod::volumes::is_used,
    resource::PODS,
};
use copepod_store::View;

use crate::pods;

/// The names of a pod's claims, if its text has this word or an ephemeral volume.
pub fn claims_if_named(pod: &Object, word: &str) -> Vec<String> {
    let text = pod.bytes();
    let could_name = std::str::from_utf8(&text).is_ok_and(|text| text.contains(word) || text.contains("\"ephemeral\""));
    let pod = could_name.then(|| pod.decoded::<Pod>().ok()).flatten();
    pod.iter().flat_map(persistent_volumes::claims).map(|(_, claim, _)| claim).collect()
}

/// The pods that use a claim and have not ended.
pub fn pods_of<'v>(view: &'v View, namespace: &'v str, claim: &'v str) -> impl Iterator<Item = &'v Arc<Object>> {
    view.objects(&PODS, Some(namespace)).filter(move |pod| !pods::has_ended(pod) && uses(pod, claim))
}

pub fn uses(pod: &Object, claim: &str) -> bool {
    claims_if_named(pod, claim).iter().any(|name| name == claim)
}

/// Whether a container of the pod uses the claim. Otherwise the pod's node does not prepare its volume.
pub fn mounts(pod: &Object, claim: &str) -> bool {
    let Some(pod) = uses(pod, claim).then(|| pod.decoded::<Pod>().ok()).flatten() else { return false };
    persistent_volumes::claims(&pod).any(|(volume, name, _)| name == claim && is_used(&pod, volume))
}

/// The volumes that a pod's claims are bound to; none once it has ended.
pub fn volumes_of(view: &View, pod: &Object) -> Vec<TypedObject<PersistentVolume>> {
    let claims = if pods::has_ended(pod) { Vec::new() } else { claims_if_named(pod, "\"claimName\"") };
    claims.iter().filter_map(|claim| view.bound_volume(pod.key.namespace(), claim)).collect()
}
