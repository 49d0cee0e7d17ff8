//! The Rust types of kinds and their JSON decoders, compiled once for all crates.
//!
//! Decoding a pod takes thousands of functions, some for each type of each field. A decoder that is generic over its
//! type is compiled again in every crate that calls it, with everything it calls, which would be a large part of a
//! build. So the decoders are compiled here and nowhere else. To decode another type, add it to the list below.

pub use k8s_openapi::{
    List,
    api::{
        apps::v1 as apps, autoscaling::v2 as autoscaling, batch::v1 as batch, coordination::v1 as coordination,
        core::v1 as core, discovery::v1 as discovery, flowcontrol::v1 as flowcontrol, networking::v1 as networking,
        node::v1 as node, policy::v1 as policy, rbac::v1 as rbac, scheduling::v1 as scheduling, storage::v1 as storage,
    },
};

/// The decoder of `k8s_openapi`. It is stricter than the store, so readers call it through `copepod_api::FromJson`.
pub trait StrictDecoder: Sized {
    fn decode_strictly(text: &[u8]) -> serde_json::Result<Self>;
}

macro_rules! decoders {
    ($($type:ty,)*) => {
        $(impl StrictDecoder for $type {
            fn decode_strictly(text: &[u8]) -> serde_json::Result<Self> {
                serde_json::from_slice(text)
            }
        })*
    };
}

decoders! {
    List<core::Pod>,
    core::PodSpec,
    core::PodStatus,
    core::PodTemplateSpec,
}

/// Calls a macro with the types of all kinds that have a decoder.
#[macro_export]
macro_rules! with_kinds {
    ($callback:ident) => {
        $callback! {
            $crate::apps::ControllerRevision,
            $crate::apps::DaemonSet,
            $crate::apps::Deployment,
            $crate::apps::ReplicaSet,
            $crate::apps::StatefulSet,
            $crate::autoscaling::HorizontalPodAutoscaler,
            $crate::batch::CronJob,
            $crate::batch::Job,
            $crate::coordination::Lease,
            $crate::core::ConfigMap,
            $crate::core::Endpoints,
            $crate::core::Event,
            $crate::core::Namespace,
            $crate::core::Node,
            $crate::core::PersistentVolume,
            $crate::core::PersistentVolumeClaim,
            $crate::core::Pod,
            $crate::core::ReplicationController,
            $crate::core::ResourceQuota,
            $crate::core::Secret,
            $crate::core::Service,
            $crate::core::ServiceAccount,
            $crate::discovery::EndpointSlice,
            $crate::flowcontrol::FlowSchema,
            $crate::flowcontrol::PriorityLevelConfiguration,
            $crate::networking::Ingress,
            $crate::networking::IngressClass,
            $crate::networking::NetworkPolicy,
            $crate::networking::ServiceCIDR,
            $crate::node::RuntimeClass,
            $crate::policy::PodDisruptionBudget,
            $crate::rbac::ClusterRole,
            $crate::scheduling::PriorityClass,
            $crate::storage::CSIDriver,
            $crate::storage::CSINode,
            $crate::storage::CSIStorageCapacity,
            $crate::storage::StorageClass,
            $crate::storage::VolumeAttachment,
        }
    };
}

with_kinds!(decoders);
