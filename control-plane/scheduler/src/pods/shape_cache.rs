//! Caches shapes, so that equal pods share one.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{Object, k8s_openapi::api::core::v1::Pod};

use crate::pods::{raw_pod::RawPod, shape::PodShape};

/// How many shapes are cached. Clusters have some hundred workloads. Where every pod is different, shapes come and go.
const SHAPES_MAX: usize = 4096;

/// The size of their keys together, which grow with the labels and affinity terms of a pod.
const KEY_BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub struct PodShapeCache {
    known: BTreeMap<String, PodShape>,
    key_bytes: usize,
}

impl PodShapeCache {
    /// The shape of a pod, of which `wish` holds the scheduling fields; `None` if the pod cannot be decoded.
    pub fn of(&mut self, wish: &RawPod<'_>, pod: &Arc<Object>) -> Option<PodShape> {
        let key = wish.key(pod);
        if let Some(shape) = self.known.get(&key) {
            return Some(shape.clone());
        }
        let shape = PodShape::of(&pod.decoded::<Pod>().ok()?);
        if self.known.len() >= SHAPES_MAX || self.key_bytes >= KEY_BYTES_MAX {
            *self = PodShapeCache::default();
        }
        self.key_bytes += key.len();
        self.known.insert(key, shape.clone());
        Some(shape)
    }
}
