//! The objects that a pod refers to, and that its node must therefore hold. A mirror pod is written by the node itself,
//! so its references do not count.

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    Key, Object,
    config_copies::{COPY_OF, ConfigPins, in_environment, in_volume},
    csi::{self, CSI_DRIVERS, CsiVolumeId},
    k8s_openapi::api::{
        core::v1::{Container, PersistentVolumeClaim, Pod},
        storage::v1::CSIDriver,
    },
    node::restriction::{MIRROR_POD_ANNOTATION, is_mirror_pod},
    persistent_volumes,
    pod::ephemeral_containers::as_container,
    pushed_images,
    resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, RUNTIME_CLASSES, SECRETS},
};
use copepod_store::View;

/// The ConfigMaps and Secrets of a pod's volumes, environment and image pulls with the copies that it is pinned to, its
/// claims with their volumes, what CSI drivers need, its RuntimeClass, and what its images are if they were pushed.
pub fn of(namespace: &str, pod: &Pod, view: &View) -> BTreeSet<Key> {
    let is_mirror =
        pod.metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(MIRROR_POD_ANNOTATION));
    let Some(spec) = pod.spec.as_ref().filter(|_| !is_mirror) else { return BTreeSet::new() };
    let ephemeral: Vec<Container> = spec.ephemeral_containers.iter().flatten().map(as_container).collect();
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers).chain(&ephemeral);
    let pulls = spec.image_pull_secrets.iter().flatten().map(|pull| (SECRETS, pull.name.as_str()));
    let storage = storage(namespace, pod, view);
    let class = spec.runtime_class_name.as_deref().filter(|name| !name.is_empty());
    let used: Vec<_> =
        containers.flat_map(in_environment).chain(spec.volumes.iter().flatten().flat_map(in_volume)).collect();
    let pins = ConfigPins::of_pod(pod);
    // A node may write the annotations of its pods, so they lead to nothing but copies of what the spec names.
    let copies = used.iter().filter_map(|(resource, name)| {
        let key = Key::new(resource.clone(), namespace, pins.copy(resource, name)?);
        (view.object(&key)?.meta.annotations.get(COPY_OF) == Some(name)).then_some(key)
    });
    used.iter()
        .cloned()
        .chain(pulls)
        .map(|(resource, name)| Key::new(resource, namespace, name))
        .chain(copies)
        .chain(storage)
        .chain(pushed_images::named_by(spec).filter_map(|image| pushed_images::key_of(namespace, image)))
        .chain(class.map(|name| Key::new(RUNTIME_CLASSES, "", name)))
        .collect()
}

/// The claims of a pod and their volumes; for volumes of CSI drivers also the CSIDriver, the attachment to the pod's node,
/// and the Secrets that the driver gets there.
fn storage(namespace: &str, pod: &Pod, view: &View) -> Vec<Key> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let mut keys = Vec::new();
    for (_, claim, _) in persistent_volumes::claims(pod) {
        let volume = view.bound_volume(namespace, &claim);
        keys.push(Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim));
        keys.extend(volume.as_ref().map(|volume| volume.key().clone()));
        let Some(source) = volume.as_ref().and_then(|volume| csi::source(volume.spec.as_ref()?)) else { continue };
        keys.push(Key::new(CSI_DRIVERS, "", source.driver.as_str()));
        keys.push(CsiVolumeId::of(&source).attachment(spec.node_name.as_deref().unwrap_or_default()));
        keys.extend(csi::node_secrets(&source));
    }
    for source in spec.volumes.iter().flatten().filter_map(|volume| csi::inline_source(volume, namespace, "")) {
        keys.push(Key::new(CSI_DRIVERS, "", source.driver.as_str()));
        keys.extend(csi::node_secrets(&source));
    }
    keys
}

/// The volume that a claim names, whether or not it is bound to it.
pub fn volume_of(claim: &Arc<Object>) -> Option<Key> {
    let name = claim.decoded::<PersistentVolumeClaim>().ok()?.spec?.volume_name.filter(|name| !name.is_empty())?;
    Some(Key::new(PERSISTENT_VOLUMES, "", name))
}

/// Whether a volume of the pod projects a token of its service account for this audience, or has a CSI driver that asks
/// for one.
pub fn needs_token(view: &View, object: &Object, audience: &str) -> bool {
    if is_mirror_pod(&object.meta) {
        return false;
    }
    let Ok(pod) = <Pod as copepod_api::FromJson>::from_json(&object.bytes()) else { return false };
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let sources = volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    let mut tokens = sources.filter_map(|source| source.service_account_token.as_ref());
    let asks = |key: &Key| {
        let driver = (key.resource == CSI_DRIVERS).then(|| view.get::<CSIDriver>("", key.name())).flatten();
        driver.is_some_and(|driver| driver.spec.token_requests.iter().flatten().any(|it| it.audience == audience))
    };
    tokens.any(|token| token.audience.as_deref().unwrap_or_default() == audience)
        || storage(object.key.namespace(), &pod, view).iter().any(asks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_annotation_leads_to_copies_and_to_no_other_secret() {
        use copepod_api::{EncodedObject, Op, Precondition, Timestamp, Txn, config_copies::PINS};
        use serde_json::json;
        let ops = [("db-x", json!({COPY_OF: "db"})), ("db-root", json!({}))].map(|(name, annotations)| {
            let body = EncodedObject::encode(&json!({"metadata": {"name": name, "annotations": annotations}}));
            Op::Put { key: Key::new(SECRETS, "d", name), body, expect: Precondition::Any }
        });
        let (view, _) = View::default().apply(&Txn { ops: ops.into() }, Timestamp::UNIX_EPOCH).unwrap();
        let told = |pins: &str| {
            let spec = json!({"containers": [{"name": "c", "envFrom": [{"secretRef": {"name": "db"}}]}]});
            let pod = serde_json::from_value(json!({"metadata": {"annotations": {PINS: pins}}, "spec": spec})).unwrap();
            of("d", &pod, &view).iter().map(|key| key.name().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(told("secret/db=x"), ["db", "db-x"]);
        assert_eq!(told("secret/db=root"), ["db"]);
    }

    #[test]
    fn every_way_to_name_something_is_found() {
        let mut pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {}, "spec": {
                "runtimeClassName": "vm",
                "imagePullSecrets": [{"name": "pull"}],
                "initContainers": [{"name": "i", "envFrom": [{"configMapRef": {"name": "c1"}}, {"secretRef": {"name": "s1"}}]}],
                "containers": [{"name": "c", "env": [
                    {"name": "A", "valueFrom": {"configMapKeyRef": {"name": "c2", "key": "k"}}},
                    {"name": "B", "valueFrom": {"secretKeyRef": {"name": "s2", "key": "k"}}},
                ]}],
                "volumes": [
                    {"name": "a", "configMap": {"name": "c3"}}, {"name": "b", "secret": {"secretName": "s3"}},
                    {"name": "p", "projected": {"sources": [{"configMap": {"name": "c4"}}, {"secret": {"name": "s4"}}]}},
                ],
            },
        }))
        .unwrap();
        let names: Vec<String> = of("d", &pod, &View::default()).into_iter().map(|key| key.name().to_owned()).collect();
        assert_eq!(names, ["c1", "c2", "c3", "c4", "pull", "s1", "s2", "s3", "s4", "vm"]);
        pod.metadata.annotations = Some([(MIRROR_POD_ANNOTATION.to_owned(), "x".to_owned())].into());
        assert!(of("d", &pod, &View::default()).is_empty(), "a node is not told what it wrote that it needs");
    }
}
