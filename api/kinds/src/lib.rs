//! The Rust types of kinds and their JSON decoders, compiled once for all crates.
//!
//! Decoding a pod takes thousands of functions, some for each type of each field. A decoder that is generic over its
//! type is compiled again in every crate that calls it, with everything it calls, which would be a large part of a
//! build. So the decoders are compiled here and nowhere else. To decode another type, add it to the list below.

use k8s_openapi::api::{
    apps::v1 as apps, autoscaling::v2 as autoscaling, batch::v1 as batch, coordination::v1 as coordination,
    core::v1 as core, discovery::v1 as discovery, flowcontrol::v1 as flowcontrol, networking::v1 as networking,
    node::v1 as node, policy::v1 as policy, rbac::v1 as rbac, scheduling::v1 as scheduling, storage::v1 as storage,
};

/// A type that can be decoded from the JSON of an object.
pub trait FromJson: Sized {
    fn from_json(text: &[u8]) -> serde_json::Result<Self>;

    /// By way of its text: `serde_json::from_value` would be a second decoder of the type.
    fn from_value(value: &serde_json::Value) -> Result<Self, String> {
        Self::from_json(value.to_string().as_bytes()).map_err(|error| without_position(&error))
    }
}

/// Line and column would be those of a text that nobody has seen.
fn without_position(error: &serde_json::Error) -> String {
    let (text, position) = (error.to_string(), format!(" at line {} column {}", error.line(), error.column()));
    text.strip_suffix(&position).unwrap_or(&text).to_owned()
}

macro_rules! from_json {
    ($($type:ty,)*) => {
        $(impl FromJson for $type {
            fn from_json(text: &[u8]) -> serde_json::Result<Self> {
                serde_json::from_slice(text)
            }
        })*
    };
}

from_json! {
    apps::ControllerRevision,
    apps::DaemonSet,
    apps::Deployment,
    apps::ReplicaSet,
    apps::StatefulSet,
    autoscaling::HorizontalPodAutoscaler,
    batch::CronJob,
    batch::Job,
    coordination::Lease,
    core::ConfigMap,
    core::Endpoints,
    core::Namespace,
    core::Node,
    core::PersistentVolume,
    core::PersistentVolumeClaim,
    core::Pod,
    k8s_openapi::List<core::Pod>,
    core::PodTemplateSpec,
    core::ReplicationController,
    core::ResourceQuota,
    core::Secret,
    core::Service,
    core::ServiceAccount,
    discovery::EndpointSlice,
    flowcontrol::FlowSchema,
    flowcontrol::PriorityLevelConfiguration,
    networking::Ingress,
    networking::IngressClass,
    networking::NetworkPolicy,
    networking::ServiceCIDR,
    node::RuntimeClass,
    policy::PodDisruptionBudget,
    rbac::ClusterRole,
    scheduling::PriorityClass,
    storage::CSIDriver,
    storage::CSINode,
    storage::CSIStorageCapacity,
    storage::StorageClass,
    storage::VolumeAttachment,
}
