//! The descriptions of built-in types and their fields, which `kubectl explain` prints.
//!
//! They are Kubernetes' documentation, so this repository has no copy of them. The crate k8s-openapi has one, and with
//! its feature `schemars` each of its types returns a JSON schema that includes them. Only the descriptions are taken
//! from those schemas, because they are missing the merge rules that `facts/types.txt` has.
//!
//! A build script could extract the texts from the sources of k8s-openapi, but Cargo does not tell a script where the
//! sources of a dependency are. So they are collected whenever an OpenAPI document is generated, and are not kept.

use std::{borrow::Cow, collections::BTreeMap};

use k8s_openapi::{
    api,
    apiextensions_apiserver::pkg::apis::apiextensions,
    apimachinery::pkg::{apis::meta::v1 as meta, version},
    kube_aggregator::pkg::apis::apiregistration,
    schemars::{JsonSchema, Schema, SchemaGenerator},
};
use serde_json::{Map, Value};

/// Adds descriptions to built-in definitions: to those in `ROOTS`, and to all that they refer to.
pub fn add_to(definitions: &mut BTreeMap<String, Value>) {
    let sources = source_schemas(definitions);

    for (name, definition) in definitions {
        let Some(source) = sources.get(name) else { continue };
        copy_description(source, definition);

        let fields = definition.get_mut("properties").and_then(Value::as_object_mut);
        for (field_name, field) in fields.into_iter().flatten() {
            copy_description(&source["properties"][field_name], field);
        }
    }
}

/// The schemas that k8s-openapi has for these definitions, by name.
fn source_schemas(definitions: &BTreeMap<String, Value>) -> Map<String, Value> {
    let mut generator = SchemaGenerator::default();
    let mut schemas = Map::new();

    for root in ROOTS {
        let name = (root.name)();
        if definitions.contains_key(name.as_ref()) {
            schemas.insert(name.into_owned(), (root.schema)(&mut generator).to_value());
        }
    }

    // The generator has collected every type that the roots refer to.
    schemas.append(generator.definitions_mut());
    schemas
}

fn copy_description(source: &Value, target: &mut Value) {
    if let (Some(description), Some(target)) = (source.get("description"), target.as_object_mut()) {
        target.insert("description".to_owned(), description.clone());
    }
}

/// A type of k8s-openapi from which a search for descriptions starts.
struct RootType {
    /// Returns the name of its definition, such as `io.k8s.api.apps.v1.Deployment`.
    name: fn() -> Cow<'static, str>,
    schema: fn(&mut SchemaGenerator) -> Schema,
}

const fn root<T: JsonSchema>() -> RootType {
    RootType { name: T::schema_name, schema: T::json_schema }
}

/// Every kind, every other type in `facts/types.txt` that nothing refers to, and the metadata that all documents have.
const ROOTS: &[RootType] = &[
    root::<api::admissionregistration::v1::MutatingAdmissionPolicy>(),
    root::<api::admissionregistration::v1::MutatingAdmissionPolicyBinding>(),
    root::<api::admissionregistration::v1::MutatingWebhookConfiguration>(),
    root::<api::admissionregistration::v1::ValidatingAdmissionPolicy>(),
    root::<api::admissionregistration::v1::ValidatingAdmissionPolicyBinding>(),
    root::<api::admissionregistration::v1::ValidatingWebhookConfiguration>(),
    root::<api::apps::v1::ControllerRevision>(),
    root::<api::apps::v1::DaemonSet>(),
    root::<api::apps::v1::Deployment>(),
    root::<api::apps::v1::ReplicaSet>(),
    root::<api::apps::v1::StatefulSet>(),
    root::<api::authentication::v1::SelfSubjectReview>(),
    root::<api::authentication::v1::TokenRequest>(),
    root::<api::authentication::v1::TokenReview>(),
    root::<api::authorization::v1::LocalSubjectAccessReview>(),
    root::<api::authorization::v1::SelfSubjectAccessReview>(),
    root::<api::authorization::v1::SelfSubjectRulesReview>(),
    root::<api::authorization::v1::SubjectAccessReview>(),
    root::<api::autoscaling::v1::HorizontalPodAutoscaler>(),
    root::<api::autoscaling::v1::Scale>(),
    root::<api::autoscaling::v2::HorizontalPodAutoscaler>(),
    root::<api::batch::v1::CronJob>(),
    root::<api::batch::v1::Job>(),
    root::<api::certificates::v1::CertificateSigningRequest>(),
    root::<api::coordination::v1::Lease>(),
    root::<api::core::v1::Binding>(),
    root::<api::core::v1::ComponentStatus>(),
    root::<api::core::v1::ConfigMap>(),
    root::<api::core::v1::Endpoints>(),
    root::<api::core::v1::Event>(),
    root::<api::core::v1::LimitRange>(),
    root::<api::core::v1::Namespace>(),
    root::<api::core::v1::Node>(),
    root::<api::core::v1::PersistentVolume>(),
    root::<api::core::v1::PersistentVolumeClaim>(),
    root::<api::core::v1::Pod>(),
    root::<api::core::v1::PodTemplate>(),
    root::<api::core::v1::ReplicationController>(),
    root::<api::core::v1::ResourceQuota>(),
    root::<api::core::v1::Secret>(),
    root::<api::core::v1::Service>(),
    root::<api::core::v1::ServiceAccount>(),
    root::<api::discovery::v1::EndpointSlice>(),
    root::<api::events::v1::Event>(),
    root::<api::flowcontrol::v1::FlowSchema>(),
    root::<api::flowcontrol::v1::PriorityLevelConfiguration>(),
    root::<api::networking::v1::IPAddress>(),
    root::<api::networking::v1::Ingress>(),
    root::<api::networking::v1::IngressClass>(),
    root::<api::networking::v1::NetworkPolicy>(),
    root::<api::networking::v1::ServiceCIDR>(),
    root::<api::node::v1::RuntimeClass>(),
    root::<api::policy::v1::Eviction>(),
    root::<api::policy::v1::PodDisruptionBudget>(),
    root::<api::rbac::v1::ClusterRole>(),
    root::<api::rbac::v1::ClusterRoleBinding>(),
    root::<api::rbac::v1::Role>(),
    root::<api::rbac::v1::RoleBinding>(),
    root::<api::resource::v1::DeviceClass>(),
    root::<api::resource::v1::ResourceClaim>(),
    root::<api::resource::v1::ResourceClaimTemplate>(),
    root::<api::resource::v1::ResourceSlice>(),
    root::<api::scheduling::v1::PriorityClass>(),
    root::<api::storage::v1::CSIDriver>(),
    root::<api::storage::v1::CSINode>(),
    root::<api::storage::v1::CSIStorageCapacity>(),
    root::<api::storage::v1::StorageClass>(),
    root::<api::storage::v1::VolumeAttachment>(),
    root::<api::storage::v1::VolumeAttributesClass>(),
    root::<apiextensions::v1::CustomResourceDefinition>(),
    root::<meta::APIGroupList>(),
    root::<meta::APIResourceList>(),
    root::<meta::APIVersions>(),
    root::<meta::DeleteOptions>(),
    root::<meta::GroupResource>(),
    root::<meta::ListMeta>(),
    root::<meta::ObjectMeta>(),
    root::<meta::Patch>(),
    root::<meta::Status>(),
    root::<version::Info>(),
    root::<apiregistration::v1::APIService>(),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{builtin_types, definition::Definitions, testing};

    #[test]
    fn k8s_openapi_has_every_built_in_type_and_field() {
        let definitions = Definitions::of_types(&builtin_types::names());
        let sources = source_schemas(&definitions);

        let mut missing = Vec::new();
        for (name, definition) in &definitions {
            let Some(source) = sources.get(name) else {
                missing.push(name.clone());
                continue;
            };

            for field in definition["properties"].as_object().into_iter().flat_map(Map::keys) {
                if source["properties"].get(field).is_none() {
                    missing.push(format!("{name}.{field}"));
                }
            }
        }

        assert!(missing.is_empty(), "add their kinds to `ROOTS`, or update k8s-openapi: {missing:#?}");
    }

    #[test]
    fn a_field_gets_its_own_description_and_keeps_its_merge_rules() {
        let plain = Definitions::of(&testing::deployment());
        let described = Definitions::described(&testing::deployment());

        let pod_spec = &described.all["io.k8s.api.core.v1.PodSpec"];
        assert!(pod_spec["description"].as_str().unwrap().starts_with("PodSpec is"), "{pod_spec}");

        let mut containers = pod_spec["properties"]["containers"].clone();
        let description = containers.as_object_mut().unwrap().remove("description").unwrap();
        assert!(description.as_str().unwrap().starts_with("List of containers"), "{description}");
        assert_eq!(containers, plain.all["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"]);
    }
}
