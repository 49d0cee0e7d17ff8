//! What a pod, its containers and its directories are called on a node.

use copepod_api::node::restriction::MIRROR_POD_ANNOTATION;
use copepod_interfaces::{InvolvedObjectRef, PodRef};
use copepod_pods::QosClass;
use k8s_openapi::api::core::v1::Pod;

pub fn pod_ref(pod: &Pod) -> PodRef {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    PodRef { namespace: text(&pod.metadata.namespace), name: text(&pod.metadata.name), uid: text(&pod.metadata.uid) }
}

/// The label with the revision of a Deployment that a ReplicaSet belongs to. The name of the ReplicaSet ends in its
/// value.
const TEMPLATE_HASH: &str = "pod-template-hash";

/// Returns the workload of a pod: its controller, or the Deployment if that is a ReplicaSet of one. The uid of a
/// Deployment is not known here, and is empty.
pub fn workload_of(pod: &Pod) -> Option<InvolvedObjectRef> {
    let owner = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
    let hash = pod.metadata.labels.as_ref().and_then(|labels| labels.get(TEMPLATE_HASH));
    let deployment = hash.and_then(|hash| owner.name.strip_suffix(hash.as_str())?.strip_suffix('-'));

    let (kind, name, uid) = match deployment {
        Some(name) => ("Deployment", name, ""),
        None => (&*owner.kind, &*owner.name, &*owner.uid),
    };
    Some(InvolvedObjectRef {
        api_version: owner.api_version.clone(),
        kind: kind.to_owned(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        name: name.to_owned(),
        uid: uid.to_owned(),
    })
}

pub fn container_id(pod: &PodRef, name: &str, attempt: u32) -> String {
    format!("{}-{name}-{attempt}", pod.uid)
}

/// The cgroup of a pod: `/copepod/<node>/<qos>/pod<uid>`.
pub fn cgroup_parent(node: &str, pod: &Pod) -> String {
    let class = QosClass::of(pod).name().to_lowercase();
    format!("/copepod/{node}/{class}/pod{}", pod.metadata.uid.as_deref().unwrap_or_default())
}

/// The longest file name.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// `<prefix><namespace>_<pod>_<uid>`. If that is too long for a file name, the end of the pod's name is cut off.
pub fn pod_directory_name(prefix: &str, PodRef { namespace, name, uid }: &PodRef) -> String {
    let room = NAME_BYTES_MAX.saturating_sub(prefix.len() + namespace.len() + uid.len() + 2);
    format!("{prefix}{namespace}_{}_{uid}", &name[..name.floor_char_boundary(room)])
}

/// The annotation with the source of a pod, as kubelets set it.
pub const CONFIG_SOURCE: &str = "kubernetes.io/config.source";

/// Whether a pod comes from a file of this machine.
pub fn is_static(pod: &Pod) -> bool {
    annotation(pod, CONFIG_SOURCE) == Some("file")
}

/// Whether a pod belongs to a preview. The servers give this label to all such pods, and to no others.
pub fn is_of_preview(pod: &Pod) -> bool {
    pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(copepod_api::previews::PARENT_LABEL))
}

/// Whether a pod only shows a static pod in the API.
pub fn is_mirror(pod: &Pod) -> bool {
    annotation(pod, MIRROR_POD_ANNOTATION).is_some()
}

fn annotation<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}
