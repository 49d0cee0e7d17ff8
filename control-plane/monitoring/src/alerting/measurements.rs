//! Symptoms that are too costly to look for every few seconds: full volumes, and certificates.
//!
//! The leader reads the metrics of one node after the other, so the load is the same in a cluster of any size, and a
//! round takes longer in a large one. A new leader begins at once, because `status` has no verdict until the first
//! round has finished. A request to a node waits for that node to reconnect.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use copepod_alerts::{AlertRule, Symptom, certificate_symptoms};
use copepod_api::{
    CollectMap, Key, NodeReadiness, Timestamp,
    exposition::samples,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS},
};
use copepod_apiserver::{Tunnels, own_requests::get_from_node};
use copepod_base::{disk::DiskPolicy, lock, task};
use copepod_diagnosis::{FindingSubject, in_own_terms};
use copepod_store::{ClusterStore, View};
use tokio::sync::Notify;

const INTERVAL: Duration = Duration::from_secs(60);
const PAUSE_BETWEEN_NODES: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct MeasuredSymptoms {
    /// Those of certificates have the empty name.
    by_node: Mutex<BTreeMap<String, Vec<Symptom>>>,
    has_finished_round: AtomicBool,
    first_round: Notify,
}

impl MeasuredSymptoms {
    pub fn has_finished_round(&self) -> bool {
        self.has_finished_round.load(Ordering::Acquire)
    }

    /// Returns only once, when the first round has finished.
    pub async fn until_first_round(&self) {
        self.first_round.notified().await;
    }

    pub fn current(&self) -> Vec<Symptom> {
        lock(&self.by_node).values().flatten().cloned().collect()
    }

    pub async fn run(&self, store: &dyn ClusterStore, tunnels: &dyn Tunnels) {
        let mut rounds = tokio::time::interval(INTERVAL);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            let view = store.view();
            lock(&self.by_node)
                .retain(|name, _| name.is_empty() || view.object(&Key::new(NODES, "", name.as_str())).is_some());
            let ready = view.objects(&NODES, None).filter(|node| node.node_facts().health == NodeReadiness::Ready);
            let nodes: Vec<String> = ready.map(|node| node.key.name().to_owned()).collect();
            let look = move || certificate_symptoms(&view, Timestamp::now());
            if let Ok(symptoms) = task::blocking("alert measurement", look).await {
                lock(&self.by_node).insert(String::new(), symptoms);
            }
            for node in nodes {
                // A node that does not answer keeps its last result.
                if let Ok(page) = get_from_node(tunnels, &node, "/metrics").await {
                    let symptoms = volume_symptoms(&store.view(), &String::from_utf8_lossy(&page));
                    lock(&self.by_node).insert(node, symptoms);
                }
                tokio::time::sleep(PAUSE_BETWEEN_NODES).await;
            }
            if !self.has_finished_round.swap(true, Ordering::AcqRel) {
                self.first_round.notify_one();
            }
        }
    }
}

fn volume_symptoms(view: &View, page: &str) -> Vec<Symptom> {
    let by_labels = |name: &str| samples(page, name).collect_map::<BTreeMap<_, _>>();
    let percent = |free: f64, size: f64| (100.0 * (size - free) / size).floor();
    let mut symptoms = Vec::new();
    let disk_sizes = by_labels("copepod_node_filesystem_size_bytes");
    let capacities = by_labels("kubelet_volume_stats_capacity_bytes");
    for (what, free, size) in [("bytes", "available_bytes", "capacity_bytes"), ("inodes", "inodes_free", "inodes")] {
        let sizes = by_labels(&format!("kubelet_volume_stats_{size}"));
        for (labels, free) in by_labels(&format!("kubelet_volume_stats_{free}")) {
            let Some(size) = sizes.get(&labels).filter(|size| is_short(free, **size)) else { continue };
            // A local volume without a quota reports the disk of its node, whose bytes have an alert of their own.
            if what == "bytes" && disk_sizes.values().any(|disk| capacities.get(&labels) == Some(disk)) {
                continue;
            }
            let [namespace, name] =
                ["namespace", "persistentvolumeclaim"].map(|it| labels.get(it).map_or("", String::as_str));
            let Some(claim) = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, name)) else { continue };
            let message = format!("{} % of the volume's {what} are used", percent(free, *size));
            let size =
                in_own_terms(claim, "spec.resources.requests.storage of the PVC", "`x-copepod.size` of the volume");
            let cure = format!("delete data, or raise {size}");
            symptoms.push(Symptom::new(AlertRule::VOLUME_FILLING, FindingSubject::of(claim), message, &cure));
        }
    }
    symptoms
}

/// A volume with a size of its own has the default marks of a disk, for its bytes and for its inodes.
fn is_short(free: f64, size: f64) -> bool {
    (free as u64) < DiskPolicy::default().marks(size as u64).warn
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Object, Revision};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_full_disk_is_not_reported_for_each_volume_on_it() {
        let volume = |name: &str, free: u32, size: u32| {
            let labels = format!("{{namespace=\"shop\",persistentvolumeclaim=\"{name}\"}}");
            format!(
                "kubelet_volume_stats_available_bytes{labels} {free}\nkubelet_volume_stats_capacity_bytes{labels} {size}\n"
            )
        };
        let claims = ["unlimited", "full", "fine"].map(|name| {
            let claim =
                json!({"kind": "PersistentVolumeClaim", "metadata": {"namespace": "shop", "name": name, "uid": name}});
            let key = Key::new(PERSISTENT_VOLUME_CLAIMS, "shop", name);
            Object::store(key, &EncodedObject::encode(&claim), Revision(1)).unwrap()
        });
        let view = View::restore(Revision(1), Timestamp::UNIX_EPOCH, claims);
        let found = |free: u32| {
            let disk = format!(
                "copepod_node_filesystem_size_bytes{{path=\"/a\"}} 1000\ncopepod_node_filesystem_avail_bytes{{path=\"/a\"}} {free}\n"
            );
            let page =
                [disk, volume("unlimited", free, 1000), volume("full", 5, 100), volume("fine", 20, 100)].concat();
            let symptoms = volume_symptoms(&view, &page).into_iter();
            symptoms.map(|it| format!("{}: {}", it.object, it.text.unwrap().0)).collect::<Vec<_>>()
        };
        let full = "persistentvolumeclaim/full: 95 % of the volume's bytes are used";
        assert_eq!(found(500), [full]);
        assert_eq!(found(50), [full]);
    }
}
