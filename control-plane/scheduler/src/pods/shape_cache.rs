//! Caches shapes, so that equal pods share one.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{Object, k8s_openapi::api::core::v1::Pod};

use crate::pods::{raw_pod::RawPod, shape::PodShape};

/// How many shapes are cached. Clusters have some hundred workloads. Where every pod is different, shapes come and go.
const SHAPES_MAX: usize = 4096;

/// The size of their keys together, which grow with the labels and affinity terms of a pod.
const KEY_BYTES_MAX: usize = 16 << 20;

/// How many shapes without pods may be kept in any case. Each rollout and each Job leaves one.
const UNUSED_MIN: usize = 32;

#[derive(Clone, Default)]
pub struct PodShapeCache {
    known: BTreeMap<String, PodShape>,
    key_bytes: usize,
    /// How many shapes were left by the last `forget_unused`.
    n_in_use: usize,
}

impl PodShapeCache {
    /// The shape of a pod, of which `wish` holds the scheduling fields; `None` if the pod cannot be decoded.
    pub fn of(&mut self, wish: &RawPod<'_>, pod: &Arc<Object>) -> Option<PodShape> {
        let key = wish.key(pod);
        if let Some(shape) = self.known.get(&key) {
            return Some(shape.clone());
        }
        let shape = PodShape::of(&pod.decoded::<Pod>().ok()?);
        // Only after the cache has doubled, so that the cost for each new shape stays constant.
        if self.known.len() >= 2 * self.n_in_use + UNUSED_MIN {
            self.forget_unused();
        }
        if self.known.len() >= SHAPES_MAX || self.key_bytes >= KEY_BYTES_MAX {
            *self = PodShapeCache::default();
        }
        self.key_bytes += key.len();
        self.known.insert(key, shape.clone());
        Some(shape)
    }

    fn forget_unused(&mut self) {
        self.known.retain(|_, shape| shape.is_shared());
        self.key_bytes = self.known.keys().map(String::len).sum();
        self.n_in_use = self.known.len();
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Key, Revision, resource::PODS};
    use serde_json::json;

    use super::*;

    fn shape_of_rollout(cache: &mut PodShapeCache, number: usize) -> PodShape {
        let metadata = json!({"name": "web", "namespace": "default", "labels": {"hash": number.to_string()}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": []}});
        let pod = Object::store(Key::new(PODS, "default", "web"), &EncodedObject::encode(&pod), Revision(1));
        let pod = Arc::new(pod.unwrap());
        cache.of(&RawPod::of(&pod.bytes()).unwrap(), &pod).unwrap()
    }

    #[test]
    fn shapes_of_past_rollouts_are_forgotten_and_those_of_pods_stay_shared() {
        let mut cache = PodShapeCache::default();
        let running = shape_of_rollout(&mut cache, 0);
        for number in 1..1000 {
            shape_of_rollout(&mut cache, number);
            assert!(cache.known.len() <= 2 + UNUSED_MIN, "after {number} rollouts");
        }
        assert_eq!(shape_of_rollout(&mut cache, 0).id(), running.id());
    }
}
