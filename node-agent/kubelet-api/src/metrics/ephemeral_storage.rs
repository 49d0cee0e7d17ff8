//! The disk usage of pods for `/stats/summary`. It takes a walk through all their files, so it is measured on request
//! only, and then cached long enough to keep walks to a small part of the time.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{
    CollectMap,
    json::{self, set_field},
};
use copepod_base::task;
use copepod_host::{NodeInfo, disk_usage::used, eviction::DirectoryUsage};
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};

use super::stats::{NodeStatsSnapshot, PodStatsSnapshot};

/// The fraction of the time that may be spent on walks: one part of this many.
const REST: u32 = 50;

/// How long a response waits. A walk that takes longer continues, and the next response has its result.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// By the uids of pods.
type Found = Arc<BTreeMap<String, PodEphemeralStorage>>;

#[derive(Clone, Default)]
pub struct EphemeralStorageScanner {
    last: Arc<Mutex<Option<LastScan>>>,
    /// The result of the last walk, also while the next one runs.
    found: watch::Sender<Found>,
}

struct LastScan {
    ended: Instant,
    took: Duration,
    found: Found,
}

/// The directories of a pod.
struct PodStorageDirectories {
    /// The changed files and the logs of each container.
    containers: BTreeMap<String, [PathBuf; 2]>,
    volumes: Vec<(String, PathBuf)>,
}

/// The disk usage of a pod. What is not known is empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodEphemeralStorage {
    containers: BTreeMap<String, [Option<DirectoryUsage>; 2]>,
    volumes: BTreeMap<String, DirectoryUsage>,
}

impl EphemeralStorageScanner {
    pub async fn of(&self, node: &NodeInfo, scene: &NodeStatsSnapshot) -> Found {
        let places =
            scene.pods.iter().map(|pod| (pod.pod.uid.clone(), PodStorageDirectories::of(node, pod))).collect_map();
        let walks = self.clone();
        let walk = task::isolated("ephemeral storage usage", async move { walks.walk(places).await });
        let found = tokio::time::timeout(WAIT_MAX, walk).await.ok().and_then(Result::ok);
        found.unwrap_or_else(|| self.found.borrow().clone())
    }

    async fn walk(&self, places: BTreeMap<String, PodStorageDirectories>) -> Found {
        let mut last = self.last.lock().await;
        if let Some(last) = last.as_ref().filter(|last| last.ended.elapsed() < last.took * REST) {
            return last.found.clone();
        }
        let begin = Instant::now();
        let count = move || places.into_iter().map(|(uid, places)| (uid, places.count())).collect_map();
        let found: Found = Arc::new(task::blocking("ephemeral storage usage", count).await.unwrap_or_default());
        self.found.send_replace(found.clone());
        *last = Some(LastScan { ended: Instant::now(), took: begin.elapsed(), found: found.clone() });
        found
    }
}

impl PodStorageDirectories {
    fn of(node: &NodeInfo, pod: &PodStatsSnapshot) -> PodStorageDirectories {
        let logs = node.log_dir(&pod.pod);
        let containers = pod.containers.iter().map(|container| {
            let root = node.data_dir.join("containers").join(&container.run).join("upper");
            (container.name.clone(), [root, logs.join(&container.name)])
        });
        let volumes = copepod_volumes::on_disk(&node.pod_dir(&pod.pod.uid), &pod.spec);
        PodStorageDirectories { containers: containers.collect_map(), volumes }
    }

    fn count(self) -> PodEphemeralStorage {
        // Only the runtime knows where the root file systems of its containers are.
        let known = |path: PathBuf| path.is_dir().then(|| used(&path));
        let containers = self.containers.into_iter().map(|(name, places)| (name, places.map(known)));
        let volumes = self.volumes.into_iter().filter_map(|(name, path)| Some((name, known(path)?)));
        PodEphemeralStorage { containers: containers.collect_map(), volumes: volumes.collect_map() }
    }
}

impl PodEphemeralStorage {
    /// Adds the usage to a pod's summary. `disk` is the state of the disk.
    pub fn tell(&self, pod: &mut Value, disk: &Value) {
        let mut all = DirectoryUsage::default();
        for container in json::find_mut(pod, "containers").and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(written) = container["name"].as_str().and_then(|name| self.containers.get(name)) else { continue };
            for (what, used) in ["rootfs", "logs"].into_iter().zip(written) {
                let Some(used) = used else { continue };
                container[what] = usage_stats(disk, *used);
                all += *used;
            }
        }
        let mut volumes = pod["volume"].as_array().cloned().unwrap_or_default();
        for (name, used) in &self.volumes {
            let mut summary = usage_stats(disk, *used);
            set_field(&mut summary, ["name"], json!(name));
            volumes.push(summary);
            all += *used;
        }
        set_field(pod, ["volume"], volumes.into());
        set_field(pod, ["ephemeral-storage"], usage_stats(disk, all));
    }
}

/// The usage of one part of a disk.
fn usage_stats(disk: &Value, used: DirectoryUsage) -> Value {
    let mut summary = disk.clone();
    set_field(&mut summary, ["usedBytes"], json!(used.bytes));
    set_field(&mut summary, ["inodesUsed"], json!(used.inodes));
    summary
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    fn place(dir: &Path, name: &str, bytes: usize) -> PathBuf {
        fs::create_dir_all(dir.join(name)).unwrap();
        fs::write(dir.join(name).join("file"), vec![1; bytes]).unwrap();
        dir.join(name)
    }

    #[test]
    fn a_pod_has_what_its_containers_and_volumes_have_together() {
        let dir = tempfile::tempdir().unwrap();
        let own = [place(dir.path(), "root", 64 << 10), place(dir.path(), "logs", 1)];
        let strange = [dir.path().join("elsewhere"), place(dir.path(), "more", 1)];
        let containers = BTreeMap::from([("a".to_owned(), own), ("b".to_owned(), strange)]);
        let volumes = vec![("v".to_owned(), place(dir.path(), "volume", 1))];
        let written = PodStorageDirectories { containers, volumes }.count();

        let mut pod = json!({"containers": [{"name": "a"}, {"name": "b"}, {"name": "new"}], "volume": [{"name": "w"}]});
        written.tell(&mut pod, &json!({"capacityBytes": 9}));
        let [a, b, new] = [0_usize, 1, 2].map(|at| &pod["containers"][at]);
        assert!(a["rootfs"]["usedBytes"].as_u64().unwrap() >= 64 << 10, "{pod}");
        assert_eq!((&a["logs"]["inodesUsed"], &a["logs"]["capacityBytes"]), (&json!(1), &json!(9)));
        assert!(b["rootfs"].is_null() && b["logs"].is_object() && new["logs"].is_null(), "{pod}");
        assert_eq!(pod["ephemeral-storage"]["inodesUsed"], 4);
        assert_eq!([&pod["volume"][0]["name"], &pod["volume"][1]["name"]], ["w", "v"]);
    }

    #[tokio::test]
    async fn a_long_walk_is_not_made_again_at_once() {
        let walks = EphemeralStorageScanner::default();
        let known: Found = Arc::new(BTreeMap::from([("u1".to_owned(), PodEphemeralStorage::default())]));
        let last = |took| Some(LastScan { ended: Instant::now(), took, found: known.clone() });
        *walks.last.lock().await = last(Duration::from_secs(3600));
        assert_eq!(walks.walk(BTreeMap::new()).await, known);
        *walks.last.lock().await = last(Duration::ZERO);
        assert_eq!(walks.walk(BTreeMap::new()).await, Found::default());
    }
}
