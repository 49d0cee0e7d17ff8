//! Persistent volumes: which volume a claim may bind, and which nodes can reach it.

mod written;

use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod},
    storage::v1::StorageClass,
};

use crate::{
    Key, TypedObject, pod::node_affinity, quantity::Quantity, resource::PERSISTENT_VOLUME_CLAIMS,
    selector::LabelSelector,
};

pub use written::WrittenVolume;

/// The provisioner that makes volumes of directories on the nodes. It is also the CSI driver that such volumes name. No
/// driver of this name is installed anywhere; the agents do its work.
pub const LOCAL_PROVISIONER: &str = "local.copepod.io";

/// The provisioner of storage classes whose volumes are created by hand.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The annotations of a claim that name its provisioner. External provisioners look for either of them.
pub const STORAGE_PROVISIONER_ANNOTATIONS: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];

/// The annotation of a volume with the provisioner that created it, which also deletes it.
pub const PROVISIONED_BY_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";

/// The annotation of a claim with the node of its first pod. The scheduler sets it (KEP-490).
pub const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";

/// On a node, by its agent: `true` if its disk enforces project quotas.
pub const QUOTAS_ANNOTATION: &str = "local.copepod.io/quotas";

/// On a local volume: `true` has its node enforce its size.
pub const LIMITED_ANNOTATION: &str = "local.copepod.io/limited";

/// The annotation of a local volume that is not filled yet, with the reason why its last copy has failed.
pub const COPY_ERROR_ANNOTATION: &str = "local.copepod.io/copy-error";

/// The annotation of a preview's volume. Deleting it is no hazard, and its node does not keep the files.
pub const DISPOSABLE_ANNOTATION: &str = "local.copepod.io/disposable";

/// On a PVC: `true` declares that the replicas of a workload may write to it together. `ReadWriteMany` declares the
/// same, but access modes cannot be changed.
pub const SHARED_ANNOTATION: &str = "copepod.io/shared";

/// How to allow several writers, as the end of a message.
pub const SHARING_ADVICE: &str = "if the pods can share these files, declare the volume shared: set `x-copepod: {shared: \
                                  true}` on it in a Compose file, or annotate its PVC with copepod.io/shared=true";

/// On a pod, by its controller: its workload, such as `deployment/db`. The node does not start the pod while another pod
/// of that workload writes to one of its local volumes, unless the volume is shared.
pub const WRITER_ANNOTATION: &str = "local.copepod.io/writer";

/// On a PVC: the size that it requests only because a PVC must request one. That size is not enforced.
/// It is a label because a restored or adopted PVC keeps its labels.
pub const NOMINAL_SIZE_LABEL: &str = "local.copepod.io/nominal-size";

/// The size of a PVC for which the user has chosen none.
pub const NOMINAL_SIZE: &str = "1Gi";

/// Keeps a claim while a pod uses it.
pub const PVC_PROTECTION_FINALIZER: &str = "kubernetes.io/pvc-protection";

/// Keeps a volume while it is bound to a claim.
pub const PV_PROTECTION_FINALIZER: &str = "kubernetes.io/pv-protection";

/// Keeps a VolumeAttributesClass while a volume or a claim names it.
pub const VAC_PROTECTION_FINALIZER: &str = "kubernetes.io/vac-protection";

/// Keeps a volume until its node has removed its files.
pub const FILES_FINALIZER: &str = "local.copepod.io/files";

/// The claims in a pod's volumes: the name of the volume, the name of the claim, and whether it is mounted read-only.
/// The claim of a generic ephemeral volume is named after the pod and the volume (KEP-1698).
pub fn claims(pod: &Pod) -> impl Iterator<Item = (&str, String, bool)> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(move |volume| {
        let own = volume.ephemeral.as_ref().map(|_| (ephemeral_claim_name(name, &volume.name), false));
        let named = volume.persistent_volume_claim.as_ref();
        let (claim, read_only) = named.map(|it| (it.claim_name.clone(), it.read_only == Some(true))).or(own)?;
        Some((volume.name.as_str(), claim, read_only))
    })
}

/// The name of the claim for a generic ephemeral volume.
pub fn ephemeral_claim_name(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// The names of the claims for a pod's generic ephemeral volumes.
pub fn ephemeral_claim_names(pod: &Pod) -> impl Iterator<Item = String> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| volume.ephemeral.is_some()).map(move |volume| ephemeral_claim_name(name, &volume.name))
}

/// Whether a claim was created for the pod with this uid. Somebody else may have created a claim of that name before,
/// with their own data in it.
pub fn is_owned_by_pod(claim: &PersistentVolumeClaim, pod: &str) -> bool {
    let owners = claim.metadata.owner_references.iter().flatten();
    owners.filter(|owner| owner.controller == Some(true)).any(|owner| owner.uid == pod)
}

/// Whether a claim is bound to this volume. Naming a volume in a claim is only a request: anybody may name any volume,
/// even one that is bound to another claim or reserved for it. So claim and volume must refer to each other, and the
/// claim's phase must be `Bound`.
pub fn is_bound_to(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let is_bound = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref());
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let is_holder = holder.is_some_and(|holder| {
        holder.uid.as_ref().is_some_and(|uid| !uid.is_empty())
            && (&holder.uid, &holder.namespace, &holder.name)
                == (&claim.metadata.uid, &claim.metadata.namespace, &claim.metadata.name)
    });
    is_bound && is_holder && named.is_some() && named == volume.metadata.name.as_ref()
}

/// Whether only one pod at a time may use the claim.
pub fn is_single_pod(claim: &PersistentVolumeClaim) -> bool {
    let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_ref());
    modes.into_iter().flatten().any(|mode| mode == "ReadWriteOncePod")
}

/// Whether the claim declares that the replicas of a workload may write to it together.
pub fn is_shared(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    let annotation = claim.metadata.annotations.as_ref().and_then(|annotations| annotations.get(SHARED_ANNOTATION));
    modes.any(|mode| mode == "ReadWriteMany") || annotation.is_some_and(|it| it == "true") && !is_single_pod(claim)
}

/// The claim that a volume is bound to or reserved for.
pub fn claim_of_volume(volume: &PersistentVolume) -> Option<Key> {
    let holder = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let (namespace, name) = (holder.namespace.as_deref(), holder.name.as_deref());
    Some(Key::new(PERSISTENT_VOLUME_CLAIMS, namespace.unwrap_or_default(), name.unwrap_or_default()))
}

/// Returns whether a PVC writes to a node's own storage.
pub fn is_node_storage(claim: &PersistentVolumeClaim, volume: &PersistentVolumeSpec) -> bool {
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    let is_hand_made = volume.host_path.is_some() || volume.local.is_some();
    local(volume).is_some() || is_hand_made && modes.any(|mode| mode != "ReadOnlyMany")
}

/// The node and the directory name of a local volume; `None` for other volumes.
pub fn local(spec: &PersistentVolumeSpec) -> Option<(&str, &str)> {
    let source = spec.csi.as_ref().filter(|source| source.driver == LOCAL_PROVISIONER)?;
    let required = spec.node_affinity.as_ref()?.required.as_ref()?;
    let node = node_affinity::names(&required.node_selector_terms)?.first().copied()?;
    Some((node, &source.volume_handle))
}

/// The `nodeAffinity` of a local volume on this node.
pub fn affinity_to(node: &str) -> serde_json::Value {
    let requirement = node_affinity::node_name_requirement(node);
    serde_json::json!({"required": {"nodeSelectorTerms": [{"matchFields": [requirement]}]}})
}

/// The node that has to remove a volume's files, once the volume is being deleted, nothing else keeps it, and its
/// reclaim policy is not to retain it.
pub fn node_to_remove_files(volume: &PersistentVolume) -> Option<&str> {
    let held = volume.metadata.finalizers.iter().flatten();
    let is_last = held.eq([FILES_FINALIZER]) && volume.metadata.deletion_timestamp.is_some();
    let spec = volume.spec.as_ref().filter(|spec| is_last && !is_retained(spec))?;
    local(spec).map(|(node, _)| node)
}

/// Whether the volume's data outlives its claim.
pub fn is_retained(spec: &PersistentVolumeSpec) -> bool {
    spec.persistent_volume_reclaim_policy.as_deref() != Some("Delete")
}

/// Whether pods on a node can use a volume.
pub fn is_reachable<'a>(spec: &PersistentVolumeSpec, node: &str, label: impl Fn(&str) -> Option<&'a str>) -> bool {
    let required = spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());
    let terms = required.map(|required| &required.node_selector_terms);
    terms.is_none_or(|terms| terms.iter().any(|term| node_affinity::matches_node_selector_term(term, node, &label)))
}

/// Whether claims of the class are bound only when their first pod is scheduled.
pub fn waits_for_pod(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// The volumes that match a claim and are not reserved, the smallest first.
pub fn available_volumes(
    volumes: impl Iterator<Item = TypedObject<PersistentVolume>>,
    claim: &PersistentVolumeClaim,
) -> Vec<TypedObject<PersistentVolume>> {
    let is_free = |volume: &TypedObject<PersistentVolume>| {
        volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none()) && !volume.meta().is_terminating()
    };
    let suiting = volumes.filter(is_free).filter_map(|volume| Some((suits(&volume, claim)?, volume)));
    let mut suiting: Vec<(Quantity, TypedObject<PersistentVolume>)> = suiting.collect();
    suiting.sort_by(|(size, volume), (other, next)| size.cmp(other).then_with(|| volume.key().cmp(next.key())));
    suiting.into_iter().map(|(_, volume)| volume).collect()
}

/// Whether a volume that is reserved for a claim satisfies it. The storage class is not compared: whoever reserved the
/// volume has chosen it.
pub fn satisfies_reserved_claim(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let (Some(has), Some(asks)) = (&volume.spec, &claim.spec) else { return false };
    let is_block = |mode: &Option<String>| mode.as_deref() == Some("Block");
    is_block(&has.volume_mode) == is_block(&asks.volume_mode) && size(has) >= requested_size(claim)
}

/// The size of an unreserved volume if it matches the claim, otherwise `None`.
pub fn suits(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<Quantity> {
    let (has, asks) = (volume.spec.as_ref()?, claim.spec.as_ref()?);
    let mode = |mode: &Option<String>| mode.as_deref() == Some("Block");
    let modes = has.access_modes.as_deref().unwrap_or_default();
    let selector = asks.selector.as_ref().map_or(Ok(LabelSelector::default()), LabelSelector::from_typed).ok()?;
    let labels = volume.metadata.labels.clone().unwrap_or_default();
    let size = size(has);
    let fits = has.storage_class_name.as_deref().unwrap_or_default()
        == asks.storage_class_name.as_deref().unwrap_or_default()
        && has.volume_attributes_class_name.as_deref().unwrap_or_default()
            == asks.volume_attributes_class_name.as_deref().unwrap_or_default()
        && mode(&has.volume_mode) == mode(&asks.volume_mode)
        && asks.access_modes.iter().flatten().all(|mode| modes.contains(mode))
        && selector.matches(&labels)
        && size >= requested_size(claim);
    fits.then_some(size)
}

pub fn size(spec: &PersistentVolumeSpec) -> Quantity {
    amount(spec.capacity.as_ref())
}

/// The size that a claim requests.
pub fn requested_size(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    amount(resources.and_then(|resources| resources.requests.as_ref()))
}

/// The size that the claim's pods have. While its volume grows, that is ahead of it.
pub fn capacity(claim: &PersistentVolumeClaim) -> Quantity {
    amount(claim.status.as_ref().and_then(|status| status.capacity.as_ref()))
}

type Amounts = std::collections::BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>;

fn amount(amounts: Option<&Amounts>) -> Quantity {
    // Validation accepts only valid quantities.
    amounts.and_then(|amounts| Quantity::parse(&amounts.get("storage")?.0).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn volume(change: impl FnOnce(&mut Value)) -> PersistentVolume {
        let mut volume = json!({
            "metadata": {"name": "v", "labels": {"disk": "ssd"}},
            "spec": {"accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "capacity": {"storage": "2Gi"},
                     "storageClassName": "c", "persistentVolumeReclaimPolicy": "Delete",
                     "csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": "d"},
                     "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchFields": [
                         {"key": "metadata.name", "operator": "In", "values": ["n1"]},
                     ]}]}}},
        });
        change(&mut volume);
        serde_json::from_value(volume).unwrap()
    }

    #[test]
    fn a_claim_gets_what_it_asks_for_or_more() {
        let claim = |spec: Value| serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let volume = volume(|_| ());
        for (size, mode, class, disk, suits) in [
            ("2Gi", "ReadWriteOnce", "c", "ssd", true),
            ("1500M", "ReadOnlyMany", "c", "ssd", true),
            ("3Gi", "ReadWriteOnce", "c", "ssd", false),
            ("1Gi", "ReadWriteMany", "c", "ssd", false),
            ("1Gi", "ReadWriteOnce", "", "ssd", false),
            ("1Gi", "ReadWriteOnce", "c", "hdd", false),
        ] {
            let claim: PersistentVolumeClaim = claim(json!({
                "accessModes": [mode], "storageClassName": class, "selector": {"matchLabels": {"disk": disk}},
                "resources": {"requests": {"storage": size}},
            }));
            let found = super::suits(&volume, &claim).map(|size| size.to_string());
            assert_eq!(found.as_deref(), suits.then_some("2Gi"), "{size} {mode} {class} {disk}");
        }
    }

    #[test]
    fn a_claim_has_a_volume_when_both_say_so() {
        let claim = json!({"metadata": {"namespace": "a", "name": "c", "uid": "1"},
            "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        let volume = volume(|volume| {
            volume["spec"]["claimRef"] = json!({"namespace": "a", "name": "c", "uid": "1"});
        });
        let volume = serde_json::to_value(volume).unwrap();
        let has = |claim: &Value, volume: &Value| {
            let decoded = serde_json::from_value(volume.clone()).unwrap();
            super::is_bound_to(&serde_json::from_value(claim.clone()).unwrap(), &decoded)
        };
        assert!(has(&claim, &volume));
        for (place, other) in [
            ("/spec/volumeName", json!("w")),
            ("/spec/volumeName", json!(null)),
            ("/status/phase", json!("Pending")),
            ("/metadata/uid", json!("2")),
            ("/metadata/namespace", json!("b")),
        ] {
            let mut changed = claim.clone();
            *changed.pointer_mut(place).unwrap() = other.clone();
            assert!(!has(&changed, &volume), "{place} {other}");
        }
        for (place, other) in [
            ("/spec/claimRef", json!(null)),
            ("/spec/claimRef/uid", json!("2")),
            ("/spec/claimRef/uid", json!("")),
            ("/spec/claimRef/uid", json!(null)),
            ("/spec/claimRef/name", json!("d")),
            ("/metadata/name", json!("w")),
        ] {
            let mut changed = volume.clone();
            *changed.pointer_mut(place).unwrap() = other.clone();
            assert!(!has(&claim, &changed), "{place} {other}");
        }
    }

    #[test]
    fn files_go_when_nobody_has_the_volume_and_nobody_wants_to_keep_them() {
        let leaving = |held: Value, policy: &str| {
            volume(|volume| {
                volume["metadata"]["finalizers"] = held;
                volume["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
                volume["spec"]["persistentVolumeReclaimPolicy"] = json!(policy);
            })
        };
        assert_eq!(node_to_remove_files(&leaving(json!([FILES_FINALIZER]), "Delete")), Some("n1"));
        assert_eq!(node_to_remove_files(&leaving(json!([FILES_FINALIZER]), "Retain")), None);
        assert_eq!(node_to_remove_files(&leaving(json!([PV_PROTECTION_FINALIZER, FILES_FINALIZER]), "Delete")), None);
        assert_eq!(
            node_to_remove_files(&volume(|volume| volume["metadata"]["finalizers"] = json!([FILES_FINALIZER]))),
            None
        );
    }

    #[test]
    fn a_volume_is_reached_from_the_nodes_that_it_names() {
        let spec = volume(|_| ()).spec.unwrap();
        assert_eq!(local(&spec), Some(("n1", "d")));
        assert!(is_reachable(&spec, "n1", |_| None) && !is_reachable(&spec, "n2", |_| None));
        assert!(is_reachable(&PersistentVolumeSpec::default(), "n2", |_| None));
    }
}
