//! The node authorizer: nodes may read what their own pods need, and nothing of other nodes' pods.
//!
//! The rules of the role `system:node` say which operations nodes need at all. For secrets and for objects that belong
//! to one node, rules are not enough: a node may read a Secret only while one of its pods refers to it.
//!
//! Only pods count that the scheduler, or a user who may create pods, assigned to the node. What a node writes itself
//! gives it no access: neither its mirror pods nor a status.

use std::sync::{Arc, LazyLock};

use copepod_api::{
    FromJson, Key, Object, User,
    compose::pod_template,
    csi::VOLUME_ATTACHMENTS,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PodTemplateSpec},
    node::{LEASES_NAMESPACE, restriction::is_mirror_pod},
    persistent_volumes, pulled_images,
    pushed_images::{PUSHED_IMAGES, PushedImage},
    resource::{DAEMON_SETS, DEPLOYMENTS, PODS, REPLICA_SETS, STATEFUL_SETS},
    template_pins::inlined,
    volume_state::VolumeMarks,
};
use copepod_store::View;
use serde_json::Value;

use crate::{AccessRequest, PolicyRule, RequestAttributes, default_roles};

const GROUP: &str = "system:nodes";
const USER: &str = "system:node:";

const READ_VERBS: &[&str] = &["get", "list", "watch"];
const OWNER_VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];

/// The name of the node that a user is; `None` for users that are no nodes.
pub fn name(user: &User) -> Option<&str> {
    user.name.strip_prefix(USER).filter(|name| !name.is_empty() && user.is_in(GROUP))
}

/// Whether this node may perform the operation. Says nothing about users that are no nodes.
pub fn allows(view: &View, node: &str, wish: &AccessRequest<'_>) -> bool {
    let AccessRequest::Object(own) = wish else { return false };
    let read = READ_VERBS.contains(&own.verb) && own.subresource.is_empty() && !own.name.is_empty();
    match (own.group, own.resource, own.subresource) {
        ("", "secrets", _) => read && names(view, node, own, secret),
        ("", "configmaps", _) => read && names(view, node, own, config_map),
        ("", "persistentvolumeclaims", "status") => {
            ["get", "patch", "update"].contains(&own.verb) && names(view, node, own, claim)
        }
        ("", "persistentvolumeclaims", _) => own.verb == "get" && read && names(view, node, own, claim),
        ("", "persistentvolumes", _) => own.verb == "get" && read && shows_volume(view, node, own.name),
        ("", "serviceaccounts", "token") => own.verb == "create" && names(view, node, own, account),
        ("", "serviceaccounts", "") => own.verb == "get" && names(view, node, own, account),
        // A node controls the containers that run on it anyway, so it may open these connections.
        ("", "pods", "attach" | "exec" | "portforward") => own.verb == "create" && runs(view, node, own),
        ("", "pods", "") if own.verb == "get" => runs(view, node, own),
        ("", "pods", "") if READ_VERBS.contains(&own.verb) => {
            own.selected_node == node || read && runs(view, node, own)
        }
        ("", "nodes", "") if READ_VERBS.contains(&own.verb) => own.name == node,
        ("resource.k8s.io", "resourceclaims", _) => own.verb == "get" && read && claims_device(view, node, own),
        // An agent deletes the devices that it published before when it starts.
        ("resource.k8s.io", "resourceslices", _) => own.verb == "deletecollection" && own.selected_node == node,
        ("copepod.io", "pushedimages", "content") => {
            ["get", "patch"].contains(&own.verb) && needs_image(view, node, own)
        }
        ("storage.k8s.io", "volumeattachments", _) => own.verb == "get" && read && attaches(view, node, own.name),
        ("coordination.k8s.io", "leases", "") => {
            own.namespace == LEASES_NAMESPACE
                && OWNER_VERBS.contains(&own.verb)
                && (own.name == node || own.verb == "create")
        }
        ("storage.k8s.io", "csinodes", "") => {
            OWNER_VERBS.contains(&own.verb) && (own.name == node || own.verb == "create")
        }
        _ => rules().iter().any(|rule| rule.allows(wish)),
    }
}

/// The rules of `system:node` as compiled in, even if the role in the cluster was changed.
fn rules() -> &'static [PolicyRule] {
    static RULES: LazyLock<Vec<PolicyRule>> = LazyLock::new(|| {
        let role = default_roles::all().into_iter().find(|part| part.key.name() == "system:node");
        let rules = role.and_then(|role| serde_json::from_value(role.object["rules"].clone()).ok());
        rules.expect("the role is compiled in")
    });
    &RULES
}

fn runs(view: &View, node: &str, wish: &RequestAttributes<'_>) -> bool {
    let pod = view.object(&Key::new(PODS, wish.namespace, wish.name));
    pod.is_some_and(|pod| pod.node.as_deref() == Some(node))
}

/// The pods that others assigned to a node.
fn assigned_pods<'a>(view: &'a View, node: &str) -> impl Iterator<Item = &'a Arc<Object>> + 'a {
    view.pods_on(node).filter(|pod| !is_mirror_pod(&pod.meta))
}

fn spec(pod: &Object) -> Value {
    let pod = pod.to_value();
    pod["spec"].clone()
}

/// Whether a pod of the node, in the namespace of the request, refers to the requested object.
fn names(view: &View, node: &str, wish: &RequestAttributes<'_>, is_named: fn(&str, &Value, &str) -> bool) -> bool {
    let mut pods = assigned_pods(view, node).filter(|pod| pod.key.namespace() == wish.namespace);
    pods.any(|pod| is_named(pod.key.name(), &spec(pod), wish.name))
}

fn account(_: &str, spec: &Value, name: &str) -> bool {
    spec["serviceAccountName"].as_str().unwrap_or("default") == name
}

fn secret(_: &str, spec: &Value, name: &str) -> bool {
    found(spec, &|field, value| match field {
        "secretRef" | "secretKeyRef" | "nodePublishSecretRef" => value["name"] == name,
        "secret" => value["secretName"] == name || value["name"] == name,
        "imagePullSecrets" => value.as_array().into_iter().flatten().any(|pull| pull["name"] == name),
        _ => false,
    })
}

fn config_map(_: &str, spec: &Value, name: &str) -> bool {
    found(spec, &|field, value| {
        ["configMap", "configMapRef", "configMapKeyRef"].contains(&field) && value["name"] == name
    })
}

fn claim(pod: &str, spec: &Value, name: &str) -> bool {
    let volumes = spec["volumes"].as_array().into_iter().flatten();
    volumes.into_iter().any(|volume| {
        let own = volume["name"].as_str().unwrap_or_default();
        volume["persistentVolumeClaim"]["claimName"] == name
            || volume["ephemeral"].is_object() && name == persistent_volumes::ephemeral_claim_name(pod, own)
    })
}

/// Whether any field in a pod's spec satisfies `is_wanted`. Pods refer to objects in many places, but always by the
/// same fields.
fn found(value: &Value, is_wanted: &dyn Fn(&str, &Value) -> bool) -> bool {
    match value {
        Value::Object(fields) => fields.iter().any(|(field, value)| is_wanted(field, value) || found(value, is_wanted)),
        Value::Array(items) => items.iter().any(|item| found(item, is_wanted)),
        _ => false,
    }
}

/// Whether a pod of the node uses the claim to which this volume is bound.
fn shows_volume(view: &View, node: &str, volume: &str) -> bool {
    let volume = view.get::<PersistentVolume>("", volume);
    let Some((volume, holder)) =
        volume.and_then(|it| persistent_volumes::claim_of_volume(&it).map(|holder| (it, holder)))
    else {
        return false;
    };
    let bound = view.get::<PersistentVolumeClaim>(holder.namespace(), holder.name());
    bound.is_some_and(|bound| persistent_volumes::is_bound_to(&bound, &volume))
        && assigned_pods(view, node)
            .any(|pod| pod.key.namespace() == holder.namespace() && claim(pod.key.name(), &spec(pod), holder.name()))
}

/// Whether a pod of the node uses this ResourceClaim. Claims that are generated for a pod are in its status, in a field
/// that nodes cannot write.
fn claims_device(view: &View, node: &str, wish: &RequestAttributes<'_>) -> bool {
    assigned_pods(view, node).filter(|pod| pod.key.namespace() == wish.namespace).any(|pod| {
        let pod = pod.to_value();
        let claims = [&pod["spec"]["resourceClaims"], &pod["status"]["resourceClaimStatuses"]];
        claims.into_iter().filter_map(Value::as_array).flatten().any(|claim| claim["resourceClaimName"] == wish.name)
    })
}

/// Whether the node keeps a pushed image, or has a pod that names it or whose replacement does.
fn needs_image(view: &View, node: &str, wish: &RequestAttributes<'_>) -> bool {
    let key = Key::new(PUSHED_IMAGES, wish.namespace, wish.name);
    let mut pods = assigned_pods(view, node).filter(|pod| pod.key.namespace() == wish.namespace);
    view.object(&key).is_some_and(|image| PushedImage::of(image).keeper(node).is_some())
        || wish.verb == "get" && pods.any(|pod| pulled_images::is_named_by(pod, &key) || is_next_image(view, pod, &key))
        || wish.verb == "get" && awaits_pod_with_image(view, node, &key)
}

/// Whether the current template of a pod's workload names the image.
fn is_next_image(view: &View, pod: &Object, image: &Key) -> bool {
    let namespace = pod.key.namespace();
    let owner_of = |object: &Object| {
        let owner = object.meta.controller()?;
        let keys = [REPLICA_SETS, DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS]
            .map(|resource| Key::new(resource, namespace, owner.name.as_str()));
        keys.iter().filter_map(|key| view.object(key)).find(|found| found.meta.uid == owner.uid)
    };

    let Some(owner) = owner_of(pod) else { return false };
    let workload = owner_of(owner).unwrap_or(owner);
    let Ok(template) = PodTemplateSpec::from_value(&inlined(pod_template(workload.value()))) else { return false };
    template.spec.is_some_and(|spec| pulled_images::is_in_spec(namespace, &spec, image))
}

/// Whether a volume is being moved to the node whose pod names the image.
fn awaits_pod_with_image(view: &View, node: &str, image: &Key) -> bool {
    let moving = view.list::<PersistentVolume>(None).filter(|volume| VolumeMarks::of(volume).may_arrive_on(node));
    let holders = moving.filter_map(|volume| persistent_volumes::claim_of_volume(&volume));
    holders.filter(|holder| holder.namespace() == image.namespace()).any(|holder| {
        let mut pods = view.objects(&PODS, Some(holder.namespace())).filter(|pod| !is_mirror_pod(&pod.meta));
        pods.any(|pod| claim(pod.key.name(), &spec(pod), holder.name()) && pulled_images::is_named_by(pod, image))
    })
}

fn attaches(view: &View, node: &str, name: &str) -> bool {
    let attachment = view.object(&Key::new(VOLUME_ATTACHMENTS, "", name));
    attachment.is_some_and(|attachment| spec(attachment)["nodeName"] == node)
}
