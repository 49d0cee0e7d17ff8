//! The names and the API objects of the simulated cluster. Nodes and volumes are identified by their indexes.

use copepod_api::{
    ClusterLevel, Key, Timestamp, TypedObject,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    persistent_volumes::{LOCAL_PROVISIONER, affinity_to},
    resource::{BACKUP_SCHEDULES, CONFIG_MAPS, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS},
    volume_copies::HAS_VOLUMES_ANNOTATION,
    volume_moves::DiskSpace,
    volume_state::{VolumeEdit, VolumeState},
};
use copepod_store::View;
use serde_json::{Value, json};

pub const NAMESPACE: &str = "shop";
pub const SCHEDULE: &str = "nightly";
pub const NODE_NAMES: [&str; 3] = ["n0", "n1", "n2"];
pub const CLAIMS: [&str; 2] = ["data", "wal"];
pub const HANDLES: [&str; 2] = ["pv-data", "pv-wal"];

/// The size of every copy.
pub const COPY_BYTES: u64 = 1 << 20;

/// When every run begins, in seconds since 1970.
const START: i64 = 1_000_000;

/// A claim and its PV.
pub struct SimVolume {
    pub claim: TypedObject<PersistentVolumeClaim>,
    pub volume: TypedObject<PersistentVolume>,
}

impl SimVolume {
    pub fn all(view: &View) -> Vec<SimVolume> {
        let pairs = view.list(None).zip(view.list(None));
        pairs.map(|(claim, volume)| SimVolume { claim, volume }).collect()
    }

    pub fn state(&self) -> VolumeState<'_> {
        VolumeState::of(&self.volume, Some(&self.claim)).expect("the volume is local")
    }

    /// Returns whether a node refuses to start a pod with the volume.
    pub fn is_held(&self) -> bool {
        let VolumeState { volume, claim, .. } = self.state();
        volume.pod_hold("").is_some() || claim.is_restoring() || claim.adopts.is_some()
    }
}

/// Returns the node of the volumes, unless they are on different ones.
pub fn common_node(volumes: &[SimVolume]) -> Option<usize> {
    let node = volumes.first()?.state().node;
    volumes.iter().all(|volume| volume.state().node == node).then(|| node_index(node))
}

pub fn node_index(name: &str) -> usize {
    NODE_NAMES.iter().position(|known| *known == name).expect("the node exists")
}

pub fn volume_index(handle: &str) -> usize {
    HANDLES.iter().position(|known| *known == handle).expect("the volume exists")
}

/// Converts the milliseconds of a run to the time of the cluster.
pub fn timestamp(millis: u64) -> Timestamp {
    Timestamp::from_millisecond(START * 1000 + millis as i64).expect("a run is short")
}

/// Returns the time that a standby or a backup records, which has no fraction of a second.
pub fn capture_time(millis: u64) -> Timestamp {
    timestamp(millis - millis % 1000)
}

pub fn space_of(n_copies: u64) -> DiskSpace {
    DiskSpace { n_bytes: n_copies * COPY_BYTES, n_files: n_copies }
}

pub fn node_key(node: usize) -> Key {
    Key::new(NODES, "", NODE_NAMES[node])
}

pub fn claim_key(volume: usize) -> Key {
    Key::new(PERSISTENT_VOLUME_CLAIMS, NAMESPACE, CLAIMS[volume])
}

pub fn pod_key(name: &str) -> Key {
    Key::new(PODS, NAMESPACE, name)
}

pub fn schedule_key() -> Key {
    Key::new(BACKUP_SCHEDULES, "", SCHEDULE)
}

/// Returns a cluster whose volumes are on the first node.
pub fn initial_objects(n_volumes: usize) -> Vec<(Key, Value)> {
    let level_key = Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP);
    let mut objects = vec![
        (level_key, json!({"data": {"level": ClusterLevel::OLDEST.to_string()}})),
        (Key::new(NAMESPACES, "", NAMESPACE), json!({})),
        (schedule_key(), json!({"spec": {"volumes": "all"}})),
    ];

    for node in 0..NODE_NAMES.len() {
        let status = json!({
            "allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True"}],
        });
        let metadata = json!({"annotations": {HAS_VOLUMES_ANNOTATION: "true"}});
        objects.push((node_key(node), json!({"metadata": metadata, "status": status})));
    }

    for (index, (name, handle)) in CLAIMS.into_iter().zip(HANDLES).enumerate().take(n_volumes) {
        let mut volume = json!({"spec": {
            "claimRef": {"namespace": NAMESPACE, "name": name, "uid": name},
            "csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": handle},
            "nodeAffinity": affinity_to(NODE_NAMES[0]),
        }});
        VolumeEdit::new().created(true).apply(&mut volume);
        objects.push((Key::new(PERSISTENT_VOLUMES, "", handle), volume));

        let claim = json!({"metadata": {"uid": name}, "spec": {"volumeName": handle}, "status": {"phase": "Bound"}});
        objects.push((claim_key(index), claim));
    }
    objects
}

pub fn new_pod(n_volumes: usize) -> Value {
    let claims = CLAIMS[..n_volumes].iter();
    let mounts = Vec::from_iter(claims.clone().map(|name| json!({"name": name, "mountPath": name})));
    let volumes =
        Vec::from_iter(claims.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})));
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "db", "uid": "db", "controller": true});
    json!({
        "metadata": {"ownerReferences": [owner]},
        "spec": {"containers": [{"name": "db", "image": "db", "volumeMounts": mounts}], "volumes": volumes},
    })
}

/// Returns the patch with which a node reports a pod that is ready, or one that keeps crashing.
pub fn pod_report(is_ready: bool) -> Value {
    let container = json!({"name": "db", "image": "db", "imageID": "", "ready": false, "restartCount": 3});
    json!({"status": {
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": if is_ready { "True" } else { "False" }}],
        "containerStatuses": (!is_ready).then_some([container]),
    }})
}
