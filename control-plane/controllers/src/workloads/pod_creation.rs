//! Pods made from a template by their owner, and the messages of events about that.

use std::collections::BTreeSet;

use copepod_api::{Key, TypedObject, TypedResource, join_first, json::set_field, resource};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{controller_refs, hash, workloads::compose};

/// How many pods one event names.
pub const NAMES_IN_EVENT: usize = 5;

/// How many pods one plan creates or deletes, and how large they may be together. A larger set grows in several
/// transactions, so that none of them delays other writes for long or fills the memory.
const BURST_MAX: usize = 500;
const BURST_BYTES_MAX: usize = 2 << 20;

/// How many pods of about this size one plan creates or deletes.
pub fn burst(pod_bytes: usize) -> usize {
    (BURST_BYTES_MAX / pod_bytes.max(1)).clamp(1, BURST_MAX)
}

/// A pod made from a template, without its name.
pub fn pod_from_template<O: TypedResource>(owner: &TypedObject<O>, template: &Value) -> Value {
    let mut metadata = json!({
        "generateName": copepod_api::validation::names::with_suffix(owner.key().name(), "-"),
        "namespace": owner.key().namespace(),
        "ownerReferences": [controller_refs::controller_ref(owner)],
    });
    for field in ["labels", "annotations", "finalizers"] {
        if !template["metadata"][field].is_null() {
            set_field(&mut metadata, [field], template["metadata"][field].clone());
        }
    }
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]});
    compose::gate_writer(&mut pod);
    pod
}

/// Names for new pods, derived from the owner as it was read: the same plan made twice names the same pods. Names of
/// existing pods are skipped: those pods count already, or are terminating. Names that come a second time are skipped
/// too. Of 500 names of five letters, two are equal in one plan of a hundred, and that plan would be refused for ever.
pub fn names<'a, O: TypedResource>(
    view: &'a View,
    owner: &'a TypedObject<O>,
    prefix: &str,
) -> impl Iterator<Item = String> + 'a {
    let revision = owner.object().revision.to_string();
    let base = base_name(prefix).to_owned();
    let name = move |index: u64| {
        let parts = [owner.uid().as_bytes(), revision.as_bytes(), &index.to_be_bytes()];
        format!("{base}-{}", hash::encode(hash::fnv1a(&parts), 5))
    };
    let namespace = owner.key().namespace();
    let mut given = BTreeSet::new();
    let is_free = move |name: &String| view.object(&Key::new(resource::PODS, namespace, name.as_str())).is_none();
    (0_u64..).map(name).filter(is_free).filter(move |name| given.insert(name.clone()))
}

/// A pod's name also has to serve as its host name: 63 letters with the suffix.
fn base_name(owner: &str) -> &str {
    let end = owner.char_indices().map(|(at, _)| at).find(|at| *at >= 57).unwrap_or(owner.len());
    owner[..end].trim_end_matches(['-', '.'])
}

/// One sentence for many pods, so that a large set does not drown the events of others.
pub fn event_message(what: &str, names: &[String]) -> String {
    match names {
        [name] => format!("{what} pod: {name}"),
        names if names.len() <= NAMES_IN_EVENT => format!("{what} pods: {}", names.join(", ")),
        names => format!("{what} {} pods: {}", names.len(), join_first(names, NAMES_IN_EVENT)),
    }
}

/// Many pods in a sentence that speaks of one: `Pod web-0`, `Pods web-0, web-1`.
pub fn pod_list(what: &str, names: &[String]) -> String {
    match names {
        [name] => format!("{what} {name}"),
        names if names.len() <= NAMES_IN_EVENT => format!("{what}s {}", names.join(", ")),
        names => format!("{} {what}s {}", names.len(), join_first(names, NAMES_IN_EVENT)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use copepod_api::{EncodedObject, Object, Revision, k8s_openapi::api::apps::v1::ReplicaSet};

    use super::*;

    #[test]
    fn no_two_pods_of_a_plan_have_one_name() {
        const N: usize = 20_000;
        let object = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "web", "uid": "u"}});
        let key = Key::new(resource::REPLICA_SETS, "default", "web");
        let object = Object::store(key, &EncodedObject::encode(&object), Revision(1)).unwrap();
        let owner: TypedObject<ReplicaSet> = TypedObject::new(Arc::new(object)).unwrap();
        let names: Vec<String> = names(&View::default(), &owner, "web").take(N).collect();
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), N);
    }
}
